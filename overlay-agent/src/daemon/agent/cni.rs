//! What the agent does for podman and containerd, whose calls the plugin `ovl` passes on.

use std::{fs, path::PathBuf, sync::Arc};

use ipnet::IpNet;
use overlay_core::{
    address::family::Family,
    dataplane::{desired::LocalEndpoint, endpoint_name::host_device_name},
    network::connectivity::ConnectivityOptions,
};
use overlay_protocols::cni::{
    AddRequest, AddResult, Attachment, CniOperation, PluginAnswer, PluginCall,
};

use super::{
    current_node::{CurrentNode, HostState},
    endpoints::EndpointApi,
    errors, exposed,
    gateways::RETRY,
    lookup::{self, network_name},
    resolvers::Resolvers,
};
use crate::{
    api::{ApiError, Code, endpoint::Endpoint},
    daemon::{dns, node::Node},
    kernel::{endpoint_link, links, rtnl},
};

/// In the run directory: the calls to detach that no agent has answered.
const LEFT_CALLS: &str = "gone";

/// Handles the calls of the CNI plugin.
pub struct CniHandler {
    current: Arc<CurrentNode>,
    endpoints: Arc<EndpointApi>,
    resolvers: Arc<Resolvers>,
    run_directory: PathBuf,
    /// Held while calls are done that the plugin has left.
    catching_up: tokio::sync::Mutex<()>,
}

impl CniHandler {
    pub(super) fn new(
        current: Arc<CurrentNode>,
        endpoints: Arc<EndpointApi>,
        resolvers: Arc<Resolvers>,
        run_directory: PathBuf,
    ) -> Self {
        Self {
            current,
            endpoints,
            resolvers,
            run_directory,
            catching_up: tokio::sync::Mutex::default(),
        }
    }

    pub(super) async fn cni(&self, call: PluginCall) -> Result<PluginAnswer, ApiError> {
        let operation = call.operation()?;
        if matches!(
            (&operation, self.current.state()),
            (
                CniOperation::Delete(_) | CniOperation::GarbageCollect { .. },
                HostState::None
            )
        ) {
            return Ok(PluginAnswer::default());
        }
        let running = self.current.running_in_place().await?;
        // Later, one of them could remove what this call makes.
        self.catch_up(&running).await;
        let mut output = None;
        match operation {
            CniOperation::Add(add) => output = Some(add.output(&self.add(&running, &add).await?)),
            CniOperation::Delete(attachment) => {
                self.remove(&running, |it| *it == attachment).await?
            }
            CniOperation::Check(attachment, known) => check(&running, &attachment, &known).await?,
            CniOperation::GarbageCollect {
                configuration,
                valid,
            } => {
                self.remove(&running, |it| {
                    it.configuration == configuration && !valid.contains(it)
                })
                .await?;
            }
            CniOperation::Status { network } => {
                lookup::vni(&running, &network)?;
                if !self.current.takes_endpoints() {
                    return Err(ApiError::new(
                        Code::Conflict,
                        "this node is drained",
                        "run `overlay node activate` to allow new endpoints on this node",
                    ));
                }
            }
        }
        Ok(PluginAnswer { output })
    }

    async fn add(&self, running: &Arc<Node>, add: &AddRequest) -> Result<AddResult, ApiError> {
        let vni = lookup::vni(running, &add.network)?;
        self.remove(running, |it| *it == add.attachment).await?;
        let is_taken = |name: &str| {
            running.look(|member| {
                member
                    .endpoints()
                    .iter()
                    .any(|it| it.vni == vni && it.name == name)
            })
        };
        let request = add.to_attach_request(is_taken)?;
        exposed::check_ports(running, &request.exposed.ports, add.holds_ports)?;
        let name = request.name.clone();
        let endpoint = match self.endpoints.attach_container(running, request).await {
            // Two of one name start together.
            Err(_) if is_taken(&name) => {
                self.endpoints
                    .attach_container(running, add.to_attach_request(is_taken)?)
                    .await?
            }
            attached => attached?,
        };
        let added = self.added(running, &endpoint).await;
        if added.is_err() {
            self.remove(running, |it| *it == add.attachment).await?;
        }
        added
    }

