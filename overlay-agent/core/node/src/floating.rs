//! Claims floating addresses for this node's endpoints, and validates the claims of other nodes.

use std::{collections::BTreeSet, net::IpAddr};

use overlay_cluster::{id::NodeId, replicated::view::ClusterView};
use overlay_dataplane::{desired::NetnsRef, routing::FloatingClaim};
use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_endpoint::floating::claims::{self, Assignment, FloatingClaims};
use overlay_gossip::record::{RecordBody, RecordKey};
use overlay_paths::probe::{PathId, PathKind};
use overlay_primitives::time::Instant;

use crate::{
    local_endpoints::OwnEndpoints, policies::lookup::EndpointLookup,
    remote_endpoints::RemoteEndpoints, shared::SharedState,
};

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

/// The claims of all nodes to floating addresses.
#[derive(Debug, Default)]
pub(crate) struct FloatingAddresses {
    pub claims: FloatingClaims,
    /// The paths that fail their health checks, for ranking the claims.
    unreachable_paths: BTreeSet<PathId>,
}

impl FloatingAddresses {
    /// Restores the claims that the previous agent process knew. The local claims keep their terms,
    /// so that an agent restart does not move an address.
    pub fn restore(
        &mut self,
        shared: &mut SharedState,
        restored: Vec<FloatingClaim>,
        now: Instant,
    ) {
        if restored.is_empty() {
            return;
        }
        let local = restored.iter().filter(|it| it.node == shared.view.node);
        self.claims.local = local.copied().collect();
        self.claims.restored = restored;
        for claim in &self.claims.local {
            publish_claim(shared, claim, now);
        }
    }

    /// Iterates over the nodes that have a restored claim.
    pub fn restored_claimants(&self) -> impl Iterator<Item = NodeId> {
        self.claims.restored.iter().map(|claim| claim.node)
    }

    /// Replaces and publishes the local claims. Returns whether they have changed.
    pub fn assign(
        &mut self,
        shared: &mut SharedState,
        assigned: &BTreeSet<Assignment>,
        announced: &BTreeSet<Assignment>,
        now: Instant,
    ) -> bool {
        let (new, withdrawn) = self.claims.set_local(shared.view.node, assigned, announced);
        for claim in &new {
            publish_claim(shared, claim, now);
        }
        for claim in &withdrawn {
            let _removed = shared.withdraw(record_key(claim), now);
        }
        !new.is_empty() || !withdrawn.is_empty()
    }

    /// Replaces the claims of `owners` with the `announced` ones whose endpoints are accepted and may
    /// take the address.
    pub(crate) fn validate(
        &mut self,
        shared: &SharedState,
        remote: &RemoteEndpoints,
        owners: &BTreeSet<NodeId>,
        mut announced: Vec<FloatingClaim>,
    ) {
        let endpoint = |it: &FloatingClaim| remote.accepted.get(&it.node, (it.vni, it.mac));
        announced.retain(|claim| {
            let floating = self.claims.attributes(claim.vni, claim.address);
            floating
                .zip(endpoint(claim))
                .is_some_and(|(floating, endpoint)| {
                    let attributes = shared.gossiped_attributes(claim.node, claim.vni, claim.mac);
                    floating.allows(&endpoint.name, &attributes.names, &attributes.labels())
                })
        });
        let store = shared.gossip.store();
        let restored = self.claims.restored.iter().filter(|claim| {
            // During the start, the stored view may be older than the claim.
            let exists = remote.restored.is_starting()
                || self.claims.attributes(claim.vni, claim.address).is_some();
            let key = record_key(claim);
            let is_withdrawn =
                store.contains(claim.node, &key) && store.get(claim.node, &key).is_none();
            exists
                && !remote.has_records_of(shared, claim.node)
                && !is_withdrawn
                && endpoint(claim).is_some()
        });
        announced.extend(restored);
        self.claims.remote.retain(|it| !owners.contains(&it.node));
        self.claims.remote.extend(announced);
    }

    /// Returns all claims, sorted by network and address. The holder is first among the claims to
    /// an address.
    pub fn ranked(&self, view: &ClusterView) -> Vec<FloatingClaim> {
        self.claims.ranked(|claim| {
            let path = claim_path(view, claim);
            path.is_none_or(|path| !self.unreachable_paths.contains(&path))
        })
    }

    /// Like [`Self::ranked`], but only for the networks in which this node has endpoints.
    pub fn hosted(&self, view: &ClusterView, local: &OwnEndpoints) -> Vec<FloatingClaim> {
        let mut claims = self.ranked(view);
        if !claims.is_empty() {
            let hosted = local.hosted_networks(view);
            claims.retain(|claim| hosted.contains(&claim.vni));
        }
        claims
    }

