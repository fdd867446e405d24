//! What the agent does for container engines. They move an endpoint's interface into the container by themselves: until
//! then it waits on the host, and the engine takes it back there before the endpoint ends.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::Path,
    sync::{Arc, Weak},
    time::Duration,
};

use ipnet::IpNet;
use overlay_core::{
    cluster::{id::NodeId, identity::Role, names::Labels},
    dataplane::{
        desired::{LocalEndpoint, NetnsRef},
        endpoint_name::{host_device_name, pending_device_name},
    },
    endpoint::attach,
    network::{connectivity::ConnectivityOptions, networks::ClusterNetwork},
    replicated::view::ClusterView,
};
use overlay_ebpf::abi::{MacAddr, Vni};
use tokio::{sync::watch, time::timeout};

use super::{
    addresses::AddressApi,
    current_node::{CurrentNode, HostState},
    endpoints::EndpointApi,
    errors,
    gateways::{self, Gateways},
    lookup,
    networks::{self, NetworkApi},
    problems::ReportedProblems,
    resolvers::Resolvers,
    services::ServiceApi,
};
use crate::{
    api::{ApiError, Code},
    daemon::node::NodeRuntime,
    kernel::{endpoint_link, host::Directories},
};

/// Log target. Users filter on this name, so it does not follow the module path.
const LOG: &str = "overlay_agent::daemon::agent::engine_endpoints";

/// Longest time that an engine waits for the reconciler to release an interface.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// The cluster's networks, by VNI.
pub type Networks = BTreeMap<Vni, ClusterNetwork>;

/// What a node knows of the managers' log, and each change of it.
pub type ViewReceiver = watch::Receiver<Arc<ClusterView>>;

/// Time as a node of a cluster, from a join, a restore or a start on: another is not equal (`ptr_eq`).
pub type MembershipHandle = Weak<NodeRuntime>;

/// An endpoint that an engine asks for.
#[derive(Debug, Clone)]
pub struct DockerAttachRequest {
    pub vni: Vni,
    /// Name of the network.
    pub network: String,
    pub name: String,
    /// All that the container gets: from Docker 28 on it may have none of a family of the network.
    pub addresses: Vec<IpAddr>,
    /// `None` is made of the address.
    pub mac: Option<MacAddr>,
    pub labels: Labels,
    /// Whether an orchestrator asks.
    pub managed: bool,
}

/// The Docker driver's access to the agent.
pub struct DockerHandle {
    pub(super) directories: Directories,
    pub(super) gateways: Arc<Gateways>,
    pub(super) resolvers: Arc<Resolvers>,
    pub(in crate::daemon) current: Arc<CurrentNode>,
    pub(in crate::daemon) endpoints: Arc<EndpointApi>,
    pub(in crate::daemon) networks: Arc<NetworkApi>,
    pub(in crate::daemon) services: Arc<ServiceApi>,
    pub(in crate::daemon) addresses: Arc<AddressApi>,
    pub(in crate::daemon) problems: Arc<ReportedProblems>,
}

impl DockerHandle {
    pub(in crate::daemon) const fn directories(&self) -> &Directories {
        &self.directories
    }

    /// All networks on a manager; on other nodes those that the node may host.
    pub(in crate::daemon) fn cluster_networks(&self) -> Result<Networks, ApiError> {
        Ok(lookup::visible_networks(&*self.current.runtime()?))
    }

    /// The cluster that this host is a node of.
    pub(in crate::daemon) fn cluster_id(&self) -> Option<String> {
        let runtime = self.current.runtime().ok()?;
        Some(runtime.view().cluster.to_string())
    }

    /// This host as a node.
    pub(in crate::daemon) fn node_id(&self) -> Result<NodeId, ApiError> {
        Ok(self.current.runtime()?.view().node)
    }

    /// `None` on a host that is no node.
    pub(in crate::daemon) fn membership(&self) -> Option<MembershipHandle> {
        match self.current.state() {
            HostState::Running(runtime) => Some(Arc::downgrade(&runtime)),
            _ => None,
        }
    }

    /// Whether it is certain of which cluster this host is a node, if of any. A node that can't run has left none.
    pub(in crate::daemon) fn is_membership_known(&self) -> bool {
        matches!(
            self.current.state(),
            HostState::NotMember | HostState::Running(_)
        )
    }

