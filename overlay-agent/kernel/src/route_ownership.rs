//! The protocols and the metric that identify the overlay's routes among those of other software.

use rtnetlink::packet_route::{
    route::{RouteAttribute, RouteMessage, RouteProtocol, RouteType},
    rule::RuleAttribute,
};

/// The route protocol that distinguishes the agent's routes from those of other software. The
/// number is unassigned in `/etc/iproute2/rt_protos`.
pub(super) const PROTOCOL: RouteProtocol = RouteProtocol::Other(0x6f);

/// The metric of the overlay's `unreachable` routes. It is very high so that any other route to the
/// same subnet takes precedence.
pub const METRIC: u32 = 1 << 30;

/// The protocol of the overlay's routing rules, of the routes in its tables on the host, and of its
/// `unreachable` routes. systemd-networkd deletes the routes and rules of every other protocol
/// whenever it configures a link (`ManageForeignRoutes=`, `ManageForeignRoutingPolicyRules=`).
/// Earlier releases used [`PROTOCOL`] instead.
pub(super) const PERSISTENT_PROTOCOL: RouteProtocol = RouteProtocol::Kernel;

/// The attributes that identify the overlay's routing rules. No device is in this group, so the rules
/// suppress no route.
pub(super) const RULE_MARKER: [RuleAttribute; 2] = [
    RuleAttribute::Protocol(PERSISTENT_PROTOCOL),
    RuleAttribute::SuppressIfGroup(0x006f_766c),
];

/// The attribute that identifies the routing rules of release 0.6 and earlier.
pub(super) const OLD_RULE_MARKER: RuleAttribute = RuleAttribute::Protocol(PROTOCOL);

pub(super) fn has_own_protocol(route: &RouteMessage) -> bool {
    [PERSISTENT_PROTOCOL, PROTOCOL].contains(&route.header.protocol)
}

pub(super) fn is_own_route(route: &RouteMessage) -> bool {
    route.header.kind == RouteType::Unreachable
        && has_own_protocol(route)
        && route.attributes.contains(&RouteAttribute::Priority(METRIC))
}
