//! The DNS resolver inside containers. It resolves endpoint and service names, and forwards all
//! other queries to the host's resolvers, unless the container is denied all egress.
//!
//! Sans-I/O logic:
//!
//! - [`names`]: the name table, built from local endpoints and validated remote endpoints
//! - [`answer`]: parses a query and decides whether to respond or to forward it
//! - [`upstream`]: parses the host's resolvers and search domains
//! - [`rate_limit`]: limits a container's query rate
//!
//! I/O:
//!
//! - [`sockets`]: opens the sockets in a container's network namespace
//! - [`serve`]: serves queries on those sockets
//! - [`forward`] and [`exchange`]: query upstream servers
//! - [`upstream_failures`]: detects an upstream that has stopped working
//! - [`host`]: forwards the queries of the host's own processes
//! - [`search`]: resolves bare names for the host's own processes
//! - [`own_servers`]: reaches the upstream servers that are requested for one container
//! - [`lookups`]: stores the addresses in responses for network policies
//! - [`docker`]: cooperates with Docker's embedded DNS server
//!
//! An open socket keeps its network namespace alive, including the endpoint's interface. Once a
//! second, the agent therefore checks that each endpoint's namespace reference still points to the
//! same namespace. If not, the agent closes the sockets so that the kernel can destroy the
//! namespace.

pub mod answer;
pub mod docker;
mod exchange;
pub mod forward;
pub mod host;
mod lookups;
mod loop_probe;
mod own_servers;
pub mod rate_limit;
pub mod search;
pub mod serve;
pub mod sockets;
pub mod upstream;
mod upstream_failures;

use std::{
    collections::HashMap,
    fs,
    net::{Ipv4Addr, SocketAddr, SocketAddrV4},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use hickory_proto::rr::Name;
use overlay_dataplane::desired::NetnsRef;
use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_environment::ticks::until_tick;
pub use overlay_node::dns_names as names;
use overlay_primitives::diagnostic::Finding;
use parking_lot::Mutex;
use tokio::{
    sync::Mutex as AsyncMutex,
    task::{JoinHandle, yield_now},
    time::sleep,
};

pub use self::own_servers::RequestedServers;
use overlay_kernel::{
    counters::container_drops::ContainerDrops,
    namespaces::{
        dns_redirect,
        netns::{self, Netns, NetnsId},
        netns_worker::NetnsWorker,
    },
};

use self::{
    docker::DockerDnsServer,
    forward::Forwarder,
    names::DnsNames,
    own_servers::OwnServers,
    serve::{Interception, Resolver, Scope, Shared},
    sockets::SocketsError,
};

/// Address at which containers reach the resolver. Docker's embedded DNS server uses the same one.
pub const ADDRESS: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(127, 0, 0, 11), 53);

/// How often [`poll_host`] runs.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Whether the resolver shares a container with another DNS server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResolverMode {
    /// There is no other DNS server. The resolver binds [`ADDRESS`] and forwards names outside the
    /// overlay to the host's resolvers.
    Standalone,
    /// Docker's DNS server is at [`ADDRESS`]. The resolver intercepts queries to that address, and
    /// forwards those that match no endpoint to Docker's server.
    WithEmbeddedDns,
    /// Docker owns the namespace, and may start its DNS server at any time. The resolver behaves like
    /// [`Self::BesideServer`] until it finds that server, and like [`Self::WithEmbeddedDns`] afterwards.
    DetectEmbeddedDns,
    /// The container's application needs port 53. The resolver intercepts queries to [`ADDRESS`]
    /// instead of binding it, and otherwise behaves like [`Self::Standalone`].
    BesideServer,
}

/// Error from starting a container's resolver. The endpoint still works, without overlay DNS names.
#[derive(Debug, thiserror::Error)]
pub enum DnsError {
    #[error(transparent)]
    Netns(#[from] netns::NetnsError),
    /// The namespace is the agent's own, where forwarded queries would loop back to the agent.
    #[error("{0} is the agent's own network namespace, which keeps using the host's DNS resolver")]
    HostNetns(String),
    #[error("cannot start the DNS resolver in network namespace {netns}: {source}")]
    Sockets { netns: String, source: SocketsError },
}

/// Manages the DNS resolvers of all containers on this node.
#[derive(Debug)]
pub struct Dns {
    drops: ContainerDrops,
    shared: Arc<Shared>,
    containers: Arc<AsyncMutex<Containers>>,
    /// Upstream resolvers from the agent's configuration. If the list is empty, the resolvers in
    /// [`upstream::RESOLV_CONF`] are used.
    configured: Arc<Mutex<Vec<SocketAddr>>>,
    enabled: bool,
    poll_task: JoinHandle<()>,
}

/// Returns the index of a device in the network namespace of the calling thread.
pub fn ifindex(name: &str) -> Option<u32> {
    nix::net::if_::if_nametoindex(name).ok()
}

/// A snapshot of the host's `/etc/resolv.conf`.
struct ResolvConf(Vec<u8>);

impl ResolvConf {
    /// Reads the file. A missing file is treated as empty, as libc does: both mean that the
    /// resolver on localhost is used.
    fn read() -> Self {
        Self(fs::read(upstream::RESOLV_CONF).unwrap_or_default())
    }

