//! Decides when to validate the endpoints that other nodes publish, and validates them.

use std::{collections::BTreeMap, time::Duration};

use super::{NodeMachine, attributes};
use crate::{
    cluster::{
        gossip::record::{RecordBody, RecordKey},
        id::NodeId,
        identity::Role,
    },
    endpoint::{
        aliases::Alias,
        claims::{self, AcceptedEndpoints, RejectedEndpoint},
        floating,
        row::EndpointAttributes,
    },
    service::readiness::EndpointReadiness,
    time::Instant,
};

/// The delay from the first change of a remote endpoint record until all such records are
/// validated. It coalesces bursts of changes.
const VALIDATION_DELAY: Duration = Duration::from_millis(20);
/// The amount added to [`VALIDATION_DELAY`] for each accepted endpoint, because validation takes
/// longer with more endpoints.
const VALIDATION_DELAY_PER_ENDPOINT: Duration = Duration::from_micros(2);

impl NodeMachine {
    /// Whether [`Self::accepted_endpoints`] reflects everything that other nodes had published when
    /// this agent started. Once true, the value never changes.
    pub const fn is_synced(&self) -> bool {
        self.is_synced
    }

    /// Sets [`Self::is_synced`] once all records have arrived and have been validated.
    pub(super) fn update_synced(&mut self) {
        if self.is_synced || self.claims_changed || self.uses_restored {
            return;
        }
        if self.gossip.is_caught_up() || self.holds_all_leases() {
            self.is_synced = true;
            // The agent rebuilds its DNS names after each data plane.
            self.plan_changed = true;
        }
    }

    /// Whether it is certain that no other node has an endpoint with an address. Only a sole manager
    /// can know this, because the view of any other node may be outdated.
    fn holds_all_leases(&self) -> bool {
        let is_local = |node: &NodeId| *node == self.view.node;
        let mut peers = self.view.peers.iter();
        peers.all(|(node, peer)| (peer.role == Role::Manager) == is_local(node))
            && self.view.leases.keys().all(is_local)
    }

    pub const fn accepted_endpoints(&self) -> &AcceptedEndpoints {
        &self.accepted
    }

    /// Returns the rejected remote endpoints that have been reported to the operator.
    pub fn rejected_endpoints(&self) -> impl Iterator<Item = &RejectedEndpoint> {
        self.rejections.reported()
    }

    pub(super) fn request_validation(&mut self) {
        self.claims_changed = true;
        self.claims_due = None;
    }

    /// Schedules a delayed validation of the remote endpoints, unless one is already pending. The
    /// delay coalesces bursts of changes.
    pub(super) fn schedule_validation(&mut self, now: Instant) {
        if !self.claims_changed {
            self.claims_changed = true;
            let known = u32::try_from(self.accepted.len()).unwrap_or(u32::MAX);
            self.claims_due = Some(now + VALIDATION_DELAY + VALIDATION_DELAY_PER_ENDPOINT * known);
        }
    }

    /// Validates all remote endpoints in the gossip store, and updates the accepted endpoints,
    /// aliases and service backends.
    pub(super) fn validate_remote_endpoints(&mut self, now: Instant) {
        let own = self.endpoints.iter().map(|of| (of.vni, of.mac)).collect();
        let local_id = self.view.node;
        let store = self.gossip.store();
        let restored = self.restored.iter().flat_map(|(endpoints, _)| endpoints);
        let restored = restored.filter(|(owner, endpoint)| {
            let (vni, mac) = (endpoint.vni, endpoint.mac);
            let known = self.has_synced && store.get(*owner, &RecordKey::Node).is_some();
            !known
                && store
                    .get(*owner, &RecordKey::Endpoint { vni, mac })
                    .is_none()
        });
        let is_member = |(owner, _): &(NodeId, _)| self.view.peers.contains_key(owner);
        self.uses_restored = restored.clone().any(is_member);
        let mut aliases = Vec::new();
        let mut rows = Vec::new();
        let announced = store
            .live_records()
            .filter_map(|(owner, body)| match body {
                RecordBody::Row(row) if owner != local_id => {
                    rows.push((owner, row));
                    None
                }
                RecordBody::Endpoint(endpoint) if owner != local_id => {
                    aliases.extend(Alias::from_record(&endpoint).map(|alias| (owner, alias)));
                    Some((owner, endpoint))
                }
                _ => None,
            })
            .chain(restored.cloned());
        let (accepted, rejected) =
            claims::validate_claims(&self.view, &self.accepted, &own, announced);
        let floating = rows
            .iter()
            .filter_map(|(owner, row)| floating::claims::from_row(*owner, row));
        let floating = floating.collect();
        let mut for_services: BTreeMap<_, EndpointAttributes> = BTreeMap::new();
        let mut readiness: BTreeMap<_, EndpointReadiness> = BTreeMap::new();
        for (owner, row) in rows {
            if let Some(((vni, mac), part)) = EndpointReadiness::from_row(&row) {
                readiness.entry((owner, vni, mac)).or_default().merge(part);
            }
            let Some((vni, mac, announced)) = attributes::attributes_from_row(&row) else {
                continue;
            };
            if let Some(endpoint) = accepted.get(&owner, (vni, mac)) {
                aliases.extend(
                    attributes::aliases_from_attributes(endpoint, &announced)
                        .map(|alias| (owner, alias)),
                );
            }
            if self.services.has_network(vni) {
                let known = for_services.entry((owner, vni, mac)).or_default();
                *known = std::mem::take(known).merge(announced);
            }
        }
        // A node may publish aliases only for addresses that are leased to it.
        aliases.retain(|(owner, alias)| {
            let mut addresses = alias.addresses.iter();
            addresses.all(|address| self.view.is_leased_to(owner, alias.vni, *address))
        });
        // During an upgrade, an alias may be published both as a row and as a legacy record.
        aliases.sort_unstable();
        aliases.dedup();
        self.remote_aliases = aliases;
        self.accepted = accepted;
        self.validate_floating_claims(floating);
        self.rejections.set(rejected, now);
        self.select_remote_backends(&for_services, readiness);
    }
}
