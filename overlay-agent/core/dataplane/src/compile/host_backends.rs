//! Compiles the policy routing for a host that is itself a backend of a published service.
//!
//! The request of an external client arrives on the gateway with the client's own address. The reply
//! must go to the service's address, from where `endpoint_tx` sends it to the client's ingress node.

use std::net::IpAddr;

use ipnet::IpNet;
use overlay_ebpf::abi::Vni;
use overlay_primitives::address::family::{Family, address_from_u128};

use super::plan::Plan;
use crate::{
    endpoint_name::gateway_name,
    objects::{
        Objects, TableNextHop, TableRoute,
        reply_route::{INTERNAL_PRIORITY, PORT_PRIORITY},
        routing_rule::{HOST_BACKEND_TABLES, MAIN_TABLE, RoutingRule},
    },
};

/// Adds the routes to `objects`, and returns the rules that select them.
pub(super) fn compile(plan: &Plan<'_>, objects: &mut Objects) -> Vec<RoutingRule> {
    let (routing, mut rules) = (&plan.desired.routing, Vec::new());
    let endpoints = plan.desired.local_endpoints.iter();
    for gateway in endpoints.filter(|it| it.is_gateway()) {
        let (vni, device) = (gateway.vni, gateway_name(gateway.vni));
        if !objects.endpoints.values().any(|it| it.interface == device) {
            continue;
        }
        for &(source, _) in &gateway.addresses {
            let mut subnets = Vec::from_iter(routing.link_subnets(gateway));
            subnets.retain(|it| it.addr().is_ipv4() == source.is_ipv4());
            let services = routing.services.published_with((vni, source));
            let mut addresses = services.flat_map(|it| it.addresses.iter().copied());
            let Some(via) = addresses.find(|ip| subnets.iter().any(|it| it.contains(ip))) else {
                continue;
            };
            let owned = routing.owned.iter().filter(|it| it.vni == vni);
            let owned = owned.filter(|it| it.via.is_ipv4() == source.is_ipv4());
            let internal = owned.map(|it| it.subnet).chain(subnets);
            let to_main = || rule(source, INTERNAL_PRIORITY, MAIN_TABLE);
            rules.extend(internal.map(|it| to_main().only_within(it)));
            rules.push(rule(source, PORT_PRIORITY, table(vni)));
            let any = address_from_u128(Family::from_address(source), 0);
            let route = TableRoute {
                table: table(vni),
                to: IpNet::new_assert(any, 0),
            };
            let (device, via) = (device.clone(), Some(via));
            (objects.table_routes).insert(route, TableNextHop { device, via });
        }
    }
    rules
}

const fn table(vni: Vni) -> u32 {
    HOST_BACKEND_TABLES.start + vni.get()
}

fn rule(source: IpAddr, priority: u32, table: u32) -> RoutingRule {
    RoutingRule {
        source: Some(source.into()),
        ..RoutingRule::lookup(Family::from_address(source), priority, table)
    }
}
