//! Validates the endpoints that other nodes publish.
//!
//! A changed record validates its endpoint again, and a change of a node's leases or membership
//! validates all its endpoints. Two rules involve other nodes. The endpoints that claim the same MAC
//! address are validated together, and a new lease affects the nodes that still use its addresses.

mod scopes;

use std::{collections::BTreeSet, net::IpAddr};

use overlay_cluster::{
    id::NodeId,
    replicated::view::Leases,
    rows::{NodeRow, RowSubject},
};
use overlay_dataplane::desired::LocalEndpoint;
use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_endpoint::{
    claims::{AcceptedEndpoints, RejectedEndpoint, RejectionReason, endpoint_key},
    floating,
    scope::Scope,
    superseded::superseded,
};
use overlay_gossip::record::{EndpointRecord, RecordBody, RecordKey};
use overlay_primitives::{shared_map::SharedMap, time::Instant};

use super::{NodeMachine, attributes, pending_validation::Changes};

/// The number of services whose deferred backends one validation releases. It keeps the steps of a
/// pass, and with them the peak memory, small.
const RELEASED_SERVICES: usize = 128;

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
            || (self.restored.is_starting() && !self.restored_owners.is_empty())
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
        self.traversal.managers().iter().eq([&self.view.node])
            && self.view.leases.keys().all(is_local)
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
    fn mac_claimants(&self, key: (Vni, MacAddr)) -> impl Iterator<Item = NodeId> {
        let holders = self.accepted.holders(key);
        holders.chain(self.rejections.claimants(key))
    }

    /// Returns the nodes whose endpoints compete with a local endpoint for a MAC or IP address.
    pub(super) fn rivals_of(&self, local: &LocalEndpoint) -> BTreeSet<NodeId> {
        let mut rivals = BTreeSet::from_iter(self.mac_claimants((local.vni, local.mac)));
        for &(address, _) in &local.addresses {
            let holder = self.accepted.by_address(local.vni, address);
            rivals.extend(holder.map(|(owner, _)| *owner));
            let taken = RejectionReason::AddressTaken(address);
            let rejected = self.rejections.all().filter(|it| it.reason == taken);
            rivals.extend(rejected.map(|it| it.owner));
        }
        rivals
    }

    /// Validates the endpoints that `changes` affect, and updates everything that is derived from
    /// their records.
    pub(super) fn validate_remote_endpoints(&mut self, mut changes: Changes, now: Instant) {
        self.update_superseded(&mut changes);
        let scopes = self.scopes_of(changes);
        let local = self.endpoints.iter().collect();
        let previous = self.accepted.lists().clone();
        let mut accepted = std::mem::take(&mut self.accepted);
        let announced = |owner: NodeId, scope: &Scope| self.announced_endpoints(owner, scope);
        let mut rejected = accepted.revalidate(&self.view, &local, &scopes, announced);
        self.accepted = accepted;

        let is_bulk_sync = self.validation.is_bulk_sync(now);
        self.services.defer_additions(is_bulk_sync);
        let mut count = 0;
        let mut claims = Vec::new();
        rejected.sort_unstable();
        for (&owner, scope) in scopes.iter().rev() {
            let mut own = rejected.split_off(rejected.partition_point(|it| it.owner < owner));
            let known = self.rejections.of_owner(&owner).iter();
            own.extend(known.filter(|it| !scope.contains(it.key())).cloned());
            count += own.len() + self.accepted.endpoints_of(&owner).len();
            self.rejections.set(owner, own, now);
            self.update_exceptions(owner);

            let rows = self.gossiped_rows(owner);
            self.read_attaching(owner, &rows);
            claims.extend((rows.iter()).filter_map(|row| floating::claims::from_row(owner, row)));
            let before = previous.get(&owner).map_or(&[][..], |it| it.as_slice());
            self.update_aliases(owner, scope, before, &rows);
            self.select_backends_of(owner, scope, &rows);
        }
        self.services.defer_additions(false);
        if self.validation.end_deferral(now) {
            self.services.expire_deferred();
        }
        self.services.release_expired(RELEASED_SERVICES);
        self.validate_floating_claims(&scopes.into_keys().collect(), claims);
        self.validation.finish(count, now);
        let has_deferred = self.services.has_deferred();
        self.validation.set_deferred_backends(has_deferred, now);
    }

    /// Finds the superseded records of the nodes in `changes`. If they differ from the known ones,
    /// adds all endpoints of their node to `changes`.
    fn update_superseded(&mut self, changes: &mut Changes) {
        let owners = changes.owners.iter().chain(changes.records.keys());
        for owner in BTreeSet::from_iter(owners.copied()) {
            let stored = self.gossip.store().records_of(owner);
            let gossiped = stored
                .filter(|it| matches!(it.key(), RecordKey::Endpoint { .. }))
                .filter_map(|it| {
                    let record = it.record();
                    let endpoint = into_endpoint(record.content.into_body()?)?;
                    Some((Some(record.version), endpoint))
                });
            let restored = self.restored_endpoints(owner).map(|it| (None, it.clone()));
            let found = Some(superseded(gossiped.chain(restored))).filter(|it| !it.is_empty());
            if self.superseded.remove(&owner) != found {
                changes.owners.insert(owner);
            }
            self.superseded.extend(found.map(|it| (owner, it)));
        }
    }

    /// Returns the endpoint records of `owner` in `scope`, and the restored endpoints that replace
    /// those that have not arrived. Superseded records count as deleted.
    fn announced_endpoints(&self, owner: NodeId, scope: &Scope) -> Vec<EndpointRecord> {
        let store = self.gossip.store();
        let mut endpoints: Vec<_> = match scope {
            Scope::All => {
                let is_endpoint = |key: &RecordKey| matches!(key, RecordKey::Endpoint { .. });
                let bodies = store.bodies_of(owner, is_endpoint);
                bodies.filter_map(into_endpoint).collect()
            }
            Scope::Only(keys) => {
                let keys = keys
                    .iter()
                    .map(|&(vni, mac)| RecordKey::Endpoint { vni, mac });
                let bodies = keys.filter_map(|key| store.get(owner, &key));
                bodies.filter_map(into_endpoint).collect()
            }
        };
        let restored = self.restored_endpoints(owner);
        let restored = restored.filter(|it| scope.contains(endpoint_key(it)));
        endpoints.extend(restored.cloned());
        if let Some(superseded) = self.superseded.get(&owner) {
            endpoints.retain(|it| !superseded.contains(&endpoint_key(it)));
        }
        endpoints
    }

    /// Returns the rows of `owner`. Their values are not parsed, which is the expensive part.
    pub(super) fn gossiped_rows(&self, owner: NodeId) -> Vec<NodeRow> {
        let is_row = |key: &RecordKey| matches!(key, RecordKey::Row(_));
        let bodies = self.gossip.store().bodies_of(owner, is_row);
        let rows = bodies.filter_map(|body| match body {
            RecordBody::Row(row) => Some(row),
            _ => None,
        });
        rows.collect()
    }

    /// Records whether `owner` uses a restored endpoint or an address whose lease has ended.
    fn update_exceptions(&mut self, owner: NodeId) {
        self.restored_owners.remove(&owner);
        if self.view.peers.contains_key(&owner) && self.restored_endpoints(owner).next().is_some() {
            self.restored_owners.insert(owner);
        }
        self.unleased_owners.remove(&owner);
        let endpoints = self.accepted.endpoints_of(&owner);
        if !self.view.are_leased_to(&owner, addresses(endpoints)) {
            self.unleased_owners.insert(owner);
        }
    }

    /// Updates the aliases of the endpoints of `owner` in `scope`. `before` holds the endpoints that
    /// were accepted before the validation.
    fn update_aliases(
        &mut self,
        owner: NodeId,
        scope: &Scope,
        before: &[EndpointRecord],
        rows: &[NodeRow],
    ) {
        // An alias identifies its endpoint only by its addresses, which a successor can have too.
        let endpoints = before.iter().chain(self.accepted.endpoints_of(&owner));
        let covered = endpoints.filter(|it| scope.contains(endpoint_key(it)));
        let stale: BTreeSet<_> = covered.map(|it| (it.vni, &it.ips)).collect();
        let mut aliases = Vec::new();
        let endpoints = self.accepted.endpoints_of(&owner);
        for row in rows {
            if let RowSubject::Endpoint { vni, mac } = row.key.of
                && let Ok(at) = endpoints.binary_search_by_key(&(vni, mac), endpoint_key)
                && stale.contains(&(vni, &endpoints[at].ips))
                && let Some((_, _, announced)) = attributes::attributes_from_row(row)
            {
                aliases.extend(attributes::aliases_from_attributes(
                    &endpoints[at],
                    &announced,
                ));
            }
        }
        // A node may publish aliases only for addresses that are leased to it.
        aliases.retain(|alias| {
            let mut addresses = alias.addresses.iter();
            addresses.all(|address| self.view.is_leased_to(&owner, alias.vni, *address))
        });
        if *scope != Scope::All {
            let known = self.remote_aliases.items_of(&owner).iter();
            let kept = known.filter(|it| !stale.contains(&(it.vni, &it.addresses)));
            aliases.extend(kept.cloned());
        }
        self.remote_aliases.set(owner, aliases);
    }
}

fn into_endpoint(body: RecordBody) -> Option<EndpointRecord> {
    match body {
        RecordBody::Endpoint(endpoint) => Some(endpoint),
        _ => None,
    }
}

fn addresses(endpoints: &[EndpointRecord]) -> impl Iterator<Item = (Vni, IpAddr)> {
    let endpoints = endpoints.iter();
    endpoints.flat_map(|endpoint| endpoint.ips.iter().map(|ip| (endpoint.vni, *ip)))
}

#[cfg(test)]
mod tests;
