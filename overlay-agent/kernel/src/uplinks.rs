//! Reads the host's default routes and source rules.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use overlay_dataplane::{
    endpoint_name::GATEWAY_PREFIX,
    objects::routing_rule::{MAIN_TABLE, RoutingRule},
    routing::Routing,
    uplinks::{MAX_SOURCE_RULES, RouteAction, SubnetRoute, Uplinks},
};
use overlay_primitives::address::family::{Family, address_from_u128, nets_overlap};
use rtnetlink::packet_route::{
    RouteNetlinkMessage,
    route::{RouteAttribute, RouteFlags, RouteMessage, RouteType},
    rule::{RuleAction, RuleAttribute, RuleMessage},
};

use super::{
    host::HostError,
    links::LinkDevice,
    routes, routing_rules,
    rtnl::Handle,
    sysctl::{self, SysctlError},
};

pub(super) async fn gather(
    handle: &Handle,
    devices: &BTreeMap<String, LinkDevice>,
    family: Family,
    routing: &Routing,
) -> Result<Uplinks, HostError> {
    let mut rules = routing_rules::list(handle, family).await?;
    rules.retain(|rule| !routing_rules::is_own(rule));
    let source_rules = rules.iter().filter_map(source_rule).take(MAX_SOURCE_RULES);
    let source_rules: Vec<_> = source_rules.collect();
    // Skip the route dump if nothing depends on it, because a host may have a million routes.
    if source_rules.is_empty() && !routing.publishes_ports() {
        return Ok(Uplinks::default());
    }
    let mut uplinks = Uplinks {
        source_rules,
        reject_rules: rules.iter().filter_map(reject_rule).collect(),
        tested_marks: rules.iter().filter_map(tested_mark).collect(),
        ..Uplinks::default()
    };
    let names: BTreeMap<_, _> = devices
        .values()
        .filter(|it| !it.loopback && !it.name.starts_with(GATEWAY_PREFIX))
        .map(|it| (it.index, &it.name))
        .collect();
    let tables: BTreeSet<_> = uplinks.source_rules.iter().map(|it| it.table).collect();
    let subnets = &routing.gateway_subnets | &routing.cluster_subnets;
    let mut request = RouteMessage::default();
    request.header.address_family = routing_rules::address_family(family);
    let relevant = |object| {
        let RouteNetlinkMessage::NewRoute(route) = object else {
            return None;
        };
        let (header, table) = (&route.header, routes::table(&route));
        let is_relevant = match table {
            MAIN_TABLE => header.destination_prefix_length == 0,
            _ => tables.contains(&table),
        };
        (is_relevant
            && header.address_family == routing_rules::address_family(family)
            && !header.flags.contains(RouteFlags::Cloned))
        .then(|| {
            let subnet_route = subnet_route(&route, family, &subnets);
            let mut hops = routes::hops(&route);
            hops.retain(|_| header.kind == RouteType::Unicast);
            (table, metric(&route), hops, subnet_route)
        })
    };
    let request = RouteNetlinkMessage::GetRoute(request);
    for (table, metric, hops, subnet_route) in handle.dump("routes", request, relevant).await? {
        uplinks.subnet_routes.extend(subnet_route);
        let hops = hops.into_iter();
        let hops = hops.filter(|hop| names.contains_key(&hop.ifindex));
        match table {
            MAIN_TABLE => uplinks.default_routes.extend(hops.map(|hop| (metric, hop))),
            _ => uplinks.table_hops.entry(table).or_default().extend(hops),
        }
    }
    if family == Family::V4 && uplinks.has_several() {
        for ifindex in BTreeSet::from_iter(uplinks.hops().map(|hop| hop.ifindex)) {
            if let Some(&name) = names.get(&ifindex)
                && (has_rp_filter("all")? || has_rp_filter(name)?)
            {
                uplinks.filtering_devices.insert(ifindex, name.clone());
            }
        }
    }
    Ok(uplinks)
}

/// Returns the route if it overlaps one of `subnets` and is not in the main table.
fn subnet_route(
    route: &RouteMessage,
    family: Family,
    subnets: &BTreeSet<IpNet>,
) -> Option<SubnetRoute> {
    let to = routes::prefix(route).or_else(|| IpNet::new(address_from_u128(family, 0), 0).ok())?;
    let table = routes::table(route);
    let action = match route.header.kind {
        RouteType::Unicast => RouteAction::Forward,
        RouteType::Throw => RouteAction::Throw,
        _ => RouteAction::Reject,
    };
    (table != MAIN_TABLE && subnets.iter().any(|it| nets_overlap(it, &to))).then(|| SubnetRoute {
        table,
        to,
        metric: metric(route),
        action,
    })
}

/// Returns the selectors of a rule that rejects unmarked packets.
fn reject_rule(message: &RuleMessage) -> Option<RoutingRule> {
    if !matches!(
        message.header.action,
        RuleAction::Blackhole | RuleAction::Unreachable | RuleAction::Prohibit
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

fn metric(route: &RouteMessage) -> u32 {
    let mut attributes = route.attributes.iter();
    let metric = attributes.find_map(|attribute| match attribute {
        RouteAttribute::Priority(metric) => Some(*metric),
        _ => None,
    });
    metric.unwrap_or(0)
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
