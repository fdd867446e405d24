//! Runs a DNS resolver in each container, and keeps its names up to date.

use std::{path::Path, sync::Arc};

use overlay_core::{
    dataplane::desired::{LocalEndpoint, NetnsRef},
    network::connectivity::ConnectivityOptions,
};
use overlay_ebpf::abi::Vni;
use tokio::runtime::Handle;

use super::current_node::CurrentNode;
use crate::{
    daemon::{
        config::Config,
        dns::{Dns, ResolverMode},
        node::NodeRuntime,
    },
    kernel::{dns_redirect, netns},
};

/// Log target. Users filter on this name, so it does not follow the module path.
const LOG: &str = "overlay_agent::daemon::agent::endpoints";

/// The time between two looks at which nodes are reached.
const REACHABILITY_POLL_INTERVAL: std::time::Duration = std::time::Duration::from_secs(1);

/// The longest time from a change to the next look at the names.
const MAX_DNS_UPDATE_DELAY: std::time::Duration = std::time::Duration::from_millis(100);

/// The DNS resolvers of this host's endpoints.
pub struct Resolvers {
    current: Arc<CurrentNode>,
    /// `None` if DNS is disabled in the configuration.
    dns: Option<Arc<Dns>>,
}

impl Resolvers {
    pub(super) fn new(current: Arc<CurrentNode>, dns: Option<Arc<Dns>>) -> Self {
        Self { current, dns }
    }

    /// Opens the resolvers for endpoints that an earlier agent attached, and keeps the names equal
    /// to what gossip says.
    pub(super) fn spawn_dns_sync(self: &Arc<Self>, runtime: &Arc<NodeRuntime>) {
        let (resolvers, runtime) = (self.clone(), runtime.clone());
        runtime.clone().spawn(async move {
            for endpoint in runtime.endpoints() {
                publish_aliases(&runtime, &endpoint);
            }
            resolvers.update_dns_names(&runtime);
            for endpoint in runtime.endpoints() {
                resolvers.ensure_resolver(&endpoint).await;
            }
            if resolvers.dns.is_some() {
                resolvers.sync_dns_names(&runtime).await;
            }
        });
    }

    /// Opens the resolver of an endpoint that is there already.
    pub(super) async fn ensure_resolver(&self, endpoint: &LocalEndpoint) {
        if let Err(error) = self.start_resolver(endpoint).await {
            tracing::warn!(target: LOG, endpoint = %endpoint.name, %error, "failed to start the DNS resolver for an endpoint");
        }
    }

    /// Whether containers of a network get a resolver.
    pub(super) fn is_dns_enabled(&self, vni: Vni) -> bool {
        let connectivity = self.current.runtime().ok().and_then(|runtime| {
            Some(ConnectivityOptions::from_labels(
                &runtime.view().networks.get(&vni)?.labels,
            ))
        });
        self.dns.is_some() && !connectivity.unwrap_or_default().without_dns
    }

    /// Opens the sockets of a container's resolver, in the container's namespace.
    pub(super) async fn start_resolver(&self, endpoint: &LocalEndpoint) -> Result<(), String> {
        let Some(dns) = self
            .dns
            .clone()
            .filter(|_| self.is_dns_enabled(endpoint.vni))
        else {
            // An earlier agent may have had one there.
            if let (NetnsRef::Path(path), Ok(netns)) =
                (&endpoint.netns, netns::Netns::open(&endpoint.netns))
                && is_docker_netns(path)
            {
                let _absent = netns
                    .run(async || dns_redirect::allow_nxdomain_in_current_netns())
                    .await;
            }
            return Ok(());
        };
        let mode = match &endpoint.netns {
            // The container has not started: its resolver comes with its interface.
            NetnsRef::Runtime(_) => return Ok(()),
            NetnsRef::Host => return Ok(()),
            NetnsRef::Path(path) if is_docker_netns(path) => ResolverMode::WithDocker,
            _ => ResolverMode::Standalone,
        };
        let endpoint = endpoint.clone();
        // Network namespaces belong to threads, and a future may move between threads.
        let result = tokio::task::spawn_blocking(move || {
            let attached = dns.attach(&endpoint.netns, endpoint.vni, &endpoint.name, mode);
            Handle::current().block_on(attached)
        });
        match result.await {
            Ok(attached) => attached.map_err(|error| error.to_string()),
            Err(error) => Err(error.to_string()),
        }
    }

    async fn sync_dns_names(&self, runtime: &NodeRuntime) {
        let mut outcomes = runtime.outcomes();
        let mut reachability = runtime.reachability();
        loop {
            tokio::select! {
                changed = outcomes.changed() => if changed.is_err() { return },
                // The endpoints of a node that is reached no longer are answered last.
                () = tokio::time::sleep(REACHABILITY_POLL_INTERVAL) => {
                    let now = runtime.reachability();
                    if now == reachability {
                        continue;
                    }
                    reachability = now;
                }
            }
            let started = std::time::Instant::now();
            self.update_dns_names(runtime);
            // One look covers a burst of changes, the more of them the longer it takes.
            tokio::time::sleep(MAX_DNS_UPDATE_DELAY.min(started.elapsed() * 20)).await;
        }
    }

    pub(super) fn update_dns_names(&self, runtime: &NodeRuntime) {
        if let Some(dns) = &self.dns {
            dns.update(runtime.dns_names());
        }
    }

    /// Closes the resolvers of all containers.
    pub(super) async fn stop_resolvers(&self) {
        let (Some(dns), Ok(runtime)) = (&self.dns, self.current.runtime()) else {
            return;
        };
        for endpoint in runtime.endpoints() {
            dns.detach(endpoint.vni, &endpoint.name).await;
        }
    }

    /// Closes the resolver of one endpoint.
    pub(super) async fn close(&self, vni: Vni, endpoint: &str) {
        if let Some(dns) = &self.dns {
            dns.detach(vni, endpoint).await;
        }
    }

    /// Moves a resolver to the new name of its endpoint.
    pub(super) async fn rename(&self, vni: Vni, from: &str, to: &str) {
        if let Some(dns) = &self.dns {
            dns.rename(vni, from, to).await;
        }
    }

    pub(super) fn reload(&self, config: &Config) {
        if let Some(dns) = &self.dns {
            dns.reload(&config.dns);
        }
    }

    pub(super) async fn stop(&self) {
        if let Some(dns) = &self.dns {
            dns.stop().await;
        }
    }
}

pub(super) fn publish_aliases(runtime: &NodeRuntime, endpoint: &LocalEndpoint) {
    if !endpoint.exposed.aliases.is_empty() {
        runtime.set_aliases(endpoint.vni, &endpoint.name, &endpoint.exposed.aliases);
    }
}

/// Whether a Docker engine made the namespace, and serves DNS in it.
fn is_docker_netns(netns: &Path) -> bool {
    ["/run/docker/netns", "/var/run/docker/netns"]
        .iter()
        .any(|directory| netns.starts_with(directory))
}
