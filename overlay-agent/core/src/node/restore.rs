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

/// Longest time after a start during which an agent uses the endpoints that its predecessor
/// accepted.
const RESTORED_ENDPOINTS_TTL: Duration = Duration::from_secs(60);

impl NodeMachine {
    /// Takes over the SAs that an earlier agent left in the kernel. It must be called before every
    /// other method.
    pub fn adopt_sas(&mut self, peer: PeerIndex, sas: &[AdoptedSa], transmit: Option<Transmit>) {
        self.rotation.adopt(peer, sas, transmit);
    }

    /// Takes over the endpoints that an earlier agent attached, and returns those that make no sense. It must be called
    /// before [`Self::announce`].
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

    /// Takes over the reservations of an earlier agent.
    pub fn adopt_reservations(&mut self, reservations: Vec<Reservation>, now: Instant) {
        self.endpoints
            .adopt_reservations(&self.view, reservations, now);
    }

    /// Takes over the endpoints of other nodes that the previous agent accepted. They count until
    /// gossip has records of their owners, so that a restart of the agent removes nothing from the
    /// kernel. It must be called before [`Self::announce`].
    ///
    /// The view on disk may be a second older than they are and lack their leases.
    pub fn restore_remote_endpoints(
        &mut self,
        endpoints: Vec<(NodeId, EndpointRecord)>,
        now: Instant,
    ) {
        self.accepted = AcceptedEndpoints::from_restored(&endpoints);
        self.restored = Some((endpoints, now + RESTORED_ENDPOINTS_TTL));
    }
}