    /// Returns the data paths to the nodes that compete for an address. Reachability does not matter
    /// for an address with a single claim.
    pub fn contested_paths(&self, view: &ClusterView, local: &OwnEndpoints) -> BTreeSet<PathId> {
        let claims = self.hosted(view, local);
        let by_address = claims.chunk_by(|a, b| (a.vni, a.address) == (b.vni, b.address));
        let contested = by_address.filter(|claims| claims.len() > 1).flatten();
        contested.filter_map(|it| claim_path(view, it)).collect()
    }

    /// Returns whether the ranking has changed.
    pub fn set_unreachable(&mut self, view: &ClusterView, paths: &BTreeSet<PathId>) -> bool {
        let before = self.ranked(view);
        self.unreachable_paths.clone_from(paths);
        self.ranked(view) != before
    }
}

fn publish_claim(shared: &mut SharedState, claim: &FloatingClaim, now: Instant) {
    // Publishing fails only if this node has been removed or has exhausted its record quota.
    let _unpublished = shared.publish(RecordBody::Row(claims::to_row(claim)), now);
}

fn claim_path(view: &ClusterView, claim: &FloatingClaim) -> Option<PathId> {
    let peer = view.peers.get(&claim.node);
    Some(PathId {
        peer: peer.filter(|_| claim.node != view.node)?.index,
        kind: PathKind::from_encrypted(
            view.encryption(view.networks.get(&claim.vni)?.vni)
                .sends_esp(),
        ),
    })
}

impl<'a> EndpointLookup<'a> {
    pub const fn floating(self) -> &'a FloatingClaims {
        &self.floating.claims
    }

    /// Returns all claims, sorted by network and address. The holder is first among the claims to
    /// an address.
    pub fn floating_claims(self) -> Vec<FloatingClaim> {
        self.floating.ranked(&self.shared.view)
    }

    /// Like [`Self::floating_claims`], but only for the networks in which this node has endpoints.
    pub fn hosted_floating_claims(self) -> Vec<FloatingClaim> {
        self.floating.hosted(&self.shared.view, self.local)
    }

    /// Returns the local endpoints whose addresses the agent must watch.
    pub fn floating_candidates(self) -> Vec<FloatingCandidate> {
        let endpoints = self.local.endpoints.iter().filter(|it| !it.is_gateway());
        let candidates = endpoints.filter_map(|endpoint| {
            let (vni, mac) = (endpoint.vni, endpoint.mac);
            let all = self.floating.claims.all().iter();
            let mut all = all.filter(|it| it.network == vni).peekable();
            all.peek()?;
            let is_own = |it: &&FloatingClaim| {
                (it.node, it.vni, it.mac) == (self.shared.view.node, vni, mac)
            };
            let restored = self.floating.claims.restored.iter().filter(is_own);
            let aliases = self.local.aliases.for_endpoint(vni, &endpoint.name);
            let allowed: BTreeSet<_> = all
                .filter(|it| {
                    it.attributes
                        .allows(&endpoint.name, &aliases, &endpoint.labels)
                })
                .flat_map(|it| it.attributes.addresses.iter().copied())
                .chain(restored.map(|it| it.address))
                .collect();
            let claimed = self.floating.claims.local.iter().filter(is_own);
            let outranked = claimed
                .clone()
                .filter(|it| self.floating.claims.is_outranked(it));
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
}

#[cfg(test)]
mod tests {
    use overlay_cluster::testing::{BLUE, ip, vni};

    use super::*;
    use crate::testing::{NOW, shared};

    #[test]
    fn claim_is_published_for_as_long_as_its_address_is_assigned() {
        let (mut shared, mut floating) = (shared(), FloatingAddresses::default());
        let (node, none) = (shared.view.node, BTreeSet::new());
        let one = BTreeSet::from([(vni(BLUE), ip(BLUE, 200, 1), MacAddr([2; 6]))]);
        for (assigned, has_changed) in [(&one, true), (&one, false), (&none, true)] {
            assert_eq!(
                floating.assign(&mut shared, assigned, &none, NOW),
                has_changed
            );
            let rows = shared.rows_of(node);
            let published = rows.iter().filter_map(|row| claims::from_row(node, row));
            assert_eq!(
                &BTreeSet::from_iter(published.map(|it| (it.vni, it.address, it.mac))),
                assigned
            );
        }
    }
}
