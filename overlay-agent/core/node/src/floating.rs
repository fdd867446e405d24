//! Claims floating addresses for this node's endpoints, and validates the claims of other nodes.

use std::{collections::BTreeSet, net::IpAddr};

use overlay_cluster::id::NodeId;
use overlay_dataplane::{desired::NetnsRef, routing::FloatingClaim};
use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_endpoint::floating::claims::{self, Assignment, FloatingClaims};
use overlay_gossip::record::{RecordBody, RecordKey};
use overlay_paths::probe::{PathId, PathKind};
use overlay_primitives::time::Instant;
use rand::CryptoRng;

use super::NodeMachine;

/// A local endpoint that may take floating addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FloatingCandidate {
    pub vni: Vni,
    pub mac: MacAddr,
    pub netns: NetnsRef,
    pub interface: String,
    /// The floating addresses that the endpoint may take.
    pub allowed: BTreeSet<IpAddr>,
    /// The floating addresses that this node currently claims for the endpoint.
    pub claimed: BTreeSet<IpAddr>,
    /// The claimed addresses to which another endpoint has a newer claim.
    pub outranked: BTreeSet<IpAddr>,
}

fn record_key(claim: &FloatingClaim) -> RecordKey {
    RecordKey::Row(claims::to_row(claim).key.hash())
}

impl NodeMachine {
    pub const fn floating(&self) -> &FloatingClaims {
        &self.floating
    }

    /// Restores the claims that the previous agent process knew. The local claims keep their terms,
    /// so that an agent restart does not move an address. Must be called before [`Self::announce`].
    pub fn restore_floating_claims(&mut self, restored: Vec<FloatingClaim>, now: Instant) {
        if restored.is_empty() {
            return;
        }
        let local = restored.iter().filter(|it| it.node == self.view.node);
        self.floating.local = local.copied().collect();
        self.floating.restored = restored;
        for claim in self.floating.local.clone() {
            self.publish_claim(&claim, now);
        }
    }

    /// Returns the local endpoints whose addresses the agent must watch.
    pub fn floating_candidates(&self) -> Vec<FloatingCandidate> {
        let endpoints = self.endpoints.iter().filter(|it| !it.is_gateway());
        let candidates = endpoints.filter_map(|endpoint| {
            let (vni, mac) = (endpoint.vni, endpoint.mac);
            let all = self.floating.all().iter();
            let mut all = all.filter(|it| it.network == vni).peekable();
            all.peek()?;
            let is_own =
                |it: &&FloatingClaim| (it.node, it.vni, it.mac) == (self.view.node, vni, mac);
            let restored = self.floating.restored.iter().filter(is_own);
            let aliases = self.aliases.for_endpoint(vni, &endpoint.name);
            let allowed: BTreeSet<_> = all
                .filter(|it| {
                    it.attributes
                        .allows(&endpoint.name, &aliases, &endpoint.labels)
                })
                .flat_map(|it| it.attributes.addresses.iter().copied())
                .chain(restored.map(|it| it.address))
                .collect();
            let claimed = self.floating.local.iter().filter(is_own);
            let outranked = claimed.clone().filter(|it| self.floating.is_outranked(it));
            (!allowed.is_empty()).then(|| FloatingCandidate {
                vni,
                mac,
                netns: endpoint.netns.clone(),
                interface: endpoint.interface.clone(),
                allowed,
                claimed: claimed.map(|it| it.address).collect(),
                outranked: outranked.map(|it| it.address).collect(),
            })
        });
        candidates.collect()
    }

    /// Claims the allowed addresses that the [candidates](Self::floating_candidates) have on their
    /// interfaces, and withdraws all other claims. Renews the claims in `announced`.
    pub fn set_floating_assignments(
        &mut self,
        assigned: &BTreeSet<Assignment>,
        announced: &BTreeSet<Assignment>,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) {
        let (new, withdrawn) = self.floating.set_local(self.view.node, assigned, announced);
        for claim in &new {
            self.publish_claim(claim, now);
        }
        for claim in &withdrawn {
            if let Ok(actions) = self.gossip.withdraw(now, record_key(claim)) {
                self.handle_gossip_actions(actions, now);
            }
        }
        self.plan_changed |= !new.is_empty() || !withdrawn.is_empty();
        self.recompute(now, rng);
    }