    /// `None` on a host that is no node.
    pub(in crate::daemon) fn subscribe_views(&self) -> Option<ViewReceiver> {
        match self.current.state() {
            HostState::Running(runtime) => Some(runtime.subscribe_views()),
            _ => None,
        }
    }

    /// Names and addresses of managers, if this node is none.
    pub(in crate::daemon) fn describe_managers_if_worker(
        &self,
    ) -> Result<Option<String>, ApiError> {
        let view = self.current.runtime()?.view();
        let managers = view.peers.iter();
        let managers = managers.filter(|(_, peer)| peer.role == Role::Manager);
        if managers.clone().any(|(id, _)| *id == view.node) {
            return Ok(None);
        }
        let named =
            managers.map(|(_, peer)| format!("{} ({})", peer.name, peer.contact.control.ip()));
        Ok(Some(named.collect::<Vec<_>>().join(" or ")))
    }

    /// A subnet that no network has, and that this host does not reach elsewhere.
    pub(in crate::daemon) async fn find_free_pool(&self, is_ipv6: bool) -> Result<IpNet, ApiError> {
        if is_ipv6 {
            return Err(ApiError::new(
                Code::BadRequest,
                "the cluster does not allocate IPv6 subnets automatically",
                "specify an IPv6 subnet with `--subnet`",
            ));
        }
        networks::find_free_pool(&*self.current.runtime()?).await
    }

    /// The addresses that endpoints of this node have in a network.
    pub(in crate::daemon) fn local_addresses(
        &self,
        vni: Vni,
    ) -> Result<BTreeSet<IpAddr>, ApiError> {
        let endpoints = self.current.runtime()?.endpoints().into_iter();
        let addresses = endpoints
            .filter(|endpoint| endpoint.vni == vni)
            .flat_map(|endpoint| endpoint.addresses);
        Ok(addresses.map(|(address, _)| address).collect())
    }

    /// Addresses of a network that this node keeps for others than `owner`.
    pub(in crate::daemon) fn reserved_by_others(
        &self,
        vni: Vni,
        owner: &str,
    ) -> Result<BTreeSet<IpAddr>, ApiError> {
        let reservation = self.current.runtime()?.reservations().into_iter();
        let others =
            reservation.filter(|reservation| reservation.vni == vni && reservation.owner != owner);
        Ok(others.map(|reservation| reservation.address).collect())
    }

    /// Makes an endpoint whose interface waits on the host. Whatever can fail has failed when this returns: an engine starts
    /// the container next.
    pub(in crate::daemon) async fn attach_for_docker(
        &self,
        request: DockerAttachRequest,
    ) -> Result<LocalEndpoint, ApiError> {
        let runtime = self.current.runtime_after_relocation().await?;
        if let Err(error) = self
            .gateways
            .ensure_gateway(&runtime, &request.network)
            .await
        {
            tracing::warn!(target: LOG, %error, "failed to create this host's gateway; the container uses Docker's own bridge \
                 for egress");
        }
        let mac = request
            .mac
            .unwrap_or_else(|| attach::default_mac(request.addresses.first().copied()));
        let request = attach::EndpointRequest {
            network: request.network,
            name: request.name,
            netns: NetnsRef::Runtime(mac),
            interface: pending_device_name(request.vni, mac),
            mac: Some(mac),
            all_addresses: !request.addresses.is_empty(),
            addresses: request.addresses,
            routes: Vec::new(),
            labels: request.labels,
            managed: request.managed,
            exposed: Default::default(),
        };
        let attached = runtime.attach(request).await;
        let endpoint = attached.map_err(|error| errors::attach_error(&error))?;
        let device = host_device_name(endpoint.vni, endpoint.mac);
        if let Some(problem) = runtime.endpoint_problem(endpoint.vni, &device) {
            self.endpoints
                .detach_if_present(endpoint.vni, &endpoint.name)
                .await?;
            return Err(ApiError::from_error(Code::Conflict, &problem));
        }
        Ok(endpoint)
    }

