//! Describes the routes and the LANs, with the router that this node uses for each.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use overlay_api::routing::{RouteDetail, RouterDetail, RouterState};
use overlay_cluster::{id::NodeId, replicated::view::ClusterView, rows::log::Rows};
use overlay_ebpf::abi::Vni;
use overlay_endpoint::{gateway::is_gateway_of, owned, owned_blocks::LanRecord, route::Route};
use overlay_node::routers::{self, GroupName, RouterGroup};
use overlay_node_runtime::NodeRuntime;
use overlay_policy::retained::retained_name;

use crate::agent::cluster::lookup::{visible_networks, visible_rows};

/// Returns all routes and LANs that this node may see, sorted by network and name.
pub(super) fn all(runtime: &NodeRuntime) -> Vec<RouteDetail> {
    let (view, rows) = (runtime.view(), visible_rows(runtime));
    let groups = runtime.read(|it| it.router_groups().to_vec());
    let groups = BTreeMap::from_iter(groups.iter().map(|it| ((it.vni, it.name.clone()), it)));
    let name_of = |node: &NodeId| node_name(&view, node);
    let (networks, mut lans) = (visible_networks(runtime), lans(&view, &rows));
    let mut all = Vec::new();
    for (&vni, network) in &networks {
        let network = network.name.as_str();
        let routes = Route::in_network(&rows, vni);
        let routes = routes.map(|it| {
            let detail = RouteDetail::new(network, &it, name_of);
            (GroupName::Route(it.name), detail)
        });
        let lans = lans.remove(&vni).into_iter().flatten();
        let lans = lans.map(|(subnet, routers)| {
            let routers = routers.iter().filter_map(|(_, node)| name_of(node));
            let detail = RouteDetail::lan(network, subnet, routers);
            (GroupName::Lan(subnet), detail)
        });
        for (name, mut detail) in routes.chain(lans) {
            if let Some(group) = groups.get(&(vni, name)) {
                add_state(&mut detail, group, &view);
            }
            all.push(detail);
        }
    }
    // A removal that has failed leaves copies of the routes of an existing network.
    let existing = BTreeSet::from_iter(networks.values().map(|it| retained_name(it.name.as_str())));
    for (network, route) in Route::retained(&rows, None) {
        if !existing.contains(&network) {
            let mut detail = RouteDetail::new(&network, &route, name_of);
            detail.retained = true;
            all.push(detail);
        }
    }
    all.sort_by(|a, b| (&a.network, &a.name).cmp(&(&b.network, &b.name)));
    all
}

/// Returns the routes and LANs that this node uses, or for which it is a router.
pub(crate) fn local(runtime: &NodeRuntime) -> Vec<RouteDetail> {
    if runtime.read(|it| it.router_groups().is_empty()) {
        return Vec::new();
    }
    let (view, mut routes) = (runtime.view(), all(runtime));
    let own = node_name(&view, &view.node);
    let is_own = |router: &RouterDetail| Some(&router.node) == own.as_ref();
    routes.retain(|it| !it.retained && (it.used || it.routers.iter().any(is_own)));
    routes
}

/// The routers of each LAN in one network, each with its rank.
type Lans = BTreeMap<IpNet, BTreeSet<(u32, NodeId)>>;

/// Includes the LANs that stay blocked after they have lost their last router.
fn lans(view: &ClusterView, rows: &Rows) -> BTreeMap<Vni, Lans> {
    let mut lans = BTreeMap::<Vni, Lans>::new();
    for (vni, lan) in LanRecord::all(rows) {
        lans.entry(vni).or_default().entry(lan.subnet).or_default();
    }
    for (node, grant) in owned::grants(rows) {
        if is_gateway_of(view, &node, grant.mac) {
            let routers = lans.entry(grant.network).or_default().entry(grant.subnet);
            routers.or_default().insert((grant.rank, node));
        }
    }
    lans
}

fn add_state(detail: &mut RouteDetail, group: &RouterGroup, view: &ClusterView) {
    detail.used = group.users.has_senders();
    let in_use = group.in_use().filter(|_| detail.used);
    detail.in_use = in_use.and_then(|it| node_name(view, &it.node));
    for router in &group.routers {
        let name = node_name(view, &router.node);
        let mut listed = detail.routers.iter_mut();
        if let Some(listed) = listed.find(|it| Some(&it.node) == name.as_ref()) {
            listed.state = to_api_state(router.state);
        }
    }
}

pub(super) const fn to_api_state(state: routers::RouterState) -> RouterState {
    match state {
        routers::RouterState::Responding => RouterState::Up,
        routers::RouterState::Unprobed => RouterState::Unprobed,
        routers::RouterState::Unresponsive => RouterState::Down,
        routers::RouterState::Withdrawn => RouterState::Withdrawn,
        routers::RouterState::NoGateway => RouterState::Unattached,
        routers::RouterState::Refused => RouterState::Refused,
    }
}

pub(super) fn node_name(view: &ClusterView, node: &NodeId) -> Option<String> {
    view.peers.get(node).map(|it| it.name.to_string())
}
