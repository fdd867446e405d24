//! The routing rules, routing tables and firewall rules that send the host's own connections through
//! its [routes](crate::routing::routers).
//!
//! The rules select the route lookups that have no source address, or an overlay address. A reply to
//! an inbound connection and a tunnel packet have an uplink's address, so they keep their path without
//! the help of the firewall. The tables reject every destination, and a [`TableRoute`] through the
//! gateway takes precedence while a router responds.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use ipnet::IpNet;
use overlay_primitives::address::{
    bypass::BYPASS_MARK,
    family::{Family, address_from_u128, bounds},
};
use serde::{Deserialize, Serialize};

use super::{
    Change, Drift, TableRoute,
    routing_rule::{MAIN_PRIORITY, MAIN_TABLE, RoutingRule, RulePorts},
};

/// The table for the destinations that a route names. It precedes the host's own routes.
pub const SPECIFIC_TABLE: u32 = 28_502;
/// The table for a route to all destinations. It replaces only the host's default routes.
pub const DEFAULT_TABLE: u32 = 28_503;
pub const EXIT_TABLES: [u32; 2] = [SPECIFIC_TABLE, DEFAULT_TABLE];

/// The last priority before the main table. The rules follow all others with this priority.
pub const EXIT_PRIORITY: u32 = MAIN_PRIORITY - 1;

/// The mark of a guest's packet while the kernel routes it.
pub const GUEST_MARK: u32 = 0x1042;

const ICMP: u8 = 1;
const UDP: u8 = 17;
const ICMPV6: u8 = 58;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ExitRouting {
    /// The routes of the [`EXIT_TABLES`]. No table is empty.
    pub tables: BTreeMap<u32, BTreeMap<IpNet, ExitAction>>,
    /// The host's addresses in the networks of its routes.
    pub sources: BTreeSet<IpAddr>,
    /// The bridges that have no guests, or `None` if no bridge's guests use the routes.
    pub external_bridges: Option<BTreeSet<String>>,
    /// The source addresses for the destinations that this host routes itself. The longest prefix applies.
    pub fixed_sources: BTreeMap<IpNet, Option<IpAddr>>,
    /// The UDP port on which the agent receives datagrams.
    pub agent_port: Option<u16>,
    /// The devices that have an IPv4 default route.
    pub uplinks: BTreeSet<String>,
    #[serde(skip)]
    pub state: ExitState,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ExitAction {
    Reject,
    /// The lookup continues with the next rule.
    Throw,
}

/// How the kernel compares to the file from which the next boot restores an [`ExitRouting`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ExitState {
    #[default]
    Installed,
    /// A newer rule with [`EXIT_PRIORITY`] follows the rules.
    Displaced,
    Altered,
}

/// The result of a route lookup that should have selected one of the [`EXIT_TABLES`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExitOverride {
    pub table: u32,
    pub device: String,
}

impl ExitRouting {
    pub fn routes(&self, family: Family) -> impl Iterator<Item = (TableRoute, ExitAction)> {
        let all = self.tables.iter().flat_map(|(&table, routes)| {
            (routes.iter()).map(move |(&to, &action)| (TableRoute { table, to }, action))
        });
        all.filter(move |(route, _)| Family::from_address(route.to.addr()) == family)
    }

    /// Returns the rules in the order in which the kernel must evaluate them.
    pub fn rules(&self, family: Family) -> Vec<RoutingRule> {
        let tables = BTreeSet::from_iter(self.routes(family).map(|(route, _)| route.table));
        if tables.is_empty() {
            return Vec::new();
        }
        let any = RoutingRule::lookup(family, EXIT_PRIORITY, 0);
        let local = RoutingRule {
            input_device: Some("lo".into()),
            ..any.clone()
        };
        let from = |source: IpNet| RoutingRule {
            source: Some(source),
            ..local.clone()
        };
        let bypassing = RoutingRule {
            mark: Some(BYPASS_MARK),
            ..local.clone()
        };
        let mut rules = vec![skip(bypassing.clone())];
        if self.external_bridges.is_some() {
            let mark = Some(GUEST_MARK);
            rules.extend(lookups(&RoutingRule { mark, ..any }, &tables));
        }
        let mut sources = self.sources.clone();
        // The tables' IPv6 routes give this address to a socket that they reject.
        sources.insert(Ipv6Addr::LOCALHOST.into());
        sources.retain(|it| Family::from_address(*it) == family);
        for source in sources {
            rules.extend(lookups(&from(source.into()), &tables));
        }
        let unbound = match family {
            Family::V4 => from(IpAddr::from(Ipv4Addr::UNSPECIFIED).into()),
            Family::V6 => {
                // No IPv6 rule can select the lookups without a source address, but every rule with
                // a source prefix ignores them.
                let halves = [0, 1 << 127].map(|it| address_from_u128(family, it));
                rules.extend(halves.map(|it| skip(from(IpNet::new_assert(it, 1)))));
                local.clone()
            }
        };
        rules.extend(exemptions(&unbound).into_iter().map(skip));
        // If the lookup for a socket that binds a device fails, the kernel assumes that the destination is
        // on the link (`ip_route_output_key_hash_rcu`, net/ipv4/route.c), and the packet is lost.
        for device in self.uplinks.iter().filter(|_| family == Family::V4) {
            rules.push(skip(RoutingRule {
                output_device: Some(device.clone()),
                ..unbound.clone()
            }));
        }
        rules.extend(lookups(&unbound, &tables));
        // The kernel ignores a `goto` without a target, and the administrator can move the main rule.
        rules.push(RoutingRule {
            priority: MAIN_PRIORITY,
            table: MAIN_TABLE,
            ..bypassing
        });
        rules
    }

