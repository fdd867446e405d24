//! Read-only access to the parts of the state machine, and the queries that combine several parts.

use ipnet::IpNet;
use overlay_cluster::{
    id::NodeId,
    replicated::{row_error::OwnedSubnetError, view::ClusterView},
    rows::NodeRowValue,
};
use overlay_ebpf::abi::Vni;
use overlay_endpoint::{
    attach::{LocalEndpoints, leases::lacks_lease},
    owned::SubnetGrant,
};
use overlay_gossip::engine::Gossip;
use overlay_paths::probe::PathId;

use super::NodeMachine;
use crate::{
    ingress::PublishedPorts,
    keys::Keys,
    local_endpoints::OwnEndpoints,
    policies::{EndpointLookup, PolicyTracker},
    reachability::Reachability,
    remote_endpoints::RemoteEndpoints,
    services::{BackendLookup, Services},
    shared::Members,
};

impl NodeMachine {
    pub const fn view(&self) -> &ClusterView {
        &self.shared.view
    }

    pub const fn gossip(&self) -> &Gossip<Members> {
        &self.shared.gossip
    }

    /// Returns the row that `node` has published about itself.
    pub fn node_row<T: NodeRowValue>(&self, node: NodeId) -> Option<T> {
        self.shared.node_row(node)
    }

    pub const fn reachability(&self) -> Reachability<'_> {
        Reachability {
            shared: &self.shared,
            routes: &self.routes,
            topology: &self.topology,
        }
    }

    pub const fn lookup(&self) -> EndpointLookup<'_> {
        EndpointLookup {
            shared: &self.shared,
            local: &self.local,
            remote: &self.remote,
            policies: &self.policies,
            floating: &self.floating,
        }
    }

    pub const fn backends(&self) -> BackendLookup<'_> {
        BackendLookup {
            shared: &self.shared,
            local: &self.local,
            remote: &self.remote,
            services: &self.services,
            routers: &self.routers,
            floating: &self.floating,
        }
    }

    pub const fn ports(&self) -> PublishedPorts<'_> {
        let (view, endpoints) = (&self.shared.view, &self.local.endpoints);
        self.host_ports
            .published(view, endpoints, &self.services.backends)
    }

    pub const fn local(&self) -> &OwnEndpoints {
        &self.local
    }

    pub const fn endpoints(&self) -> &LocalEndpoints {
        &self.local.endpoints
    }

    pub const fn remote(&self) -> &RemoteEndpoints {
        &self.remote
    }

    pub const fn services(&self) -> &Services {
        &self.services
    }

    pub const fn policies(&self) -> &PolicyTracker {
        &self.policies
    }

    /// Returns the network for which an orchestrator supplies policies and services, if any.
    pub fn pod_network(&self) -> Option<Vni> {
        let of_services = self
            .services
            .orchestrated()
            .map(|it| it.cluster_ip_rules.vni);
        self.policies.pod_network.or(of_services)
    }

    pub const fn keys(&self) -> &Keys {
        &self.keys
    }

    /// Whether `path`'s peer rejects all endpoints of this node in the networks that use the path. The
    /// peer then has no entry for this node, and drops its probes.
    pub fn is_rejected_on(&self, path: PathId) -> bool {
        let shared = self.topology.networks_on(path);
        let mut endpoints = (self.local.endpoints.iter()).filter(|it| shared.contains(&it.vni));
        !shared.is_empty() && endpoints.all(|it| lacks_lease(&self.shared.view, it))
    }

    /// Returns the network and subnet of each LAN that stays blocked after its last router has gone.
    pub fn lans_without_router(&self) -> Vec<(Vni, IpNet)> {
        self.planner.subnets.lans_without_router().collect()
    }

    /// Returns a grant in one of this node's networks that this node does not route, and the reason.
    pub fn refused_grant(&self) -> Option<(SubnetGrant, OwnedSubnetError)> {
        let subnets = &self.planner.subnets;
        subnets.grants.iter().find_map(|(holder, grant)| {
            let (view, filter) = (&self.shared.view, &subnets.filter);
            let error = filter.check(view, *holder, grant.subnet).err()?;
            // A host keeps its own routes to a shared LAN, so only containers lose traffic.
            let is_shared = filter.shares_lan(view, *holder, grant);
            if filter.is_inside_lan(view, *holder, grant)
                || (is_shared && subnets.is_granted(view.node, grant.subnet))
            {
                return None;
            }
            let mut endpoints = self.local.endpoints.iter();
            let is_hosted =
                endpoints.any(|it| it.vni == grant.network && !(is_shared && it.is_gateway()));
            is_hosted.then(|| (grant.clone(), error))
        })
    }
}
