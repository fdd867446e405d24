//! Policy routing in a container, which sends the replies from published ports out of the interface
//! on which the requests arrived, whatever the container's default route is.
//!
//! The rules select by port, so the container's own connections still follow its default route.
//!
//! Connection marks cannot replace the rules, because the kernel selects the source address of a
//! UDP reply before netfilter sees the packet.

use std::{collections::BTreeSet, net::IpAddr};

use ipnet::IpNet;
use overlay_ebpf::packet::ip_protocol::{ICMP, ICMPV6, TCP, UDP};
use overlay_primitives::address::{
    family::{self, Family},
    port::Protocol,
};
use serde::{Deserialize, Serialize};

use super::routing_rule::{MAIN_PRIORITY, MAIN_TABLE, RoutingRule, RulePorts};

pub const INTERNAL_PRIORITY: u32 = 32_761;
pub const PORT_PRIORITY: u32 = 32_762;
/// The rules with this priority consult the main table for any destination, so they must come after
/// the rules that keep overlay traffic off other interfaces.
pub const FALLBACK_PRIORITY: u32 = MAIN_PRIORITY - 1;

/// The highest port that the kernel accepts in a rule (`fib_rule_port_range_valid`,
/// include/net/fib_rules.h).
pub(super) const MAX_RULE_PORT: u16 = u16::MAX - 1;
/// The default value of `net.ipv4.ip_local_port_range`.
const EPHEMERAL_PORTS: RulePorts = (32_768, 60_999);
/// A range with at most this many ephemeral ports is treated like single ports, which
/// [`merge_ports`] may have joined. A client rarely gets one of so few ports.
const MAX_SINGLE_PORTS: u16 = 4;

/// The route for the replies from one address of an endpoint to external clients.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ReplyRoute {
    pub source: IpAddr,
    pub via: IpAddr,
    /// The ports that external clients can reach, as returned by [`merge_ports`].
    pub ports: BTreeSet<(Protocol, RulePorts)>,
    /// The subnets of the clients inside the overlay, whose replies follow the main table.
    pub internal: BTreeSet<IpNet>,
}

/// Merges overlapping and adjacent port ranges, because each range costs a rule.
pub fn merge_ports(
    ranges: impl IntoIterator<Item = (Protocol, RulePorts)>,
) -> BTreeSet<(Protocol, RulePorts)> {
    let mut merged: Vec<(Protocol, RulePorts)> = Vec::new();
    for (protocol, (first, last)) in BTreeSet::from_iter(ranges) {
        let last = last.min(MAX_RULE_PORT);
        match merged.last_mut() {
            _ if first > last => {}
            Some((known, (_, end))) if *known == protocol && first <= *end + 1 => {
                *end = last.max(*end);
            }
            _ => merged.push((protocol, (first, last))),
        }
    }
    merged.into_iter().collect()
}

pub(super) const fn protocol_number(protocol: Protocol) -> u8 {
    match protocol {
        Protocol::Tcp => TCP,
        Protocol::Udp => UDP,
    }
}

/// Returns the rule that lets specific routes win over the rules of [`FALLBACK_PRIORITY`]. All of a
/// container's endpoints share it. VPN clients replace the default route with two routes of length
/// 1, so those are not specific.
pub fn specific_routes_rule(family: Family) -> RoutingRule {
    RoutingRule {
        suppress_prefix_length: Some(1),
        ..RoutingRule::lookup(family, FALLBACK_PRIORITY, MAIN_TABLE)
    }
}

impl ReplyRoute {
    /// Returns the rules that select `table` for the replies. The rules of each inner list must be
    /// installed in the order given.
    pub fn rules(&self, table: u32) -> Vec<Vec<RoutingRule>> {
        let family = Family::from_address(self.source);
        let own = |priority, table| RoutingRule {
            source: Some(self.source.into()),
            ..RoutingRule::lookup(family, priority, table)
        };
        let internal = self.internal.iter();
        let mut chains: Vec<_> = internal
            .map(|subnet| vec![own(INTERNAL_PRIORITY, MAIN_TABLE).only_within(*subnet)])
            .collect();
        for &(protocol, ports) in &self.ports {
            let bound = RoutingRule {
                ip_protocol: Some(protocol_number(protocol)),
                source_ports: Some(ports),
                ..own(PORT_PRIORITY, table)
            };
            if protocol == Protocol::Udp {
                for ports in without_ephemeral(ports) {
                    chains.push(vec![specific_routes_rule(family), unbound(&bound, ports)]);
                }
            }
            chains.push(vec![bound]);
        }
        // The kernel looks up routes without ports for ICMP errors, for the reverse-path check of
        // fragments, and to store a path MTU. The ICMP rule comes first, because the kernel reads
        // an ICMP type and code as a destination port.
        let rest = own(FALLBACK_PRIORITY, table);
        let icmp = RoutingRule {
            ip_protocol: Some(if self.source.is_ipv4() { ICMP } else { ICMPV6 }),
            ..rest.clone()
        };
        let other_connections = RoutingRule {
            destination_ports: Some((1, MAX_RULE_PORT)),
            goto: Some(MAIN_PRIORITY),
            ..rest.clone()
        };
        let specific = specific_routes_rule(family);
        chains.push(vec![specific, icmp, other_connections, rest]);
        chains
    }

