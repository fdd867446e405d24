//! Handles the Docker driver's endpoint calls. `CreateEndpoint` performs every step that can fail.
//! Docker then moves the interface into the container, which works even if the agent is down.
//!
//! Docker before version 28 starts a container whether or not the network driver has finished, and
//! the container's namespace appears only after the driver's last response.
//!
//! The daemon removes the interface from the container as soon as it receives the response to
//! `Leave`. The agent therefore responds only after the reconciler has released the interface, or
//! after a timeout.

use std::{
    collections::BTreeSet,
    net::IpAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use overlay_api::{ApiError, Code, status::Problem};
use overlay_cluster::{
    names::Labels,
    network::{connectivity::ConnectivityOptions, egress_default::EgressSetting},
};
use overlay_dataplane::{desired::LocalEndpoint, endpoint_name::pending_device_name};
use overlay_ebpf::abi::Vni;
use overlay_endpoint::attach::to_dns_label;
use overlay_node_runtime::provisional_name;
use overlay_primitives::{
    address::{family::Family, port::PublishedPort},
    diagnostic::{ProblemCode, Subject},
};
use overlay_service::readiness::RuntimeHealth;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::{Driver, Scope, egress, translate::uses_overlay_driver};
use crate::{
    agent::{DockerAttachRequest, DockerHandle},
    client::{ContainerDetails, DockerClientError, DockerNetwork},
    id_files::StoredDockerEndpoint,
    protocol::{CreateEndpoint, DockerId, EndpointRef, Join, response},
};

/// Time allowed after `Join` for Docker to move the interface into the container.
const CONTAINER_START_TIMEOUT: Duration = Duration::from_secs(60);
/// Initial interval for polling whether Docker has moved the interface. It grows up to
/// [`MAX_POLL_INTERVAL`].
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(5);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a container's network namespace may be unusable before the status reports it. It is also
/// the longest interval between further attempts.
const NETNS_REPORT_DELAY: Duration = Duration::from_secs(3);
/// Delays between attempts to inspect a container that has just started, to get its names.
pub const INSPECT_DELAYS: [Duration; 4] = [
    Duration::from_millis(100),
    Duration::from_secs(1),
    Duration::from_secs(5),
    Duration::from_secs(20),
];
/// Maximum number of attempts to detach the endpoint of an exited container.
const MAX_DETACH_ATTEMPTS: u32 = 5;

impl Driver {
    pub(super) async fn create_endpoint(&self, create: CreateEndpoint) -> Result<Value, ApiError> {
        let id = &create.ids.endpoint;
        let requested_mac = create.interface.mac;
        let to_response = |endpoint: LocalEndpoint| {
            response::endpoint(requested_mac.is_none().then_some(endpoint.mac))
        };
        let network = self.resolve_network(&create.ids.network).await?;
        let labels = Labels::new(create.labels()).and_then(Labels::check_new);
        let labels = labels.map_err(|error| ApiError::bad_request(&error))?;
        if labels
            .get("publish")
            .is_some_and(|it| it.parse::<PublishedPort>().is_ok())
        {
            return Err(ApiError::new(
                Code::BadRequest,
                "`publish` is an option of the network, and not of a container's connection to it",
                "move it to the network's driver options, as in `publish=SERVICE:8000:80`",
            ));
        }
        self.ensure_bridge(&network, create.publishes_ports()).await;
        let mut addresses = create.interface.addresses();
        if self.scope == Scope::Swarm && !network.subnets.contains_key(&Family::V6) {
            // With `--ipv6`, each Docker daemon picks a subnet of its own. The swarm knows
            // neither that subnet nor its addresses.
            addresses.retain(IpAddr::is_ipv4);
        }
        self.remove_conflicting_endpoints(id, network.vni, &addresses)
            .await?;
        let _guard = self.ids.endpoint_lock(id).lock().await;
        if let Some(endpoint) = self.endpoint_locked(id)? {
            // Docker repeated the call, so return the existing endpoint.
            return Ok(to_response(endpoint));
        }
        let name = provisional_name(id.short());
        // Persist the record before creating the endpoint. If the call is interrupted or the agent
        // crashes, the endpoint can then still be found and removed.
        let stored = StoredDockerEndpoint {
            cluster: self.agent.cluster_id().unwrap_or_default(),
            network: create.ids.network.as_str().to_owned(),
            vni: network.vni,
            name: name.clone(),
            addresses: addresses.clone(),
            restarts: false,
            namespace_guess: None,
        };
        let stored = self.ids.set_endpoint(id, stored).await;
        stored.map_err(|error| ApiError::from_error(Code::Internal, &error))?;
        let attached = self.agent.attach_for_docker(DockerAttachRequest {
            vni: network.vni,
            network: network.name.to_string(),
            name,
            addresses,
            mac: requested_mac,
            labels,
            managed: self.scope == Scope::Swarm,
        });
        match attached.await {
            Ok(endpoint) => Ok(to_response(endpoint)),
            Err(error) => {
                let _ignored = self.ids.remove_endpoint(id).await;
                Err(error)
            }
        }
    }

    /// Removes other endpoints that hold one of `addresses`. Docker reassigns an address after it
    /// has lost track of an endpoint, because the daemon was killed or abandoned a container start.
    async fn remove_conflicting_endpoints(
        &self,
        id: &DockerId,
        vni: Vni,
        addresses: &[IpAddr],
    ) -> Result<(), ApiError> {
        let others = self.ids.endpoints().into_iter();
        let conflicting = others.filter(|(other, stored)| {
            let conflicts = stored.addresses.iter().any(|ip| addresses.contains(ip));
            other != id && stored.vni == vni && conflicts
        });
        for (id, _) in conflicting {
            tracing::info!(endpoint = %id, "removing an endpoint, because Docker assigned its address to another container");
            self.remove_endpoint(&id).await?;
        }
        Ok(())
    }

    /// Looks up the local endpoint for a Docker endpoint ID, under the lock that prevents a rename.
    pub(super) async fn endpoint(&self, id: &DockerId) -> Result<Option<LocalEndpoint>, ApiError> {
        let _guard = self.ids.endpoint_lock(id).lock().await;
        self.endpoint_locked(id)
    }

    /// Like [`Self::endpoint`], for callers that already hold
    /// [`super::id_store::DockerIdStore::endpoint_lock`].
    pub(super) fn endpoint_locked(&self, id: &DockerId) -> Result<Option<LocalEndpoint>, ApiError> {
        match self.ids.endpoint(id) {
            Some(stored) => self.agent.find_local_endpoint(stored.vni, &stored.name),
            None => Ok(None),
        }
    }

    pub(super) async fn join(self: &Arc<Self>, join: Join) -> Result<Value, ApiError> {
        let id = &join.ids.endpoint;
        let endpoint = self
            .endpoint(id)
            .await?
            .ok_or_else(|| unknown_endpoint(id))?;
        let network = self.resolve_network(&join.ids.network).await?;
        // A task with a port in host mode gets egress, like a task with any other published port.
        let is_publishing_task = self.scope == Scope::Swarm
            && !join.published_ports().is_empty()
            && !ConnectivityOptions::from_labels(&network.labels).internal;
        let setting = self.egress_setting();
        let egress = setting.allows(&network) || is_publishing_task;
        if let [port, ..] = join.published_ports()[..]
            && !egress
            && !self.has_other_egress_network(&join.ids).await
        {
            return Err(ApiError::new(
                Code::Conflict,
                format!(
                    "cannot publish port {port}: network {} does not allow egress",
                    network.name
                ),
                match EgressSetting::applies_to(&network) {
                    true => egress::ENABLE_REMEDY,
                    false => {
                        "run `overlay network update --opt egress NETWORK` on a manager, or also \
                         connect the container to a network that allows egress"
                    }
                },
            ));
        }
        let interface = pending_device_name(endpoint.vni, endpoint.mac);
        self.ids.left_endpoints.lock().remove(id);
        let sandbox = sandbox_path(&join.sandbox);
        if self.agent.needs_labels(endpoint.vni) {
            self.identify_before_start(&join.ids).await;
        }
        if self.agent.has_policies(endpoint.vni) {
            self.start_resolver_early(id, &sandbox).await;
        }
        let (driver, at) = (self.clone(), join.ids.clone());
        tokio::spawn(async move { driver.track_container_start(at, sandbox).await });
        // Return no gateway if the container publishes ports. Docker publishes ports through its
        // own bridge, which it only connects to containers that have no gateway.
        let mut gateways = self.agent.egress_gateways(&endpoint)?;
        gateways.retain(|_| join.published_ports().is_empty());
        let joined = response::joined(&interface, egress, &gateways);
        Ok(response::with_routes(
            joined,
            &self.agent.other_subnets(&endpoint)?,
        ))
    }

    /// Returns whether the joining container is also connected to another network that allows
    /// egress. Docker offers a container's published ports to each of its networks, in any order,
    /// until one accepts them.
    async fn has_other_egress_network(&self, at: &EndpointRef) -> bool {
        let found = async {
            let networks = self.docker.networks().await?;
            let joined = self.docker.network(&at.network).await?;
            let container = joined.container(&at.endpoint);
            let names = match container {
                Some((_, container)) => self.docker.container_networks(&container.name).await?,
                None => BTreeSet::new(),
            };
            Ok::<_, DockerClientError>((networks, names))
        };
        let (Ok((networks, names)), Ok(clusters)) = (found.await, self.agent.cluster_networks())
        else {
            // If the lookup fails, assume there is such a network. An unreachable port is better
            // than a container that fails to start.
            return true;
        };
        let mut attached = networks
            .iter()
            .filter(|network| network.id != at.network && names.contains(&network.name));
        attached.any(|network| match uses_overlay_driver(network) {
            true => {
                let mut clusters = clusters.values();
                let cluster = clusters.find(|cluster| cluster.name.as_str() == network.name);
                cluster.is_some_and(|it| self.egress_setting().allows(it))
            }
            false => !network.internal,
        })
    }

    /// After `Join`, waits for Docker to move the interface into the container, adopts the
    /// interface, and gives the endpoint the container's name and aliases.
    pub(super) async fn track_container_start(self: Arc<Self>, at: EndpointRef, sandbox: PathBuf) {
        let started = Instant::now();
        let named = tokio::spawn({
            let (driver, at) = (self.clone(), at.clone());
            async move { driver.name_from_container(&at).await }
        });
        let is_adopted = self.wait_and_adopt(&at, &sandbox).await;
        if (self.ids.unreachable_endpoints.lock().remove(&at.endpoint)).is_some() {
            self.wake.notify_one();
        }
        if is_adopted {
            tracing::debug!(endpoint = %at.endpoint, took = ?started.elapsed(), "container started");
            let _named = named.await;
            self.sync_aliases_with_retry(&at).await;
        }
    }

    /// Returns `false` if the container does not start or has exited. While the interface is in a
    /// namespace that the agent cannot use, the attempts continue and the status reports them.
    async fn wait_and_adopt(&self, at: &EndpointRef, sandbox: &Path) -> bool {
        let (started, mut failing_since) = (Instant::now(), None);
        let mut pause = MIN_POLL_INTERVAL;
        loop {
            let Ok(Some(endpoint)) = self.endpoint(&at.endpoint).await else {
                // The container failed to start, and its endpoint has been removed.
                return false;
            };
            if self.ids.left_endpoints.lock().contains(&at.endpoint) {
                // The container exited before the agent found its interface.
                return false;
            }
            let mut needs_resolver = self.agent.has_policies(endpoint.vni);
            while !DockerHandle::has_left_host_netns(&endpoint)
                && started.elapsed() < CONTAINER_START_TIMEOUT
            {
                if needs_resolver {
                    needs_resolver = !self.start_resolver_early(&at.endpoint, sandbox).await;
                }
                sleep(pause).await;
                // Back off: when many containers start together, frequent polling slows them down
                // further.
                pause = (pause * 5 / 4).min(MAX_POLL_INTERVAL);
            }
            match self.adopt_interface(&at.endpoint, sandbox).await {
                Ok(true) => return true,
                Ok(false) => {}
                Err(error) if DockerHandle::has_left_host_netns(&endpoint) => {
                    let failing = failing_since.get_or_insert_with(Instant::now).elapsed();
                    if failing > NETNS_REPORT_DELAY {
                        self.report_unreachable(at, &error).await;
                    }
                    sleep((failing / 4).clamp(MIN_POLL_INTERVAL, NETNS_REPORT_DELAY)).await;
                    continue;
                }
                Err(error) => {
                    tracing::debug!(endpoint = %endpoint.name, %error, "cannot inspect the container's network namespace yet");
                }
            }
            if started.elapsed() > CONTAINER_START_TIMEOUT {
                tracing::warn!(endpoint = %endpoint.name, "timed out waiting for Docker to start the container");
                return false;
            }
            sleep(MIN_POLL_INTERVAL).await;
        }
    }

    async fn report_unreachable(&self, at: &EndpointRef, error: &ApiError) {
        let (id, reason) = (at.endpoint.clone(), error.message.clone());
        let before = self.ids.unreachable_endpoints.lock().insert(id, reason);
        if before.is_none() {
            tracing::warn!(endpoint = %at.endpoint, %error, "failed to set up a container's network namespace");
            // The aliases and the health of the container do not depend on its namespace.
            self.sync_aliases(at).await;
            self.wake.notify_one();
        }
    }

    /// Returns one problem for each endpoint whose network namespace the agent cannot use.
    pub(super) fn unreachable_netns_problems(&self) -> Vec<Problem> {
        let unreachable = self.ids.unreachable_endpoints.lock().clone();
        let problems =
            unreachable.into_iter().filter_map(|(id, reason)| {
                let StoredDockerEndpoint { vni, name, .. } = self.ids.endpoint(&id)?;
                let network = self.agent.cluster_networks().ok()?.remove(&vni)?.name;
                Some(Problem::of(ProblemCode::DOCKER_NETNS_UNREACHABLE, format!(
                    "container {name} cannot resolve the names of other hosts' containers, and \
                     its traffic for network {network} can take its default route: {reason}"
                )).with_subjects([
                    Subject::network(network.as_str()),
                    Subject::endpoint(network.as_str(), &name),
                ]))
            });
        problems.collect()
    }

    /// Starts an endpoint's resolver if the namespace `sandbox` exists, so that policies apply to the
    /// container's first DNS query. Returns whether the resolver has started.
    ///
    /// Docker 28 creates the namespace before `Join`. Older releases create it afterwards, and make
    /// no further call to the driver before the container's process starts.
    async fn start_resolver_early(&self, id: &DockerId, sandbox: &Path) -> bool {
        let _guard = self.ids.endpoint_lock(id).lock().await;
        if !DockerHandle::can_open(sandbox) || self.ids.left_endpoints.lock().contains(id) {
            return false;
        }
        let Ok(Some(endpoint)) = self.endpoint_locked(id) else {
            return false;
        };
        self.agent.start_resolver_in(&endpoint, sandbox).await
    }

    /// Adopts an interface that Docker has moved into the namespace `sandbox`. Returns `false` if
    /// the interface is not there. The endpoint is looked up again, because it may have been
    /// renamed.
    async fn adopt_interface(&self, id: &DockerId, sandbox: &Path) -> Result<bool, ApiError> {
        let _guard = self.ids.endpoint_lock(id).lock().await;
        // After `Leave`, the interface stays in the container until Docker removes it, and must not
        // be adopted.
        if self.ids.left_endpoints.lock().contains(id) {
            return Ok(false);
        }
        match self.endpoint_locked(id)? {
            Some(endpoint) => self.agent.adopt_moved_interface(&endpoint, sandbox).await,
            None => Ok(false),
        }
    }

    /// Gives the endpoint its container's name and labels. The name comes from the network
    /// inspection, which Docker serves even while the container is starting.
    pub(super) async fn name_from_container(&self, at: &EndpointRef) {
        let Ok(network) = self.docker.network(&at.network).await else {
            return;
        };
        let Some((_, container)) = network.container(&at.endpoint) else {
            return;
        };
        // The rename comes first, because it makes other nodes read the identity again.
        let is_named = self.rename(&at.endpoint, &container.name).await;
        self.identify_if_pending(&at.endpoint, &container.name)
            .await;
        if !is_named {
            // The name is held by the endpoint of a container that has since been renamed, so
            // update all names.
            self.sync_endpoint_names(&network).await;
        }
    }

    /// Renames the endpoints in `network` to match the current names of their containers.
    pub(super) async fn sync_endpoint_names(&self, network: &DockerNetwork) {
        let stored = self.ids.endpoints();
        let stored = stored
            .iter()
            .filter(|(_, stored)| stored.network == network.id.as_str());
        let mut renamed: Vec<_> = stored
            .filter_map(|(id, stored)| {
                let (_, container) = network.container(id)?;
                let label = to_dns_label(&container.name);
                (!label.is_empty() && label != stored.name).then(|| (id, container.name.clone()))
            })
            .collect();
        // Repeat, because each rename may free the name that another endpoint needs.
        for _ in 0..renamed.len() {
            let mut remaining = Vec::new();
            for (id, name) in renamed {
                if !self.rename(id, &name).await {
                    remaining.push((id, name));
                    continue;
                }
                self.sync_aliases(&EndpointRef {
                    network: network.id.clone(),
                    endpoint: id.clone(),
                })
                .await;
            }
            renamed = remaining;
        }
    }

    /// Renames an endpoint after its container. Returns `false` only if another endpoint has that
    /// name.
    async fn rename(&self, id: &DockerId, container: &str) -> bool {
        let _guard = self.ids.endpoint_lock(id).lock().await;
        let Some(stored) = self.ids.endpoint(id) else {
            return true;
        };
        let label = to_dns_label(container);
        if label.is_empty() || stored.name == label {
            return true;
        }
        let renamed = self.agent.rename_endpoint(stored.vni, &stored.name, &label);
        let Ok(name) = renamed.await else {
            return true;
        };
        let is_named = name == label;
        self.save_endpoint(id, StoredDockerEndpoint { name, ..stored })
            .await;
        is_named
    }

    async fn save_endpoint(&self, id: &DockerId, endpoint: StoredDockerEndpoint) {
        if let Err(error) = self.ids.set_endpoint(id, endpoint).await {
            tracing::warn!(%error, "failed to store a Docker endpoint on disk; the record will be lost when the \
                 agent stops");
        }
    }

    /// Runs [`Self::sync_aliases`] for a newly started container, retrying until Docker lists the
    /// container.
    pub(super) async fn sync_aliases_with_retry(&self, at: &EndpointRef) {
        for pause in INSPECT_DELAYS {
            sleep(pause).await;
            if self.ids.endpoint(&at.endpoint).is_none() || self.sync_aliases(at).await {
                return;
            }
            tracing::debug!(endpoint = %at.endpoint, "the Docker daemon does not list the container yet");
        }
        // A new endpoint counts as starting, which must not last if Docker cannot be queried.
        self.set_health([(at.endpoint.clone(), RuntimeHealth::Healthy)]);
        self.health_outdated.notify_one();
    }

    /// Copies the container's name, labels, DNS aliases, health and restart policy from Docker to
    /// the endpoint. Returns `false` if the call must be retried, for example because Docker does
    /// not report the container.
    pub(super) async fn sync_aliases(&self, at: &EndpointRef) -> bool {
        let Some((container, mut names)) = self.inspect_container(at).await else {
            return false;
        };
        self.set_health([(at.endpoint.clone(), container.state.runtime_health())]);
        if container.state.health.is_some() || container.state.paused {
            // The health task may have stored a newer status while the inspection was in flight.
            self.health_outdated.notify_one();
        }
        self.rename(&at.endpoint, container.name.trim_start_matches('/'))
            .await;
        self.set_container_labels(&at.endpoint, &container.config.labels, &container.image)
            .await;
        let is_complete =
            !at.network.is_swarm() || self.sync_task(&at.endpoint, &container, &mut names).await;
        let _guard = self.ids.endpoint_lock(&at.endpoint).lock().await;
        if let Some(stored) = self.ids.endpoint(&at.endpoint) {
            let others = names.into_iter().filter(|name| *name != stored.name);
            let others: BTreeSet<_> = others.collect();
            let _ignored = self
                .agent
                .set_endpoint_aliases(stored.vni, &stored.name, &others);
            let restarts = container.auto_restarts();
            self.save_endpoint(&at.endpoint, StoredDockerEndpoint { restarts, ..stored })
                .await;
        }
        is_complete
    }

    /// Inspects the container that owns an endpoint. Returns its details and its DNS names in the
    /// endpoint's network.
    pub(super) async fn inspect_container(
        &self,
        at: &EndpointRef,
    ) -> Option<(ContainerDetails, BTreeSet<String>)> {
        let network = self.docker.network(&at.network).await.ok()?;
        let (id, _) = network.container(&at.endpoint)?;
        let container = self.docker.container(id).await.ok()?;
        let mut networks = container.network_settings.networks.values();
        let network = networks.find(|network| network.endpoint == at.endpoint.as_str())?;
        let names = container.names_in(network);
        Some((container, names))
    }

    /// Handles `Leave` by releasing the interface, which Docker then moves back to the host
    /// namespace.
    pub(super) async fn leave(&self, at: EndpointRef) -> Result<Value, ApiError> {
        let _guard = self.ids.endpoint_lock(&at.endpoint).lock().await;
        if let Some(endpoint) = self.endpoint_locked(&at.endpoint)? {
            self.ids.left_endpoints.lock().insert(at.endpoint.clone());
            self.agent
                .release_interface(endpoint.vni, &endpoint.name)
                .await?;
        }
        Ok(json!({}))
    }

    /// Handles `DeleteEndpoint`. The endpoint is removed in the background, so Docker need not
    /// wait. The next endpoint with the same address waits for the removal instead.
    pub(super) fn delete_endpoint(self: &Arc<Self>, at: EndpointRef) -> Value {
        if let Some(stored) = self.ids.endpoint(&at.endpoint) {
            self.addresses
                .on_container_stop(stored.vni, &stored.addresses, stored.restarts);
        }
        let driver = self.clone();
        tokio::spawn(async move {
            if let Err(error) = driver.remove_endpoint(&at.endpoint).await {
                tracing::error!(endpoint = %at.endpoint, %error, "failed to detach a container that has exited");
            }
        });
        json!({})
    }

    /// Detaches an endpoint and deletes its stored record. A failed detach is retried here, because
    /// Docker does not repeat the call.
    pub(super) async fn remove_endpoint(&self, id: &DockerId) -> Result<(), ApiError> {
        let _guard = self.ids.endpoint_lock(id).lock().await;
        if let Some(stored) = self.ids.endpoint(id) {
            self.detach_with_retry(&stored).await?;
        }
        let removed = self.ids.remove_endpoint(id).await;
        removed.map_err(|error| ApiError::from_error(Code::Internal, &error))
    }

    async fn detach_with_retry(&self, stored: &StoredDockerEndpoint) -> Result<(), ApiError> {
        let mut pause = Duration::from_millis(100);
        for attempt in 1.. {
            let endpoint = self.agent.find_local_endpoint(stored.vni, &stored.name)?;
            let addresses = endpoint.iter().flat_map(|endpoint| &endpoint.addresses);
            if !addresses
                .map(|(address, _)| address)
                .eq(stored.addresses.iter())
            {
                // The endpoint does not exist, or after a reboot its name belongs to another
                // container.
                return Ok(());
            }
            match self
                .agent
                .endpoints
                .detach_if_present(stored.vni, &stored.name)
                .await
            {
                Ok(()) => break,
                Err(error) if attempt == MAX_DETACH_ATTEMPTS => return Err(error),
                Err(error) => {
                    tracing::warn!(endpoint = %stored.name, %error, "failed to detach a container that has exited");
                }
            }
            sleep(pause).await;
            pause *= 4;
        }
        Ok(())
    }
}

fn unknown_endpoint(id: &DockerId) -> ApiError {
    ApiError::new(
        Code::NotFound,
        format!("the overlay agent has no record of endpoint {id}"),
        "restart the container",
    )
}

/// Converts the network namespace path that Docker reports to its real location. Docker uses
/// `/var/run`, which is a symlink to `/run`.
pub fn sandbox_path(named: &str) -> PathBuf {
    let path = Path::new(named);
    match path.strip_prefix("/var/run") {
        Ok(rest) => Path::new("/run").join(rest),
        Err(_) => path.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_name_is_converted_to_dns_label() {
        for (name, expected) in [
            ("web", "web"),
            ("my_app_web_1", "my-app-web-1"),
            ("a.b-", "a-b"),
            ("__", ""),
        ] {
            assert_eq!(to_dns_label(name), expected);
        }
        assert_eq!(to_dns_label(&"x".repeat(80)).len(), 63);
    }

    #[test]
    fn sandbox_path_maps_var_run_to_run() {
        assert_eq!(
            sandbox_path("/var/run/docker/netns/07ab"),
            Path::new("/run/docker/netns/07ab")
        );
        assert_eq!(sandbox_path("/x/07ab"), Path::new("/x/07ab"));
    }
}