    /// Returns the `configured` upstream resolvers, or the file's resolvers if none are configured.
    fn resolvers(&self, configured: &Mutex<Vec<SocketAddr>>) -> Vec<SocketAddr> {
        let configured = configured.lock().clone();
        match configured.is_empty() {
            false => configured,
            true => upstream::parse_resolvers(&self.0, ifindex),
        }
    }

    fn search_domains(&self) -> Vec<Name> {
        let system = rustix::system::uname();
        upstream::search_domains(&self.0, &system.nodename().to_string_lossy())
    }
}

/// Identifies a local endpoint by its network and its name, which is unique in that network on this
/// node.
type EndpointId = (Vni, String);

#[derive(Debug, Default)]
struct Containers {
    resolvers: HashMap<NetnsId, Resolver>,
    /// The attached endpoints, oldest first.
    attached: Vec<Attachment>,
    /// Thread that enters container namespaces to open sockets to Docker's DNS servers. It is
    /// started for the first Docker container.
    netns_worker: Option<NetnsWorker>,
}

#[derive(Debug)]
struct Attachment {
    endpoint: EndpointId,
    mac: Option<MacAddr>,
    /// The namespace reference that was given when the endpoint was attached.
    netns: NetnsRef,
    id: NetnsId,
    servers: Arc<OwnServers>,
}

impl Dns {
    /// Starts the DNS service. Must be called within a tokio runtime. The name table is empty until
    /// [`Self::update`] is called.
    pub fn start(config: &overlay_config::Dns) -> Self {
        Self::with_limits(
            config,
            forward::ForwardLimits::default(),
            serve::DnsLimits::default(),
        )
    }

    pub fn with_limits(
        config: &overlay_config::Dns,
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
            lookups: Default::default(),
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
            drops: ContainerDrops::default(),
            shared,
            containers,
            configured,
            enabled: config.enabled,
            poll_task,
        }
    }

    /// Returns the drop counters of the containers whose queries are redirected.
    pub fn container_drops(&self) -> &ContainerDrops {
        &self.drops
    }

    /// Sets the directory of the data plane, in whose maps the resolvers store their responses.
    pub fn set_pins(&self, pins: PathBuf) {
        self.shared.lookups.set_pins(pins);
    }

    /// Applies a reloaded configuration. Only the upstream resolvers can change at run time.
    pub fn reload(&self, config: &overlay_config::Dns) {
        *self.configured.lock() = configured_resolvers(config);
        self.shared
            .forwarder
            .set_resolvers(ResolvConf::read().resolvers(&self.configured));
    }

    /// Describes each upstream that has stopped responding to the containers' queries.
    pub fn forwarding_failures(&self) -> Vec<Finding> {
        self.shared.forwarder.failures()
    }

    pub fn names(&self) -> Arc<DnsNames> {
        Arc::clone(&self.shared.names.lock())
    }

    /// Replaces the name table that all resolvers use, and returns the previous one.
    pub fn update(&self, names: DnsNames) -> Arc<DnsNames> {
        std::mem::replace(&mut *self.shared.names.lock(), Arc::new(names))
    }

    /// Lets an endpoint's container resolve the names of the endpoint's network, and starts a
    /// resolver at [`ADDRESS`] if the container has none. This call is idempotent.
    ///
    /// If a container has several endpoints, [`ResolverMode::Standalone`] has the lowest precedence.
    /// A namespace in which Docker's DNS server listens gets [`ResolverMode::WithEmbeddedDns`].
    pub async fn attach(
        &self,
        netns: &NetnsRef,
        vni: Vni,
        endpoint: &str,
        mode: ResolverMode,
    ) -> Result<(), DnsError> {
        let servers = RequestedServers::default();
        self.attach_with_servers(netns, vni, endpoint, None, mode, servers)
            .await
    }

