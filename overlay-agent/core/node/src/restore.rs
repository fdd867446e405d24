//! Restores the SAs, endpoints and reservations that the previous agent process left behind.

use std::{collections::BTreeMap, time::Duration};

use overlay_cluster::{
    id::NodeId,
    key::rotation::{AdoptedSa, Transmit},
};
use overlay_dataplane::{desired::LocalEndpoint, validate::ValidationError};
use overlay_ebpf::abi::PeerIndex;
use overlay_endpoint::{attach::reservation::Reservation, claims::AcceptedEndpoints};
use overlay_gossip::{
    engine::PublishError,
    record::{EndpointRecord, RecordKey},
};
use overlay_primitives::time::Instant;

use super::NodeMachine;

/// How long after startup the agent waits for the records of all members. A member whose records are
/// still missing then counts as down.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the other records of a returning member may arrive after its node record.
const RETURN_TIMEOUT: Duration = Duration::from_secs(5);

/// The remote endpoints that the previous agent process accepted.
///
/// Containers keep running while their agent is down, and no running agent may have their records.
/// A member's endpoints therefore stay until its records arrive or it leaves the cluster.
#[derive(Debug, Default)]
pub(super) struct RestoredEndpoints {
    endpoints: AcceptedEndpoints,
    /// When [`STARTUP_TIMEOUT`] ends, or `None` if it has ended.
    starting_until: Option<Instant>,
    /// The members that were down and have just returned, each with the end of [`RETURN_TIMEOUT`].
    returning: BTreeMap<NodeId, Instant>,
}

impl RestoredEndpoints {
    pub(super) const fn is_starting(&self) -> bool {
        self.starting_until.is_some()
    }

    pub(super) fn is_returning(&self, owner: NodeId) -> bool {
        self.returning.contains_key(&owner)
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        let returning = self.returning.values().copied();
        returning.chain(self.starting_until).min()
    }
}

impl NodeMachine {
    /// Takes over the SAs that the previous agent process left in the kernel. Must be called before
    /// any other method.
    pub fn adopt_sas(&mut self, peer: PeerIndex, sas: &[AdoptedSa], transmit: Option<Transmit>) {
        self.rotation.adopt(peer, sas, transmit);
    }

    /// Takes over and publishes the local endpoints of the previous agent process. Invalid
    /// endpoints are skipped and returned. Must be called before [`Self::announce`].
    pub fn adopt_endpoints(
        &mut self,
        endpoints: Vec<LocalEndpoint>,
        now: Instant,
    ) -> Result<Vec<(LocalEndpoint, ValidationError)>, PublishError> {
        let invalid = self.endpoints.adopt(&self.view, endpoints, now);
        for endpoint in self.endpoints.to_vec() {
            self.publish_endpoint(&endpoint, now)?;
            let _unpublished = self.publish_attributes(&endpoint, now);
        }
        self.request_validation();
        Ok(invalid)
    }

    /// Takes over the address reservations of the previous agent process.
    pub fn adopt_reservations(&mut self, reservations: Vec<Reservation>, now: Instant) {
        self.endpoints
            .adopt_reservations(&self.view, reservations, now);
    }

    /// Restores the remote endpoints that the previous agent process accepted. They stay in effect
    /// until gossip delivers their owners' records, so that an agent restart removes nothing from
    /// the kernel. Must be called before [`Self::announce`].
    ///
    /// The endpoints are treated as already accepted, because the stored view may be a second older
    /// and lack their leases.
    pub fn restore_remote_endpoints(
        &mut self,
        mut endpoints: Vec<(NodeId, EndpointRecord)>,
        now: Instant,
    ) {
        // The BPF maps do not distinguish a floating address from its holder's own addresses.
        for (_, endpoint) in &mut endpoints {
            let is_own = |ip: &_| self.floating.attributes(endpoint.vni, *ip).is_none();
            endpoint.ips = endpoint.ips.iter().copied().filter(is_own).collect();
        }
        self.accepted = AcceptedEndpoints::from_restored(endpoints);
        self.restored.endpoints = self.accepted.clone();
        self.restored.starting_until = Some(now + STARTUP_TIMEOUT);
        self.request_validation();
    }