    /// The addresses at which this host's gateway leads an endpoint out.
    pub(in crate::daemon) fn egress_gateways(
        &self,
        endpoint: &LocalEndpoint,
    ) -> Result<Vec<IpAddr>, ApiError> {
        let runtime = self.current.runtime()?;
        let view = runtime.view();
        let network = gateways::find_gateway(&runtime, endpoint.vni)
            .and_then(|it| view.networks.get(&it.vni));
        let network = network.filter(|network| {
            ConnectivityOptions::from_labels(&network.labels).has_gateway_egress()
        });
        let subnets = network
            .into_iter()
            .flat_map(|network| network.subnets.values());
        let own = subnets.filter(|subnet| endpoint.subnets().any(|own| own == subnet.net()));
        Ok(own.map(|subnet| subnet.gateway()).collect())
    }

    /// Whether the engine has taken the interface from the host.
    pub(in crate::daemon) fn has_left_host_netns(endpoint: &LocalEndpoint) -> bool {
        !endpoint_link::interface_exists(&pending_device_name(endpoint.vni, endpoint.mac))
    }

    /// Takes an endpoint over whose interface the engine has moved into a container; `false` if it is not there.
    pub(in crate::daemon) async fn adopt_moved_interface(
        &self,
        endpoint: &LocalEndpoint,
        sandbox: &Path,
    ) -> Result<bool, ApiError> {
        let runtime = self.current.runtime()?;
        let netns = NetnsRef::Path(sandbox.to_owned());
        let device = host_device_name(endpoint.vni, endpoint.mac);
        let subnets = endpoint.subnets().collect();
        let moved = endpoint_link::secure_moved_interface(&device, &netns, subnets).await;
        let Some(interface) = moved.map_err(|error| errors::internal(&error))? else {
            return Ok(false);
        };
        runtime
            .moved(endpoint, netns.clone(), interface.clone())
            .await;
        self.resolvers
            .ensure_resolver(&LocalEndpoint {
                netns,
                interface,
                ..endpoint.clone()
            })
            .await;
        Ok(true)
    }

    /// Lets go of an interface that the engine is about to take back to the host. Returns when the reconciler has
    /// stopped configuring and checking the interface, because it would report the engine's changes as failures or drift.
    pub(in crate::daemon) async fn release_interface(
        &self,
        vni: Vni,
        name: &str,
    ) -> Result<(), ApiError> {
        let runtime = self.current.runtime()?;
        let Some(endpoint) = self.find_local_endpoint(vni, name)? else {
            return Ok(());
        };
        let (netns, interface) = (
            NetnsRef::Runtime(endpoint.mac),
            pending_device_name(endpoint.vni, endpoint.mac),
        );
        runtime.moved(&endpoint, netns, interface).await;
        self.resolvers.close(vni, name).await;
        if timeout(RELEASE_TIMEOUT, runtime.applied()).await.is_err() {
            tracing::debug!(target: LOG,
                endpoint = name,
                "the reconciler is busy; Docker removes the interface without waiting for it"
            );
        }
        Ok(())
    }

    /// An endpoint of this node.
    pub(in crate::daemon) fn find_local_endpoint(
        &self,
        vni: Vni,
        name: &str,
    ) -> Result<Option<LocalEndpoint>, ApiError> {
        let endpoints = self.current.runtime()?.endpoints().into_iter();
        let mut found = endpoints.filter(|known| (known.vni, known.name.as_str()) == (vni, name));
        Ok(found.next())
    }

    /// Gives an endpoint the name of its container, if that is free; the name that it has now.
    pub(in crate::daemon) async fn rename_endpoint(
        &self,
        vni: Vni,
        from: &str,
        to: &str,
    ) -> Result<String, ApiError> {
        let runtime = self.current.runtime()?;
        let renamed = runtime.rename(vni, from, to).await;
        if renamed {
            self.resolvers.rename(vni, from, to).await;
        }
        Ok(if renamed { to } else { from }.to_owned())
    }

    /// Gives an endpoint these further names.
    pub(in crate::daemon) fn set_endpoint_aliases(
        &self,
        vni: Vni,
        endpoint: &str,
        names: &BTreeSet<String>,
    ) -> Result<(), ApiError> {
        let runtime = self.current.runtime()?;
        runtime.set_aliases(vni, endpoint, names);
        self.resolvers.update_dns_names(&runtime);
        Ok(())
    }
}
