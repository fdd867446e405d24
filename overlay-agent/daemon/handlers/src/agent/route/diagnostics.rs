//! Reports the route of a trace's probe, and the nodes that ignore routes.

use std::{collections::BTreeSet, net::IpAddr};

use ipnet::IpNet;
use overlay_api::status::Problem;
use overlay_cluster::replicated::view::ClusterView;
use overlay_diagnostics::trace::{RouteChoice, RouteReport};
use overlay_ebpf::abi::Vni;
use overlay_endpoint::{owned_limits::DirectSubnets, route::Route};
use overlay_node::{
    NodeMachine,
    routers::{GroupName, GroupRouter, Sender},
};
use overlay_primitives::{
    diagnostic::ProblemCode,
    text::name_list::{MAX_LISTED_NODES, abbreviate},
};

use super::listing::{node_name, to_api_state};

/// Returns the route or the LAN that gets a connection from `sender` to `to`, if any.
pub(crate) fn trace_route(
    machine: &NodeMachine,
    sender: Sender,
    to: IpAddr,
    guest_subnets: &BTreeSet<IpNet>,
) -> Option<RouteReport> {
    let group = machine.router_group_for(sender, to, guest_subnets)?;
    let is_undecided =
        matches!(sender, Sender::Endpoint(_, it) if group.users.undecided.contains_key(&it));
    let name_of = |it: &GroupRouter| node_name(machine.view(), &it.node).unwrap_or_default();
    let choice = match group.in_use() {
        _ if is_undecided => RouteChoice::LabelsUnknown,
        _ if group.name == GroupName::UnknownRoute => RouteChoice::UnknownRoute,
        None => {
            let routers = group.routers.iter();
            let routers = routers.map(|it| (name_of(it), to_api_state(it.state)));
            RouteChoice::NoRouter(routers.collect())
        }
        Some(router) => {
            let mut addresses = router.fixed_addresses.iter().copied();
            let direct = machine
                .node_row::<DirectSubnets>(router.node)
                .unwrap_or_default();
            RouteChoice::Router {
                node: name_of(router),
                address: addresses.find(|it| it.is_ipv4() == to.is_ipv4()),
                is_closed: group.destinations.is_closed(to, &direct.subnets),
            }
        }
    };
    let name = group.name.to_string();
    Some(RouteReport { name, choice })
}

/// Reports the members that were rolled back to a release without routes.
pub(crate) fn outdated_problem(view: &ClusterView) -> Option<Problem> {
    let has_routes = |vni: &Vni| Route::in_network(&view.rows, *vni).next().is_some();
    let peers = view.peers.values();
    let old = peers.filter(|it| it.contact.software.release() < Some(Route::MIN_RELEASE));
    let names = Vec::from_iter(old.map(|it| it.name.to_string()));
    (!names.is_empty() && view.networks.keys().any(has_routes)).then(|| {
        let names = abbreviate(&names, MAX_LISTED_NODES);
        let message = format!(
            "the release on {names} ignores routes, so the traffic that a route selects there \
             leaves by the default route"
        );
        Problem::of(ProblemCode::ROUTE_NODES_OUTDATED, message)
    })
}
