//! Connects this host's Swarm tasks to their services.

use std::{collections::BTreeSet, io, time::Duration};

use overlay_dataplane::{desired::NetnsRef, routing::service_table::ServiceId};
use overlay_ebpf::abi::Vni;
use overlay_kernel::namespaces::{ingress_filter, netns::Netns};
use overlay_node::dns_names::MIGRATION_ALIAS;
use overlay_service::readiness::RuntimeHealth;
use tokio::time::Instant;

use crate::{
    Driver,
    client::{
        ContainerDetails, EndpointHealth,
        swarm_queries::{SERVICE_ID_LABEL, SERVICE_NAME_LABEL, STACK_LABEL},
    },
    endpoints::sandbox_path,
    protocol::{DockerId, EndpointRef},
};

/// Delay before a task whose sync has failed is synced again.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Syncs the local tasks again whenever the cluster state changes on which [`Driver::sync_task`]
/// depends.
#[derive(Debug, Default)]
pub struct TaskSync {
    inputs: Option<(BTreeSet<ServiceId>, bool, BTreeSet<Vni>)>,
    publishing: BTreeSet<String>,
    /// The endpoints that need another sync, usually after a failure, and the time of that sync.
    failed: BTreeSet<DockerId>,
    retry_at: Option<Instant>,
}

impl TaskSync {
    pub async fn run(&mut self, driver: &Driver) {
        let agent = &driver.agent;
        let inputs = Some((
            agent.named_swarm_services(),
            agent.serves_swarm_services(),
            driver.networks_closed_to_sctp(),
        ));
        let is_changed = self.inputs != inputs;
        let publishing = agent.publishing_swarm_services();
        if !publishing.is_subset(&self.publishing) {
            // A migrating task keeps its ingress interface until all nodes have opened its ports.
            let endpoints = driver.ids.endpoints().into_iter();
            self.failed.extend(endpoints.map(|(id, _)| id));
            self.retry_at.get_or_insert(Instant::now() + RETRY_DELAY);
        }
        self.publishing = publishing;
        if !is_changed && self.retry_at.is_none_or(|at| at > Instant::now()) {
            return;
        }
        let failed = std::mem::take(&mut self.failed);
        for (endpoint, stored) in driver.ids.endpoints() {
            if let Ok(network) = DockerId::try_from(stored.network)
                && network.is_swarm()
                && (is_changed || failed.contains(&endpoint))
            {
                let at = EndpointRef { network, endpoint };
                if !driver.sync_aliases(&at).await {
                    self.failed.insert(at.endpoint);
                }
            }
        }
        self.inputs = inputs;
        self.retry_at = (!self.failed.is_empty()).then(|| Instant::now() + RETRY_DELAY);
    }
}

impl Driver {
    /// Sets up the endpoint of a running task, and removes the aliases that it must not have from
    /// `names`. Any container that is also in a network of Docker's own driver gets the
    /// [`MIGRATION_ALIAS`]. Returns `false` if the setup must be retried.
    pub(crate) async fn sync_task(
        &self,
        id: &DockerId,
        container: &ContainerDetails,
        names: &mut BTreeSet<String>,
    ) -> bool {
        let is_migrating = self.is_migrating(container).await;
        // Until Docker responds, the container may need the names of its other network.
        if is_migrating != Some(false) {
            names.insert(MIGRATION_ALIAS.to_owned());
        }
        self.set_up_task(id, container, names).await && is_migrating.is_some()
    }

    /// Whether the container is in a network of Docker's own overlay driver other than `ingress`.
    /// Returns `None` if Docker does not list its networks.
    async fn is_migrating(&self, container: &ContainerDetails) -> Option<bool> {
        let joined = &container.network_settings.networks;
        if joined.len() < 2 {
            return Some(false);
        }
        let networks = self.docker.networks().await.ok()?;
        let mut own = networks.iter().filter(|it| it.driver == "overlay");
        Some(own.any(|it| !it.ingress && joined.contains_key(&it.name)))
    }

