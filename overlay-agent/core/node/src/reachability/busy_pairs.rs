//! Provides the routes that the [spreading](overlay_paths::spreading) of busy pairs evaluates.

use overlay_cluster::id::NodeId;
use overlay_ebpf::abi::PeerIndex;
use overlay_paths::traversal::{PeerRoute, TransportPolicy};

use super::Reachability;

impl Reachability<'_> {
    /// Whether this host's `transport` setting leaves the choice to the agent.
    pub fn may_choose_transport(self) -> bool {
        self.routes.traversal.policy() == TransportPolicy::Auto
    }

    /// Returns the member with this index. It may have left the last shared network since its pair was
    /// busy, and must still learn that this node withdraws its request.
    pub fn busy_peer(self, peer: PeerIndex) -> Option<NodeId> {
        let known = self.topology.encrypted_peers().get(&peer);
        (known.map(|it| it.node)).or_else(|| Some(*self.shared.view.member_at(peer)?.0))
    }

    /// Returns the direct route to [`Self::busy_peer`]. A relayed pair has [`PeerRoute::NO_PATH`].
    pub fn busy_route(self, peer: PeerIndex) -> Option<PeerRoute> {
        let node = self.busy_peer(peer)?;
        match self.relayed_routes().contains_key(&node) {
            true => Some(PeerRoute::NO_PATH),
            false => self.routes.traversal.route(&node),
        }
    }
}