    async fn added(&self, running: &Node, endpoint: &Endpoint) -> Result<AddResult, ApiError> {
        if let Some(problem) = &endpoint.problem {
            return Err(ApiError::conflict(problem));
        }
        let view = running.view();
        let network = view
            .networks
            .get(&endpoint.vni)
            .ok_or_else(|| ApiError::unavailable("the network was deleted"))?;
        let ways = ConnectivityOptions::from_labels(&network.labels);
        let addresses = endpoint.addresses.iter().filter_map(|address| {
            let subnet = network.subnets.get(&Family::from_address(*address))?;
            let address = IpNet::new(*address, subnet.net().prefix_len()).ok()?;
            Some((address, ways.gateway.then(|| subnet.gateway())))
        });
        let host_device = host_device_name(endpoint.vni, endpoint.mac);
        let handle = rtnl::Handle::open().map_err(|error| errors::host(&error))?;
        let device = links::get(&handle, &host_device)
            .await
            .map_err(|error| errors::host(&error))?;
        Ok(AddResult {
            host_device,
            mac: endpoint.mac,
            mtu: device.mtu,
            addresses: addresses.collect(),
            has_default_route: ways.has_gateway_egress() || !endpoint.published.is_empty(),
            resolver: self
                .resolvers
                .is_dns_enabled(endpoint.vni)
                .then(|| (*dns::ADDRESS.ip()).into()),
        })
    }

    async fn remove(
        &self,
        running: &Node,
        is_meant: impl Fn(&Attachment) -> bool,
    ) -> Result<(), ApiError> {
        for endpoint in find(running, is_meant) {
            self.endpoints
                .detach_for_engine(endpoint.vni, &endpoint.name)
                .await?;
        }
        Ok(())
    }

    /// Does the calls that the plugin has left.
    async fn catch_up(&self, running: &Node) {
        let _one = self.catching_up.lock().await;
        let left = fs::read_dir(self.run_directory.join(LEFT_CALLS));
        let left = left
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path());
        for path in left.filter(|path| path.extension().is_some_and(|it| it == "json")) {
            let call = fs::read(&path)
                .ok()
                .and_then(|text| serde_json::from_slice::<PluginCall>(&text).ok());
            if let Some(Ok(CniOperation::Delete(attachment))) = call.map(|call| call.operation())
                && let Err(error) = self.remove(running, |it| *it == attachment).await
            {
                tracing::warn!(%error, "failed to detach a container that has exited");
            }
            let _gone = fs::remove_file(path);
        }
    }

    pub(super) fn follow_left_calls(self: &Arc<Self>, running: &Arc<Node>) {
        let (handler, node) = (self.clone(), running.clone());
        running.spawn(async move {
            loop {
                handler.catch_up(&node).await;
                tokio::time::sleep(RETRY).await;
            }
        });
    }
}

fn find(running: &Node, is_meant: impl Fn(&Attachment) -> bool) -> Vec<LocalEndpoint> {
    running.look(|member| {
        let all = member.endpoints().iter();
        all.filter(|it| Attachment::from_endpoint(it).is_some_and(|it| is_meant(&it)))
            .cloned()
            .collect()
    })
}

async fn check(running: &Node, attachment: &Attachment, known: &[IpNet]) -> Result<(), ApiError> {
    let refuse = |why: &str| {
        let message = format!(
            "container interface {} {why}",
            attachment.interface.escape_debug()
        );
        Err(ApiError::new(
            Code::Conflict,
            message,
            "check `overlay status`, or restart the container",
        ))
    };
    let Some(endpoint) = find(running, |it| it == attachment).pop() else {
        return refuse("is not attached to an overlay network");
    };
    let is_known =
        |(address, _): &(std::net::IpAddr, u8)| known.iter().any(|it| it.addr() == *address);
    if !endpoint.addresses.iter().all(is_known) {
        return refuse(&format!(
            "has unexpected addresses in network {}",
            network_name(running, endpoint.vni)
        ));
    }
    let device = host_device_name(endpoint.vni, endpoint.mac);
    let link = endpoint_link::observe_one(&device)
        .await
        .map_err(|error| errors::host(&error))?;
    let Some(link) = link.filter(|link| {
        endpoint
            .addresses
            .iter()
            .all(|it| link.addresses.contains(it))
    }) else {
        return refuse("was deleted or has lost an address");
    };
    link.altered
        .or_else(|| Some(running.problem_of(endpoint.vni, &device)?.to_string()))
        .map_or(Ok(()), |why| refuse(&format!("has a problem: {why}")))
}
