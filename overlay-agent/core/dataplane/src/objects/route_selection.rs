//! Policy routing in a container that a [route](crate::routing::routers) selects. It sends the
//! container's own connections to the gateway if the container's default route would not.
//!
//! The rules select the packets that have no source address yet, or an address in the network. The
//! replies from the ports that are published on another interface therefore keep their path. The
//! container's specific routes take precedence, and so does a default route into a tunnel.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnet::IpNet;
use overlay_ebpf::packet::ip_protocol::TCP;
use overlay_primitives::address::family::{Family, address_from_u128};
use serde::{Deserialize, Serialize};

use super::{
    reply_route::{FALLBACK_PRIORITY, INTERNAL_PRIORITY, MAX_RULE_PORT, protocol_number},
    routing_rule::{MAIN_TABLE, RouteHop, RoutingRule},
};
use crate::workload::InterfaceConfig;

/// The rules with this priority must follow the `unreachable` rules of the leak guards, which have the
/// same priority.
pub const SELECTION_PRIORITY: u32 = FALLBACK_PRIORITY - 1;

/// The destinations that the routes of an endpoint select.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteSelection {
    /// Whether each prefix is selected. The longest match applies.
    pub prefixes: BTreeMap<IpNet, bool>,
    /// The addresses of the endpoint's gateway.
    pub gateways: Vec<IpAddr>,
    /// Whether the container has another endpoint, which may get the default route at any time.
    pub has_sibling: bool,
}

/// Where a container's default routes lead in one IP family.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DefaultPath {
    Missing,
    /// There is none, but a container runtime may still add one.
    Pending,
    /// Only to the endpoint's gateway.
    Gateway,
    /// Through another interface to the host.
    OtherInterface,
    /// Elsewhere by the workload's choice, such as into a tunnel.
    Workload,
}

/// A route in the table of a [`RouteSelection`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SelectionRoute {
    Via(RouteHop),
    /// Evaluation continues with the next rule.
    Throw,
    /// Remains when the interface goes down.
    Unreachable,
}

/// The rules and routes of a [`RouteSelection`] in one IP family.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct SelectionRouting {
    /// The rules in the order of their evaluation.
    pub rules: Vec<RoutingRule>,
    pub routes: BTreeSet<(IpNet, SelectionRoute)>,
}

/// Returns the ID of the table for the endpoint with this host-side device. It does not depend on an
/// ifindex, so the agent finds the table after the interface has been deleted.
pub fn selection_table(device: &str) -> u32 {
    let digits = device.chars().filter_map(|it| it.to_digit(16));
    0x5000_0000 | (digits.fold(0, |id, digit| (id << 4) | digit) & 0x0fff_ffff)
}

impl RouteSelection {
    pub fn is_empty(&self) -> bool {
        self.prefixes.is_empty()
    }
}

impl SelectionRouting {
    /// `ifindex` is `None` unless the interface is up and has its address of `family`.
    pub fn new(
        config: &InterfaceConfig,
        family: Family,
        table: u32,
        ifindex: Option<u32>,
        default: DefaultPath,
    ) -> Self {
        let selection = &config.route_selection;
        let is_in_family = |address: IpAddr| Family::from_address(address) == family;
        let own = config.addresses.iter().filter(|it| is_in_family(it.0));
        let mut subnets = own.filter_map(|it| Some(IpNet::new(it.0, it.1).ok()?.trunc()));
        let link = subnets.find_map(|subnet| {
            let via = selection.gateways.iter().find(|it| subnet.contains(*it));
            let (ifindex, via) = (ifindex?, Some(*via?));
            Some((subnet, RouteHop { ifindex, via }))
        });
        let mut implied = config.implied_routes.iter();
        let is_needed = match default {
            // The workload has deleted a default route that the agent had added.
            DefaultPath::Missing if implied.any(|it| it.to.1 == 0 && is_in_family(it.to.0)) => {
                false
            }
            DefaultPath::Missing => link.is_some() || selection.has_sibling,
            DefaultPath::Gateway => selection.has_sibling,
            DefaultPath::Pending | DefaultPath::OtherInterface => true,
            DefaultPath::Workload => false,
        };
        let prefixes = selection.prefixes.iter();
        let prefixes = Vec::from_iter(prefixes.filter(|(it, _)| is_in_family(it.addr())));
        if !is_needed || prefixes.is_empty() {
            return Self::default();
        }
        let mut routes = BTreeSet::new();
        for (&to, &is_selected) in prefixes {
            if is_selected {
                routes.extend(link.map(|(_, hop)| (to, SelectionRoute::Via(hop))));
                routes.insert((to, SelectionRoute::Unreachable));
            } else {
                routes.insert((to, SelectionRoute::Throw));
            }
        }
        let rules = rules(config, family, table, link.map(|(subnet, _)| subnet));
        Self { rules, routes }
    }
}

