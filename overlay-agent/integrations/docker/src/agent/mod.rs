//! The agent operations that the Docker network driver uses.
//!
//! The Docker daemon moves an endpoint's interface into the container itself. Until then, the
//! interface stays in the host's network namespace. Docker moves it back there before it deletes
//! the endpoint.

mod labels;
mod swarm;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    ops::Deref,
    path::Path,
    sync::{Arc, Weak},
    time::Duration,
};

use ipnet::IpNet;
use overlay_api::{ApiError, Code};
use overlay_cluster::{
    id::NodeId,
    identity::Role,
    names::Labels,
    network::{connectivity::ConnectivityOptions, networks::ClusterNetwork, pool::PoolError},
    replicated::{error::LogCommandError, row_error::RowWriteError, view::ClusterView},
};
use overlay_dataplane::{
    desired::{Exposure, LocalEndpoint, NetnsRef},
    endpoint_name::{host_device_name, pending_device_name},
};
use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_endpoint::attach::{self, EndpointError};
use overlay_handlers::agent::{
    Agent, cluster::lookup, endpoint::gateways, node::current_node::HostState,
};
use overlay_kernel::{devices::endpoint_link, namespaces::netns::Netns};
use overlay_node::NodeAttachError;
use overlay_node_runtime::{AttachError, NodeRuntime, api_errors as errors};
use overlay_policy::EndpointIdentity;
use tokio::{sync::watch, time::timeout};

/// Maximum time that a Docker request waits for the reconciler to release an interface.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// The cluster's networks, by VNI.
pub type Networks = BTreeMap<Vni, ClusterNetwork>;

/// Receives the node's current view of the cluster state and every update to it.
pub type ViewReceiver = watch::Receiver<Arc<ClusterView>>;

/// Identifies one run of the node, from a join, a restore or a start until the node stops. Handles
/// from different runs are unequal under [`Weak::ptr_eq`].
pub type MembershipHandle = Weak<NodeRuntime>;

/// A request from the Docker daemon to create an endpoint.
#[derive(Debug, Clone)]
pub struct DockerAttachRequest {
    pub vni: Vni,
    /// The name of the network that `vni` identifies.
    pub network: String,
    pub name: String,
    /// The complete list of the container's addresses. Since Docker 28, the list may omit one of
    /// the network's IP families.
    pub addresses: Vec<IpAddr>,
    /// The MAC address of the endpoint. If `None`, it is derived from the first IP address.
    pub mac: Option<MacAddr>,
    pub labels: Labels,
    /// Whether the request comes from Docker Swarm.
    pub managed: bool,
}

/// The Docker driver's access to the agent.
pub struct DockerHandle(pub Arc<Agent>);

impl Deref for DockerHandle {
    type Target = Agent;

    fn deref(&self) -> &Agent {
        &self.0
    }
}

impl DockerHandle {
    /// Returns all networks on a manager. On a worker, returns the networks that this node may
    /// host.
    pub fn cluster_networks(&self) -> Result<Networks, ApiError> {
        Ok(lookup::visible_networks(&*self.current.runtime()?))
    }

    pub fn network_vni(&self, name: &str) -> Option<Vni> {
        lookup::by_name(&*self.current.runtime().ok()?, name).map(|it| it.vni)
    }

    /// Returns the ID of this host's cluster, or `None` if no node is running.
    pub fn cluster_id(&self) -> Option<String> {
        let runtime = self.current.runtime().ok()?;
        Some(runtime.view().cluster.to_string())
    }

    pub fn node_id(&self) -> Result<NodeId, ApiError> {
        Ok(self.current.runtime()?.view().node)
    }

    /// Returns a handle that identifies the current run of the node, or `None` if no node is
    /// running.
    pub fn membership(&self) -> Option<MembershipHandle> {
        match self.current.state() {
            HostState::Running(runtime) => Some(Arc::downgrade(&runtime)),
            _ => None,
        }
    }

    /// Returns whether the host is known to be either a running node or outside any cluster. A node
    /// that is stopped or failed to start must not be treated as having left its cluster.
    pub fn is_membership_known(&self) -> bool {
        matches!(
            self.current.state(),
            HostState::NotMember | HostState::Running(_)
        )
    }

    /// Subscribes to the cluster view. Returns `None` if no node is running.
    pub fn subscribe_views(&self) -> Option<ViewReceiver> {
        match self.current.state() {
            HostState::Running(runtime) => Some(runtime.subscribe_views()),
            _ => None,
        }
    }