    /// Like [`Self::attach`], but also sets the servers to which the container's resolver forwards.
    /// If several endpoints of a container have servers, those of the oldest are used.
    ///
    /// Policies find the endpoint's identity by `mac`. Without it, the identity is unknown.
    pub async fn attach_with_servers(
        &self,
        netns: &NetnsRef,
        vni: Vni,
        endpoint: &str,
        mac: Option<MacAddr>,
        mode: ResolverMode,
        requested: RequestedServers,
    ) -> Result<(), DnsError> {
        if !self.enabled {
            return Ok(());
        }
        let opened = Netns::open(netns)?;
        let id = opened.id();
        if id == Netns::current()?.id() {
            return Err(DnsError::HostNetns(opened.to_string()));
        }
        let mode = match mode {
            ResolverMode::Standalone | ResolverMode::BesideServer
                if docker::has_server(&opened).await =>
            {
                ResolverMode::WithEmbeddedDns
            }
            _ => mode,
        };
        let mut containers = self.containers.lock().await;
        let key = (vni, endpoint.to_owned());
        let has_resolver = containers
            .resolvers
            .get(&id)
            .is_some_and(|resolver| mode == ResolverMode::Standalone || resolver.is_redirected());
        let mut servers = OwnServers {
            requested,
            ..OwnServers::default()
        };
        if !servers.requested.from_container.is_empty() {
            // An open file on the namespace's bind mount would prevent its unmounting.
            let own = opened.run(async || Netns::current()).await??;
            servers.netns = Some((Arc::new(own), containers.netns_worker()?));
        }
        let servers = Arc::new(servers);
        let existing = containers.attached.iter_mut().find(|attachment| {
            attachment.endpoint == key
                && attachment.mac == mac
                && attachment.id == id
                && attachment.netns == *netns
        });
        if let Some(existing) = existing.filter(|_| has_resolver) {
            if !(existing.servers.is_default() && servers.is_default()) {
                existing.servers = servers;
                containers.reconcile().await;
            }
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
            let drops = self.drops.clone();
            let (std, interception) = match mode {
                ResolverMode::Standalone => {
                    let opening = opened.run(async || sockets::open(ADDRESS));
                    (opening.await?.map_err(error)?, None)
                }
                ResolverMode::WithEmbeddedDns | ResolverMode::DetectEmbeddedDns => {
                    let netns_worker = containers.netns_worker()?;
                    let names = Arc::clone(&self.shared.names.lock());
                    let allowed = names.embedded_dns_names(&[(vni, mac)]);
                    let opening = opened.run(async move || docker::open(allowed, &drops));
                    let (std, redirect, netns) = opening.await?.map_err(error)?;
                    let is_known = mode == ResolverMode::WithEmbeddedDns;
                    let server = DockerDnsServer::new(netns, netns_worker, is_known);
                    let docker = Some(server);
                    (std, Some(Interception { redirect, docker }))
                }
                ResolverMode::BesideServer => {
                    let opening = opened.run(async move || docker::open(None, &drops));
                    let (std, redirect, _) = opening.await?.map_err(error)?;
                    (
                        std,
                        Some(Interception {
                            redirect,
                            docker: None,
                        }),
                    )
                }
            };
            let sockets = std.into_async().map_err(error)?;
            let mut scope = Scope::default();
            scope.add(vni, endpoint, mac);
            let resolver = Resolver::start(
                sockets,
                Arc::clone(&self.shared),
                interception,
                Arc::clone(&servers),
                scope,
            );
            if let Some(replaced) = containers.resolvers.insert(id, resolver) {
                replaced.stop().await;
            }
        }
        containers.attached.push(Attachment {
            endpoint: key,
            mac,
            netns: netns.clone(),
            id,
            servers,
        });
        containers.reconcile().await;
        if let Some(resolver) = containers.resolvers.get(&id) {
            resolver.update_docker_filter();
        }
        Ok(())
    }

    /// Records an endpoint's new name, so that [`Self::detach`] finds the endpoint under that name.
    pub async fn rename(&self, vni: Vni, from: &str, to: &str) {
        let mut containers = self.containers.lock().await;
        for attachment in &mut containers.attached {
            if (attachment.endpoint.0, attachment.endpoint.1.as_str()) == (vni, from) {
                to.clone_into(&mut attachment.endpoint.1);
            }
        }
        containers.reconcile().await;
    }

