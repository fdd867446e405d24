//! The marks that identify the overlay's routes and routing rules among those of other software.

use std::ops::Range;

use overlay_dataplane::{
    compile::{owned_egress, wire_routes},
    objects::{
        exit_routing::EXIT_TABLES,
        route_rules::ROUTE_TABLES,
        routing_rule::{HOST_BACKEND_TABLES, MAIN_TABLE, TABLE_BASE},
    },
};
use overlay_primitives::ownership::Ownership;
use rtnetlink::packet_route::{
    AddressFamily,
    route::{RouteAttribute, RouteMessage, RouteProtocol, RouteType},
    rule::{RuleAttribute, RuleMessage},
};

use super::routes;

/// The route protocol that distinguishes the agent's routes from those of other software. The
/// number is unassigned in `/etc/iproute2/rt_protos`.
pub(crate) const PROTOCOL: RouteProtocol = RouteProtocol::Other(0x6f);

/// The metric of the overlay's `unreachable` routes. It is very high so that any other route to the
/// same subnet takes precedence.
pub const METRIC: u32 = 1 << 30;

/// The protocol of the overlay's routing rules, of the routes in its tables on the host, and of its
/// `unreachable` routes. systemd-networkd deletes the routes and rules of every other protocol
/// whenever it configures a link (`ManageForeignRoutes=`, `ManageForeignRoutingPolicyRules=`).
/// Earlier releases used [`PROTOCOL`] instead.
pub(crate) const PERSISTENT_PROTOCOL: RouteProtocol = RouteProtocol::Kernel;

/// The attributes that identify the overlay's routing rules. No device is in this group, so the rules
/// suppress no route.
pub(crate) const RULE_MARKER: [RuleAttribute; 2] = [
    RuleAttribute::Protocol(PERSISTENT_PROTOCOL),
    RuleAttribute::SuppressIfGroup(0x006f_766c),
];

/// The device groups that replace the one in [`RULE_MARKER`] in the rules for the host's routes.
pub(crate) const EXIT_RULE_NUMBERS: Range<u32> = 0x6f77_0000..0x6f78_0000;

/// The attribute that identifies the routing rules of release 0.6 and earlier.
pub(crate) const OLD_RULE_MARKER: RuleAttribute = RuleAttribute::Protocol(PROTOCOL);

fn has_own_protocol(route: &RouteMessage) -> bool {
    [PERSISTENT_PROTOCOL, PROTOCOL].contains(&route.header.protocol)
}

/// Returns the metric that the kernel gives a route without one.
pub(crate) fn default_metric(route: &RouteMessage) -> u32 {
    match route.header.address_family {
        AddressFamily::Inet6 => 1024,
        _ => 0,
    }
}

/// Whether this is an `unreachable` route of the overlay, or a route in an overlay table.
pub(crate) fn is_own_route(route: &RouteMessage) -> bool {
    const LOCAL_TABLE: u32 = libc::RT_TABLE_LOCAL as u32;
    let (kind, metric) = (route.header.kind, routes::metric(route));
    let has_own_form = match routes::table(route) {
        MAIN_TABLE => (kind, metric) == (RouteType::Unreachable, METRIC),
        LOCAL_TABLE => {
            [(RouteType::Unicast, METRIC), (RouteType::Throw, METRIC - 1)].contains(&(kind, metric))
        }
        table if ROUTE_TABLES.contains(&table) && kind == RouteType::Unreachable => {
            metric == METRIC
        }
        table if EXIT_TABLES.contains(&table) && metric == METRIC => true,
        table => {
            let is_own_table = [owned_egress::TABLE, wire_routes::TABLE].contains(&table)
                || ROUTE_TABLES.contains(&table)
                || EXIT_TABLES.contains(&table)
                || HOST_BACKEND_TABLES.contains(&table)
                || table >= TABLE_BASE;
            // The kernel's own routes in a VRF's table have a source address or another metric.
            let mut attributes = route.attributes.iter();
            is_own_table
                && kind == RouteType::Unicast
                && [0, default_metric(route)].contains(&metric)
                && !attributes.any(|it| matches!(it, RouteAttribute::PrefSource(_)))
        }
    };
    has_own_form && has_own_protocol(route)
}

pub(crate) fn is_own_rule(rule: &RuleMessage) -> bool {
    let has = |attribute| rule.attributes.contains(attribute);
    RULE_MARKER.iter().all(has)
        || rule.attributes.contains(&OLD_RULE_MARKER)
        || exit_rule_number(rule).is_some()
}

/// Returns the number of a rule for the host's routes, and `None` for any other rule.
pub(crate) fn exit_rule_number(rule: &RuleMessage) -> Option<u32> {
    let has_protocol = (rule.attributes).contains(&RuleAttribute::Protocol(PERSISTENT_PROTOCOL));
    let group = rule.attributes.iter().find_map(|it| match it {
        RuleAttribute::SuppressIfGroup(group) => Some(*group),
        _ => None,
    });
    group.filter(|it| has_protocol && EXIT_RULE_NUMBERS.contains(it))
}

/// A listed route, or a request to delete one. The kernel deletes only a route that has the
/// request's table, protocol and metric, so it compares the mark itself.
pub(crate) struct Route(pub(crate) RouteMessage);

impl Ownership for Route {
    type Evidence<'a> = ();

    fn is_ours(&self, (): ()) -> bool {
        is_own_route(&self.0)
    }
}

/// A listed routing rule, or a request to delete one. The kernel deletes only a rule that has all
/// attributes of the request, so it compares the mark itself.
pub(crate) struct Rule(pub(crate) RuleMessage);

impl Ownership for Rule {
    type Evidence<'a> = ();

    fn is_ours(&self, (): ()) -> bool {
        is_own_rule(&self.0)
    }
}
