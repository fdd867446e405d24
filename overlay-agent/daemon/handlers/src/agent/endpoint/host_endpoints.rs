//! Applies the options of the host's own endpoints, which come from the local API or from the
//! managers. The endpoint is the host's [gateway](super::gateways).

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use overlay_api::{ApiError, Code, endpoint::Endpoint, host::HostUpdate};
use overlay_cluster::{network::connectivity::ConnectivityOptions, replicated::view::ClusterView};
use overlay_dataplane::desired::LocalEndpoint;
use overlay_ebpf::abi::Vni;
use overlay_endpoint::{
    attach::{EndpointRequest, exposed::ExposureError},
    host::{HostAssignment, HostOptions},
    route::Route,
};
use overlay_node_runtime::{NodeRuntime, api_errors::attach_error};
use overlay_primitives::diagnostic::{Message, ProblemCode};
use tokio::time::{sleep, timeout};

use super::{
    api::EndpointApi,
    engine_range::check_addresses,
    exposed::sync_subnet_grants,
    gateways::{self, find_gateway},
    host_names::{NameClaim, duplicate_name_problem},
    listing::to_api_endpoint,
};
use crate::agent::{
    cluster::{
        lookup::{self, network_name},
        nodes::apply_label_changes,
    },
    dns::host_dns,
    node::{current_node::HostState, node_changes::NodeChanges},
    route::changes::unknown_route,
};

/// Maximum time for which the agent's readiness waits for the host's addresses.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time to wait for a route that a manager may have just created.
const ROUTE_TIMEOUT: Duration = Duration::from_secs(1);
const START_POLL_INTERVAL: Duration = Duration::from_millis(100);

impl EndpointApi {
    pub(crate) async fn update_host(
        &self,
        network: String,
        mut update: HostUpdate,
    ) -> Result<Endpoint, ApiError> {
        let (runtime, _delay) = self.current.runtime_after_relocation().await?;
        lookup::wait_for_network(&runtime, &network).await;
        let vni = lookup::vni_by_name(&runtime, &network)?;
        check_unassigned(&runtime, vni)?;
        if update.dns == Some(true) {
            host_dns::check_port()?;
        }
        let stored = stored_options(&runtime, vni).unwrap_or_default();
        let chosen = update.routes.iter().flatten();
        let added = Vec::from_iter(chosen.filter(|it| !stored.routes.contains(it)).cloned());
        wait_for_routes(&runtime, vni, &added).await?;
        // A new label must not remove one by which a policy protects the host.
        if let Some(labels) = update.labels.as_mut().filter(|_| !update.reset) {
            *labels = apply_label_changes(&stored.labels, labels, &[])?;
        }
        let options = update.apply(stored);
        let gateway = self.configure_host(&runtime, vni, &options).await?;
        Ok(to_api_endpoint(&runtime, &gateway))
    }

    /// Waits until the host has its addresses again, so that a service can bind them once the agent is
    /// ready. This needs no manager. The node may first need an address on the underlay.
    pub(crate) async fn restore_host(&self) {
        let restore = async {
            while matches!(
                self.current.state(),
                HostState::Failed(_) | HostState::Restarting(_)
            ) {
                sleep(START_POLL_INTERVAL).await;
            }
            if let Ok(runtime) = self.current.runtime() {
                self.gateways.restore_host(&runtime).await;
            }
        };
        if timeout(RESTORE_TIMEOUT, restore).await.is_err() {
            tracing::warn!(
                "this host does not have its overlay addresses yet: see `overlay status`"
            );
        }
    }

    /// Attaches the host with `options`, and stores them. A failure leaves the host as it was.
    async fn configure_host(
        &self,
        runtime: &Arc<NodeRuntime>,
        vni: Vni,
        options: &HostOptions,
    ) -> Result<LocalEndpoint, ApiError> {
        if options.dns && !self.resolvers.is_dns_enabled(vni) {
            return Err(ApiError::new(
                Code::Conflict,
                "the host cannot resolve the network's names, because DNS is disabled for this network or this agent",
                "omit `--dns`, or enable `dns.enabled` in the agent's configuration",
            ));
        }
        let _guard = self.gateways.lock().await;
        let gateway = self.replace_gateway(runtime, vni, options).await?;
        gateways::keep_gateway(runtime, &gateway, options).await?;
        self.resolvers.update_dns_names(runtime);
        Ok(gateway)
    }

