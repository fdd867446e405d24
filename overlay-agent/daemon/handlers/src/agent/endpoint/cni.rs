//! Handles the CNI calls that the `ovl` plugin forwards from Podman and containerd.

use std::{fs, net::IpAddr, path::PathBuf, sync::Arc};

use ipnet::IpNet;
use overlay_api::{
    ApiError, Code,
    endpoint::Endpoint,
    types::{PluginAnswer, PluginCall},
};
use overlay_cluster::network::connectivity::ConnectivityOptions;
use overlay_cni_host::{AddRequest, AddResult, Attachment, CniOperation, dns::with_servers};
use overlay_dataplane::{
    desired::LocalEndpoint, endpoint_name::host_device_name, workload::WorkloadChange,
};
use overlay_dns as dns;
use overlay_kernel::{
    devices::{endpoint_link, links},
    rtnl,
};
use overlay_node_runtime::{NodeRuntime, api_errors as errors};
use overlay_storage::interfaces::InterfaceRecords;

use super::{api::EndpointApi, host_ports};
use crate::{
    agent::{
        cluster::lookup::{self, network_name},
        dns::resolvers::Resolvers,
        node::{
            current_node::{CurrentNode, HostState},
            node_changes::RETRY_INTERVAL,
        },
    },
    integration::Integrations,
};

/// Subdirectory of the run directory in which the plugin saves the CNI `DEL` calls that it could
/// not deliver to the agent.
const PENDING_DELETES_DIR: &str = "gone";

/// Handles the calls of the CNI plugin.
pub struct CniHandler {
    current: Arc<CurrentNode>,
    endpoints: Arc<EndpointApi>,
    resolvers: Arc<Resolvers>,
    run_directory: PathBuf,
    /// Serializes the replay of the `DEL` calls in [`PENDING_DELETES_DIR`].
    cni_replay_lock: tokio::sync::Mutex<()>,
    integrations: Integrations,
}

impl CniHandler {
    pub(crate) fn new(
        current: Arc<CurrentNode>,
        endpoints: Arc<EndpointApi>,
        resolvers: Arc<Resolvers>,
        run_directory: PathBuf,
        integrations: Integrations,
    ) -> Self {
        Self {
            current,
            endpoints,
            resolvers,
            run_directory,
            cni_replay_lock: tokio::sync::Mutex::default(),
            integrations,
        }
    }