    /// On a worker, returns the managers' names and addresses for use in a message. Returns `None`
    /// on a manager.
    pub fn describe_managers_if_worker(&self) -> Result<Option<String>, ApiError> {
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

    /// Finds an IPv4 subnet that overlaps neither an existing network nor a route of this host.
    pub async fn find_free_pool(&self, is_ipv6: bool) -> Result<IpNet, ApiError> {
        if is_ipv6 {
            return Err(ApiError::new(
                Code::BadRequest,
                "the cluster does not allocate IPv6 subnets automatically",
                "specify an IPv6 subnet with `--subnet`",
            ));
        }
        self.networks.find_free_pool().await
    }

    /// Returns the IP addresses of this node's endpoints in the network `vni`.
    pub fn local_addresses(&self, vni: Vni) -> Result<BTreeSet<IpAddr>, ApiError> {
        let endpoints = self.current.runtime()?.endpoints().into_iter();
        let addresses = endpoints
            .filter(|endpoint| endpoint.vni == vni)
            .flat_map(|endpoint| endpoint.addresses);
        Ok(addresses.map(|(address, _)| address).collect())
    }

    /// Returns the addresses in the network `vni` that this node has reserved for owners other than
    /// `owner`.
    pub fn reserved_by_others(&self, vni: Vni, owner: &str) -> Result<BTreeSet<IpAddr>, ApiError> {
        let reservation = self.current.runtime()?.reservations().into_iter();
        let others =
            reservation.filter(|reservation| reservation.vni == vni && reservation.owner != owner);
        Ok(others.map(|reservation| reservation.address).collect())
    }

    /// Creates an endpoint whose interface stays on the host until Docker moves it. Any problem
    /// with the endpoint is returned as an error here, because Docker starts the container next.
    pub async fn attach_for_docker(
        &self,
        request: DockerAttachRequest,
    ) -> Result<LocalEndpoint, ApiError> {
        let (runtime, _delay) = self.current.runtime_after_relocation().await?;
        if let Err(error) = self
            .gateways
            .ensure_gateway(&runtime, &request.network)
            .await
        {
            tracing::warn!(%error, "failed to create this host's gateway; the container uses Docker's own bridge \
                 for egress");
        }
        let mac = request.mac.unwrap_or_else(|| {
            let derived = attach::default_mac(request.addresses.first().copied());
            runtime.read(|it| {
                it.lookup()
                    .mac_for_new_endpoint(request.vni, derived, &mut rand::rng())
            })
        });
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
            exposed: Exposure {
                identity: EndpointIdentity::Pending,
                ..Exposure::default()
            },
        };
        let is_swarm = request.managed;
        let attached = runtime.attach(request).await;
        let endpoint = attached.map_err(|error| attach_error(&error, is_swarm))?;
        let device = host_device_name(endpoint.vni, endpoint.mac);
        if let Some(problem) = runtime.endpoint_problem(endpoint.vni, &device) {
            self.endpoints
                .detach_if_present(endpoint.vni, &endpoint.name)
                .await?;
            return Err(ApiError::from_error(Code::Conflict, &problem));
        }
        Ok(endpoint)
    }

    /// Returns the gateway addresses that `endpoint` uses for egress. The list is empty if this
    /// host has no gateway in the network, or if egress through the gateway is disabled.
    pub fn egress_gateways(&self, endpoint: &LocalEndpoint) -> Result<Vec<IpAddr>, ApiError> {
        let runtime = self.current.runtime()?;
        let view = runtime.view();
        let network = gateways::find_gateway(&runtime, endpoint.vni)
            .and_then(|it| view.networks.get(&it.vni));
        let network = network.filter(|network| {
            ConnectivityOptions::from_labels(&network.labels).has_gateway_egress()
        });
        let subnets = network
            .into_iter()
            .flat_map(|network| network.all_subnets());
        let own = subnets.filter(|subnet| endpoint.subnets().any(|own| own == subnet.net()));
        Ok(own.map(|subnet| subnet.gateway()).collect())
    }

    /// Returns the subnets that `endpoint` reaches on its link in addition to its own.
    pub fn other_subnets(&self, endpoint: &LocalEndpoint) -> Result<Vec<IpNet>, ApiError> {
        let view = self.current.runtime()?.view();
        let network = view.networks.get(&endpoint.vni);
        let all = network.into_iter().flat_map(|it| it.prefixes());
        Ok(all.filter(|it| endpoint.needs_route_to(*it)).collect())
    }

    /// Returns whether Docker has moved the endpoint's interface out of the host's network
    /// namespace.
    pub fn has_left_host_netns(endpoint: &LocalEndpoint) -> bool {
        !endpoint_link::interface_exists(&pending_device_name(endpoint.vni, endpoint.mac))
    }

    /// Returns whether Docker has created the network namespace `sandbox`, and the agent can open it.
    pub fn can_open(sandbox: &Path) -> bool {
        Netns::open(&NetnsRef::Path(sandbox.to_owned())).is_ok()
    }