    fn publish_claim(&mut self, claim: &FloatingClaim, now: Instant) {
        // Publishing fails only if this node has been removed or has exhausted its record quota.
        if let Ok(actions) = self
            .gossip
            .publish(now, RecordBody::Row(claims::to_row(claim)))
        {
            self.handle_gossip_actions(actions, now);
        }
    }

    /// Replaces the claims of `owners` with the `announced` ones whose endpoints are accepted and may
    /// take the address.
    pub(super) fn validate_floating_claims(
        &mut self,
        owners: &BTreeSet<NodeId>,
        mut announced: Vec<FloatingClaim>,
    ) {
        let endpoint = |it: &FloatingClaim| self.accepted.get(&it.node, (it.vni, it.mac));
        announced.retain(|claim| {
            let floating = self.floating.attributes(claim.vni, claim.address);
            floating
                .zip(endpoint(claim))
                .is_some_and(|(floating, endpoint)| {
                    let attributes = self.gossiped_attributes(claim.node, claim.vni, claim.mac);
                    floating.allows(&endpoint.name, &attributes.names, &attributes.labels())
                })
        });
        let store = self.gossip.store();
        let restored = self.floating.restored.iter().filter(|claim| {
            // During the start, the stored view may be older than the claim.
            let exists = self.restored.is_starting()
                || self.floating.attributes(claim.vni, claim.address).is_some();
            let key = record_key(claim);
            let is_withdrawn =
                store.contains(claim.node, &key) && store.get(claim.node, &key).is_none();
            exists && !self.has_records_of(claim.node) && !is_withdrawn && endpoint(claim).is_some()
        });
        announced.extend(restored);
        self.floating.remote.retain(|it| !owners.contains(&it.node));
        self.floating.remote.extend(announced);
    }

    /// Returns all claims, sorted by network and address. The holder is first among the claims to
    /// an address.
    pub fn floating_claims(&self) -> Vec<FloatingClaim> {
        self.floating.ranked(|claim| {
            let path = self.claim_path(claim);
            path.is_none_or(|path| !self.unreachable_claim_paths.contains(&path))
        })
    }

    /// Like [`Self::floating_claims`], but only for the networks in which this node has endpoints.
    pub fn hosted_floating_claims(&self) -> Vec<FloatingClaim> {
        let mut claims = self.floating_claims();
        if !claims.is_empty() {
            let hosted = self.hosted_networks();
            claims.retain(|claim| hosted.contains(&claim.vni));
        }
        claims
    }

    /// Returns the data paths to the nodes that compete for an address. Reachability does not matter
    /// for an address with a single claim.
    pub(super) fn contested_claim_paths(&self) -> BTreeSet<PathId> {
        let claims = self.hosted_floating_claims();
        let by_address = claims.chunk_by(|a, b| (a.vni, a.address) == (b.vni, b.address));
        let contested = by_address.filter(|claims| claims.len() > 1).flatten();
        contested.filter_map(|it| self.claim_path(it)).collect()
    }

    pub(super) fn set_unreachable_claim_paths(&mut self, paths: &BTreeSet<PathId>) {
        let before = self.floating_claims();
        self.unreachable_claim_paths.clone_from(paths);
        self.plan_changed |= self.floating_claims() != before;
    }

    fn claim_path(&self, claim: &FloatingClaim) -> Option<PathId> {
        let peer = self.view.peers.get(&claim.node);
        Some(PathId {
            peer: peer.filter(|_| claim.node != self.view.node)?.index,
            kind: PathKind::from_encrypted(self.view.networks.get(&claim.vni)?.encrypted),
        })
    }
}
