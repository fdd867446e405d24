//! Containers of an engine. `CreateEndpoint` makes the endpoint, with everything that can fail; the engine then moves its
//! interface into the container, whether this agent runs or not.

use std::{
    collections::BTreeSet,
    net::IpAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use overlay_core::{
    cluster::names::Labels,
    dataplane::{desired::LocalEndpoint, endpoint_name::pending_device_name},
    endpoint::attach::to_dns_label,
    network::{connectivity::ConnectivityOptions, networks::ClusterNetwork},
};
use overlay_ebpf::abi::Vni;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{
    Driver, Scope,
    engine::{Container, EngineError, EngineNetwork},
    protocol::{CreateEndpoint, DockerId, EndpointRef, Join, response},
    translate::is_ours,
};
use crate::{
    api::{ApiError, Code},
    daemon::{
        agent::{DockerAttachRequest, DockerHandle},
        node::provisional_name,
    },
    state::engine::KeptEndpoint,
};

/// How long an engine may take from `Join` until the container has its interface.
const START: Duration = Duration::from_secs(60);
/// Between two looks at whether it has, first and later.
const LOOK: Duration = Duration::from_millis(5);
const LONGEST_LOOK: Duration = Duration::from_millis(50);
/// How often the engine is asked for what a container is called, once it has started it.
pub const ASK: [Duration; 4] = [
    Duration::from_millis(100),
    Duration::from_secs(1),
    Duration::from_secs(5),
    Duration::from_secs(20),
];
/// How often a container that is gone is detached.
const TRIES: u32 = 5;

impl Driver {
    pub(super) async fn create_endpoint(&self, create: CreateEndpoint) -> Result<Value, ApiError> {
        let id = &create.ids.endpoint;
        let given = create.interface.mac;
        let made = |endpoint: LocalEndpoint| {
            response::endpoint(Some(endpoint.mac).filter(|_| given.is_none()))
        };
        let network = self.network(&create.ids.network).await?;
        let labels = Labels::new(create.labels()).map_err(|error| ApiError::bad_request(&error))?;
        let addresses = create.interface.addresses();
        self.end_before(id, network.vni, &addresses).await?;
        let _one = self.known.naming(id).lock().await;
        if let Some(endpoint) = self.present(id)? {
            // The engine asks again.
            return Ok(made(endpoint));
        }
        let name = provisional_name(id.short());
        // Before it is made: whatever becomes of the call or the agent, it is found again and ended.
        let kept = KeptEndpoint {
            cluster: self.agent.cluster_id().unwrap_or_default(),
            network: create.ids.network.as_str().to_owned(),
            vni: network.vni,
            name: name.clone(),
            addresses: addresses.clone(),
            restarts: false,
        };
        let kept = self.known.set_endpoint(id, kept).await;
        kept.map_err(|error| ApiError::from_error(Code::Internal, &error))?;
        let attached = self.agent.attach_for_docker(DockerAttachRequest {
            vni: network.vni,
            network: network.name.to_string(),
            name,
            addresses,
            mac: given,
            labels,
            managed: self.scope == Scope::Swarm,
        });
        match attached.await {
            Ok(endpoint) => Ok(made(endpoint)),
            Err(error) => {
                let _forgotten = self.known.forget_endpoint(id).await;
                Err(error)
            }
        }
    }

    /// Ends other endpoints whose addresses the engine gives anew: it was killed, or gave up, and has forgotten them.
    async fn end_before(
        &self,
        id: &DockerId,
        vni: Vni,
        addresses: &[IpAddr],
    ) -> Result<(), ApiError> {
        let others = self.known.endpoints().into_iter();
        let before = others.filter(|(other, known)| {
            let is_given = known.addresses.iter().any(|ip| addresses.contains(ip));
            other != id && known.vni == vni && is_given
        });
        for (id, _) in before {
            tracing::info!(endpoint = %id, "removing an endpoint, because Docker assigned its address to another container");
            self.end(&id).await?;
        }
        Ok(())
    }

    /// An endpoint with its present name.
    async fn endpoint(&self, id: &DockerId) -> Result<Option<LocalEndpoint>, ApiError> {
        let _one = self.known.naming(id).lock().await;
        self.present(id)
    }

    /// The same for who holds [`super::known::Known::naming`].
    fn present(&self, id: &DockerId) -> Result<Option<LocalEndpoint>, ApiError> {
        match self.known.endpoint(id) {
            Some(known) => self.agent.find_local_endpoint(known.vni, &known.name),
            None => Ok(None),
        }
    }

    pub(super) async fn join(self: &Arc<Self>, join: Join) -> Result<Value, ApiError> {
        let id = &join.ids.endpoint;
        let endpoint = self.endpoint(id).await?.ok_or_else(|| unknown(id))?;
        let network = self.network(&join.ids.network).await?;
        let way_out = has_way_out(&network);
        if let [port, ..] = join.published_ports()[..]
            && !way_out
            && !self.leads_out_elsewhere(&join.ids).await
        {
            return Err(ApiError::new(
                Code::Conflict,
                format!(
                    "cannot publish port {port}: network {} does not allow egress",
                    network.name
                ),
                "create the network with `--opt egress`, or also connect the container to a \
                 network that allows egress",
            ));
        }
        let interface = pending_device_name(endpoint.vni, endpoint.mac);
        self.known.left().remove(id);
        let (driver, at) = (self.clone(), join.ids.clone());
        let sandbox = sandbox(&join.sandbox);
        tokio::spawn(async move { driver.started(at, sandbox).await });
        // The engine publishes ports on its own bridge, which it adds only to a container without a gateway.
        let mut gateways = self.agent.egress_gateways(&endpoint)?;
        gateways.retain(|_| join.published_ports().is_empty());
        Ok(response::joined(&interface, way_out, &gateways))
    }

    /// Whether a container that joins a network has another one with a way out. The engine offers the container's ports to one
    /// network after the other, in any order, until one has taken them.
    async fn leads_out_elsewhere(&self, at: &EndpointRef) -> bool {
        let found = async {
            let networks = self.engine.networks().await?;
            let joined = self.engine.network(&at.network).await?;
            let container = joined.container(&at.endpoint);
            let names = match container {
                Some((_, container)) => self.engine.networks_of(&container.name).await?,
                None => BTreeSet::new(),
            };
            Ok::<_, EngineError>((networks, names))
        };
        let (Ok((networks, names)), Ok(clusters)) = (found.await, self.agent.cluster_networks())
        else {
            // Better a port that leads nowhere than a container that does not start.
            return true;
        };
        let mut of_container = networks
            .iter()
            .filter(|network| network.id != at.network && names.contains(&network.name));
        of_container.any(|network| match is_ours(network) {
            true => {
                let mut clusters = clusters.values();
                let cluster = clusters.find(|cluster| cluster.name.as_str() == network.name);
                cluster.is_some_and(has_way_out)
            }
            false => !network.internal,
        })
    }

    /// Follows a container that the engine starts.
    pub(super) async fn started(self: Arc<Self>, at: EndpointRef, sandbox: PathBuf) {
        let begun = Instant::now();
        let named = tokio::spawn({
            let (driver, at) = (self.clone(), at.clone());
            async move { driver.name(&at).await }
        });
        let mut pause = LOOK;
        loop {
            let Ok(Some(endpoint)) = self.endpoint(&at.endpoint).await else {
                // It did not start, and is gone.
                return;
            };
            if self.known.left().contains(&at.endpoint) {
                // The container exited before the agent found its interface.
                return;
            }
            while !DockerHandle::has_left_host_netns(&endpoint) && begun.elapsed() < START {
                sleep(pause).await;
                // Containers that start together take long, and each look takes time from them.
                pause = (pause * 5 / 4).min(LONGEST_LOOK);
            }
            match self.follow_into(&at.endpoint, &sandbox).await {
                Ok(true) => break,
                Ok(false) => {}
                Err(error) => {
                    tracing::debug!(endpoint = %endpoint.name, %error, "cannot inspect the container's network namespace yet");
                }
            }
            if begun.elapsed() > START {
                tracing::warn!(endpoint = %endpoint.name, "timed out waiting for Docker to start the container");
                return;
            }
            sleep(LOOK).await;
        }
        tracing::debug!(endpoint = %at.endpoint, took = ?begun.elapsed(), "container started");
        let _named = named.await;
        self.name_started(&at).await;
    }

    /// Takes over an interface that the engine has moved; `false` if it is not there. It may have got its name meanwhile.
    async fn follow_into(&self, id: &DockerId, sandbox: &Path) -> Result<bool, ApiError> {
        let _one = self.known.naming(id).lock().await;
        // After `Leave`, the interface stays in the container until the engine removes it.
        if self.known.left().contains(id) {
            return Ok(false);
        }
        match self.present(id)? {
            Some(endpoint) => self.agent.adopt_moved_interface(&endpoint, sandbox).await,
            None => Ok(false),
        }
    }

    /// Gives the endpoint the name of its container, which the engine tells while it starts it.
    async fn name(&self, at: &EndpointRef) {
        let Ok(network) = self.engine.network(&at.network).await else {
            return;
        };
        if let Some((_, container)) = network.container(&at.endpoint)
            && !self.rename(&at.endpoint, &container.name).await
        {
            // Another container had the name until somebody renamed it.
            self.follow_names(&network).await;
        }
    }

    /// Gives endpoints of a network the names that their containers have now.
    pub(super) async fn follow_names(&self, network: &EngineNetwork) {
        let known = self.known.endpoints();
        let known = known
            .iter()
            .filter(|(_, known)| known.network == network.id.as_str());
        let mut renamed: Vec<_> = known
            .filter_map(|(id, known)| {
                let (_, container) = network.container(id)?;
                let label = to_dns_label(&container.name);
                (!label.is_empty() && label != known.name).then(|| (id, container.name.clone()))
            })
            .collect();
        // Each name that becomes free may be that of another.
        for _ in 0..renamed.len() {
            let mut left = Vec::new();
            for (id, name) in renamed {
                if !self.rename(id, &name).await {
                    left.push((id, name));
                    continue;
                }
                self.name_services(&EndpointRef {
                    network: network.id.clone(),
                    endpoint: id.clone(),
                })
                .await;
            }
            renamed = left;
        }
    }

    /// Gives an endpoint the name of its container; `false` if another has it.
    async fn rename(&self, id: &DockerId, container: &str) -> bool {
        let _one = self.known.naming(id).lock().await;
        let Some(known) = self.known.endpoint(id) else {
            return true;
        };
        let label = to_dns_label(container);
        if label.is_empty() || known.name == label {
            return true;
        }
        let renamed = self.agent.rename_endpoint(known.vni, &known.name, &label);
        let Ok(name) = renamed.await else {
            return true;
        };
        let is_named = name == label;
        self.keep(id, KeptEndpoint { name, ..known }).await;
        is_named
    }

    async fn keep(&self, id: &DockerId, endpoint: KeptEndpoint) {
        if let Err(error) = self.known.set_endpoint(id, endpoint).await {
            tracing::warn!(%error, "failed to store a Docker endpoint on disk; the record will be lost when the \
                 agent stops");
        }
    }

    /// Gives the endpoint of a container that has just started all names that it has in the engine.
    pub(super) async fn name_started(&self, at: &EndpointRef) {
        for pause in ASK {
            sleep(pause).await;
            if self.known.endpoint(&at.endpoint).is_none() || self.name_services(at).await {
                return;
            }
            tracing::debug!(endpoint = %at.endpoint, "the Docker daemon does not list the container yet");
        }
    }

    /// Gives the endpoint all names that its container has in the engine; `false` if the engine does not know it.
    async fn name_services(&self, at: &EndpointRef) -> bool {
        let Some((container, names)) = self.container(at).await else {
            return false;
        };
        self.rename(&at.endpoint, container.name.trim_start_matches('/'))
            .await;
        let _one = self.known.naming(&at.endpoint).lock().await;
        if let Some(known) = self.known.endpoint(&at.endpoint) {
            let others = names.into_iter().filter(|name| *name != known.name);
            let others: BTreeSet<_> = others.collect();
            let _left = self
                .agent
                .set_endpoint_aliases(known.vni, &known.name, &others);
            let restarts = container.restarts();
            self.keep(&at.endpoint, KeptEndpoint { restarts, ..known })
                .await;
        }
        true
    }

    /// The container of an endpoint, and its names in the network.
    pub(super) async fn container(
        &self,
        at: &EndpointRef,
    ) -> Option<(Container, BTreeSet<String>)> {
        let network = self.engine.network(&at.network).await.ok()?;
        let (id, _) = network.container(&at.endpoint)?;
        let container = self.engine.container(id).await.ok()?;
        let mut networks = container.network_settings.networks.values();
        let network = networks.find(|network| network.endpoint == at.endpoint.as_str())?;
        let names = container.names_in(network);
        Some((container, names))
    }

    /// The engine takes the interface back to the host next.
    pub(super) async fn leave(&self, at: EndpointRef) -> Result<Value, ApiError> {
        let _one = self.known.naming(&at.endpoint).lock().await;
        if let Some(endpoint) = self.present(&at.endpoint)? {
            self.known.left().insert(at.endpoint.clone());
            self.agent
                .release_interface(endpoint.vni, &endpoint.name)
                .await?;
        }
        Ok(json!({}))
    }

    /// The engine need not wait: who gets the address next waits for the end.
    pub(super) fn delete_endpoint(self: &Arc<Self>, at: EndpointRef) -> Value {
        if let Some(known) = self.known.endpoint(&at.endpoint) {
            self.released
                .ends(known.vni, &known.addresses, known.restarts);
        }
        let driver = self.clone();
        tokio::spawn(async move {
            if let Err(error) = driver.end(&at.endpoint).await {
                tracing::error!(endpoint = %at.endpoint, %error, "failed to detach a container that has exited");
            }
        });
        json!({})
    }

    /// Detaches a container, and forgets it. The engine does not ask again, so this tries again by itself.
    pub(super) async fn end(&self, id: &DockerId) -> Result<(), ApiError> {
        let _one = self.known.naming(id).lock().await;
        if let Some(known) = self.known.endpoint(id) {
            self.detach(&known).await?;
        }
        let forgotten = self.known.forget_endpoint(id).await;
        forgotten.map_err(|error| ApiError::from_error(Code::Internal, &error))
    }

    async fn detach(&self, known: &KeptEndpoint) -> Result<(), ApiError> {
        let mut pause = Duration::from_millis(100);
        for tries in 1.. {
            let endpoint = self.agent.find_local_endpoint(known.vni, &known.name)?;
            let addresses = endpoint.iter().flat_map(|endpoint| &endpoint.addresses);
            if !addresses
                .map(|(address, _)| address)
                .eq(known.addresses.iter())
            {
                // After a reboot another container may have the name.
                return Ok(());
            }
            match self
                .agent
                .endpoints
                .detach_if_present(known.vni, &known.name)
                .await
            {
                Ok(()) => break,
                Err(error) if tries == TRIES => return Err(error),
                Err(error) => {
                    tracing::warn!(endpoint = %known.name, %error, "failed to detach a container that has exited");
                }
            }
            sleep(pause).await;
            pause *= 4;
        }
        Ok(())
    }
}

fn unknown(id: &DockerId) -> ApiError {
    ApiError::new(
        Code::NotFound,
        format!("the overlay agent has no record of endpoint {id}"),
        "restart the container",
    )
}

fn has_way_out(network: &ClusterNetwork) -> bool {
    ConnectivityOptions::from_labels(&network.labels).allows_docker_egress(network.encrypted)
}

/// Where a container's namespace is: the engine names it below `/var/run`, which leads to `/run`.
pub fn sandbox(named: &str) -> PathBuf {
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
    fn a_container_s_name_becomes_a_label() {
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
    fn a_namespace_is_where_the_agent_sees_it() {
        assert_eq!(
            sandbox("/var/run/docker/netns/07ab"),
            Path::new("/run/docker/netns/07ab")
        );
        assert_eq!(sandbox("/x/07ab"), Path::new("/x/07ab"));
    }
}
