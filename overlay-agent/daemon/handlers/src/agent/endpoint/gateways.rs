//! Manages this host's gateways. A gateway is created with the first local endpoint of its network,
//! and is removed some time after the last one is detached.
//!
//! A host that publishes a service's ports always has a gateway in the service's network. Unless the
//! host needs a gateway anyway, this is an [ingress-only](LocalEndpoint::is_ingress_only) one.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use overlay_api::{ApiError, Code, endpoint::Endpoint};
use overlay_cluster::network::{connectivity::ConnectivityOptions, networks::ClusterNetwork};
use overlay_dataplane::desired::LocalEndpoint;
use overlay_ebpf::abi::Vni;
use overlay_endpoint::{
    attach::{
        self, EndpointError,
        exposed::ExposureError,
        leases::address_of_another_node,
        reservation::{RequestedAddress, ReservationRequest},
    },
    gateway::{self, RESERVATION_OWNER},
    host::HostOptions,
    route::Route,
};
use overlay_kernel::{
    devices::{addresses, links},
    rtnl,
};
use overlay_node::{NodeAttachError, NodeMachine};
use overlay_node_runtime::{
    AttachError, NodeRuntime,
    api_errors::{self as errors, attach_error},
};
use overlay_primitives::diagnostic::{Message, ProblemCode};
use tokio::time::Instant;

use super::listing::to_api_endpoint;
use crate::agent::{
    cluster::lookup::{self, network_name},
    network::route_conflicts::{check_routes, host_routes},
    node::{current_node::CurrentNode, node_changes::NodeChanges},
};

/// Time for which a gateway is kept after its last endpoint is detached. Containers that run in
/// sequence then do not have to wait for a new gateway.
const GATEWAY_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Minimum interval between two checks of a changing cluster view.
pub(crate) const VIEW_INTERVAL: Duration = Duration::from_millis(50);
/// Time for which the status reports a gateway that the kernel has rejected. The failed attach is
/// rolled back, so no retry would show that the cause is fixed.
const REJECTION_LIFETIME: Duration = Duration::from_secs(300);

/// The last uses of each network's gateway.
#[derive(Default)]
struct GatewayLastUsed {
    /// When a request or an existing endpoint last needed the gateway.
    needed: BTreeMap<Vni, Instant>,
    /// When a request last needed the gateway. A rollback cannot use `needed`, because the failed
    /// endpoint itself updates that time while it exists.
    requested: BTreeMap<Vni, Instant>,
}

impl GatewayLastUsed {
    fn record_request(&mut self, vni: Vni) -> Instant {
        let now = Instant::now();
        self.needed.insert(vni, now);
        self.requested.insert(vni, now);
        now
    }
}

/// Creates and removes this host's gateways.
pub struct Gateways {
    current: Arc<CurrentNode>,
    /// The lock also serializes the creation and removal of gateways.
    gateways: tokio::sync::Mutex<GatewayLastUsed>,
    /// The time and the error of each network's last attempt, if the kernel rejected the gateway.
    rejections: parking_lot::Mutex<BTreeMap<Vni, (Instant, Message)>>,
}

impl Gateways {
    pub(crate) fn new(current: Arc<CurrentNode>) -> Self {
        Self {
            current,
            gateways: tokio::sync::Mutex::default(),
            rejections: parking_lot::Mutex::default(),
        }
    }

    /// Creates this host's gateway in `network`, if the network uses gateways and none exists yet.
    /// Returns a newly created gateway with its request time, for [`Self::roll_back_gateway`].
    pub async fn ensure_gateway(
        &self,
        runtime: &Arc<NodeRuntime>,
        network: &str,
    ) -> Result<Option<(LocalEndpoint, Instant)>, ApiError> {
        let view = runtime.view();
        let network = view
            .networks
            .values()
            .find(|known| known.name.as_str() == network);
        let Some(network) =
            network.filter(|network| ConnectivityOptions::from_labels(&network.labels).gateway)
        else {
            return Ok(None);
        };
        let mut last_used = self.gateways.lock().await;
        last_used.record_request(network.vni);
        // The gateway of a network that was just deleted may still hold the same addresses.
        remove_idle_gateways(runtime, &mut last_used).await?;
        if find_gateway(runtime, network.vni).is_some() {
            return Ok(None);
        }
        check_host_conflicts(runtime, network).await?;
        let request =
            runtime.read(|machine| machine.endpoints().gateway_request(machine.view(), network));
        let request = request.ok_or_else(ApiError::not_member)?;
        let attached = match runtime.attach(request.clone()).await {
            Err(
                AttachError::Lease { .. }
                | AttachError::Machine(NodeAttachError::Endpoint(EndpointError::Address(_))),
            ) if !request.addresses.is_empty() => {
                let addresses = Vec::new();
                runtime
                    .attach(attach::EndpointRequest {
                        addresses,
                        ..request
                    })
                    .await
            }
            attached => attached,
        };
        let requested_at = last_used.record_request(network.vni);
        if let Err(error @ AttachError::Kernel { .. }) = &attached {
            let rejection = (requested_at, Message::from_display(error));
            self.rejections.lock().insert(network.vni, rejection);
        } else {
            self.rejections.lock().remove(&network.vni);
        }
        Ok(Some((
            attached.map_err(|error| attach_error(&error))?,
            requested_at,
        )))
    }