    pub(crate) async fn cni(&self, call: PluginCall) -> Result<PluginAnswer, ApiError> {
        let operation = call.operation()?;
        if matches!(
            (&operation, self.current.state()),
            (
                CniOperation::Delete(_) | CniOperation::GarbageCollect { .. },
                HostState::NotMember
            )
        ) {
            return Ok(PluginAnswer::default());
        }
        let (runtime, _delay) = self.current.runtime_after_relocation().await?;
        // Replay saved `DEL` calls first. Replayed later, they could delete the endpoint that this
        // call creates.
        self.replay_pending_deletes(&runtime).await;
        let mut output = None;
        match operation {
            CniOperation::Add(mut add) => {
                review_request(&runtime, &mut add)?;
                for integration in self.integrations.iter() {
                    integration.identify(&mut add).await?;
                }
                output = Some(add.output(&self.cni_add(&runtime, &add).await?))
            }
            CniOperation::Delete(attachment) => {
                self.cni_remove(&runtime, |it| *it == attachment).await?
            }
            CniOperation::Check(attachment, expected) => {
                let records = InterfaceRecords::new(&self.run_directory);
                cni_check(&runtime, &records, &attachment, &expected).await?
            }
            CniOperation::GarbageCollect {
                configuration,
                valid,
            } => {
                self.cni_remove(&runtime, |it| {
                    it.configuration == configuration && !valid.contains(it)
                })
                .await?;
            }
            CniOperation::SetDnsServers(attachment, servers) => {
                let servers = servers.unwrap_or_else(|reason| {
                    tracing::warn!(container = ?attachment.container, "cannot read the container's DNS servers, so `--dns` is ignored: {reason}");
                    Vec::new()
                });
                self.set_dns_servers(&runtime, &attachment, &servers)
                    .await?
            }
            CniOperation::Status {
                network,
                unknown_keys,
            } => {
                unknown_keys
                    .review(&network, |name| is_network(&runtime, name))
                    .map_err(|it| ApiError::bad_request(&it))?;
                lookup::vni_by_name(&runtime, &network)?;
                if !self.current.accepts_endpoints() {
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

    async fn cni_add(
        &self,
        runtime: &Arc<NodeRuntime>,
        add: &AddRequest,
    ) -> Result<AddResult, ApiError> {
        lookup::wait_for_network(runtime, &add.network).await;
        let vni = lookup::vni_by_name(runtime, &add.network)?;
        self.cni_remove(runtime, |it| *it == add.attachment).await?;
        let is_taken = |name: &str| {
            runtime.read(|machine| {
                machine
                    .endpoints()
                    .iter()
                    .any(|it| it.vni == vni && it.name == name)
            })
        };
        let to_request = || {
            let request = add.to_attach_request(is_taken);
            request.map_err(|it| ApiError::bad_request(&it))
        };
        let request = to_request()?;
        host_ports::check(runtime, &request.exposed.ports, add.holds_ports).await?;
        let name = request.name.clone();
        let endpoint = match self.endpoints.attach_container(runtime, request).await {
            // Another container took the same endpoint name concurrently. Retry with a different
            // name.
            Err(_) if is_taken(&name) => {
                self.endpoints
                    .attach_container(runtime, to_request()?)
                    .await?
            }
            attached => attached?,
        };
        if add.awaits_dns_servers {
            for attached in find_attached(runtime, |it| *it == add.attachment) {
                self.resolvers.await_dns_servers(&attached).await;
            }
        }
        let added = self.cni_add_result(runtime, &endpoint).await;
        if added.is_err() {
            self.cni_remove(runtime, |it| *it == add.attachment).await?;
        }
        added
    }

    async fn cni_add_result(
        &self,
        runtime: &NodeRuntime,
        endpoint: &Endpoint,
    ) -> Result<AddResult, ApiError> {
        if let Some(problem) = &endpoint.problem {
            return Err(ApiError::conflict(problem));
        }
        let view = runtime.view();
        let network = view
            .networks
            .get(&endpoint.vni)
            .ok_or_else(|| ApiError::unavailable("the network was deleted"))?;
        let connectivity = ConnectivityOptions::from_labels(&network.labels);
        let addresses = endpoint.addresses.iter().filter_map(|address| {
            let subnet = network.subnet_of(*address)?;
            let address = IpNet::new(*address, subnet.net().prefix_len()).ok()?;
            Some((address, connectivity.gateway.then(|| subnet.gateway())))
        });
        let host_device = host_device_name(endpoint.vni, endpoint.mac);
        let handle = rtnl::Handle::open().map_err(|error| errors::internal(&error))?;
        let device = links::get(&handle, &host_device)
            .await
            .map_err(|error| errors::internal(&error))?;
        Ok(AddResult {
            host_device,
            mac: endpoint.mac,
            mtu: device.mtu,
            addresses: addresses.collect(),
            has_default_route: connectivity.has_gateway_egress() || !endpoint.published.is_empty(),
            resolver: self
                .resolvers
                .is_dns_enabled(endpoint.vni)
                .then(|| (*dns::ADDRESS.ip()).into()),
        })
    }

    /// Stores the DNS servers of a running container, and lets its resolver forward queries again.
    async fn set_dns_servers(
        &self,
        runtime: &NodeRuntime,
        attachment: &Attachment,
        servers: &[IpAddr],
    ) -> Result<(), ApiError> {
        for endpoint in find_attached(runtime, |it| it == attachment) {
            if let Some(labels) = with_servers(&endpoint.labels, servers) {
                let stored = runtime.relabel(endpoint.vni, &endpoint.name, labels).await;
                stored.map_err(|error| errors::internal(&error))?;
            }
        }
        // Look the endpoint up again, because its container may have exited in the meantime.
        for endpoint in find_attached(runtime, |it| it == attachment) {
            self.resolvers.ensure_resolver(&endpoint).await;
        }
        Ok(())
    }

    async fn cni_remove(
        &self,
        runtime: &NodeRuntime,
        is_selected: impl Fn(&Attachment) -> bool,
    ) -> Result<(), ApiError> {
        for endpoint in find_attached(runtime, is_selected) {
            self.endpoints
                .detach_if_present(endpoint.vni, &endpoint.name)
                .await?;
        }
        Ok(())
    }

    /// Executes and then deletes the `DEL` calls that the plugin saved in [`PENDING_DELETES_DIR`].
    async fn replay_pending_deletes(&self, runtime: &NodeRuntime) {
        let _guard = self.cni_replay_lock.lock().await;
        let pending = fs::read_dir(self.run_directory.join(PENDING_DELETES_DIR));
        let pending = pending
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path());
        for path in pending.filter(|path| path.extension().is_some_and(|it| it == "json")) {
            let call = fs::read(&path)
                .ok()
                .and_then(|text| serde_json::from_slice::<PluginCall>(&text).ok());
            if let Some(Ok(CniOperation::Delete(attachment))) = call.map(|call| call.operation())
                && let Err(error) = self.cni_remove(runtime, |it| *it == attachment).await
            {
                tracing::warn!(%error, "failed to detach a container that has exited");
            }
            let _removed = fs::remove_file(path);
        }
    }

    pub(crate) fn spawn_pending_delete_task(self: &Arc<Self>, runtime: &Arc<NodeRuntime>) {
        let (handler, node) = (self.clone(), runtime.clone());
        runtime.spawn(async move {
            loop {
                handler.replay_pending_deletes(&node).await;
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        });
    }
}

fn is_network(runtime: &NodeRuntime, name: &str) -> bool {
    lookup::vni_by_name(runtime, name).is_ok()
}

/// Rejects a request whose configuration selects the wrong network. Adds a warning to the request
/// for each part that has no effect, and logs the warnings.
fn review_request(runtime: &NodeRuntime, add: &mut AddRequest) -> Result<(), ApiError> {
    let warnings = (add.unknown_keys).review(&add.network, |name| is_network(runtime, name));
    add.warnings
        .extend(warnings.map_err(|it| ApiError::bad_request(&it))?);
    let vni = lookup::vni_by_name(runtime, &add.network)?;
    if let Some(network) = runtime.view().networks.get(&vni) {
        let subnets: Vec<_> = network.prefixes().collect();
        add.remove_unusable_routes(&subnets);
    }
    for warning in &add.warnings {
        tracing::warn!("{warning}");
    }
    Ok(())
}

fn find_attached(
    runtime: &NodeRuntime,
    is_selected: impl Fn(&Attachment) -> bool,
) -> Vec<LocalEndpoint> {
    runtime.read(|machine| {
        let all = machine.endpoints().iter();
        all.filter(|it| Attachment::from_endpoint(it).is_some_and(|it| is_selected(&it)))
            .cloned()
            .collect()
    })
}

/// A runtime may tear down the network of a container that fails this check. An interface that the
/// workload has handed to a virtual machine or a nested container therefore passes.
async fn cni_check(
    runtime: &NodeRuntime,
    records: &InterfaceRecords,
    attachment: &Attachment,
    expected: &[IpNet],
) -> Result<(), ApiError> {
    let refuse = |reason: &str| {
        let message = format!(
            "container interface {} {reason}",
            attachment.interface.escape_debug()
        );
        Err(ApiError::new(
            Code::Conflict,
            message,
            "check `overlay status`, or restart the container",
        ))
    };
    let Some(endpoint) = find_attached(runtime, |it| it == attachment).pop() else {
        return refuse("is not attached to an overlay network");
    };
    let is_expected = |(address, _): &(IpAddr, u8)| expected.iter().any(|it| it.addr() == *address);
    if !endpoint.addresses.iter().all(is_expected) {
        return refuse(&format!(
            "has unexpected addresses in network {}",
            network_name(runtime, endpoint.vni)
        ));
    }
    let device = host_device_name(endpoint.vni, endpoint.mac);
    let link = endpoint_link::observe_one(records, &device)
        .await
        .map_err(|error| errors::internal(&error))?;
    let Some(link) = link else {
        return refuse("was deleted");
    };
    for change in &link.workload_changes {
        match change {
            WorkloadChange::Down => return refuse("is down"),
            WorkloadChange::AddressDeleted(_) => return refuse("has lost an address"),
            _ => {}
        }
    }
    link.altered
        .or_else(|| Some(runtime.endpoint_problem(endpoint.vni, &device)?.to_string()))
        .map_or(Ok(()), |reason| refuse(&format!("has a problem: {reason}")))
}