    /// Iterates over the steered destinations, each with an address to which its route applies.
    pub fn samples(&self, family: Family) -> impl Iterator<Item = (TableRoute, IpAddr)> {
        let steered = self.routes(family).filter(|it| it.1 == ExitAction::Reject);
        steered.filter_map(move |(route, _)| {
            let (first, last) = bounds(&route.to);
            // An eighth of the way into all addresses, both families have public unicast addresses.
            let inner = [8, 2].map(|parts| first + (last - first).div_ceil(parts));
            let candidates = inner.into_iter().chain([first, last]);
            let mut candidates = candidates.map(|it| address_from_u128(family, it));
            let address = candidates.find(|address| {
                let mut others = self.tables[&route.table].keys();
                !others.any(|it| it.contains(address) && it.prefix_len() > route.to.prefix_len())
            })?;
            Some((route, address))
        })
    }
}

fn skip(selector: RoutingRule) -> RoutingRule {
    RoutingRule {
        goto: Some(MAIN_PRIORITY),
        ..selector
    }
}

/// Returns the rules that look up the packets of `selector` in `tables`.
fn lookups(selector: &RoutingRule, tables: &BTreeSet<u32>) -> Vec<RoutingRule> {
    let lookup = |table, suppress_prefix_length| RoutingRule {
        table,
        suppress_prefix_length,
        ..selector.clone()
    };
    // The kernel never suppresses a route that rejects packets, so the administrator's `unreachable`
    // routes precede both tables.
    let longest = u32::from(selector.family.bits());
    let steps = [(SPECIFIC_TABLE, longest), (DEFAULT_TABLE, 0)].into_iter();
    let steps = steps.filter(|(table, _)| tables.contains(table));
    steps
        .flat_map(|(table, length)| [lookup(MAIN_TABLE, Some(length)), lookup(table, None)])
        .collect()
}

/// Returns the selectors of the packets without a source address that keep their path: DHCP requests,
/// and ICMP errors about forwarded packets.
fn exemptions(unbound: &RoutingRule) -> Vec<RoutingRule> {
    let select = |protocol, source_ports, destination_ports: RulePorts| RoutingRule {
        ip_protocol: Some(protocol),
        source_ports,
        destination_ports: Some(destination_ports),
        ..unbound.clone()
    };
    let dhcp = |client, server| select(UDP, Some((client, client)), (server, server));
    // The type and the code of an ICMP message take the place of the destination port (`flowi_uli`,
    // include/net/flow.h).
    let errors =
        |protocol, first: u16, last: u16| select(protocol, None, (first << 8, (last << 8) | 0xff));
    match unbound.family {
        Family::V4 => vec![dhcp(68, 67), errors(ICMP, 3, 3), errors(ICMP, 11, 12)],
        Family::V6 => vec![dhcp(546, 547), errors(ICMPV6, 1, 4)],
    }
}

impl fmt::Display for Change<(), ExitRouting> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verb = self.value().map_or("remove", |_| "set");
        write!(f, "{verb} the rules for the host's routes")
    }
}

pub fn alarm((): &(), drift: Drift<'_, ExitRouting>) -> Option<String> {
    match drift {
        Drift::Changed(_, now) if now.state == ExitState::Displaced => None,
        _ => Some(format!("the set of rules for the host's routes {drift}")),
    }
}