    /// Does nothing for a container that is not a task.
    async fn set_up_task(
        &self,
        id: &DockerId,
        container: &ContainerDetails,
        names: &mut BTreeSet<String>,
    ) -> bool {
        let service = container.config.labels.get(SERVICE_ID_LABEL);
        let (Some(service), Some(stored)) = (service, self.ids.endpoint(id)) else {
            return true;
        };
        let task = EndpointHealth {
            endpoint: id.clone(),
            health: container.state.runtime_health(),
            orchestrator_service: Some(service.clone()),
        };
        self.add_task_if_healthy(&task).await;
        if !self.agent.serves_swarm_services() || !container.state.running {
            return true;
        }
        // A service's names must not resolve to its starting and stopping tasks.
        // A service that selects by name needs the alias, and shadows it in DNS.
        let named_services = self.agent.named_swarm_services();
        for name in service_names(container) {
            match named_services.contains(&(stored.vni, name.to_ascii_lowercase().into())) {
                true => names.insert(name.to_owned()),
                false => names.remove(name),
            };
        }
        let closed = self.close_ingress_interface(container).await;
        closed.inspect_err(|error| {
            tracing::warn!(endpoint = %stored.name, %error, "failed to close a task's interface in Docker's ingress network");
        }).is_ok()
    }

    /// Makes a task a backend when it first passes its health check. A service without ready
    /// backends would otherwise send traffic to tasks that have never been healthy.
    pub(crate) async fn add_task_if_healthy(&self, task: &EndpointHealth) {
        let (Some(service), RuntimeHealth::Healthy) = (&task.orchestrator_service, task.health)
        else {
            return;
        };
        let _guard = self.ids.endpoint_lock(&task.endpoint).lock().await;
        if let Ok(Some(endpoint)) = self.endpoint_locked(&task.endpoint)
            && let Err(error) = self.agent.add_to_swarm_service(&endpoint, service).await
        {
            tracing::warn!(endpoint = %endpoint.name, %error, "failed to add a task to its Swarm service");
        }
    }

    async fn close_ingress_interface(&self, container: &ContainerDetails) -> io::Result<()> {
        let settings = &container.network_settings;
        // A task with one network has no interface in the ingress network.
        if settings.networks.len() < 2 {
            return Ok(());
        }
        let networks = self.docker.networks().await.map_err(io::Error::other)?;
        let ingress = networks.iter().find(|network| network.ingress);
        let Some(address) = ingress.and_then(|it| settings.networks.get(&it.name)?.address) else {
            return Ok(());
        };
        let netns = Netns::open(&NetnsRef::Path(sandbox_path(&settings.sandbox)));
        let netns = netns.map_err(io::Error::other)?;
        let closed = self.networks_closed_to_sctp();
        let drops_sctp = settings.networks.values().any(|joined| {
            let id = DockerId::try_from(joined.endpoint.clone()).ok();
            let stored = id.and_then(|id| self.ids.endpoint(&id));
            stored.is_some_and(|it| closed.contains(&it.vni))
        });
        // During a migration from Docker's driver, Docker serves the ports until the mesh has them.
        let is_migrating = networks.iter().any(|it| {
            it.driver == "overlay" && !it.ingress && settings.networks.contains_key(&it.name)
        });
        let service = container.config.labels.get(SERVICE_ID_LABEL);
        let is_in_mesh = |id: &String| self.agent.publishing_swarm_services().contains(id);
        if is_migrating && !drops_sctp && !service.is_some_and(is_in_mesh) {
            return Ok(());
        }
        let installed = netns.run(async move || ingress_filter::install(address, drops_sctp));
        installed.await.map_err(io::Error::other)?
    }
}

/// Returns the name of a task's service, with and without the prefix of its stack.
fn service_names(container: &ContainerDetails) -> impl Iterator<Item = &str> {
    let label = |key| container.config.labels.get(key).map(String::as_str);
    let name = label(SERVICE_NAME_LABEL);
    let short = || name?.strip_prefix(label(STACK_LABEL)?)?.strip_prefix('_');
    [name, short()].into_iter().flatten()
}
