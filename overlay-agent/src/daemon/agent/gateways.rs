//! This host's gateways: each comes with the first endpoint of its network, and goes a while after the last.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use overlay_core::{
    address::subnet::Subnet,
    dataplane::desired::LocalEndpoint,
    diagnostic::{Message, ProblemCode},
    endpoint::{
        attach::{
            self, EndpointError,
            exposed::ExposureError,
            reservation::{RequestedAddress, ReservationRequest},
        },
        gateway::{self, RESERVATION_OWNER},
    },
    network::{connectivity::ConnectivityOptions, networks::ClusterNetwork},
    node::NodeAttachError,
};
use overlay_ebpf::abi::Vni;

use super::{
    current_node::CurrentNode,
    endpoint_listing::to_api_endpoint,
    errors::{self, attach_error},
    lookup::{self, network_name},
    route_conflicts::{check_routes, host_routes},
};
use crate::{
    api::{ApiError, Code, endpoint::Endpoint},
    daemon::node::{AttachError, Node},
    kernel::{addresses, links, rtnl},
};

/// How long a gateway stays without endpoints: containers that run one after the other need not wait for it.
const LINGER: Duration = Duration::from_secs(60);
/// The time between two looks at gateways and grants, and after one that failed.
pub(super) const LOOK: Duration = Duration::from_secs(1);
pub(super) const RETRY: Duration = Duration::from_secs(10);

/// When each gateway was last needed.
type Needed = BTreeMap<Vni, Instant>;

/// Creates and removes this host's gateways.
pub struct Gateways {
    current: Arc<CurrentNode>,
    /// Held while a gateway is made or removed.
    gateways: tokio::sync::Mutex<Needed>,
}

impl Gateways {
    pub(super) fn new(current: Arc<CurrentNode>) -> Self {
        Self {
            current,
            gateways: tokio::sync::Mutex::default(),
        }
    }

    /// Makes the gateway of a network that has them. Returns it, and when it was asked for, if it is new.
    pub(super) async fn open_gateway(
        &self,
        running: &Arc<Node>,
        network: &str,
    ) -> Result<Option<(LocalEndpoint, Instant)>, ApiError> {
        let view = running.view();
        let network = view
            .networks
            .values()
            .find(|known| known.name.as_str() == network);
        let Some(network) =
            network.filter(|network| ConnectivityOptions::from_labels(&network.labels).gateway)
        else {
            return Ok(None);
        };
        let mut needed = self.gateways.lock().await;
        needed.insert(network.vni, Instant::now());
        // One of a network that was just removed may have the same addresses.
        close_unneeded(running, &mut needed).await?;
        if present(running, network.vni).is_some() {
            return Ok(None);
        }
        check_host(running, network).await?;
        let request =
            running.look(|member| member.endpoints().gateway_request(member.view(), network));
        let request = request.ok_or_else(ApiError::not_member)?;
        let attached = match running.attach(request.clone()).await {
            Err(
                AttachError::Lease { .. }
                | AttachError::Member(NodeAttachError::Endpoint(EndpointError::Address(_))),
            ) if !request.addresses.is_empty() => {
                let addresses = Vec::new();
                running
                    .attach(attach::EndpointRequest {
                        addresses,
                        ..request
                    })
                    .await
            }
            attached => attached,
        };
        let asked = Instant::now();
        needed.insert(network.vni, asked);
        Ok(Some((
            attached.map_err(|error| attach_error(&error))?,
            asked,
        )))
    }

    /// Removes a gateway that was made for an endpoint which was then refused, unless another has asked for it since.
    pub(super) async fn take_gateway_back(
        &self,
        running: &Arc<Node>,
        (gateway, asked): &(LocalEndpoint, Instant),
    ) {
        let needed = self.gateways.lock().await;
        let wanted = running.look(|member| member.endpoints().desired_gateways(member.view()));
        if !wanted.contains(&gateway.vni) && needed.get(&gateway.vni) == Some(asked) {
            let _later = close(running, gateway).await;
        }
    }