    /// Starts the DNS resolver in the network namespace `sandbox` before the interface arrives there.
    /// Returns `false` if that fails, for example because the namespace does not exist yet.
    pub async fn start_resolver_in(&self, endpoint: &LocalEndpoint, sandbox: &Path) -> bool {
        let endpoint = LocalEndpoint {
            netns: NetnsRef::Path(sandbox.to_owned()),
            ..endpoint.clone()
        };
        self.resolvers.start_resolver(&endpoint).await.is_ok()
    }

    /// Takes over an interface that Docker has moved into the network namespace `sandbox`, and
    /// starts its DNS resolver. Returns `false` if the interface is not in that namespace.
    pub async fn adopt_moved_interface(
        &self,
        endpoint: &LocalEndpoint,
        sandbox: &Path,
    ) -> Result<bool, ApiError> {
        let runtime = self.current.runtime()?;
        let netns = NetnsRef::Path(sandbox.to_owned());
        let device = host_device_name(endpoint.vni, endpoint.mac);
        let subnets = endpoint
            .subnets()
            .chain(self.other_subnets(endpoint)?)
            .collect();
        let moved = endpoint_link::secure_moved_interface(&device, &netns, subnets).await;
        let Some(interface) = moved.map_err(|error| errors::internal(&error))? else {
            return Ok(false);
        };
        runtime
            .set_endpoint_location(endpoint, netns.clone(), interface.clone())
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

    /// Releases an interface that Docker is about to move back to the host.
    ///
    /// Waits up to [`RELEASE_TIMEOUT`] for the reconciler to stop managing the interface.
    /// Otherwise, the reconciler would report Docker's changes as failures or drift.
    pub async fn release_interface(&self, vni: Vni, name: &str) -> Result<(), ApiError> {
        let runtime = self.current.runtime()?;
        let Some(endpoint) = self.find_local_endpoint(vni, name)? else {
            return Ok(());
        };
        let (netns, interface) = (
            NetnsRef::Runtime(endpoint.mac),
            pending_device_name(endpoint.vni, endpoint.mac),
        );
        runtime
            .set_endpoint_location(&endpoint, netns, interface)
            .await;
        self.resolvers.close(vni, name).await;
        if timeout(RELEASE_TIMEOUT, runtime.wait_until_applied())
            .await
            .is_err()
        {
            tracing::debug!(
                endpoint = name,
                "the reconciler is busy; Docker removes the interface without waiting for it"
            );
        }
        Ok(())
    }

    pub fn find_local_endpoint(
        &self,
        vni: Vni,
        name: &str,
    ) -> Result<Option<LocalEndpoint>, ApiError> {
        let endpoints = self.current.runtime()?.endpoints().into_iter();
        let mut found = endpoints.filter(|known| (known.vni, known.name.as_str()) == (vni, name));
        Ok(found.next())
    }

    /// Renames the endpoint `from` to the container name `to`, unless that name is taken. Returns
    /// the endpoint's resulting name.
    pub async fn rename_endpoint(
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

    /// Replaces the endpoint's DNS aliases with `names`.
    pub fn set_endpoint_aliases(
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

/// Converts `error`. The swarm chooses a task's address, so the user cannot choose another address.
fn attach_error(error: &AttachError, is_swarm: bool) -> ApiError {
    let is_address_taken = match error {
        AttachError::Machine(NodeAttachError::Endpoint(error)) => matches!(
            error,
            EndpointError::Reserved { .. }
                | EndpointError::Service { .. }
                | EndpointError::Floating { .. }
                | EndpointError::Address(PoolError::InUse { .. })
        ),
        // The leader refuses a block that contains a service address or a floating address.
        AttachError::Lease { error, .. } => matches!(
            error.command_error(),
            Some(LogCommandError::Row(RowWriteError::Service(_)))
        ),
        _ => false,
    };
    let mut response = errors::attach_error(error);
    if is_swarm && is_address_taken {
        response.remedy = "create the Swarm network with `--ip-range`, so that the swarm and the \
                           overlay assign different addresses"
            .into();
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn swarm_task_with_a_taken_address_is_advised_to_use_an_ip_range() {
        let address = IpAddr::from([10, 0, 9, 5]);
        let (owner, service) = (String::new(), String::new());
        for (error, is_taken) in [
            (EndpointError::Reserved { address, owner }, true),
            (EndpointError::Service { address, service }, true),
            (EndpointError::Address(PoolError::InUse { address }), true),
            (EndpointError::Drained, false),
        ] {
            let error = AttachError::Machine(error.into());
            let advises = |is_swarm| attach_error(&error, is_swarm).remedy.contains("--ip-range");
            assert_eq!(
                (advises(true), advises(false)),
                (is_taken, false),
                "{error}"
            );
        }
    }
}
