//! Reserves this node's addresses, and maintains its leases.

use std::net::IpAddr;

use overlay_cluster::{
    network::blocks::AddressReleaseRequest,
    replicated::{command::Command, view::ClusterView},
};
use overlay_endpoint::attach::{
    EndpointError, LocalEndpoints,
    reservation::{Reservation, ReservationNotFound, ReservationRequest},
};
use overlay_primitives::time::Instant;

/// The operations on [`LocalEndpoints`] that change no endpoint, and therefore need no immediate
/// recomputation.
pub struct LocalAddresses<'a> {
    pub(crate) view: &'a ClusterView,
    pub(crate) endpoints: &'a mut LocalEndpoints,
    pub(crate) is_plan_outdated: &'a mut bool,
}

impl LocalAddresses<'_> {
    /// Takes over the address reservations of the previous agent process.
    pub fn adopt_reservations(self, reservations: Vec<Reservation>, now: Instant) {
        self.endpoints
            .adopt_reservations(self.view, reservations, now);
    }

    /// Reserves an address, so that it is assigned only on explicit request. Handle errors as for
    /// [`NodeMachine::attach`](crate::NodeMachine::attach).
    pub fn reserve(
        self,
        request: ReservationRequest,
        reuse_quarantined: bool,
        now: Instant,
    ) -> Result<Reservation, EndpointError> {
        self.endpoints
            .reserve(self.view, request, reuse_quarantined, now)
    }

    pub fn unreserve(
        self,
        network: &str,
        address: IpAddr,
    ) -> Result<Reservation, ReservationNotFound> {
        // The reservation may have held the host's options.
        *self.is_plan_outdated = true;
        self.endpoints.unreserve(self.view, network, address)
    }

    /// Returns the command for the next due change of this node's leases, if any. See
    /// [`LocalEndpoints::next_lease_command`].
    pub fn next_lease_command(self, now: Instant) -> Option<Command> {
        self.endpoints.next_lease_command(self.view, now)
    }

    /// Returns the command to propose in order to free a spare address for another node. See
    /// [`LocalEndpoints::yield_address`].
    pub fn yield_address(
        self,
        request: &AddressReleaseRequest,
        split: bool,
        now: Instant,
    ) -> Option<Command> {
        self.endpoints.yield_address(self.view, request, split, now)
    }
}
