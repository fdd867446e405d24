//! Compiles the policy routing that gives the machines behind an owned subnet egress.
//!
//! An endpoint must not control where its host sends packets, so the routes to owned subnets are in
//! a separate table. Only packets with [`MARK`] use that table, and the gateway's nftables table
//! marks only the connections that the machines have opened through the gateway.

use ipnet::IpNet;
use overlay_primitives::{address::family::Family, diagnostic::ProblemCode};

use super::plan::Plan;
use crate::{
    desired::{DataPlane, NetnsRef},
    endpoint_name::gateway_name,
    objects::{
        MarkAction, MarkRule, Objects, TableNextHop, TableRoute, routing_rule::MAIN_PRIORITY,
    },
    problem::{Problem, ProblemSubject},
    routing::OwnedSubnet,
    uplinks::Uplinks,
};

/// The packet mark and conntrack mark of a connection from an owned subnet, in the bits of
/// [`MARK_MASK`]. The other bits remain available to other software.
pub const MARK: u32 = 0x4f00_0000;
pub const MARK_MASK: u32 = 0xff00_0000;
pub const TABLE: u32 = 28_500;
/// Shortly before the rule for the main table, so that the administrator's rules come first.
const RULE_PRIORITY: u32 = 32_750;

/// Returns the subnets that local containers own in networks with egress.
pub fn candidates(desired: &DataPlane) -> impl Iterator<Item = &OwnedSubnet> {
    let routing = &desired.routing;
    routing.owned.iter().filter(|owned| {
        let mut local = desired.local_endpoints.iter().filter(|it| !it.is_gateway());
        routing.gateway(owned.vni).is_some_and(|it| it.egress)
            && local.any(|it| (it.vni, it.mac) == (owned.vni, owned.mac))
    })
}

/// Returns a priority before that of any rule that would send the replies for `subnet` elsewhere.
pub(super) fn rule_priority(uplinks: Option<&Uplinks>, subnet: IpNet) -> u32 {
    priority_up_to(RULE_PRIORITY, uplinks, subnet)
}

/// Like [`rule_priority`], but otherwise follows every rule of the administrator that rejects packets.
pub(super) fn priority_after_rejections(uplinks: Option<&Uplinks>, subnet: IpNet) -> u32 {
    let rejecting = uplinks.into_iter().flat_map(|it| &it.reject_rules);
    let priorities = rejecting
        .map(|it| it.priority)
        .filter(|it| *it < MAIN_PRIORITY);
    priority_up_to(priorities.fold(RULE_PRIORITY, u32::max), uplinks, subnet)
}

fn priority_up_to(highest: u32, uplinks: Option<&Uplinks>, subnet: IpNet) -> u32 {
    let diverting = uplinks.into_iter().flat_map(|uplinks| {
        let rules = uplinks.table_rules.iter().chain(&uplinks.default_rules);
        rules.filter(move |it| uplinks.diverts(&it.rule, it.is_exact, subnet))
    });
    let before = diverting.map(|it| it.rule.priority.saturating_sub(1));
    before.fold(highest, u32::min)
}

/// Must run after the gateway table has been compiled.
pub(super) fn compile(plan: &Plan<'_>, objects: &mut Objects, problems: &mut Vec<Problem>) {
    let Some(table) = &mut objects.gateway_table else {
        return;
    };
    for owned in candidates(plan.desired) {
        let family = Family::from_address(owned.via);
        let device = gateway_name(owned.vni);
        let mut links = objects.endpoints.values();
        let gateway = links.find(|it| it.netns == NetnsRef::Host && it.interface == device);
        let mut addresses = gateway.into_iter().flat_map(|it| &it.addresses);
        if !addresses.any(|(address, _)| Family::from_address(*address) == family) {
            continue;
        }
        match plan.underlay.owned_subnet_conflicts.get(&owned.subnet) {
            Some(None) => {}
            Some(Some(route)) => {
                let name = plan.desired.networks[&owned.vni].name.clone();
                let reason = format!(
                    "the machines in the owned subnet {} have no egress, because the subnet \
                     overlaps this host's route to {route}",
                    owned.subnet
                );
                let remedy = format!(
                    "use another subnet, or route it yourself with `ip route add {} via {}`",
                    owned.subnet, owned.via
                );
                let problem = Problem::warning(
                    ProblemCode::OWNED_SUBNET_ROUTE_OVERLAP,
                    ProblemSubject::Network(owned.vni, name),
                    reason,
                );
                problems.push(problem.with_remedy(remedy));
                continue;
            }
            None => continue,
        }
        table.owned_egress.insert((owned.vni, owned.subnet));
        objects.mark_rules.insert(MarkRule {
            family,
            priority: rule_priority(plan.underlay.uplinks.get(&family), owned.subnet),
            mark: MARK,
            mask: MARK_MASK,
            action: MarkAction::Lookup {
                table: TABLE,
                suppress_length: None,
            },
        });
        if family == Family::V4 {
            // The kernel's reverse-path filter ignores packet marks by default.
            let path = format!("net/ipv4/conf/{device}/src_valid_mark");
            objects.sysctls.insert(path, "1".into());
        }
        let route = TableRoute {
            table: TABLE,
            to: owned.subnet,
        };
        let via = Some(owned.via);
        objects
            .table_routes
            .insert(route, TableNextHop { device, via });
    }
}
