//! Caches the subnets and routes in the view that routing needs, because finding them scans all
//! members and rows.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use overlay_cluster::{
    id::NodeId,
    network::{connectivity::ConnectivityOptions, networks::ClusterNetwork},
    replicated::view::{ClusterView, ViewPeer},
    rows::log::Rows,
};
use overlay_ebpf::abi::Vni;
use overlay_endpoint::{
    gateway::hidden_vtep,
    owned::{self, SubnetGrant},
    owned_blocks::LanRecord,
    owned_limits::{GrantFilter, WorkerSubnets},
    owned_standby::with_nested,
    route::Route,
};
use overlay_primitives::shared_map::SharedMap;

#[derive(Debug, Default)]
pub(crate) struct RoutedSubnets {
    networks: BTreeMap<Vni, ClusterNetwork>,
    members: SharedMap<NodeId, ViewPeer>,
    rows: Rows,
    /// The result of [`gateway_subnets`].
    pub gateway_subnets: BTreeSet<IpNet>,
    /// The valid subnet grants, each with the node that holds it.
    pub grants: Vec<(NodeId, SubnetGrant)>,
    /// The valid records of the LANs that have a router, or have had one recently.
    pub lan_records: Vec<(Vni, LanRecord)>,
    pub filter: GrantFilter,
    routes: BTreeMap<Vni, Vec<Route>>,
}

impl RoutedSubnets {
    pub fn update(&mut self, view: &ClusterView) {
        let networks_changed = self.networks != view.networks;
        if networks_changed {
            self.networks.clone_from(&view.networks);
        }
        let is_inside_network = |peer: &ViewPeer| {
            let mut subnets = view.networks.values().flat_map(ClusterNetwork::prefixes);
            subnets.any(|it| peer.contact.vteps.iter().any(|ip| it.contains(&ip)))
        };
        let members = std::mem::replace(&mut self.members, view.peers.clone());
        let mut changed = members.diff(&view.peers);
        if networks_changed
            || changed.any(|it| it.old.into_iter().chain(it.new).any(is_inside_network))
        {
            self.gateway_subnets = gateway_subnets(view);
        }
        let rows = std::mem::replace(&mut self.rows, view.rows.clone());
        if !rows.ptr_eq(&view.rows) {
            self.filter.worker_subnets = WorkerSubnets::from_rows(&view.rows);
        }
        let (mut grants_changed, mut rerouted) = (networks_changed, BTreeSet::new());
        let mut lans_changed = networks_changed;
        for change in rows.diff(&view.rows) {
            lans_changed |= LanRecord::network_of(change.key).is_some();
            grants_changed |= owned::grant_node(change.key).is_some();
            rerouted.extend(Route::network_of_row(change.key));
        }
        for vni in rerouted {
            let routes = Route::in_network(&view.rows, vni);
            self.routes.insert(vni, routes.collect());
            self.routes.retain(|_, routes| !routes.is_empty());
        }
        if grants_changed {
            // Ignore a grant that overlaps a network, which can happen if the network was created
            // after the grant.
            let is_valid = |grant: &SubnetGrant| {
                owned::check_subnet(grant.subnet, view.networks.values()).is_ok()
            };
            let grants = owned::grants(&view.rows);
            self.grants = with_nested(grants.filter(|(_, grant)| is_valid(grant)).collect());
        }
        if lans_changed {
            self.lan_records = LanRecord::all(&view.rows).collect();
            (self.lan_records)
                .retain(|(_, it)| owned::check_subnet(it.subnet, view.networks.values()).is_ok());
        }
    }

    /// Returns the routes of a network, sorted by name.
    pub fn routes(&self, vni: Vni) -> &[Route] {
        self.routes.get(&vni).map_or(&[], Vec::as_slice)
    }

    /// Whether a route of the network depends on the labels of namespaces.
    pub fn selects_namespaces(&self, vni: Vni) -> bool {
        let mut selectors = self
            .routes(vni)
            .iter()
            .filter_map(|it| it.selector.as_ref());
        selectors.any(|it| !it.namespaces.0.is_empty())
    }

    pub fn is_granted(&self, node: NodeId, subnet: IpNet) -> bool {
        (self.grants.iter()).any(|(holder, grant)| (*holder, grant.subnet) == (node, subnet))
    }
}

/// The subnets of the networks with gateways, except those that contain a node's address.
pub fn gateway_subnets(view: &ClusterView) -> BTreeSet<IpNet> {
    let networks = view.networks.values();
    networks
        .filter(|it| ConnectivityOptions::from_labels(&it.labels).gateway)
        .flat_map(ClusterNetwork::all_subnets)
        .filter(|it| hidden_vtep(view, it).is_none())
        .map(|it| it.net())
        .collect()
}
