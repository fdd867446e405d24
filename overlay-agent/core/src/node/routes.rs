//! Connects the choice of the peers' addresses to gossip and to the data plane.

use super::NodeMachine;
use crate::{
    cluster::id::NodeId,
    traversal::{PeerRoute, RouteReason, Transport},
};

impl NodeMachine {
    /// Returns how this node reaches `node`, or `None` if `node` is not a member.
    pub fn peer_route(&self, node: &NodeId) -> Option<PeerRoute> {
        Some(PeerRoute {
            address: Some(self.view.peers.get(node)?.contact.control),
            transport: Transport::Esp,
            reason: RouteReason::Direct,
            spreads_lanes: false,
        })
    }
}
