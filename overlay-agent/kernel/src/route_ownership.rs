//! The protocols and the metric that identify the overlay's routes among those of other software.

use rtnetlink::packet_route::route::{RouteAttribute, RouteMessage, RouteProtocol, RouteType};

/// The route protocol that distinguishes the agent's routes from those of other software. The
/// number is unassigned in `/etc/iproute2/rt_protos`.
pub(super) const PROTOCOL: RouteProtocol = RouteProtocol::Other(0x6f);

/// The metric of the overlay's `unreachable` routes. It is very high so that any other route to the
/// same subnet takes precedence.
pub const METRIC: u32 = 1 << 30;

/// The protocol of the overlay's `unreachable` routes. systemd-networkd deletes routes of every
/// other protocol whenever it configures a link, including at boot (`ManageForeignRoutes=`). Routes
/// from release 0.4 have [`PROTOCOL`] instead.
pub(super) const PERSISTENT_PROTOCOL: RouteProtocol = RouteProtocol::Kernel;

pub(super) fn is_own_route(route: &RouteMessage) -> bool {
    route.header.kind == RouteType::Unreachable
        && [PERSISTENT_PROTOCOL, PROTOCOL].contains(&route.header.protocol)
        && route.attributes.contains(&RouteAttribute::Priority(METRIC))
}