    /// Reconstructs the route from the installed `rules` of its IP family. Returns `None` if a rule
    /// is missing or misplaced.
    pub fn from_rules(via: IpAddr, table: u32, rules: &[RoutingRule]) -> Option<Self> {
        let published = rules.iter();
        let published = published.filter(|it| (it.priority, it.table) == (PORT_PRIORITY, table));
        let source = published.clone().next()?.source?;
        let ports = published.filter_map(|rule| {
            let mut protocols = [Protocol::Tcp, Protocol::Udp].into_iter();
            let protocol = protocols.find(|it| Some(protocol_number(*it)) == rule.ip_protocol)?;
            Some((protocol, rule.source_ports?))
        });
        let internal = rules
            .iter()
            .filter(|it| (it.priority, it.source) == (INTERNAL_PRIORITY, Some(source)));
        let route = Self {
            source: source.addr(),
            via,
            ports: ports.collect(),
            internal: internal.filter_map(|rule| rule.destination).collect(),
        };
        let is_installed = |chain: &Vec<RoutingRule>| {
            let mut remaining = rules.iter();
            chain.iter().all(|rule| remaining.any(|it| it == rule))
        };
        route.rules(table).iter().all(is_installed).then_some(route)
    }
}

/// Returns the parts of a range that the container's own UDP clients do not use. A rule cannot
/// distinguish those clients from a server on the wildcard address.
fn without_ephemeral((first, last): RulePorts) -> Vec<RulePorts> {
    let (low, high) = EPHEMERAL_PORTS;
    if last.min(high).saturating_sub(first.max(low)) < MAX_SINGLE_PORTS {
        return vec![(first, last)];
    }
    let parts = [(first, low - 1), (high + 1, last)].into_iter();
    parts.filter(|(start, end)| start <= end).collect()
}

/// Returns the counterpart of `bound` for a UDP socket on the wildcard address. The kernel routes
/// its datagrams before it selects their source address.
fn unbound(bound: &RoutingRule, ports: RulePorts) -> RoutingRule {
    let mut rule = bound.clone();
    rule.priority = FALLBACK_PRIORITY;
    rule.source_ports = Some(ports);
    match rule.family {
        Family::V4 => rule.source = Some(family::address_from_u128(Family::V4, 0).into()),
        Family::V6 => rule.selects_source = true,
    }
    rule
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_ranges_are_merged_per_protocol_and_fit_in_a_rule() {
        use Protocol::{Tcp, Udp};
        let merged = merge_ports([
            (Tcp, (81, 90)),
            (Tcp, (80, 80)),
            (Tcp, (85, 86)),
            (Tcp, (92, 92)),
            (Tcp, (65_535, 65_535)),
            (Udp, (93, 65_535)),
        ]);
        let expected = [(Tcp, (80, 90)), (Tcp, (92, 92)), (Udp, (93, 65_534))];
        assert_eq!(merged, expected.into());
    }

    #[test]
    fn rules_for_unbound_sockets_leave_out_ranges_of_ephemeral_ports() {
        let unbound_ports = |ports: RulePorts| -> Vec<RulePorts> {
            let route = ReplyRoute {
                source: [10, 0, 9, 2].into(),
                via: [10, 0, 9, 1].into(),
                ports: [(Protocol::Udp, ports)].into(),
                internal: BTreeSet::new(),
            };
            let rules = route.rules(7).concat();
            assert_eq!(ReplyRoute::from_rules(route.via, 7, &rules), Some(route));
            let fallbacks = rules.iter().filter(|it| it.priority == FALLBACK_PRIORITY);
            fallbacks.filter_map(|it| it.source_ports).collect()
        };
        for kept in [
            (51_820, 51_820),
            (51_820, 51_821),
            (10_000, 20_000),
            (61_000, 62_000),
        ] {
            assert_eq!(unbound_ports(kept), [kept]);
        }
        assert!(unbound_ports((40_000, 40_100)).is_empty());
        assert_eq!(unbound_ports((49_152, 65_534)), [(61_000, 65_534)]);
        assert_eq!(unbound_ports((1, 65_534)), [(1, 32_767), (61_000, 65_534)]);
    }

    #[test]
    fn route_is_reconstructed_only_from_complete_rules() {
        let route = ReplyRoute {
            source: [10, 0, 9, 2].into(),
            via: [10, 0, 9, 1].into(),
            ports: [(Protocol::Tcp, (80, 80)), (Protocol::Udp, (53, 54))].into(),
            internal: ["10.0.9.0/24".parse().unwrap()].into(),
        };
        let rules = route.rules(7).concat();
        let read = |rules: &[RoutingRule]| ReplyRoute::from_rules(route.via, 7, rules);
        assert_eq!(read(&rules).as_ref(), Some(&route));
        for missing in &rules {
            let rest = rules.iter().filter(|rule| *rule != missing);
            let rest: Vec<_> = rest.cloned().collect();
            assert_ne!(read(&rest).as_ref(), Some(&route), "{missing:?}");
        }
        let reversed: Vec<_> = rules.into_iter().rev().collect();
        assert_eq!(read(&reversed), None);
    }
}
