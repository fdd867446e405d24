//! Validates the endpoints that other nodes publish.
//!
//! A changed record validates its endpoint again, and a change of a node's leases or membership
//! validates all its endpoints. Two rules involve other nodes. The endpoints that claim the same MAC
//! or assigned address are validated together, and a new lease affects the nodes that still use its
//! addresses.

pub(crate) mod pending_validation;
pub(crate) mod restore;
mod scopes;
pub(crate) mod spare_addresses;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use overlay_cluster::{
    id::NodeId,
    replicated::view::{ClusterView, Leases},
    rows::{NodeRow, RowSubject},
};
use overlay_dataplane::desired::LocalEndpoint;
use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_endpoint::{
    aliases::RemoteAliases,
    assigned::{AssignedContext, absence::Absences, may_skip_lease},
    attach::LocalEndpoints,
    claims::{AcceptedEndpoints, RejectedEndpoint, endpoint_key},
    pending_rejections::PendingRejections,
    scope::{Scope, Scopes},
    superseded::superseded,
};
use overlay_gossip::record::{EndpointRecord, RecordKey};
use overlay_primitives::{shared_map::SharedMap, time::Instant};

use self::{
    pending_validation::{Changes, PendingValidation},
    restore::RestoredEndpoints,
    spare_addresses::SpareAddresses,
};
use crate::{
    local_endpoints::attributes,
    shared::{SharedState, into_endpoint},
};

/// The endpoints of the other nodes, and the state of their validation.
#[derive(Debug, Default)]
pub struct RemoteEndpoints {
    pub(crate) accepted: AcceptedEndpoints,
    pub(crate) aliases: RemoteAliases,
    pub(crate) rejections: PendingRejections,
    pub(crate) spare_addresses: SpareAddresses,
    pub(crate) validation: PendingValidation,
    /// The nodes that have an accepted endpoint with an address that is not leased to them.
    pub(crate) unleased_owners: BTreeSet<NodeId>,
    pub(crate) absences: Absences,
    /// The records of each node that a newer record has replaced at the same address.
    superseded: BTreeMap<NodeId, BTreeSet<(Vni, MacAddr)>>,
    pub(crate) restored: RestoredEndpoints,
    /// The members for which a restored endpoint is in use, because its record has not arrived.
    pub(crate) restored_owners: BTreeSet<NodeId>,
    /// Whether an anti-entropy exchange has succeeded since the agent started, or the node has been
    /// the only member.
    pub(crate) has_synced: bool,
    /// The value of [`Self::is_synced`].
    pub(crate) is_synced: bool,
}

impl RemoteEndpoints {
    pub const fn accepted(&self) -> &AcceptedEndpoints {
        &self.accepted
    }

    /// Returns the rejected endpoints that have been reported to the operator.
    pub fn rejected(&self) -> impl Iterator<Item = &RejectedEndpoint> {
        self.rejections.reported()
    }

