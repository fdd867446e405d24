//! The agent operations that the Docker Swarm integration uses.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use overlay_api::ApiError;
use overlay_cluster::{
    names::Labels,
    network::{origin::is_orchestrated, retained_encryption::RetainedEncryption},
    replicated::row_error::check_min_release,
};
use overlay_dataplane::{
    desired::LocalEndpoint,
    objects::GRO_DEVICE,
    routing::{ClosedIngress, service_table::ServiceId},
};
use overlay_handlers::agent::cluster::lookup;
use overlay_kernel::devices::endpoint_link;
use overlay_node::dns_names::MIGRATION_ALIAS;
use overlay_node_runtime::api_errors as errors;
use overlay_service::row::{ClusterService, SWARM_SERVICE_LABEL};
use overlay_storage::shared_ports::SharedPorts;
use tokio::time::{sleep, timeout};

use super::DockerHandle;

/// The first release whose nodes make Swarm tasks the backends of their services.
const MIN_RELEASE: (u32, u32) = (0, 6);
/// Maximum time to wait until the reconciler has freed the VXLAN port for Docker.
const SHARE_TIMEOUT: Duration = Duration::from_secs(4);
const SHARE_POLL_INTERVAL: Duration = Duration::from_millis(50);

impl DockerHandle {
    /// Returns all services in the networks that belong to Docker Swarm.
    pub fn services_in_swarm_networks(&self) -> Result<Vec<ClusterService>, ApiError> {
        let runtime = self.current.runtime()?;
        let rows = lookup::visible_rows(&runtime);
        let networks = lookup::visible_networks(&runtime).into_values();
        let services = networks
            .filter(is_orchestrated)
            .flat_map(|network| ClusterService::in_network(&rows, network.vni));
        Ok(services.collect())
    }

    pub fn retained_encryption(&self) -> Result<BTreeMap<String, RetainedEncryption>, ApiError> {
        let rows = lookup::visible_rows(&*self.current.runtime()?);
        Ok(RetainedEncryption::all(&rows))
    }

    pub async fn retain_encryption(
        &self,
        name: &str,
        row: RetainedEncryption,
    ) -> Result<(), ApiError> {
        let runtime = self.current.runtime()?;
        let write = RetainedEncryption::change(&lookup::visible_rows(&runtime), name, Some(row));
        lookup::write_rows(&runtime, write, lookup::visible_rows).await
    }

    /// Returns whether the cluster serves the virtual IP addresses and published ports of Swarm
    /// services. That starts when all nodes are upgraded, and continues if an older node joins.
    pub fn serves_swarm_services(&self) -> bool {
        let is_upgraded = self.current.runtime().is_ok_and(|runtime| {
            let view = runtime.view();
            let releases = view
                .peers
                .values()
                .map(|it| (&it.name, &it.contact.software));
            check_min_release(releases, MIN_RELEASE).is_ok()
        });
        let is_of_swarm = |it: &ClusterService| it.attributes.orchestrator_service().is_some();
        is_upgraded
            || (self.services_in_swarm_networks()).is_ok_and(|it| it.iter().any(is_of_swarm))
    }

    /// Returns the services in Swarm networks that select their backends by name, which users have
    /// created.
    pub fn named_swarm_services(&self) -> BTreeSet<ServiceId> {
        let Ok(runtime) = self.current.runtime() else {
            return BTreeSet::new();
        };
        let (view, services) = (
            runtime.view(),
            runtime.read(|it| it.services().backends().index().clone()),
        );
        let networks = view.networks.values().filter(|it| is_orchestrated(it));
        let all = networks.flat_map(|network| services.in_network(network.vni));
        let is_named = |id: &&ServiceId| {
            (services.get(id)).is_some_and(|it| it.attributes.selector.is_empty())
        };
        all.filter(is_named).cloned().collect()
    }

    /// Returns the IDs of the Swarm services whose ports the routing mesh publishes.
    pub fn publishing_swarm_services(&self) -> BTreeSet<String> {
        let services = self.services_in_swarm_networks().unwrap_or_default();
        let publishing = services.iter().map(|it| &it.attributes);
        publishing
            .filter(|it| !it.published.is_empty())
            .filter_map(|it| it.orchestrator_service().map(str::to_owned))
            .collect()
    }

    /// Returns the names of all nodes' endpoints in Swarm networks, and whether each has the
    /// [`MIGRATION_ALIAS`].
    pub fn task_endpoints(&self) -> Result<BTreeMap<String, bool>, ApiError> {
        Ok(self.current.runtime()?.read(|machine| {
            let (view, lookup) = (machine.view(), machine.lookup());
            let (attributes, mut tasks) = (lookup.endpoint_attributes(None), BTreeMap::new());
            for node in view.peers.keys() {
                let endpoints = lookup.known_endpoints_of(*node).into_iter();
                for endpoint in
                    endpoints.filter(|it| view.networks.get(&it.vni).is_some_and(is_orchestrated))
                {
                    let known = attributes.get(&(*node, endpoint.vni, endpoint.mac));
                    let is_migrating = known.is_some_and(|it| it.names.contains(MIGRATION_ALIAS));
                    *tasks.entry(endpoint.name.to_string()).or_default() |= is_migrating;
                }
            }
            tasks
        }))
    }

    pub fn set_closed_ingress(&self, closed: Option<ClosedIngress>) -> Result<(), ApiError> {
        let runtime = self.current.runtime()?;
        runtime.update(|it, now, rng| it.set_closed_ingress(closed, now, rng));
        Ok(())
    }

    /// Makes the endpoint of a task a backend of the Swarm service with the ID `service`.
    pub async fn add_to_swarm_service(
        &self,
        endpoint: &LocalEndpoint,
        service: &str,
    ) -> Result<(), ApiError> {
        if endpoint.labels.get(SWARM_SERVICE_LABEL) == Some(service) {
            return Ok(());
        }
        let mut labels = BTreeMap::from(endpoint.labels.clone());
        labels.insert(SWARM_SERVICE_LABEL.to_owned(), service.to_owned());
        let labels = Labels::new(labels).map_err(|error| ApiError::bad_request(&error))?;
        let runtime = self.current.runtime()?;
        let stored = runtime.relabel(endpoint.vni, &endpoint.name, labels).await;
        stored.map_err(|error| errors::internal(&error))
    }

    /// Lets Docker's VXLAN devices use UDP port `port` if the cluster uses it too. Returns whether
    /// this node has held the port exclusively until now.
    pub async fn share_vxlan_port(&self, port: u16) -> Result<bool, ApiError> {
        let shared = SharedPorts::new(&self.directories().state);
        let internal = |error| errors::internal(&error);
        let own = self.current.runtime()?.view().settings.port;
        if own != port || shared.contains(port).map_err(internal)? {
            return Ok(false);
        }
        let was_exclusive = endpoint_link::interface_exists(GRO_DEVICE);
        shared.add(port).map_err(internal)?;
        // The reconciler polls the list of shared ports.
        let replaced = async {
            while endpoint_link::interface_exists(GRO_DEVICE) {
                sleep(SHARE_POLL_INTERVAL).await;
            }
        };
        let _timed_out = timeout(SHARE_TIMEOUT, replaced).await;
        Ok(was_exclusive)
    }
}
