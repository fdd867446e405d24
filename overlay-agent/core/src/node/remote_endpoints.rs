//! Validates the endpoints that other nodes publish.
//!
//! The unit of validation is a node: a change of its records, leases or membership validates all its
//! endpoints again. Two rules involve other nodes. The nodes that claim the same MAC address are
//! validated together, and a new lease affects the nodes that still use its addresses.

use std::{collections::BTreeSet, net::IpAddr};

use overlay_ebpf::abi::{MacAddr, Vni};

use super::{NodeMachine, attributes};
use crate::{
    cluster::{
        gossip::record::{EndpointRecord, RecordBody, RecordKey},
        id::NodeId,
    },
    dataplane::routing::FloatingClaim,
    endpoint::{
        aliases::Alias,
        claims::{AcceptedEndpoints, RejectedEndpoint, endpoint_key},
        floating,
    },
    replicated::view::Leases,
    shared_map::SharedMap,
    time::Instant,
};

impl NodeMachine {
    /// Whether [`Self::accepted_endpoints`] reflects everything that other nodes had published when
    /// this agent started. Once true, the value never changes.
    pub const fn is_synced(&self) -> bool {
        self.is_synced
    }

    /// Sets [`Self::is_synced`] once all records have arrived and have been validated.
    pub(super) fn update_synced(&mut self) {
        if self.is_synced
            || self.validation.deadline().is_some()
            || !self.restored_owners.is_empty()
        {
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
        self.members.managers.iter().eq([&self.view.node]) && self.view.leases.keys().all(is_local)
    }

    pub const fn accepted_endpoints(&self) -> &AcceptedEndpoints {
        &self.accepted
    }

    /// Returns the rejected remote endpoints that have been reported to the operator.
    pub fn rejected_endpoints(&self) -> impl Iterator<Item = &RejectedEndpoint> {
        self.rejections.reported()
    }

    /// Requests the validation of all nodes, which is slow in a large cluster.
    pub(super) fn request_validation(&mut self) {
        let owners = self.view.peers.keys().chain(self.accepted.lists().keys());
        self.validation.request(owners.copied());
    }

    /// Schedules the validation of the nodes that are affected by the difference between `old` and
    /// the leases in the view.
    pub(super) fn on_leases_changed(&mut self, old: &SharedMap<NodeId, Leases>, now: Instant) {
        for change in old.diff(&self.view.leases) {
            let holder = change.key;
            let users = self.unleased_owners.iter().filter(|owner| {
                let mut addresses = addresses(self.accepted.endpoints_of(owner));
                addresses.any(|(vni, address)| self.view.is_leased_to(holder, vni, address))
            });
            self.validation
                .schedule(users.chain([holder]).copied(), now);
        }
    }

    /// Iterates over the nodes that have announced an accepted or rejected endpoint with the given
    /// VNI and MAC address.
    pub(super) fn mac_claimants(&self, key: (Vni, MacAddr)) -> impl Iterator<Item = NodeId> {
        let holders = self.accepted.holders(key);
        holders.chain(self.rejections.claimants(key))
    }

    /// Validates the endpoints of `owners`, and updates everything that is derived from their
    /// records.
    pub(super) fn validate_remote_endpoints(&mut self, mut owners: BTreeSet<NodeId>, now: Instant) {
        if self.restored.is_some() {
            // Gossip reports no change for the tombstone that withdraws a restored claim.
            owners.extend(self.floating.restored.iter().map(|claim| claim.node));
        }
        self.add_mac_rivals(&mut owners);
        owners.remove(&self.view.node);
        let local_macs = self.endpoints.iter().map(|it| (it.vni, it.mac)).collect();
        let mut accepted = std::mem::take(&mut self.accepted);
        let announced = |owner: NodeId| self.announced_endpoints(owner).collect::<Vec<_>>();
        let mut rejected = accepted.revalidate(&self.view, &local_macs, &owners, announced);
        self.accepted = accepted;

        let mut count = rejected.len();
        let mut floating = Vec::new();
        rejected.sort_unstable();
        for &owner in owners.iter().rev() {
            let own = rejected.split_off(rejected.partition_point(|it| it.owner < owner));
            self.rejections.set(owner, own, now);
            self.update_exceptions(owner);
            floating.extend(self.read_rows(owner));
            self.select_backends_of(owner);
            count += self.accepted.endpoints_of(&owner).len();
        }
        self.validate_floating_claims(&owners, floating);
        self.validation.finish(count, now);
    }

    /// Adds the nodes that compete with one of `owners` for a MAC address, and then their rivals.
    fn add_mac_rivals(&self, owners: &mut BTreeSet<NodeId>) {
        let mut queue: Vec<_> = owners.iter().copied().collect();
        while let Some(owner) = queue.pop() {
            let announced = self.announced_endpoints(owner).map(|it| endpoint_key(&it));
            let held = self.accepted.endpoints_of(&owner).iter().map(endpoint_key);
            for key in announced.chain(held).collect::<BTreeSet<_>>() {
                queue.extend(self.mac_claimants(key).filter(|it| owners.insert(*it)));
            }
        }
    }

    /// Iterates over the endpoint records of `owner`, and the restored endpoints that replace those
    /// that have not arrived.
    fn announced_endpoints(&self, owner: NodeId) -> impl Iterator<Item = EndpointRecord> {
        let restored = self.restored_endpoints(owner).cloned();
        self.gossiped_endpoints(owner).chain(restored)
    }

    fn gossiped_endpoints(&self, owner: NodeId) -> impl Iterator<Item = EndpointRecord> {
        let is_endpoint = |key: &RecordKey| matches!(key, RecordKey::Endpoint { .. });
        let bodies = self.gossip.store().bodies_of(owner, is_endpoint);
        bodies.filter_map(|body| match body {
            RecordBody::Endpoint(endpoint) => Some(endpoint),
            _ => None,
        })
    }

    /// Records whether `owner` uses a restored endpoint or an address whose lease has ended.
    fn update_exceptions(&mut self, owner: NodeId) {
        self.restored_owners.remove(&owner);
        if self.view.peers.contains_key(&owner) && self.restored_endpoints(owner).next().is_some() {
            self.restored_owners.insert(owner);
        }
        self.unleased_owners.remove(&owner);
        let mut addresses = addresses(self.accepted.endpoints_of(&owner));
        if addresses.any(|(vni, address)| !self.view.is_leased_to(&owner, vni, address)) {
            self.unleased_owners.insert(owner);
        }
    }

    /// Updates the aliases of `owner`, and returns its unchecked claims to floating addresses.
    fn read_rows(&mut self, owner: NodeId) -> Vec<FloatingClaim> {
        let legacy = self.gossiped_endpoints(owner);
        let mut aliases: Vec<_> = legacy.filter_map(|it| Alias::from_record(&it)).collect();
        let mut claims = Vec::new();
        let is_row = |key: &RecordKey| matches!(key, RecordKey::Row(_));
        for body in self.gossip.store().bodies_of(owner, is_row) {
            let RecordBody::Row(row) = body else {
                continue;
            };
            claims.extend(floating::claims::from_row(owner, &row));
            if let Some((vni, mac, announced)) = attributes::attributes_from_row(&row)
                && let Some(endpoint) = self.accepted.get(&owner, (vni, mac))
            {
                aliases.extend(attributes::aliases_from_attributes(endpoint, &announced));
            }
        }
        // A node may publish aliases only for addresses that are leased to it.
        aliases.retain(|alias| {
            let mut addresses = alias.addresses.iter();
            addresses.all(|address| self.view.is_leased_to(&owner, alias.vni, *address))
        });
        self.remote_aliases.set(owner, aliases);
        claims
    }
}

fn addresses(endpoints: &[EndpointRecord]) -> impl Iterator<Item = (Vni, IpAddr)> {
    let endpoints = endpoints.iter();
    endpoints.flat_map(|endpoint| endpoint.ips.iter().map(|ip| (endpoint.vni, *ip)))
}

#[cfg(test)]
mod tests;