    /// Returns the error for a gateway that the kernel has recently rejected and that is still
    /// missing.
    fn recent_rejection(&self, runtime: &NodeRuntime) -> Option<Message> {
        let view = runtime.view();
        let mut rejections = self.rejections.lock();
        rejections.retain(|vni, (at, _)| {
            at.elapsed() < REJECTION_LIFETIME && view.networks.contains_key(vni)
        });
        rejections.values().next().map(|(_, error)| error.clone())
    }

    /// Creates an ingress-only gateway in network `vni`, unless this host has a gateway there.
    async fn ensure_ingress_gateway(
        &self,
        runtime: &Arc<NodeRuntime>,
        vni: Vni,
    ) -> Result<(), ApiError> {
        let _guard = self.gateways.lock().await;
        let view = runtime.view();
        let network = view.networks.get(&vni);
        let Some(network) = network.filter(|_| find_any_gateway(runtime, vni).is_none()) else {
            return Ok(());
        };
        check_host_conflicts(runtime, network).await?;
        let request = runtime.read(|it| it.endpoints().ingress_gateway_request(it.view(), network));
        let attached = runtime
            .attach(request.ok_or_else(ApiError::not_member)?)
            .await;
        attached.map(drop).map_err(|error| attach_error(&error))
    }

    /// Removes a gateway that was created for an endpoint that then failed to attach. Keeps the
    /// gateway if another request has needed it since.
    pub(crate) async fn roll_back_gateway(
        &self,
        runtime: &Arc<NodeRuntime>,
        (gateway, requested_at): &(LocalEndpoint, Instant),
    ) {
        let last_used = self.gateways.lock().await;
        let desired = runtime.read(needed_gateways);
        if !desired.contains(&gateway.vni)
            && last_used.requested.get(&gateway.vni) == Some(requested_at)
        {
            let _ignored = remove_gateway(runtime, gateway).await;
        }
    }

    /// Keeps the host's gateway in `network`, without changing its options.
    pub async fn attach_host(&self, network: String) -> Result<Endpoint, ApiError> {
        let (runtime, _delay) = self.current.runtime_after_relocation().await?;
        lookup::wait_for_network(&runtime, &network).await;
        let vni = lookup::vni_by_name(&runtime, &network)?;
        self.ensure_gateway(&runtime, &network).await?;
        let _guard = self.gateways.lock().await;
        let gateway = find_gateway(&runtime, vni)
            .ok_or_else(|| ApiError::conflict(&ExposureError::NoGateway(network.clone())))?;
        let options = runtime.read(|it| it.endpoints().host_options(vni).cloned());
        keep_gateway(&runtime, &gateway, &options.unwrap_or_default()).await?;
        Ok(to_api_endpoint(&runtime, &gateway))
    }

    /// Blocks the creation and removal of gateways.
    pub(crate) async fn lock(&self) -> impl Drop {
        self.gateways.lock().await
    }

    /// Restores the gateways of the networks to which the host itself is attached. A failure is left
    /// to the task of [`Self::spawn_gateway_sync`].
    pub(crate) async fn restore_host(&self, runtime: &Arc<NodeRuntime>) {
        let desired = runtime.read(|it| it.endpoints().desired_gateways(it.view()));
        for vni in desired {
            if runtime.read(|it| it.endpoints().host_options(vni).is_some()) {
                let _reported = self
                    .ensure_gateway(runtime, &network_name(runtime, vni))
                    .await;
            }
        }
        runtime.wait_until_applied().await;
    }

