//! The resolver inside the containers: names of endpoints and services, and everything else from the
//! host's resolvers.
//!
//! These decide, without I/O:
//!
//! - [`names`]: which names there are, from the endpoints of this node and those that are believed of
//!   others
//! - [`answer`]: from a query's bytes to an answer, or to forward it
//! - [`upstream`]: the resolvers and search domains that a host names
//! - [`rate_limit`]: how fast queries are taken
//!
//! These do: [`sockets`] in a container's network namespace, [`serve`], [`forward`], and [`docker`] in
//! the containers of Docker.
//!
//! A socket keeps its network namespace alive, and with it the endpoint's interface. So the resolver
//! looks once a second whether each namespace is still what its endpoint was attached by, and closes
//! the sockets if it is not; the kernel then ends the namespace as it would have without us.

pub mod docker;
mod exchange;
pub mod forward;
pub mod rate_limit;
pub mod serve;
pub mod sockets;

use std::{
    collections::HashMap,
    fs,
    net::{Ipv4Addr, SocketAddr, SocketAddrV4},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use hickory_proto::rr::Name;
use overlay_core::dataplane::desired::NetnsRef;
pub use overlay_core::dns_names as names;
use overlay_ebpf::abi::Vni;
pub use overlay_protocols::dns::{answer, upstream};
use tokio::{
    sync::Mutex as AsyncMutex,
    task::JoinHandle,
    time::{MissedTickBehavior, interval},
};

use self::{
    docker::DockerDnsServer,
    forward::Forwarder,
    names::DnsNames,
    serve::{DockerDns, Resolver, Shared},
    sockets::SocketsError,
};
use super::config;
use crate::kernel::{
    netns::{self, Netns, NetnsId},
    netns_worker::NetnsWorker,
};

/// Where a container finds the resolver: the address that Docker's has.
pub const ADDRESS: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(127, 0, 0, 11), 53);

/// Between two looks at the namespaces and at /etc/resolv.conf.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Who else serves DNS in a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResolverMode {
    /// Nobody: the resolver has [`ADDRESS`], and asks the resolvers of this host for what is of no network.
    Standalone,
    /// A Docker engine, at [`ADDRESS`]. The resolver answers there before it, and asks it for all that no
    /// endpoint has.
    WithDocker,
}

/// Why a container has no resolver. Its endpoint works without.
#[derive(Debug, thiserror::Error)]
pub enum DnsError {
    #[error(transparent)]
    Netns(#[from] netns::NetnsError),
    /// Its own queries would come back to the agent.
    #[error("{0} is the agent's own network namespace, which keeps using the host's DNS resolver")]
    HostNetns(String),
    #[error("cannot start the DNS resolver in network namespace {netns}: {source}")]
    Sockets { netns: String, source: SocketsError },
}

/// The resolvers of all containers of this node.
#[derive(Debug)]
pub struct Dns {
    shared: Arc<Shared>,
    containers: Arc<AsyncMutex<Containers>>,
    /// The resolvers of the configuration; without, those of [`upstream::RESOLV_CONF`].
    configured: Arc<Mutex<Vec<SocketAddr>>>,
    enabled: bool,
    poll_task: JoinHandle<()>,
}

/// What a host's /etc/resolv.conf says now.
struct ResolvConf(Vec<u8>);

impl ResolvConf {
    /// Without the file libc asks the resolver of this host, as it does if the file names none.
    fn read() -> Self {
        Self(fs::read(upstream::RESOLV_CONF).unwrap_or_default())
    }

    /// Who is to be asked.
    fn resolvers(&self, configured: &Mutex<Vec<SocketAddr>>) -> Vec<SocketAddr> {
        let configured = lock(configured).clone();
        match configured.is_empty() {
            false => configured,
            true => upstream::parse_resolvers(&self.0),
        }
    }

