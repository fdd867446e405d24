//! Reads the host's default routes, and the routing rules of other software.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use overlay_dataplane::{
    endpoint_name::{gateway_name, is_gateway_name},
    objects::routing_rule::{MAIN_PRIORITY, MAIN_TABLE, RouteHop, RoutingRule},
    routing::Routing,
    underlay::Fallbacks,
    uplinks::{
        Diversion, LanRoute, MAX_SOURCE_RULES, RouteAction, SubnetRoute, TableRule, Uplinks,
    },
};
use overlay_primitives::address::family::{Family, nets_overlap};
use rtnetlink::packet_route::{
    route::{RouteMessage, RouteType},
    rule::{RuleAction, RuleAttribute, RuleMessage},
};

use super::{
    route_ownership::is_own_rule,
    routes::{self, SubnetLookup},
    routing_rules,
};
use crate::{
    devices::{addresses, links::LinkDevice},
    host::HostError,
    rtnl::Handle,
    sysctl::{self, SysctlError},
};

/// `RT_TABLE_DEFAULT`, which `RT_TABLE_MAIN` and `RT_TABLE_LOCAL` follow. A rule's header has a
/// lower number for every other table.
const DEFAULT_TABLE: u8 = 253;

pub(crate) async fn gather(
    handle: &Handle,
    devices: &BTreeMap<String, LinkDevice>,
    family: Family,
    routing: &Routing,
    fallbacks: &Fallbacks,
    lan_routes: &BTreeSet<LanRoute>,
) -> Result<Uplinks, HostError> {
    let mut rules = routing_rules::list(handle, family).await?;
    let own = routing_rules::parse_own(&rules);
    rules.retain(|rule| !is_own_rule(rule));
    let diversions = match rules.iter().all(is_default_rule) {
        true => BTreeMap::new(),
        false => find_diversions(handle, devices, family, routing, &own).await,
    };
    let rules_before_main = |suppressed| {
        let earlier = rules
            .iter()
            .take_while(move |it| !selects_main(it, suppressed));
        earlier.filter_map(table_rule).take(MAX_SOURCE_RULES)
    };
    let table_rules: Vec<_> = rules_before_main(Some(0)).collect();
    let default_rules: Vec<_> = rules_before_main(None).skip(table_rules.len()).collect();
    let source_rules = rules.iter().filter_map(source_rule).take(MAX_SOURCE_RULES);
    let source_rules: Vec<_> = source_rules.collect();
    let reject_rules = rules.iter().filter_map(reject_rule).collect();
    let is_in_family = |it: &IpNet| Family::from_address(it.addr()) == family;
    let has_lans = routing.remote_lans().iter().any(is_in_family);
    // Skip the route dump if nothing depends on it, because a host may have a million routes.
    let needs_routes = !source_rules.is_empty()
        || !table_rules.is_empty()
        || !default_rules.is_empty()
        || routing.publishes_ports();
    if !needs_routes && !has_lans {
        return Ok(Uplinks {
            diversions,
            reject_rules,
            ..Uplinks::default()
        });
    }
    let lan_routes = lan_routes.iter().filter(|it| is_in_family(&it.to));
    let mut uplinks = Uplinks {
        source_rules,
        table_rules,
        default_rules,
        diversions,
        reject_rules,
        tested_marks: rules.iter().filter_map(tested_mark).collect(),
        main_rules: main_rules(&rules),
        lan_routes: lan_routes.cloned().collect(),
        ..Uplinks::default()
    };
    let names: BTreeMap<_, _> = devices
        .values()
        .filter(|it| !it.loopback && !is_gateway_name(&it.name))
        .map(|it| (it.index, &it.name))
        .collect();
    if needs_routes {
        let mut subnets = &routing.gateway_subnets | &routing.cluster_subnets;
        subnets.extend(routing.owned.iter().map(|it| it.subnet));
        subnets.extend(fallbacks.keys().chain(&routing.remote_lans()));
        let is_uplink = |hop: &RouteHop| names.contains_key(&hop.ifindex);
        add_routes(handle, family, &subnets, is_uplink, &mut uplinks).await?;
    }
    if uplinks.has_several() || has_lans {
        let named = |hop: &RouteHop| Some((hop.ifindex, (*names.get(&hop.ifindex)?).clone()));
        let routes = uplinks
            .lan_routes
            .iter()
            .filter(|it| it.to.prefix_len() <= 1);
        let hops = uplinks.hops().chain(routes.flat_map(|it| &it.hops));
        uplinks.device_names = hops.filter_map(named).collect();
    }
    if family == Family::V6 {
        return Ok(uplinks);
    }
    for (&ifindex, name) in &uplinks.device_names {
        if has_rp_filter("all")? || has_rp_filter(name)? {
            uplinks.filtering_devices.insert(ifindex);
        }
        if !routing.lan_subnets.is_empty() {
            let mut found = addresses::on_devices(handle, move |index| index == ifindex).await?;
            found.retain(std::net::IpAddr::is_ipv4);
            uplinks.addresses.insert(ifindex, found);
        }
    }
    Ok(uplinks)
}

