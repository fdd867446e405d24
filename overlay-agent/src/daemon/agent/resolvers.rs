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
        dns::{Dns, ResolverPlace},
        node::Node,
    },
    kernel::{netns, query_redirect},
};

/// The time between two looks at which nodes are reached.
const HEARD: std::time::Duration = std::time::Duration::from_secs(1);

/// The longest time from a change to the next look at the names.
const NAMES: std::time::Duration = std::time::Duration::from_millis(100);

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
    pub(super) fn follow_names(self: &Arc<Self>, running: &Arc<Node>) {
        let (resolvers, running) = (self.clone(), running.clone());
        running.clone().spawn(async move {
            for endpoint in running.endpoints() {
                tell_aliases(&running, &endpoint);
            }
            resolvers.update_names(&running);
            for endpoint in running.endpoints() {
                resolvers.adopt_name(&endpoint).await;
            }
            if resolvers.dns.is_some() {
                resolvers.keep_names(&running).await;
            }
        });
    }

    /// Opens the resolver of an endpoint that is there already.
    pub(super) async fn adopt_name(&self, endpoint: &LocalEndpoint) {
        if let Err(error) = self.give_resolver(endpoint).await {
            tracing::warn!(endpoint = %endpoint.name, %error, "failed to start the DNS resolver for an endpoint");
        }
    }

    /// Whether containers of a network get a resolver.
    pub(super) fn resolves_in(&self, vni: Vni) -> bool {
        let ways = self.current.running().ok().and_then(|running| {
            Some(ConnectivityOptions::from_labels(
                &running.view().networks.get(&vni)?.labels,
            ))
        });
        self.dns.is_some() && !ways.unwrap_or_default().without_dns
    }

    /// Opens the sockets of a container's resolver, in the container's namespace.
    pub(super) async fn give_resolver(&self, endpoint: &LocalEndpoint) -> Result<(), String> {
        let Some(dns) = self.dns.clone().filter(|_| self.resolves_in(endpoint.vni)) else {
            // An earlier agent may have had one there.
            if let (NetnsRef::Path(path), Ok(netns)) =
                (&endpoint.netns, netns::Netns::open(&endpoint.netns))
                && is_of_docker(path)
            {
                let _absent = netns.run(async || query_redirect::believe_here()).await;
            }
            return Ok(());
        };
        let place = match &endpoint.netns {
            // The container has not started: its resolver comes with its interface.
            NetnsRef::Runtime(_) => return Ok(()),
            NetnsRef::Host => return Ok(()),
            NetnsRef::Path(path) if is_of_docker(path) => ResolverPlace::BesideEngine,
            _ => ResolverPlace::Alone,
        };
        let endpoint = endpoint.clone();
        // Network namespaces belong to threads, and a future may move between threads.
        let given = tokio::task::spawn_blocking(move || {
            let attached = dns.attach(&endpoint.netns, endpoint.vni, &endpoint.name, place);
            Handle::current().block_on(attached)
        });
        match given.await {
            Ok(attached) => attached.map_err(|error| error.to_string()),
            Err(error) => Err(error.to_string()),
        }
    }

    async fn keep_names(&self, running: &Node) {
        let mut told = running.outcomes();
        let mut reached = running.reached();
        loop {
            tokio::select! {
                changed = told.changed() => if changed.is_err() { return },
                // The endpoints of a node that is reached no longer are answered last.
                () = tokio::time::sleep(HEARD) => {
                    let now = running.reached();
                    if now == reached {
                        continue;
                    }
                    reached = now;
                }
            }
            let begun = std::time::Instant::now();
            self.update_names(running);
            // One look covers a burst of changes, the more of them the longer it takes.
            tokio::time::sleep(NAMES.min(begun.elapsed() * 20)).await;
        }
    }

    pub(super) fn update_names(&self, running: &Node) {
        if let Some(dns) = &self.dns {
            dns.update(running.names());
        }
    }

    /// Closes the resolvers of all containers.
    pub(super) async fn drop_names(&self) {
        let (Some(dns), Ok(running)) = (&self.dns, self.current.running()) else {
            return;
        };
        for endpoint in running.endpoints() {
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

pub(super) fn tell_aliases(running: &Node, endpoint: &LocalEndpoint) {
    if !endpoint.exposed.aliases.is_empty() {
        running.set_aliases(endpoint.vni, &endpoint.name, &endpoint.exposed.aliases);
    }
}

/// Whether a Docker engine made the namespace, and serves DNS in it.
fn is_of_docker(netns: &Path) -> bool {
    ["/run/docker/netns", "/var/run/docker/netns"]
        .iter()
        .any(|directory| netns.starts_with(directory))
}
