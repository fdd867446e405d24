//! Compiles the routing rules that keep packets for containers on the gateways, and reports the
//! subnets for which that fails.
//!
//! A rule of other software, such as a VPN's, can select a table with a default route before the
//! main table is consulted. The [`SubnetFilter`](crate::objects::SubnetFilter) would drop those
//! packets, so the agent places its own rule directly before each such rule.
//!
//! One permanent rule with a low priority number would harm the host: the kernel numbers a new rule
//! just below the lowest existing one, and wg-quick depends on getting two different numbers.

use ipnet::IpNet;
use overlay_primitives::{
    address::family::{Family, nets_overlap},
    diagnostic::ProblemCode,
};

use super::plan::Plan;
use crate::{
    endpoint_name::host_device_name,
    objects::{
        Objects,
        routing_rule::{MAIN_TABLE, RoutingRule},
    },
    problem::{Problem, ProblemSubject},
    routing::Routing,
    underlay::Fallbacks,
    uplinks::Uplinks,
};

/// A table that rejects the packets or has no route for them gets no rule, so the administrator's
/// policy applies.
pub(super) fn compile(
    routing: &Routing,
    fallbacks: &Fallbacks,
    family: Family,
    uplinks: &Uplinks,
) -> Vec<RoutingRule> {
    let mut subnets = Vec::new();
    for gateway in &routing.gateways {
        for network in routing.connected_subnets(gateway) {
            let behind = fallbacks.iter().filter(|(_, via)| **via == network);
            subnets.extend(behind.map(|(to, _)| *to).chain([network]));
        }
        subnets.extend(gateway.routed_services().map(IpNet::from));
    }
    subnets.retain(|it| Family::from_address(it.addr()) == family);
    let mut rules = Vec::new();
    for subnet in subnets {
        for (rule, is_exact) in uplinks.lookups() {
            // A rule that names the subnet is meant for it.
            let is_named = |it: IpNet| subnet.contains(&it);
            if rule.table == MAIN_TABLE
                || rule.source.is_some_and(is_named)
                || (rule.destination).is_some_and(|it| is_named(it) || !nets_overlap(&it, &subnet))
                || !uplinks.diverts(rule, is_exact, subnet)
            {
                continue;
            }
            // A route to the subnet in the rule's table takes precedence. The table is not
            // consulted otherwise, because the gateway table's `fib` expression ignores
            // `suppress_prefixlength` for IPv6 on some kernels.
            let mut routed = uplinks.subnet_routes.iter();
            let has_route = routed.any(|it| it.table == rule.table && subnet.contains(&it.to));
            if has_route && !is_exact {
                continue;
            }
            let tables = has_route.then_some(rule.table).into_iter();
            rules.extend(tables.chain([MAIN_TABLE]).map(|table| RoutingRule {
                priority: rule.priority.saturating_sub(1),
                table,
                ..rule.clone().only_within(subnet)
            }));
        }
    }
    rules
}

/// Must run after the endpoints and the routing rules have been compiled.
pub(super) fn report(plan: &Plan<'_>, objects: &Objects, problems: &mut Vec<Problem>) {
    let uplinks = plan.underlay.uplinks.values();
    for (subnet, diversion) in uplinks.flat_map(|it| &it.diversions) {
        let rules = objects
            .return_paths
            .iter()
            .flat_map(|it| it.rules.iter().flatten());
        let mut rules = rules.filter(|it| it.destination == Some(*subnet));
        // The rules of this pass may end the diversion. A conflict in the main table has its own
        // report.
        if rules.any(|it| !diversion.own_rules.contains(it))
            || (plan.underlay.overlapping_routes.iter()).any(|it| subnet.contains(it))
        {
            continue;
        }
        let gateway = plan.desired.routing.gateways.iter().find(|gateway| {
            let link = objects
                .endpoints
                .get(&host_device_name(gateway.vni, gateway.mac));
            link.is_some_and(|link| link.addresses.iter().any(|it| subnet.contains(&it.0)))
        });
        let Some(network) = gateway.and_then(|it| plan.desired.networks.get(&it.vni)) else {
            continue;
        };
        let effect = match &diversion.device {
            Some(device) => {
                format!("send packets for {subnet} to {device}, so the agent drops them")
            }
            None => format!("reject packets for {subnet}"),
        };
        let ip = if subnet.addr().is_ipv4() {
            "ip"
        } else {
            "ip -6"
        };
        let reason = format!(
            "the host cannot reach the network's containers, and egress and published ports do not \
             work: the host's routing rules {effect}"
        );
        let remedy = format!(
            "find the rule with `{ip} rule`, and change it, or exempt the subnet from its table \
             with `{ip} route replace throw {subnet} table TABLE`"
        );
        let problem = Problem::warning(
            ProblemCode::NETWORK_ROUTE_DIVERTED,
            ProblemSubject::Network(network.vni, network.name.clone()),
            reason,
        );
        problems.push(problem.with_remedy(remedy));
    }
}