/// `subnet` is `None` if the container cannot reach the gateway.
fn rules(
    config: &InterfaceConfig,
    family: Family,
    table: u32,
    subnet: Option<IpNet>,
) -> Vec<RoutingRule> {
    let lookup = |table| RoutingRule::lookup(family, SELECTION_PRIORITY, table);
    let mut rules = Vec::new();
    // The kernel stores a path MTU in only one route, so the replies from the endpoint's own published
    // ports must share the route of its connections.
    let replies = config.reply_routes.iter().filter(|_| subnet.is_some());
    for reply in replies.filter(|it| Family::from_address(it.source) == family) {
        rules.extend(reply.ports.iter().map(|&(protocol, ports)| RoutingRule {
            priority: INTERNAL_PRIORITY - 1,
            source: Some(reply.source.into()),
            ip_protocol: Some(protocol_number(protocol)),
            source_ports: Some(ports),
            ..lookup(table)
        }));
    }
    rules.push(RoutingRule {
        suppress_prefix_length: Some(0),
        ..lookup(MAIN_TABLE)
    });
    let from = |source| RoutingRule {
        source: Some(source),
        selects_source: family == Family::V6,
        ..lookup(table)
    };
    rules.extend(subnet.map(from));
    match (family, subnet) {
        (Family::V4, _) => rules.push(from(address_from_u128(family, 0).into())),
        (Family::V6, Some(_)) => {}
        // After an `unreachable` route, the kernel repeats an IPv6 lookup with the address of another
        // interface. Only a TCP socket that has a port is then known to be no new connection.
        (Family::V6, None) => rules.extend([
            RoutingRule {
                ip_protocol: Some(TCP),
                source_ports: Some((1, MAX_RULE_PORT)),
                ..lookup(MAIN_TABLE)
            },
            lookup(table),
        ]),
    }
    rules
}

#[cfg(test)]
mod tests {
    use overlay_ebpf::abi::MacAddr;

    use super::*;
    use crate::desired::Route;

    const GATEWAY: [u8; 4] = [10, 0, 9, 1];

    fn config() -> InterfaceConfig {
        let prefixes = [("0.0.0.0/0", true), ("192.0.2.0/24", false), ("::/0", true)];
        InterfaceConfig {
            interface: "eth1".into(),
            mac: MacAddr([2; 6]),
            mtu: 1400,
            is_tuned: false,
            addresses: [([10, 0, 9, 2].into(), 24)].into(),
            routes: BTreeSet::new(),
            implied_routes: BTreeSet::new(),
            reply_routes: BTreeSet::new(),
            route_selection: RouteSelection {
                prefixes: prefixes.map(|(to, it)| (to.parse().unwrap(), it)).into(),
                gateways: vec![GATEWAY.into()],
                has_sibling: false,
            },
        }
    }

    #[test]
    fn rules_exist_only_if_the_default_route_misses_the_gateway_without_the_workloads_choice() {
        use DefaultPath::{Gateway, Missing, OtherInterface, Pending, Workload};
        for (has_egress, has_sibling, default, expected) in [
            (true, false, Gateway, false),
            (true, true, Gateway, true),
            (true, false, OtherInterface, true),
            (true, true, Workload, false),
            (true, false, Missing, false),
            (false, false, Missing, true),
            (true, false, Pending, true),
        ] {
            let mut config = config();
            config.route_selection.has_sibling = has_sibling;
            let route = Route::unicast(([0; 4].into(), 0), Some(GATEWAY.into()));
            config.implied_routes.extend(has_egress.then_some(route));
            let routing = SelectionRouting::new(&config, Family::V4, 7, Some(3), default);
            let case = (has_egress, has_sibling, default);
            assert_eq!(!routing.rules.is_empty(), expected, "{case:?}");
        }
    }

    #[test]
    fn destinations_stay_unreachable_without_the_interface_or_its_address() {
        let routes = |family, ifindex| {
            let default = DefaultPath::OtherInterface;
            let routing = SelectionRouting::new(&config(), family, 7, ifindex, default);
            Vec::from_iter(routing.routes.into_iter().map(|(_, route)| route))
        };
        let (ifindex, via) = (3, Some(GATEWAY.into()));
        let hop = SelectionRoute::Via(RouteHop { ifindex, via });
        let (closed, spared) = (SelectionRoute::Unreachable, SelectionRoute::Throw);
        assert_eq!(routes(Family::V4, Some(3)), [hop, closed, spared]);
        assert_eq!(routes(Family::V4, None), [closed, spared]);
        assert_eq!(routes(Family::V6, Some(3)), [closed]);
    }
}
