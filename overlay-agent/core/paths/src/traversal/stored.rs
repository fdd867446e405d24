//! The routes that a node keeps on disk, so that a restarted agent leaves the data plane as it is
//! and can reach its managers.

use std::net::{IpAddr, SocketAddr};

use overlay_cluster::id::NodeId;
use overlay_primitives::shared_map::SharedMap;
use serde::{Deserialize, Serialize};

use super::PeerRoute;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StoredRoutes {
    /// The routes that differ from [`PeerRoute::direct`].
    pub routes: SharedMap<NodeId, PeerRoute>,
    /// The IP address at which each peer has seen this node, if it is not this host's own.
    pub observed: SharedMap<NodeId, IpAddr>,
    /// The address through which this node joined, if the member list has it for no manager.
    pub join_address: Option<SocketAddr>,
}

impl StoredRoutes {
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
        addresses.extend(found.or(self.join_address.filter(|_| is_manager)));
        addresses.dedup();
        addresses
    }
}