/// A default route of the main table, or a route in a table that a rule selects.
struct RelevantRoute {
    table: u32,
    metric: u32,
    hops: Vec<RouteHop>,
    subnet_route: Option<SubnetRoute>,
}

/// Adds the default routes, and the routes in the tables that the rules of `uplinks` select.
async fn add_routes(
    handle: &Handle,
    family: Family,
    subnets: &BTreeSet<IpNet>,
    is_uplink: impl Fn(&RouteHop) -> bool,
    uplinks: &mut Uplinks,
) -> Result<(), HostError> {
    let source_tables: BTreeSet<_> = uplinks.source_rules.iter().map(|it| it.table).collect();
    let mut tables: BTreeSet<_> = uplinks.lookups().map(|(it, _)| it.table).collect();
    tables.extend(uplinks.default_rules.iter().map(|it| it.rule.table));
    let family = routing_rules::address_family(family);
    let relevant = |route: RouteMessage| {
        let (header, table) = (&route.header, routes::table(&route));
        let is_relevant = match table {
            MAIN_TABLE => header.destination_prefix_length == 0,
            _ => tables.contains(&table),
        };
        (is_relevant && header.address_family == family).then(|| {
            let mut hops = routes::hops(&route);
            hops.retain(|hop| header.kind == RouteType::Unicast && is_uplink(hop));
            RelevantRoute {
                table,
                metric: routes::metric(&route),
                hops,
                subnet_route: subnet_route(&route, subnets),
            }
        })
    };
    for route in handle.dump_routes(family, relevant).await? {
        uplinks.subnet_routes.extend(route.subnet_route);
        if route.table == MAIN_TABLE {
            let hops = route.hops.into_iter();
            (uplinks.default_routes).extend(hops.map(|hop| (route.metric, hop)));
        } else if source_tables.contains(&route.table) {
            let hops = uplinks.table_hops.entry(route.table).or_default();
            hops.extend(route.hops);
        }
    }
    Ok(())
}

/// Returns the value for [`Uplinks::main_rules`].
fn main_rules(rules: &[RuleMessage]) -> Vec<RoutingRule> {
    let priorities = rules.iter().flat_map(|it| &it.attributes);
    let priorities = BTreeSet::from_iter(priorities.filter_map(|it| match it {
        RuleAttribute::Priority(priority) => Some(*priority),
        _ => None,
    }));
    let parsed = rules.iter().filter_map(routing_rules::parse);
    let selecting = parsed
        .filter(|it| it.table == MAIN_TABLE && it.priority < MAIN_PRIORITY && it.mark.is_none());
    let with_next = selecting.map(|rule| RoutingRule {
        goto: priorities.range(rule.priority + 1..).next().copied(),
        ..rule
    });
    with_next.take(MAX_SOURCE_RULES).collect()
}

/// Looks up the route to each subnet whose gateway exists. `own` has the agent's installed rules.
async fn find_diversions(
    handle: &Handle,
    devices: &BTreeMap<String, LinkDevice>,
    family: Family,
    routing: &Routing,
    own: &[RoutingRule],
) -> BTreeMap<IpNet, Diversion> {
    let mut found = BTreeMap::new();
    for gateway in &routing.gateways {
        let Some(expected) = devices.get(&gateway_name(gateway.vni)) else {
            continue;
        };
        let mut subnets: Vec<_> = routing.connected_subnets(gateway).collect();
        subnets.retain(|it| Family::from_address(it.addr()) == family);
        for subnet in subnets {
            let device = match routes::lookup_subnet(handle, subnet).await {
                SubnetLookup::Unknown => continue,
                SubnetLookup::Device(index) if index == expected.index => continue,
                SubnetLookup::Device(index) => devices.values().find(|it| it.index == index),
                SubnetLookup::Rejected => None,
            };
            let own_rules = own.iter().filter(|it| it.destination == Some(subnet));
            let diversion = Diversion {
                device: device.map(|it| it.name.clone()),
                own_rules: own_rules.cloned().collect(),
            };
            found.insert(subnet, diversion);
        }
    }
    found
}

