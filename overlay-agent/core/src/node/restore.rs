//! Restores the SAs, endpoints and reservations that the previous agent process left behind.

use std::time::Duration;

use overlay_ebpf::abi::PeerIndex;

use super::NodeMachine;
use crate::{
    cluster::{
        gossip::{
            engine::PublishError,
            record::{EndpointRecord, RecordKey},
        },
        id::NodeId,
    },
    dataplane::{desired::LocalEndpoint, validate::ValidationError},
    endpoint::{attach::reservation::Reservation, claims::AcceptedEndpoints},
    key::rotation::{AdoptedSa, Transmit},
    time::Instant,
};

/// How long after startup the agent may keep using the remote endpoints that the previous agent
/// process accepted.
pub(super) const RESTORED_ENDPOINTS_TTL: Duration = Duration::from_secs(60);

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
        self.restored = Some((self.accepted.clone(), now + RESTORED_ENDPOINTS_TTL));
        self.request_validation();
    }

    /// Iterates over the restored endpoints of `owner` whose records may still arrive.
    pub(super) fn restored_endpoints(
        &self,
        owner: NodeId,
    ) -> impl Iterator<Item = &EndpointRecord> {
        let store = self.gossip.store();
        let is_known = || self.has_synced && store.get(owner, &RecordKey::Node).is_some();
        let restored = self.restored.as_ref().filter(|_| !is_known());
        let endpoints = restored.map_or(&[][..], |(all, _)| all.endpoints_of(&owner));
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
            let owners = self.restored.iter().flat_map(|_| self.view.peers.keys());
            self.validation.schedule(owners.copied(), now);
        }
    }

    /// Drops the restored endpoints, backends and floating claims if they have expired.
    pub(super) fn expire_restored(&mut self, now: Instant) {
        if self.restored.take_if(|(_, until)| *until <= now).is_none() {
            return;
        }
        self.services.restore(Default::default());
        // An endpoint without a name counts as restored when backends are selected.
        let endpoints = self.accepted.endpoints();
        let pending = endpoints.filter(|(_, it)| !self.has_synced || it.name.is_empty());
        let claimants = self.floating.restored.iter().map(|claim| &claim.node);
        let owners = pending.map(|(owner, _)| owner).chain(claimants);
        self.validation
            .request(owners.chain(&self.restored_owners).copied());
    }
}