    /// Stops resolving the names of the endpoint's network in its container. If this was the
    /// container's last endpoint, port 53 is free when this call returns.
    pub async fn detach(&self, vni: Vni, endpoint: &str) {
        let mut containers = self.containers.lock().await;
        let position = containers.attached.iter().position(|attachment| {
            (attachment.endpoint.0, attachment.endpoint.1.as_str()) == (vni, endpoint)
        });
        let detached = position.and_then(|position| {
            let Attachment { netns, id, .. } = containers.attached.remove(position);
            Some((netns, id, containers.resolvers.get(&id)?.port_53_inode()?))
        });
        containers.reconcile().await;
        let closed = detached.filter(|(_, id, _)| !containers.resolvers.contains_key(id));
        drop(containers);
        if let Some((netns, _, inode)) = closed {
            sockets::wait_for_release(&netns, inode).await;
        }
    }

    /// Removes the filter that a previous agent left in a Docker container, unless the container has
    /// a resolver for another network.
    pub async fn remove_unused_filter(&self, netns: &Netns) {
        // The lock keeps a resolver from starting before the removal has finished.
        let containers = self.containers.lock().await;
        if !containers.resolvers.contains_key(&netns.id()) {
            remove_filter(netns).await;
        }
    }

    /// Starts a resolver at `address` for the processes on the host. It has no networks until
    /// [`Resolver::set_scope`] is called with [`Scope::of_host`].
    pub fn start_host_resolver(&self, address: SocketAddr) -> Result<Resolver, SocketsError> {
        let sockets = sockets::open(address)?.into_async()?;
        let (shared, scope) = (Arc::clone(&self.shared), Scope::of_host(Vec::new(), None));
        Ok(Resolver::start(
            sockets,
            shared,
            None,
            Arc::default(),
            scope,
        ))
    }

    /// Returns the number of containers that have a resolver.
    pub async fn resolver_count(&self) -> usize {
        self.containers.lock().await.resolvers.len()
    }

    /// Stops all resolvers and closes their sockets.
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
        // The task holds a reference to `containers`, which would keep the sockets open.
        self.poll_task.abort();
    }
}

impl Containers {
    fn netns_worker(&mut self) -> Result<NetnsWorker, netns::NetnsError> {
        if let Some(netns_worker) = &self.netns_worker {
            return Ok(netns_worker.clone());
        }
        let netns_worker = NetnsWorker::start()?;
        Ok(self.netns_worker.insert(netns_worker).clone())
    }

    /// Updates each resolver's networks and servers from the attachments, and stops the resolvers that
    /// have no network left.
    async fn reconcile(&mut self) {
        let mut scopes: HashMap<NetnsId, Scope> = HashMap::new();
        let mut own_servers = HashMap::new();
        for Attachment {
            endpoint,
            mac,
            id,
            servers,
            ..
        } in &self.attached
        {
            if !servers.is_default() {
                own_servers
                    .entry(*id)
                    .or_insert_with(|| Arc::clone(servers));
            }
            let scope = scopes.entry(*id).or_default();
            scope.add(endpoint.0, &endpoint.1, *mac);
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
                resolver.set_servers(own_servers.remove(&id).unwrap_or_default());
            }
        }
    }
}

/// Stops filtering the traffic of Docker's DNS server in a container.
pub async fn remove_filter(netns: &Netns) {
    let _absent = netns
        .run(async || dns_redirect::remove_filter_in_current_netns())
        .await;
}

/// Background task that stops the resolvers of deleted network namespaces, updates the filters
/// of Docker's DNS servers, and applies changes to `/etc/resolv.conf`.
async fn poll_host(
    containers: Arc<AsyncMutex<Containers>>,
    shared: Arc<Shared>,
    configured: Arc<Mutex<Vec<SocketAddr>>>,
    endpoints_first: bool,
) {
    let mut pause = Duration::ZERO;
    loop {
        sleep(pause).await;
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
        for resolver in (containers.resolvers.values()).filter(|it| it.has_docker_filter()) {
            resolver.update_docker_filter();
            // An update blocks this thread while the kernel replaces the rules.
            yield_now().await;
        }
        drop(containers);
        shared.lookups.release();
        let host = ResolvConf::read();
        if endpoints_first {
            let search = host.search_domains();
            let mut current = shared.search.lock();
            if **current != *search {
                *current = search.into();
            }
        }
        let resolvers = host.resolvers(&configured);
        if shared.forwarder.set_resolvers(resolvers.clone()) {
            tracing::info!(?resolvers, "the upstream DNS resolvers changed");
        }
        pause = until_tick(POLL_INTERVAL);
    }
}

fn configured_resolvers(config: &overlay_config::Dns) -> Vec<SocketAddr> {
    config
        .upstream
        .iter()
        .map(|upstream| upstream.get())
        .collect()
}