/// Whether the rule selects one of the kernel's own tables `default`, `main` and `local`.
fn is_default_rule(message: &RuleMessage) -> bool {
    message.header.action == RuleAction::ToTable && message.header.table >= DEFAULT_TABLE
}

/// Whether the rule looks up every packet in the main table, and ignores either no route or those
/// up to the prefix length `suppressed`.
fn selects_main(message: &RuleMessage, suppressed: Option<u32>) -> bool {
    routing_rules::parse(message).is_some_and(|mut rule| {
        rule.suppress_prefix_length
            .take_if(|length| Some(*length) == suppressed);
        rule == RoutingRule::lookup(rule.family, rule.priority, MAIN_TABLE)
    })
}

/// Returns the rule if it selects a table of other software, and is not a source rule.
fn table_rule(message: &RuleMessage) -> Option<TableRule> {
    if message.header.action != RuleAction::ToTable
        || is_default_rule(message)
        || source_rule(message).is_some()
    {
        return None;
    }
    // A copy with a mark would be mistaken for one of the agent's own mark rules.
    if let Some(rule) = routing_rules::parse(message).filter(|it| it.mark.is_none()) {
        let is_exact = true;
        return Some(TableRule { rule, is_exact });
    }
    let mut bare = RuleMessage::default();
    bare.header.family = message.header.family;
    bare.header.action = RuleAction::ToTable;
    bare.attributes.clone_from(&message.attributes);
    (bare.attributes)
        .retain(|it| matches!(it, RuleAttribute::Priority(_) | RuleAttribute::Table(_)));
    let (rule, is_exact) = (routing_rules::parse(&bare)?, false);
    Some(TableRule { rule, is_exact })
}

/// Returns the route if it overlaps one of `subnets` and is not in the main table.
fn subnet_route(route: &RouteMessage, subnets: &BTreeSet<IpNet>) -> Option<SubnetRoute> {
    let to = routes::prefix_or_default(route)?;
    let table = routes::table(route);
    let action = match route.header.kind {
        RouteType::Unicast => RouteAction::Forward,
        RouteType::Throw => RouteAction::Throw,
        _ => RouteAction::Reject,
    };
    (table != MAIN_TABLE && subnets.iter().any(|it| nets_overlap(it, &to))).then(|| SubnetRoute {
        table,
        to,
        metric: routes::metric(route),
        action,
    })
}

/// Returns the selectors of a rule that rejects unmarked packets.
fn reject_rule(message: &RuleMessage) -> Option<RoutingRule> {
    if !matches!(
        message.header.action,
        RuleAction::BlackHole | RuleAction::Unreachable | RuleAction::Prohibit
    ) {
        return None;
    }
    let mut selectors = message.clone();
    selectors.header.action = RuleAction::ToTable;
    routing_rules::parse(&selectors).filter(|rule| rule.mark.is_none_or(|mark| mark == 0))
}

fn has_rp_filter(device: &str) -> Result<bool, SysctlError> {
    let value = sysctl::read(&format!("net/ipv4/conf/{device}/rp_filter"))?;
    Ok(value.is_some_and(|value| value != "0"))
}

/// Returns the rule if it selects a table for the host's own packets by their source address.
fn source_rule(message: &RuleMessage) -> Option<RoutingRule> {
    let rule = routing_rules::parse(message)?;
    let is_for_host = rule.input_device.as_deref().is_none_or(|it| it == "lo");
    (is_for_host && rule.source.is_some() && rule.mark.is_none() && rule.goto.is_none())
        .then_some(rule)
}

/// Returns the value and the mask of the packet mark that a rule tests.
fn tested_mark(rule: &RuleMessage) -> Option<(u32, u32)> {
    let (mut value, mut mask) = (0, None);
    for attribute in &rule.attributes {
        match attribute {
            RuleAttribute::FwMark(it) => value = *it,
            RuleAttribute::FwMask(it) => mask = Some(*it),
            _ => {}
        }
    }
    Some((value, mask?))
}