    pub(super) async fn attach_host(&self, network: String) -> Result<Endpoint, ApiError> {
        let running = self.current.runtime_after_relocation().await?;
        let vni = lookup::vni(&running, &network)?;
        self.open_gateway(&running, &network).await?;
        let gateway = present(&running, vni)
            .ok_or_else(|| ApiError::conflict(&ExposureError::NoGateway(network.clone())))?;
        for &(address, _) in &gateway.addresses {
            let request = ReservationRequest {
                network: network.clone(),
                address: RequestedAddress::Specific(address),
                owner: RESERVATION_OWNER.to_owned(),
            };
            running
                .reserve(request)
                .await
                .map_err(|error| attach_error(&error))?;
        }
        Ok(to_api_endpoint(&running, &gateway))
    }

    /// Undoes [`Self::attach_host`].
    pub(super) async fn detach_host(
        &self,
        running: &Arc<Node>,
        gateway: &LocalEndpoint,
    ) -> Result<(), ApiError> {
        let _one = self.gateways.lock().await;
        let network = network_name(running, gateway.vni);
        if running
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
        let kept: Vec<_> = running.look(|member| {
            member
                .endpoints()
                .reserved_gateway_addresses(gateway.vni)
                .collect()
        });
        for address in kept {
            running
                .unreserve(&network, address)
                .await
                .map_err(|error| errors::host(&error))?;
        }
        close(running, gateway).await
    }

    /// Makes and removes what is due, as long as the node runs.
    pub(super) fn follow_gateways(self: &Arc<Self>, running: &Arc<Node>) {
        let (this, node) = (self.clone(), running.clone());
        running.spawn(async move {
            loop {
                let mut done = close_unneeded(&node, &mut *this.gateways.lock().await).await;
                for vni in node.look(|member| member.endpoints().desired_gateways(member.view())) {
                    if present(&node, vni).is_none() {
                        done = done.and(
                            this.open_gateway(&node, &network_name(&node, vni))
                                .await
                                .map(drop),
                        );
                    }
                }
                let pause = if done.is_ok() { LOOK } else { RETRY };
                let problem = done.err().map(|error| Message::from_display(&error));
                node.problem(ProblemCode::GATEWAY_FAILED, problem);
                tokio::time::sleep(pause).await;
            }
        });
    }
}

pub(super) fn present(running: &Node, vni: Vni) -> Option<LocalEndpoint> {
    running.look(|member| member.endpoints().gateway(vni).cloned())
}

async fn close_unneeded(running: &Arc<Node>, needed: &mut Needed) -> Result<(), ApiError> {
    let now = Instant::now();
    let unneeded: Vec<_> = running.look(|member| {
        let (view, endpoints) = (member.view(), member.endpoints());
        needed.retain(|vni, _| view.networks.contains_key(vni));
        needed.extend(
            endpoints
                .desired_gateways(view)
                .into_iter()
                .map(|vni| (vni, now)),
        );
        let gateways = endpoints.iter().filter(|it| it.is_gateway());
        gateways
            .filter(|it| {
                !gateway::has_network(view, it)
                    || now - *needed.entry(it.vni).or_insert(now) > LINGER
            })
            .cloned()
            .collect()
    });
    for gateway in &unneeded {
        close(running, gateway).await?;
    }
    Ok(())
}

async fn close(running: &Arc<Node>, gateway: &LocalEndpoint) -> Result<(), ApiError> {
    let closed = running
        .detach(&network_name(running, gateway.vni), &gateway.name)
        .await;
    closed.map(drop).map_err(|error| errors::host(&error))
}

/// Refuses a gateway that would take something from the host.
async fn check_host(running: &Node, network: &ClusterNetwork) -> Result<(), ApiError> {
    let refuse = |why: String| {
        let message = format!(
            "cannot create a gateway for network {} on this host: {why}",
            network.name
        );
        Err(ApiError::new(
            Code::Conflict,
            message,
            "remove the conflict, or create the network with another subnet",
        ))
    };
    let handle = rtnl::Handle::open().map_err(|error| errors::host(&error))?;
    let devices = links::all(&handle)
        .await
        .map_err(|error| errors::host(&error))?;
    let shared: Vec<_> = network.subnets.values().map(Subnet::gateway).collect();
    let holders = addresses::holders(&handle, &devices, &shared).await;
    if let Some((address, holder)) = holders.map_err(|error| errors::host(&error))?.pop_first() {
        return refuse(format!(
            "gateway address {address} is in use on {}",
            holder.device
        ));
    }
    let routes = host_routes().await?;
    for subnet in network.subnets.values() {
        if let Some(vtep) = gateway::hidden_vtep(&running.view(), subnet) {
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