    /// Whether [`Self::accepted`] reflects everything that other nodes had published when this agent
    /// started. Once true, the value never changes.
    pub const fn is_synced(&self) -> bool {
        self.is_synced
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        let deadlines = [
            self.validation.deadline(),
            self.restored.deadline(),
            self.rejections.deadline(),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Sets `is_synced` once all records have arrived and have been validated. Returns whether this
    /// call has set it.
    pub(crate) fn update_synced(
        &mut self,
        shared: &SharedState,
        managers: &BTreeSet<NodeId>,
    ) -> bool {
        if self.is_synced
            || self.validation.deadline().is_some()
            || (self.restored.is_starting() && !self.restored_owners.is_empty())
        {
            return false;
        }
        self.is_synced = shared.gossip.is_caught_up() || holds_all_leases(&shared.view, managers);
        self.is_synced
    }

    /// Handles a new version of an endpoint record whose content is unchanged.
    pub(crate) fn on_renewed(&mut self, owner: NodeId, key: RecordKey, now: Instant) {
        if self.superseded.contains_key(&owner) {
            self.validation.schedule_record(owner, key, now);
        }
    }

    /// Validates the endpoints in `scopes`. Then calls `on_owner` with the rows of each owner, one
    /// owner at a time, because the rows of all nodes would need much memory.
    pub(crate) fn validate(
        &mut self,
        shared: &SharedState,
        local: &LocalEndpoints,
        scopes: &Scopes,
        now: Instant,
        mut on_owner: impl FnMut(&Self, NodeId, &Scope, &[NodeRow]),
    ) {
        let services = local.service_index(&shared.view);
        let local = local.iter().collect();
        let previous = self.accepted.lists().clone();
        let mut accepted = std::mem::take(&mut self.accepted);
        let announced =
            |owner: NodeId, scope: &Scope| self.announced_endpoints(shared, owner, scope);
        let context = AssignedContext {
            services: &services,
            absences: &self.absences,
        };
        let mut rejected = accepted.revalidate(&shared.view, &local, context, scopes, announced);
        self.accepted = accepted;
        let mut count = 0;
        rejected.sort_unstable();
        for (&owner, scope) in scopes.iter().rev() {
            let mut own = rejected.split_off(rejected.partition_point(|it| it.owner < owner));
            let known = self.rejections.of_owner(&owner).iter();
            own.extend(known.filter(|it| !scope.contains(it.key())).cloned());
            count += own.len() + self.accepted.endpoints_of(&owner).len();
            self.rejections.set(owner, own, now);
            self.update_exceptions(shared, owner);
            let rows = shared.rows_of(owner);
            let before = previous.get(&owner).map_or(&[][..], |it| it.as_slice());
            self.update_aliases(shared, owner, scope, before, &rows);
            on_owner(self, owner, scope, &rows);
        }
        self.validation.finish(count, now);
    }

    /// Requests the validation of all nodes, which is slow in a large cluster.
    pub(crate) fn request_validation(&mut self, view: &ClusterView) {
        let owners = view.peers.keys().chain(self.accepted.lists().keys());
        self.validation.request(owners.copied());
    }

    /// Schedules the validation of the nodes that are affected by the difference between `old` and
    /// the leases in the view.
    pub(crate) fn on_leases_changed(
        &mut self,
        view: &ClusterView,
        old: &SharedMap<NodeId, Leases>,
        now: Instant,
    ) {
        for change in old.diff(&view.leases) {
            let holder = change.key;
            let users = self.unleased_owners.iter().filter(|owner| {
                let mut addresses = addresses(self.accepted.endpoints_of(owner));
                addresses.any(|(vni, address)| view.is_leased_to(holder, vni, address))
            });
            self.validation
                .schedule(users.chain([holder]).copied(), now);
        }
    }

    /// Requests the validation of the nodes whose addresses a new service may have taken.
    pub(crate) fn on_services_changed(&mut self) {
        if !self.unleased_owners.is_empty() {
            self.validation
                .request(self.unleased_owners.iter().copied());
        }
    }

    /// Iterates over the nodes that have announced an accepted or rejected endpoint with the given
    /// VNI and MAC address.
    fn mac_claimants(&self, key: (Vni, MacAddr)) -> impl Iterator<Item = NodeId> {
        let holders = self.accepted.holders(key);
        holders.chain(self.rejections.claimants(key))
    }

    /// Requests the validation of the nodes whose endpoints compete with a local endpoint for a MAC or
    /// IP address. `own` is this node.
    pub(crate) fn validate_rivals_of(&mut self, own: NodeId, local: &LocalEndpoint) {
        let mut rivals = BTreeSet::from_iter(self.mac_claimants((local.vni, local.mac)));
        for &(address, _) in &local.addresses {
            let holder = self.accepted.by_address(local.vni, address);
            rivals.extend(holder.map(|(owner, _)| *owner));
            let rejected = self.rejections.rivals(own, local.vni, address);
            rivals.extend(rejected.map(|it| it.owner));
        }
        if !rivals.is_empty() {
            self.validation.request(rivals);
        }
    }

    /// Finds the superseded records of the nodes in `changes`. If they differ from the known ones,
    /// adds all endpoints of their node to `changes`.
    pub(crate) fn update_superseded(&mut self, shared: &SharedState, changes: &mut Changes) {
        let owners = changes.owners.iter().chain(changes.records.keys());
        for owner in BTreeSet::from_iter(owners.copied()) {
            let stored = shared.gossip.store().records_of(owner);
            let gossiped = stored
                .filter(|it| matches!(it.key(), RecordKey::Endpoint { .. }))
                .filter_map(|it| {
                    let record = it.record();
                    let endpoint = into_endpoint(record.content.into_body()?)?;
                    Some((Some(record.version), endpoint))
                });
            let restored = self
                .restored_endpoints(shared, owner)
                .map(|it| (None, it.clone()));
            let found = Some(superseded(gossiped.chain(restored))).filter(|it| !it.is_empty());
            if self.superseded.remove(&owner) != found {
                changes.owners.insert(owner);
            }
            self.superseded.extend(found.map(|it| (owner, it)));
        }
    }

    /// Returns the endpoint records of `owner` in `scope`, and the restored endpoints that replace
    /// those that have not arrived. Superseded records count as deleted.
    fn announced_endpoints(
        &self,
        shared: &SharedState,
        owner: NodeId,
        scope: &Scope,
    ) -> Vec<EndpointRecord> {
        let store = shared.gossip.store();
        let mut endpoints: Vec<_> = match scope {
            Scope::All => shared.endpoints_of(owner).collect(),
            Scope::Only(keys) => {
                let keys = keys
                    .iter()
                    .map(|&(vni, mac)| RecordKey::Endpoint { vni, mac });
                let bodies = keys.filter_map(|key| store.get(owner, &key));
                bodies.filter_map(into_endpoint).collect()
            }
        };
        let restored = self.restored_endpoints(shared, owner);
        let restored = restored.filter(|it| scope.contains(endpoint_key(it)));
        endpoints.extend(restored.cloned());
        if let Some(superseded) = self.superseded.get(&owner) {
            endpoints.retain(|it| !superseded.contains(&endpoint_key(it)));
        }
        endpoints
    }

    /// Records whether `owner` uses a restored endpoint or an address that is not leased to it.
    fn update_exceptions(&mut self, shared: &SharedState, owner: NodeId) {
        self.restored_owners.remove(&owner);
        if shared.view.peers.contains_key(&owner)
            && self.restored_endpoints(shared, owner).next().is_some()
        {
            self.restored_owners.insert(owner);
        }
        self.unleased_owners.remove(&owner);
        let endpoints = self.accepted.endpoints_of(&owner);
        if !shared.view.are_leased_to(&owner, addresses(endpoints)) {
            self.unleased_owners.insert(owner);
        }
    }

    /// Updates the aliases of the endpoints of `owner` in `scope`. `before` holds the endpoints that
    /// were accepted before the validation.
    fn update_aliases(
        &mut self,
        shared: &SharedState,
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
        // A node may publish aliases only for addresses that are leased or assigned to it.
        aliases.retain(|alias| {
            let mut addresses = alias.addresses.iter();
            may_skip_lease(&shared.view, &owner, alias.vni)
                || addresses.all(|address| shared.view.is_leased_to(&owner, alias.vni, *address))
        });
        if *scope != Scope::All {
            let known = self.aliases.items_of(&owner).iter();
            let kept = known.filter(|it| !stale.contains(&(it.vni, &it.addresses)));
            aliases.extend(kept.cloned());
        }
        self.aliases.set(owner, aliases);
    }
}

/// Whether it is certain that no other node has an endpoint with an address. Only a sole manager
/// can know this, because the view of any other node may be outdated.
fn holds_all_leases(view: &ClusterView, managers: &BTreeSet<NodeId>) -> bool {
    managers.iter().eq([&view.node]) && view.leases.keys().all(|node| *node == view.node)
}

fn addresses(endpoints: &[EndpointRecord]) -> impl Iterator<Item = (Vni, IpAddr)> {
    let endpoints = endpoints.iter();
    endpoints.flat_map(|endpoint| endpoint.ips.iter().map(|ip| (endpoint.vni, *ip)))
}

#[cfg(test)]
mod tests;