    fn search_domains(&self) -> Vec<Name> {
        let system = rustix::system::uname();
        upstream::search_domains(&self.0, &system.nodename().to_string_lossy())
    }
}

/// An endpoint, of which a node has one with that name in a network.
type EndpointId = (Vni, String);

#[derive(Debug, Default)]
struct Containers {
    resolvers: HashMap<NetnsId, Resolver>,
    /// In the order of attachment.
    attached: Vec<Attachment>,
    /// Opens the sockets to Docker's servers; there since the first of them.
    visitor: Option<NetnsWorker>,
}

#[derive(Debug)]
struct Attachment {
    endpoint: EndpointId,
    /// What the endpoint was attached by.
    netns: NetnsRef,
    id: NetnsId,
}

impl Dns {
    /// Needs a tokio runtime. There are no names before [`Self::update`].
    pub fn start(config: &config::Dns) -> Self {
        Self::with_limits(
            config,
            forward::ForwardLimits::default(),
            serve::DnsLimits::default(),
        )
    }

    pub fn with_limits(
        config: &config::Dns,
        forwarding: forward::ForwardLimits,
        limits: serve::DnsLimits,
    ) -> Self {
        let configured = Arc::new(Mutex::new(configured_resolvers(config)));
        let host = ResolvConf::read();
        let search = match config.endpoints_first {
            true => host.search_domains(),
            false => Vec::new(),
        };
        let shared = Arc::new(Shared {
            names: Mutex::default(),
            search: Mutex::new(search.into()),
            forwarder: Forwarder::new(host.resolvers(&configured), forwarding),
            limits,
        });
        let containers = Arc::<AsyncMutex<Containers>>::default();
        let poll_task = tokio::spawn(poll_host(
            Arc::clone(&containers),
            Arc::clone(&shared),
            Arc::clone(&configured),
            config.endpoints_first,
        ));
        Self {
            shared,
            containers,
            configured,
            enabled: config.enabled,
            poll_task,
        }
    }

    /// Takes over what a reload can change: the resolvers that are asked for the rest.
    pub fn reload(&self, config: &config::Dns) {
        *lock(&self.configured) = configured_resolvers(config);
        self.shared
            .forwarder
            .set_resolvers(ResolvConf::read().resolvers(&self.configured));
    }

    /// From now on these are the names.
    pub fn update(&self, names: DnsNames) {
        *lock(&self.shared.names) = Arc::new(names);
    }

    /// Gives the container of an endpoint the names of the endpoint's network, and a resolver at
    /// [`ADDRESS`] if it has none yet. To attach again changes nothing. Of several endpoints in a container, one
    /// that is [`ResolverMode::WithDocker`] decides.
    pub async fn attach(
        &self,
        netns: &NetnsRef,
        vni: Vni,
        endpoint: &str,
        mode: ResolverMode,
    ) -> Result<(), DnsError> {
        if !self.enabled {
            return Ok(());
        }
        let opened = Netns::open(netns)?;
        let id = opened.id();
        if id == Netns::current()?.id() {
            return Err(DnsError::HostNetns(opened.to_string()));
        }
        let mut containers = self.containers.lock().await;
        let key = (vni, endpoint.to_owned());
        let has_resolver = containers
            .resolvers
            .get(&id)
            .is_some_and(|resolver| mode == ResolverMode::Standalone || resolver.has_docker_dns());
        let is_attached = containers.attached.iter().any(|attachment| {
            attachment.endpoint == key && attachment.id == id && attachment.netns == *netns
        });
        if has_resolver && is_attached {
            return Ok(());
        }
        containers
            .attached
            .retain(|attachment| attachment.endpoint != key);
        if !has_resolver {
            let error = |source| DnsError::Sockets {
                netns: opened.to_string(),
                source,
            };
            let (std, docker) = match mode {
                ResolverMode::Standalone => {
                    let opening = opened.run(async || sockets::open(ADDRESS));
                    (opening.await?.map_err(error)?, None)
                }
                ResolverMode::WithDocker => {
                    let visitor = containers.visitor()?;
                    let opening = opened.run(async || docker::open());
                    let (std, redirect, netns) = opening.await?.map_err(error)?;
                    let server = DockerDnsServer::new(netns, visitor);
                    (std, Some(DockerDns { redirect, server }))
                }
            };
            let sockets = std.into_async().map_err(error)?;
            let resolver = Resolver::start(sockets, Arc::clone(&self.shared), docker);
            if let Some(replaced) = containers.resolvers.insert(id, resolver) {
                replaced.stop().await;
            }
        }
        containers.attached.push(Attachment {
            endpoint: key,
            netns: netns.clone(),
            id,
        });
        containers.reconcile().await;
        Ok(())
    }

