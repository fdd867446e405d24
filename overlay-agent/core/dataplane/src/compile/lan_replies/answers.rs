//! Compiles the policy routing for the replies from a host's overlay address to a LAN that the host does
//! not route, for example because the host is inside that LAN.
//!
//! The routes are in the table for [owned subnets](owned_egress), which the host's other packets do not
//! use. The rule for the overlay address also lets the requests pass the reverse-path checks.

use std::collections::BTreeSet;

use ipnet::IpNet;
use overlay_primitives::address::family::{Family, nets_overlap};

use crate::{
    compile::{
        inputs::Inputs,
        owned_egress::{self, MARK, MARK_MASK, TABLE},
    },
    endpoint_name::{gateway_name, host_device_name},
    objects::{MarkAction, MarkRule, Objects, TableNextHop, TableRoute, routing_rule::RoutingRule},
    uplinks::Uplinks,
};

/// Returns the LANs for which it has added rules.
pub(super) fn compile(
    Inputs { desired, underlay }: Inputs<'_>,
    routed: &BTreeSet<IpNet>,
    rules: &mut Vec<RoutingRule>,
    objects: &mut Objects,
) -> BTreeSet<IpNet> {
    let (routing, mut unrouted) = (&desired.routing, BTreeSet::new());
    for lan in &routing.routers.answered {
        let (subnet, family) = (lan.subnet, Family::from_address(lan.subnet.addr()));
        let mut endpoints = desired.local_endpoints.iter();
        let gateway = endpoints.find(|it| it.is_gateway() && it.vni == lan.vni);
        let (Some(gateway), Some(uplinks)) = (gateway, underlay.uplinks.get(&family)) else {
            continue;
        };
        let link = (objects.endpoints).get(&host_device_name(gateway.vni, gateway.mac));
        let mut own = gateway.addresses.iter().filter(|it| {
            Family::from_address(it.0) == family
                && link.is_some_and(|on| on.addresses.contains(*it))
        });
        let Some(&(address, _)) = own.next() else {
            continue;
        };
        // A backend's replies to external clients go to its service.
        let mut services = routing.services.published_with((lan.vni, address));
        if routed.contains(&subnet) || uplinks.overrides(subnet) || services.next().is_some() {
            continue;
        }
        unrouted.insert(subnet);
        let priority = priority(uplinks, address.into(), subnet);
        rules.push(RoutingRule {
            source: Some(address.into()),
            destination: Some(subnet),
            ..RoutingRule::lookup(family, priority, TABLE)
        });
        objects.mark_rules.insert(MarkRule {
            family,
            priority,
            mark: MARK,
            mask: MARK_MASK,
            action: MarkAction::Lookup {
                table: TABLE,
                suppress_length: None,
            },
        });
        let device = gateway_name(lan.vni);
        if family == Family::V4 {
            let path = format!("net/ipv4/conf/{device}/src_valid_mark");
            objects.sysctls.insert(path, "1".into());
        }
        if let via @ Some(_) = lan.via {
            let route = TableRoute {
                table: TABLE,
                to: subnet,
            };
            (objects.table_routes).insert(route, TableNextHop { device, via });
        }
    }
    unrouted
}

/// Returns a priority before that of any rule that would find the host's own route to `lan`.
fn priority(uplinks: &Uplinks, source: IpNet, lan: IpNet) -> u32 {
    let main_rules = uplinks.main_rules.iter().filter(|rule| {
        rule.source.is_none_or(|it| it.contains(&source))
            && rule.destination.is_none_or(|it| nets_overlap(&it, &lan))
    });
    let before = main_rules.map(|it| it.priority.saturating_sub(1));
    before.fold(owned_egress::rule_priority(Some(uplinks), lan), u32::min)
}