    /// Whether the records of `owner` have arrived, and so replace its restored state.
    pub(super) fn has_records_of(&self, owner: NodeId) -> bool {
        (self.has_synced || !self.restored.is_starting())
            && !self.restored.is_returning(owner)
            && self.gossip.store().get(owner, &RecordKey::Node).is_some()
    }

    /// Whether `record` has the addresses of a restored endpoint, and its rows may still be on their
    /// way. Datagrams and anti-entropy messages can both separate a record from its rows.
    pub(super) fn awaits_rows(&self, owner: NodeId, record: &EndpointRecord) -> bool {
        let restored = self
            .restored
            .endpoints
            .get(&owner, (record.vni, record.mac));
        restored.is_some_and(|it| record.ips.iter().all(|ip| it.ips.contains(ip)))
            && !self.has_records_of(owner)
    }

    /// Starts to replace the restored state of `owner`, whose node record has arrived.
    pub(super) fn replace_restored(&mut self, owner: NodeId, now: Instant) {
        let is_restored = match self.restored.is_starting() {
            true => self.restored_owners.contains(&owner),
            false => !self.restored.endpoints.endpoints_of(&owner).is_empty(),
        };
        if !is_restored {
            return;
        }
        if self.gossip.is_caught_up() || !self.restored.is_starting() {
            let until = now + RETURN_TIMEOUT;
            self.restored.returning.entry(owner).or_insert(until);
        }
        self.validation.schedule([owner], now);
    }

    /// Iterates over the restored endpoints of `owner` whose records may still arrive.
    pub(super) fn restored_endpoints(
        &self,
        owner: NodeId,
    ) -> impl Iterator<Item = &EndpointRecord> {
        let store = self.gossip.store();
        let endpoints = self.restored.endpoints.endpoints_of(&owner);
        let is_used = !endpoints.is_empty() && !self.has_records_of(owner);
        let endpoints = if is_used { endpoints } else { &[] };
        endpoints.iter().filter(move |it| {
            let (vni, mac) = (it.vni, it.mac);
            let record = store.get(owner, &RecordKey::Endpoint { vni, mac });
            record.is_none()
        })
    }

    /// Records that an anti-entropy exchange has succeeded, or that none is needed. The restored
    /// state then no longer applies to the nodes whose records have arrived.
    pub(super) fn set_has_synced(&mut self, now: Instant) {
        if !std::mem::replace(&mut self.has_synced, true) {
            let is_restored = self.restored.is_starting() || !self.restored.endpoints.is_empty();
            let owners = self.view.peers.keys().filter(|_| is_restored);
            self.validation.schedule(owners.copied(), now);
        }
    }

    /// Runs the timers of the restored state that have expired at `now`.
    pub(super) fn expire_restored(&mut self, now: Instant) {
        let restored = &mut self.restored;
        if restored.deadline().is_none_or(|at| at > now) {
            return;
        }
        restored.starting_until.take_if(|until| *until <= now);
        let returned = restored.returning.extract_if(.., |_, until| *until <= now);
        self.validation.request(returned.map(|(owner, _)| owner));
        if !restored.is_starting() {
            self.drop_replaced_state();
        }
    }

    /// Drops the restored endpoints, backends, identities and floating claims, except those of the
    /// members that are down.
    fn drop_replaced_state(&mut self) {
        let claimants = self.floating.restored.iter().map(|claim| &claim.node);
        let unsynced = self.view.peers.keys().filter(|_| !self.has_synced);
        let owners = claimants.chain(unsynced).chain(&self.restored_owners);
        self.validation.request(owners.copied());

        let down =
            self.restored.endpoints.lists().keys().filter(|owner| {
                self.view.peers.contains_key(*owner) && !self.has_records_of(**owner)
            });
        let mut kept = AcceptedEndpoints::default();
        for owner in down {
            kept.set(*owner, self.restored.endpoints.endpoints_of(owner).to_vec());
        }
        (self.services).retain_restored(|vni, address| kept.by_address(vni, address).is_some());
        (self.floating.restored).retain(|it| kept.get(&it.node, (it.vni, it.mac)).is_some());
        self.retain_restored_identities(&kept);
        self.restored.endpoints = kept;
    }
}