    /// Gives the gateway in `vni` these options, and creates the gateway if necessary. The caller must
    /// hold the lock of the gateways.
    async fn replace_gateway(
        &self,
        runtime: &Arc<NodeRuntime>,
        vni: Vni,
        options: &HostOptions,
    ) -> Result<LocalEndpoint, ApiError> {
        let (view, name) = (runtime.view(), network_name(runtime, vni));
        let network = view.networks.get(&vni);
        let network = network.filter(|it| ConnectivityOptions::from_labels(&it.labels).gateway);
        let network =
            network.ok_or_else(|| ApiError::conflict(&ExposureError::NoGateway(name.clone())))?;
        check_addresses(runtime, &name, options.addresses.iter().copied())?;
        let claim = NameClaim::check(runtime, vni, options)?;
        let plain = runtime.read(|it| it.endpoints().plain_gateway_request(it.view(), network));
        let mut plain = plain.ok_or_else(ApiError::not_member)?;
        let old = find_gateway(runtime, vni);
        match &old {
            Some(old) => plain.addresses = old.addresses.iter().map(|it| it.0).collect(),
            None => gateways::check_host_conflicts(runtime, network).await?,
        }
        let request = options.apply(plain.clone());
        if let Some(old) = &old
            && old.name == request.name
            && options.are_applied(old)
            && options
                .addresses
                .iter()
                .all(|it| plain.addresses.contains(it))
        {
            return Ok(old.clone());
        }
        let _granting = self.grants.grant_lock.lock().await;
        let mut attached = runtime.attach(request.clone()).await;
        if attached.is_err() && old.is_none() && request.addresses != options.addresses {
            // Another node may hold the gateway's default address.
            let addresses = options.addresses.clone();
            attached = runtime
                .attach(EndpointRequest {
                    addresses,
                    ..request
                })
                .await;
        }
        let gateway = attached.map_err(|error| attach_error(&error))?;
        if let Some(claim) = &claim
            && let Err(error) = claim.confirm().await
        {
            roll_back_gateway(runtime, &gateway, old, plain).await?;
            return Err(error);
        }
        let owned = old.as_ref().map_or(&[][..], |it| &it.exposed.owns);
        let needs_grant = options.owns.iter().any(|it| !owned.contains(it));
        // The periodic sync retries any other change, such as the release of a grant.
        if let Err(error) = sync_subnet_grants(runtime).await
            && needs_grant
        {
            roll_back_gateway(runtime, &gateway, old, plain).await?;
            return Err(error);
        }
        Ok(gateway)
    }

    /// Spawns a task that follows the managers' assignments for this host until the node stops.
    pub(crate) fn spawn_host_sync(self: &Arc<Self>, runtime: &Arc<NodeRuntime>) {
        let (this, node) = (self.clone(), runtime.clone());
        runtime.spawn(async move {
            let mut changes = NodeChanges::new(&node);
            loop {
                let mut problem = unknown_network_problem(&node);
                for (vni, options) in outdated_hosts(&node) {
                    if let Err(error) = this.sync_host(&node, vni, options).await {
                        let network = network_name(&node, vni);
                        let text =
                            format_args!("cannot attach this host to network {network}: {error}");
                        problem = Some(Message::from_display(&text));
                    }
                }
                let has_failed = problem.is_some();
                node.set_problem(ProblemCode::HOST_ATTACH_FAILED, problem);
                let duplicate = duplicate_name_problem(&node);
                node.set_problem(ProblemCode::HOST_NAME_DUPLICATED, duplicate);
                changes.pause(has_failed).await;
            }
        });
    }

    /// `options` is `None` if the host must leave the network.
    async fn sync_host(
        &self,
        runtime: &Arc<NodeRuntime>,
        vni: Vni,
        options: Option<HostOptions>,
    ) -> Result<(), ApiError> {
        let guard = self.gateways.lock().await;
        // A request may have changed the host while this task waited for the lock.
        if outdated_hosts(runtime).get(&vni) != Some(&options) {
            return Ok(());
        }
        if let Some(options) = options {
            drop(guard);
            return self.configure_host(runtime, vni, &options).await.map(drop);
        }
        gateways::release_gateway_addresses(runtime, vni, &[]).await?;
        let Some(gateway) = find_gateway(runtime, vni) else {
            return Ok(());
        };
        match runtime.read(gateways::needed_gateways).contains(&vni) {
            true => self
                .replace_gateway(runtime, vni, &HostOptions::default())
                .await
                .map(drop),
            false => gateways::remove_gateway(runtime, &gateway).await,
        }
    }
}

