//! Compiles the routing rules and tables that the marks of the [`RouteRules`] select.
//!
//! A route's table has a default route through the router, and an `unreachable` route behind it. A
//! failover replaces only the default route.

use std::{collections::BTreeSet, net::IpAddr};

use ipnet::IpNet;
use overlay_ebpf::abi::Vni;
use overlay_primitives::address::family::{Family, address_from_u128};

use super::{owned_egress::priority_after_rejections, plan::Plan};
use crate::{
    endpoint_name::gateway_name,
    objects::{
        ClosedTable, MarkAction, MarkRule, Objects, TableNextHop, TableRoute,
        route_rules::{MarkPurpose, RouteMark, RouteRules},
        routing_rule::RoutingRule,
    },
    routing::routers::NextHop,
};

/// Must run after the endpoints have been compiled. Returns the rules for the fixed egress addresses.
pub(super) fn compile(
    plan: &Plan<'_>,
    rules: &RouteRules,
    objects: &mut Objects,
) -> Vec<RoutingRule> {
    let routers = &plan.desired.routing.routers;
    for route in (rules.networks.iter()).flat_map(|it| routers.steered_in(it.vni)) {
        let mark = rules.mark_for(&MarkPurpose::Route(route.vni, route.name.clone()));
        let replies = rules.mark_for(&MarkPurpose::Replies(route.vni));
        let included = route.destinations.included.iter();
        let mut families = BTreeSet::from_iter(included.map(|it| Family::from_address(it.addr())));
        families.retain(|it| *it == Family::V4 || plan.underlay.features.ipv6);
        for family in families {
            for mark in mark.into_iter().chain([RouteMark::CLOSED]) {
                let table = mark.table();
                objects.closed_tables.insert(ClosedTable { family, table });
                objects.mark_rules.insert(mark_rule(plan, family, mark));
            }
            if !has_gateway_address(objects, route.vni, family) {
                continue;
            }
            if let Some(replies) = replies {
                accept_replies(plan, route.vni, family, replies, objects);
            }
            if let (Some(mark), NextHop::Remote { addresses, .. }) = (mark, &route.next_hop)
                && let Some(via) = family.first_of(addresses)
            {
                set_default_route(route.vni, family, mark, Some(via), objects);
            }
        }
    }
    copy_source_rules(plan, rules, objects)
}

pub(super) fn has_gateway_address(objects: &Objects, vni: Vni, family: Family) -> bool {
    let device = gateway_name(vni);
    let links = objects.endpoints.values();
    let mut addresses = (links.filter(|it| it.interface == device)).flat_map(|it| &it.addresses);
    addresses.any(|(address, _)| Family::from_address(*address) == family)
}

fn mark_rule(plan: &Plan<'_>, family: Family, mark: RouteMark) -> MarkRule {
    let uplinks = plan.underlay.uplinks.get(&family);
    let everything = IpNet::new_assert(address_from_u128(family, 0), 0);
    // The encrypted packets must not match, whichever mark the configuration gives them.
    let layout = plan.desired.settings.mark;
    let differs = (mark.value() ^ layout.value) & layout.fixed_mask() & RouteMark::MASK != 0;
    MarkRule {
        family,
        priority: priority_after_rejections(uplinks, everything),
        mark: mark.value(),
        mask: RouteMark::MASK | if differs { 0 } else { layout.value },
        action: MarkAction::Lookup {
            table: mark.table(),
            suppress_length: None,
        },
    }
}

/// Makes the gateway the reverse path of every packet with `mark`.
fn accept_replies(
    plan: &Plan<'_>,
    vni: Vni,
    family: Family,
    mark: RouteMark,
    objects: &mut Objects,
) {
    objects.mark_rules.insert(mark_rule(plan, family, mark));
    set_default_route(vni, family, mark, None, objects);
    if family == Family::V4 {
        check_marked_reverse_path(&gateway_name(vni), objects);
    }
}

/// The kernel's reverse-path filter ignores packet marks by default.
fn check_marked_reverse_path(device: &str, objects: &mut Objects) {
    let path = format!("net/ipv4/conf/{device}/src_valid_mark");
    objects.sysctls.insert(path, "1".into());
}

fn set_default_route(
    vni: Vni,
    family: Family,
    mark: RouteMark,
    via: Option<IpAddr>,
    objects: &mut Objects,
) {
    let route = TableRoute {
        table: mark.table(),
        to: IpNet::new_assert(address_from_u128(family, 0), 0),
    };
    let device = gateway_name(vni);
    (objects.table_routes).insert(route, TableNextHop { device, via });
}

/// The kernel routes a packet before it gets the fixed address, so the administrator's rules for that
/// source address do not match. The copies select the same tables by the packet's mark.
fn copy_source_rules(
    plan: &Plan<'_>,
    rules: &RouteRules,
    objects: &mut Objects,
) -> Vec<RoutingRule> {
    let routers = rules.networks.iter().filter(|it| !it.served.is_empty());
    // The host's ICMP errors and the reverse-path check of firewalld look up routes from `lo`.
    let devices = Vec::from_iter((routers.map(|it| gateway_name(it.vni))).chain(["lo".into()]));
    let mut copies = Vec::new();
    for (mark, addresses) in rules.egress_marks() {
        for address in addresses {
            let Some(uplinks) = plan.underlay.uplinks.get(&Family::from_address(*address)) else {
                continue;
            };
            let originals = uplinks.source_rules.iter();
            for rule in originals.filter(|it| it.source.is_some_and(|it| it.contains(address))) {
                copies.extend(devices.iter().map(|device| RoutingRule {
                    source: None,
                    input_device: Some(device.clone()),
                    mark: Some(mark.value()),
                    mark_mask: Some(RouteMark::MASK),
                    ..rule.clone()
                }));
                let hops = uplinks.table_hops.get(&rule.table).into_iter().flatten();
                let filtering = hops.filter(|it| {
                    uplinks.filtering_devices.contains(&it.ifindex)
                        && uplinks.tested_marks.is_empty()
                });
                for device in filtering.filter_map(|it| uplinks.device_names.get(&it.ifindex)) {
                    check_marked_reverse_path(device, objects);
                }
            }
        }
    }
    copies
}
