//! Restores the SAs, endpoints and reservations that the previous agent process left behind.

use std::time::Duration;

use overlay_ebpf::abi::PeerIndex;

use super::NodeMachine;
use crate::{
    cluster::{
        gossip::{engine::PublishError, record::EndpointRecord},
        id::NodeId,
    },
    dataplane::{desired::LocalEndpoint, validate::ValidationError},
    endpoint::{attach::reservation::Reservation, claims::AcceptedEndpoints},
    key::rotation::{AdoptedSa, Transmit},
    time::Instant,
};

/// How long after startup the agent may keep using the remote endpoints that the previous agent
/// process accepted.
const RESTORED_ENDPOINTS_TTL: Duration = Duration::from_secs(60);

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
        self.accepted = AcceptedEndpoints::from_restored(&endpoints);
        self.restored = Some((endpoints, now + RESTORED_ENDPOINTS_TTL));
    }
}