    /// Undoes [`Self::attach_host`]. Fails while this host has other endpoints in the network.
    pub(crate) async fn detach_host(
        &self,
        runtime: &Arc<NodeRuntime>,
        gateway: &LocalEndpoint,
    ) -> Result<(), ApiError> {
        let _guard = self.gateways.lock().await;
        let network = network_name(runtime, gateway.vni);
        if runtime
            .endpoints()
            .iter()
            .any(|it| it.vni == gateway.vni && !it.is_gateway())
        {
            let message = format!(
                "{} is the gateway for this host's endpoints in network {network}",
                gateway.name
            );
            return Err(ApiError::new(
                Code::Conflict,
                message,
                "detach those endpoints first",
            ));
        }
        if let Some(route) = Route::served_by(&runtime.view(), gateway.vni).next() {
            return Err(ApiError::new(
                Code::Conflict,
                format!(
                    "this host is a router of route {} in network {network}",
                    route.name
                ),
                "first remove the host from the route with `overlay route update --via` on a manager",
            ));
        }
        if gateway.is_ingress_only() {
            return Err(ApiError::new(
                Code::Conflict,
                format!(
                    "{} is the gateway for the published ports of services in network {network}",
                    gateway.name
                ),
                "remove those ports from this node with `overlay service update`",
            ));
        }
        release_gateway_addresses(runtime, gateway.vni, &[]).await?;
        remove_gateway(runtime, gateway).await
    }

    /// Spawns a task that creates missing gateways and removes idle ones until the node stops.
    pub(crate) fn spawn_gateway_sync(self: &Arc<Self>, runtime: &Arc<NodeRuntime>) {
        let (this, node) = (self.clone(), runtime.clone());
        runtime.spawn(async move {
            let (mut views, mut changes) = (node.subscribe_views(), NodeChanges::new(&node));
            loop {
                let mut result =
                    remove_idle_gateways(&node, &mut *this.gateways.lock().await).await;
                for vni in node.read(|machine| machine.endpoints().desired_gateways(machine.view()))
                {
                    if find_gateway(&node, vni).is_none() {
                        result = result.and(
                            this.ensure_gateway(&node, &network_name(&node, vni))
                                .await
                                .map(drop),
                        );
                    }
                }
                let ingress = node.read(|it| it.ports().ingress_networks());
                for &vni in &ingress {
                    result = result.and(this.ensure_ingress_gateway(&node, vni).await);
                }
                let has_failed = result.is_err();
                let problem = result.err().map(|error| Message::from_display(&error));
                let problem = problem.or_else(|| this.recent_rejection(&node));
                node.set_problem(ProblemCode::GATEWAY_FAILED, problem);
                let ingress_changed = async {
                    while views.changed().await.is_err()
                        || node.read(|it| it.ports().ingress_networks()) == ingress
                    {
                        tokio::time::sleep(VIEW_INTERVAL).await;
                    }
                };
                tokio::select! {
                    () = ingress_changed => {}
                    () = changes.pause(has_failed) => {}
                }
            }
        });
    }
}

/// Reserves exactly the addresses of `gateway`, so that it is restored with `options` after a reboot.
pub(crate) async fn keep_gateway(
    runtime: &NodeRuntime,
    gateway: &LocalEndpoint,
    options: &HostOptions,
) -> Result<(), ApiError> {
    let addresses = Vec::from_iter(gateway.addresses.iter().map(|it| it.0));
    for &address in &addresses {
        let request = ReservationRequest {
            network: network_name(runtime, gateway.vni),
            address: RequestedAddress::Specific(address),
            owner: RESERVATION_OWNER.to_owned(),
        };
        runtime
            .reserve(request)
            .await
            .map_err(|error| attach_error(&error))?;
    }
    let stored = runtime.set_host_options(gateway.vni, options).await;
    stored.map_err(|error| errors::internal(&error))?;
    release_gateway_addresses(runtime, gateway.vni, &addresses).await
}

/// Releases the addresses that are reserved for the gateway in `vni`, except those in `kept`.
pub(crate) async fn release_gateway_addresses(
    runtime: &NodeRuntime,
    vni: Vni,
    kept: &[IpAddr],
) -> Result<(), ApiError> {
    let reserved =
        runtime.read(|it| Vec::from_iter(it.endpoints().reserved_gateway_addresses(vni)));
    for address in reserved.into_iter().filter(|it| !kept.contains(it)) {
        let released = runtime
            .unreserve(&network_name(runtime, vni), address)
            .await;
        released.map_err(|error| errors::internal(&error))?;
    }
    Ok(())
}

