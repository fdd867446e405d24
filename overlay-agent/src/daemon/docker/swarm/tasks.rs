//! Connects this host's Swarm tasks to their services.

use std::{collections::BTreeSet, io};

use overlay_core::{dataplane::desired::NetnsRef, service::readiness::RuntimeHealth};
use overlay_ebpf::abi::Vni;

use crate::{
    daemon::docker::{
        Driver,
        client::{
            ContainerDetails, EndpointHealth,
            swarm_queries::{SERVICE_ID_LABEL, SERVICE_NAME_LABEL, STACK_LABEL},
        },
        endpoints::sandbox_path,
        protocol::{DockerId, EndpointRef},
    },
    kernel::{ingress_filter, netns::Netns},
};

/// The cluster state on which [`Driver::sync_task`] depends.
#[derive(Debug, PartialEq, Eq)]
pub struct TaskInputs {
    /// The services that select their backends by name, which users have created.
    named_services: BTreeSet<(Vni, String)>,
    serves_services: bool,
}

impl Driver {
    fn task_inputs(&self) -> TaskInputs {
        let services = self.agent.services_in_swarm_networks().unwrap_or_default();
        let serves_services = self.agent.serves_swarm_services(&services);
        let named = (services.into_iter()).filter(|it| it.attributes.selector.is_empty());
        TaskInputs {
            named_services: named.map(|it| (it.network, it.name)).collect(),
            serves_services,
        }
    }

    /// Syncs all local tasks again if the cluster state differs from `known`.
    pub(super) async fn resync_tasks(&self, known: &mut Option<TaskInputs>) {
        let inputs = Some(self.task_inputs());
        if *known == inputs {
            return;
        }
        let mut is_synced = true;
        for (endpoint, stored) in self.ids.endpoints() {
            if let Ok(network) = DockerId::try_from(stored.network)
                && network.is_swarm()
            {
                is_synced &= self.sync_aliases(&EndpointRef { network, endpoint }).await;
            }
        }
        *known = inputs.filter(|_| is_synced);
    }

    /// Sets up the endpoint of a running task, and removes the aliases that it must not have from
    /// `names`. Does nothing for a container that is not a task. Returns `false` if the setup
    /// must be retried.
    pub(in crate::daemon::docker) async fn sync_task(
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
            swarm_service: Some(service.clone()),
        };
        self.add_task_if_healthy(&task).await;
        let inputs = self.task_inputs();
        if !inputs.serves_services || !container.state.running {
            return true;
        }
        // Docker's DNS server resolves a service's names, and omits starting and stopping tasks.
        // A service that selects by name needs the alias, and shadows it in DNS.
        for name in service_names(container) {
            let key = (stored.vni, name.to_ascii_lowercase());
            if !inputs.named_services.contains(&key) {
                names.remove(name);
            }
        }
        let closed = self.close_ingress_interface(container).await;
        closed.inspect_err(|error| {
            tracing::warn!(endpoint = %stored.name, %error, "failed to close a task's interface in Docker's ingress network");
        }).is_ok()
    }

    /// Makes a task a backend when it first passes its health check. A service without ready
    /// backends would otherwise send traffic to tasks that have never been healthy.
    pub(in crate::daemon::docker) async fn add_task_if_healthy(&self, task: &EndpointHealth) {
        let (Some(service), RuntimeHealth::Healthy) = (&task.swarm_service, task.health) else {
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
        let installed = netns.run(async move || ingress_filter::install(address));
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