/// Replaces `gateway` with the `old` one, or removes it if the host had none. `plain` is the request for a
/// gateway with the old addresses and without options.
async fn roll_back_gateway(
    runtime: &Arc<NodeRuntime>,
    gateway: &LocalEndpoint,
    old: Option<LocalEndpoint>,
    plain: EndpointRequest,
) -> Result<(), ApiError> {
    let Some(old) = old else {
        return gateways::remove_gateway(runtime, gateway).await;
    };
    let restored = runtime.attach(EndpointRequest {
        name: old.name,
        labels: old.labels,
        exposed: old.exposed,
        ..plain
    });
    (restored.await.map(drop)).map_err(|error| attach_error(&error))
}

/// Fails unless the routes exist, because a misspelled name would block the host's traffic.
async fn wait_for_routes(
    runtime: &NodeRuntime,
    vni: Vni,
    names: &[String],
) -> Result<(), ApiError> {
    let find_missing = |view: &ClusterView| {
        let mut names = names.iter();
        names.find(|it| Route::by_name(&view.rows, vni, it).is_none())
    };
    let mut views = runtime.subscribe_views();
    drop(
        timeout(
            ROUTE_TIMEOUT,
            views.wait_for(|it| find_missing(it).is_none()),
        )
        .await,
    );
    match find_missing(&runtime.view()) {
        Some(name) => Err(unknown_route(&network_name(runtime, vni), name)),
        None => Ok(()),
    }
}

fn stored_options(runtime: &NodeRuntime, vni: Vni) -> Option<HostOptions> {
    runtime.read(|it| it.endpoints().host_options(vni).cloned())
}

/// Reports an assignment to a network that this node does not know.
fn unknown_network_problem(runtime: &NodeRuntime) -> Option<Message> {
    let view = runtime.view();
    let is_known = |name: &str| view.networks.values().any(|it| it.name.as_str() == name);
    let mut assigned = HostAssignment::of_node(&view.rows, view.node);
    let network = assigned.find(|it| !is_known(&it.network))?.network;
    let text = format!(
        "cannot attach this host to network {network}, which was removed or whose constraints \
         exclude this node"
    );
    Some(Message::from(text).with_remedy(
        "change the node's labels, or set `state: absent` for this host in the cluster file",
    ))
}

/// Returns the desired options for each network in which the host has others. `None` means that the
/// host must not be attached.
fn outdated_hosts(runtime: &NodeRuntime) -> BTreeMap<Vni, Option<HostOptions>> {
    runtime.read(|machine| {
        let (view, local) = (machine.view(), machine.endpoints());
        let assigned = HostAssignment::of_node(&view.rows, view.node);
        let mut assigned = BTreeMap::from_iter(assigned.map(|it| (it.network, it.options)));
        let outdated = view.networks.values().filter_map(|network| {
            let stored = local.host_options(network.vni);
            let desired = assigned.remove(network.name.as_str());
            let desired = desired.or_else(|| stored.filter(|it| !it.is_assigned).cloned());
            let is_applied = |gateway: &LocalEndpoint| match &desired {
                Some(options) => {
                    let has = |address| gateway.addresses.iter().any(|it| it.0 == address);
                    options.are_applied(gateway) && options.addresses.iter().copied().all(has)
                }
                None => HostOptions::default().are_applied(gateway),
            };
            let gateway = local
                .gateway(network.vni)
                .filter(|it| !it.is_ingress_only());
            (desired.as_ref() != stored || !gateway.is_none_or(is_applied))
                .then_some((network.vni, desired))
        });
        outdated.collect()
    })
}

/// Fails if the managers decide about the host's endpoint in `vni`, because they would undo a change.
pub(crate) fn check_unassigned(runtime: &NodeRuntime, vni: Vni) -> Result<(), ApiError> {
    let (view, network) = (runtime.view(), network_name(runtime, vni));
    match HostAssignment::of_node(&view.rows, view.node).any(|it| it.network == network) {
        true => Err(ApiError::new(
            Code::Conflict,
            format!("a cluster file has attached this host to network {network}"),
            "change its item in `hosts`, or set `state: absent` there, and run `overlay apply`",
        )),
        false => Ok(()),
    }
}
