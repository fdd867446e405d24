//! The protocols and the metric that identify the overlay's routes among those of other software.

use rtnetlink::packet_route::route::{RouteAttribute, RouteMessage, RouteProtocol, RouteType};

/// Of the routes that we set: the kernel keeps it and says it back, so that those of other software are told apart. No name
/// stands for it in `/etc/iproute2/rt_protos`.
pub(super) const PROTOCOL: RouteProtocol = RouteProtocol::Other(0x6f);

/// Any other route to the same subnet takes precedence.
pub const METRIC: u32 = 1 << 30;

/// systemd-networkd deletes the routes of every other protocol whenever it configures a link (`ManageForeignRoutes=`), and so
/// at every boot. Release 0.4 used [`PROTOCOL`].
pub(super) const PERSISTENT_PROTOCOL: RouteProtocol = RouteProtocol::Kernel;

pub(super) fn is_own_route(route: &RouteMessage) -> bool {
    route.header.kind == RouteType::Unreachable
        && [PERSISTENT_PROTOCOL, PROTOCOL].contains(&route.header.protocol)
        && route.attributes.contains(&RouteAttribute::Priority(METRIC))
}