    /// An endpoint has another name from now on.
    pub async fn rename(&self, vni: Vni, from: &str, to: &str) {
        let mut containers = self.containers.lock().await;
        for attachment in &mut containers.attached {
            if (attachment.endpoint.0, attachment.endpoint.1.as_str()) == (vni, from) {
                to.clone_into(&mut attachment.endpoint.1);
            }
        }
    }

    /// Takes the names of the endpoint's network from its container, and the resolver if it was the last.
    /// The sockets are closed when this returns.
    pub async fn detach(&self, vni: Vni, endpoint: &str) {
        let mut containers = self.containers.lock().await;
        containers.attached.retain(|attachment| {
            (attachment.endpoint.0, attachment.endpoint.1.as_str()) != (vni, endpoint)
        });
        containers.reconcile().await;
    }

    /// Containers that have a resolver.
    pub async fn resolver_count(&self) -> usize {
        self.containers.lock().await.resolvers.len()
    }

    /// Closes all sockets.
    pub async fn stop(&self) {
        self.poll_task.abort();
        let mut containers = self.containers.lock().await;
        containers.attached.clear();
        for (_, resolver) in containers.resolvers.drain() {
            resolver.stop().await;
        }
    }
}

impl Drop for Dns {
    fn drop(&mut self) {
        // It holds the containers, and they the sockets.
        self.poll_task.abort();
    }
}

impl Containers {
    fn visitor(&mut self) -> Result<NetnsWorker, netns::NetnsError> {
        if let Some(visitor) = &self.visitor {
            return Ok(visitor.clone());
        }
        let visitor = NetnsWorker::start()?;
        Ok(self.visitor.insert(visitor).clone())
    }

    /// Gives each resolver its networks, and ends those without.
    async fn reconcile(&mut self) {
        let mut scopes: HashMap<NetnsId, Vec<Vni>> = HashMap::new();
        for Attachment { endpoint, id, .. } in &self.attached {
            let scope = scopes.entry(*id).or_default();
            if !scope.contains(&endpoint.0) {
                scope.push(endpoint.0);
            }
        }
        let unused: Vec<_> = self
            .resolvers
            .keys()
            .filter(|id| !scopes.contains_key(*id))
            .copied()
            .collect();
        for id in unused {
            if let Some(resolver) = self.resolvers.remove(&id) {
                resolver.detach().await;
            }
        }
        for (id, scope) in scopes {
            if let Some(resolver) = self.resolvers.get(&id) {
                resolver.set_scope(scope);
            }
        }
    }
}

/// Ends the resolvers of namespaces that are gone, and follows /etc/resolv.conf.
async fn poll_host(
    containers: Arc<AsyncMutex<Containers>>,
    shared: Arc<Shared>,
    configured: Arc<Mutex<Vec<SocketAddr>>>,
    endpoints_first: bool,
) {
    let mut ticks = interval(POLL_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let mut containers = containers.lock().await;
        let before = containers.attached.len();
        containers
            .attached
            .retain(|attachment| netns::refers_to(&attachment.netns, attachment.id));
        if containers.attached.len() < before {
            tracing::info!(
                endpoints = before - containers.attached.len(),
                "stopped the DNS resolvers of deleted network namespaces"
            );
            containers.reconcile().await;
        }
        drop(containers);
        let host = ResolvConf::read();
        if endpoints_first {
            let search = host.search_domains();
            let mut current = lock(&shared.search);
            if **current != *search {
                *current = search.into();
            }
        }
        let resolvers = host.resolvers(&configured);
        if shared.forwarder.set_resolvers(resolvers.clone()) {
            tracing::info!(?resolvers, "the upstream DNS resolvers changed");
        }
    }
}

fn configured_resolvers(config: &config::Dns) -> Vec<SocketAddr> {
    config
        .upstream
        .iter()
        .map(|upstream| upstream.get())
        .collect()
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Nothing of ours panics while it holds one, and each change is whole.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
