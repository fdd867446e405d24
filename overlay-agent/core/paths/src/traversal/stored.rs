//! The routes that a node keeps on disk, so that a restarted agent leaves the data plane as it is
//! and can reach its managers.

use std::net::{IpAddr, SocketAddr};

use overlay_cluster::id::NodeId;
use overlay_primitives::shared_map::SharedMap;
use serde::{Deserialize, Serialize};

use super::{HostPort, PeerRoute, RelayedRoute, RouteReason};

/// Maximum number of stored addresses and names through which a node has joined.
const MAX_JOIN_HOSTS: usize = 16;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StoredRoutes {
    /// The routes that differ from [`PeerRoute::direct`].
    pub routes: SharedMap<NodeId, PeerRoute>,
    /// The peers that this node reaches through a relay. `routes` describes their direct paths.
    #[serde(skip_serializing_if = "SharedMap::is_empty")]
    pub relayed: SharedMap<NodeId, RelayedRoute>,
    /// The IP address at which each peer has seen this node, if it is not this host's own.
    pub observed: SharedMap<NodeId, IpAddr>,
    /// The only join address that release 0.5 stored. It moves to `join_hosts`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub join_address: Option<SocketAddr>,
    /// The names and addresses through which this node has joined, the most recent first.
    pub join_hosts: Vec<HostPort>,
    /// The names and addresses that each peer has announced or responded at.
    pub known: SharedMap<NodeId, Vec<HostPort>>,
    /// The further addresses of each manager that answers no route probes.
    pub alternatives: SharedMap<NodeId, Vec<SocketAddr>>,
    /// Whether any node announces addresses in gossip. A restarted agent learns this again.
    #[serde(skip)]
    pub has_address_rows: bool,
}

/// Implements [`StoredRoutes::spans_sites`].
pub(super) fn spans_sites(has_address_rows: bool, routes: &SharedMap<NodeId, PeerRoute>) -> bool {
    has_address_rows
        || routes.values().any(|route| {
            matches!(
                route.reason,
                RouteReason::Nat | RouteReason::NoPath | RouteReason::PrivateAddress
            )
        })
}

/// Returns `new` and then `old`, without duplicates and within the limit.
pub(super) fn merge_join_hosts(new: &[HostPort], old: &[HostPort]) -> Vec<HostPort> {
    let mut all = Vec::new();
    for host in new.iter().chain(old) {
        if all.len() < MAX_JOIN_HOSTS && !all.contains(host) {
            all.push(host.clone());
        }
    }
    all
}

impl StoredRoutes {
    /// Whether the cluster spans sites. An IP address then identifies no host, and a path can cross
    /// the internet.
    ///
    /// Either an announced address or a route is sufficient evidence. Kubernetes admission depends
    /// on the result, which must be true after a restart and if a node behind NAT announces nothing.
    pub fn spans_sites(&self) -> bool {
        spans_sites(self.has_address_rows, &self.routes)
    }

    /// Whether the route to any peer crosses NAT.
    pub fn crosses_nat(&self) -> bool {
        (self.routes.values()).any(|it| it.translated_address().is_some())
    }

    /// Records the addresses through which this node has just joined.
    pub fn add_join_hosts(&mut self, hosts: &[HostPort]) {
        self.join_hosts = merge_join_hosts(hosts, &self.all_join_hosts());
        self.join_address = None;
    }

    pub(super) fn all_join_hosts(&self) -> Vec<HostPort> {
        let older = self.join_address.map(HostPort::from);
        merge_join_hosts(&self.join_hosts, older.as_slice())
    }

    /// Returns the addresses at which to try a TCP connection to `node`, whose address in the
    /// member list is `listed`. There is always at least one.
    pub fn tcp_addresses(
        &self,
        node: &NodeId,
        listed: SocketAddr,
        is_manager: bool,
    ) -> Vec<SocketAddr> {
        let route = self.routes.get(node);
        let mut addresses = vec![match route.and_then(PeerRoute::translated_address) {
            // The route can use a port that NAT has allocated only for UDP.
            Some(public) => SocketAddr::new(public.ip(), listed.port()),
            None => listed,
        }];
        let found = route.and_then(|route| route.address);
        let mut others = Vec::from_iter(found);
        if is_manager {
            others.extend(self.alternatives.get(node).into_iter().flatten());
            let join_hosts = self.all_join_hosts();
            // The node connects to its managers before its first probe.
            if found.is_none() && !self.alternatives.contains_key(node) {
                others.extend(join_hosts.iter().filter_map(HostPort::address));
            }
            // The router may forward only the port through which this node has joined.
            if let Some(public) = route.and_then(PeerRoute::translated_address) {
                let ports = join_hosts.iter().map(HostPort::port).filter(|it| *it != 0);
                others.extend(ports.map(|port| SocketAddr::new(public.ip(), port)));
            }
        }
        for address in others {
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        addresses
    }
}