/// Returns the gateway that connects this host to network `vni`. An ingress-only gateway does not.
pub fn find_gateway(runtime: &NodeRuntime, vni: Vni) -> Option<LocalEndpoint> {
    find_any_gateway(runtime, vni).filter(|gateway| !gateway.is_ingress_only())
}

pub(crate) fn find_any_gateway(runtime: &NodeRuntime, vni: Vni) -> Option<LocalEndpoint> {
    runtime.read(|machine| machine.endpoints().gateway(vni).cloned())
}

/// Returns the networks in which this host must keep its gateway.
pub(crate) fn needed_gateways(machine: &NodeMachine) -> BTreeSet<Vni> {
    let mut networks = machine.endpoints().desired_gateways(machine.view());
    networks.extend(machine.ports().ingress_networks());
    networks
}

async fn remove_idle_gateways(
    runtime: &Arc<NodeRuntime>,
    last_used: &mut GatewayLastUsed,
) -> Result<(), ApiError> {
    let now = Instant::now();
    let idle: Vec<_> = runtime.read(|machine| {
        let (view, endpoints) = (machine.view(), machine.endpoints());
        for times in [&mut last_used.needed, &mut last_used.requested] {
            times.retain(|vni, _| view.networks.contains_key(vni));
        }
        let needed = needed_gateways(machine);
        last_used
            .needed
            .extend(needed.iter().map(|vni| (*vni, now)));
        // Other nodes recognize a gateway by the node index in its MAC address. A node that a
        // restored backup lacks gets a new index when it rejoins.
        let has_old_index = |it: &LocalEndpoint| {
            view.peers.contains_key(&view.node) && !gateway::is_gateway_of(view, &view.node, it.mac)
        };
        let gateways = endpoints.iter().filter(|it| it.is_gateway());
        gateways
            .filter(|it| {
                !gateway::has_network(view, it)
                    || has_old_index(it)
                    || address_of_another_node(view, it).is_some()
                    || (it.is_ingress_only() && !needed.contains(&it.vni))
                    || now - *last_used.needed.entry(it.vni).or_insert(now) > GATEWAY_IDLE_TIMEOUT
            })
            .cloned()
            .collect()
    });
    for gateway in &idle {
        remove_gateway(runtime, gateway).await?;
    }
    Ok(())
}

pub(crate) async fn remove_gateway(
    runtime: &Arc<NodeRuntime>,
    gateway: &LocalEndpoint,
) -> Result<(), ApiError> {
    let result = runtime
        .detach(&network_name(runtime, gateway.vni), &gateway.name)
        .await;
    result.map(drop).map_err(|error| errors::internal(&error))
}

/// Returns an error if a gateway in `network` would conflict with an address or a route of this
/// host, or would capture traffic to a node's underlay address.
pub(crate) async fn check_host_conflicts(
    runtime: &NodeRuntime,
    network: &ClusterNetwork,
) -> Result<(), ApiError> {
    let refuse = |reason: String| {
        let message = format!(
            "cannot create a gateway for network {} on this host: {reason}",
            network.name
        );
        Err(ApiError::new(
            Code::Conflict,
            message,
            "remove the conflict, or create the network with another subnet",
        ))
    };
    let handle = rtnl::Handle::open().map_err(|error| errors::internal(&error))?;
    let devices = links::list(&handle)
        .await
        .map_err(|error| errors::internal(&error))?;
    let shared: Vec<_> = network.all_subnets().map(|it| it.gateway()).collect();
    let holders = addresses::vtep_devices(&handle, &devices, &shared).await;
    if let Some((address, holder)) = holders
        .map_err(|error| errors::internal(&error))?
        .pop_first()
    {
        return refuse(format!(
            "gateway address {address} is in use on {}",
            holder.device
        ));
    }
    let routes = host_routes().await?;
    for subnet in network.all_subnets() {
        if let Some(vtep) = gateway::hidden_vtep(&runtime.view(), &subnet) {
            return refuse(format!(
                "the subnet contains {vtep}, the underlay address of a node"
            ));
        }
        if let Err(clash) = check_routes(subnet.net(), &routes) {
            return refuse(clash.message);
        }
    }
    Ok(())
}
