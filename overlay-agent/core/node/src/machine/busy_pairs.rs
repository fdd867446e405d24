//! Connects the [spreading](overlay_paths::spreading) of busy pairs to the key rotation and to the
//! route search.

use std::collections::BTreeMap;

use overlay_cluster::id::NodeId;
use overlay_ebpf::abi::PeerIndex;
use overlay_paths::traversal::{PeerRoute, SpreadRequest, TransportPolicy};
use overlay_primitives::time::Instant;
use rand::CryptoRng;

use super::NodeMachine;

/// The parts of a [`NodeMachine`] that concern busy pairs.
pub struct BusyPairs<'a>(pub &'a mut NodeMachine);

impl BusyPairs<'_> {
    /// Whether this host's `transport` setting leaves the choice to the agent.
    pub fn may_choose_transport(&self) -> bool {
        self.0.host.transport == TransportPolicy::Auto
    }

    /// Returns the member with this index. It may have left the last shared network since its pair was
    /// busy, and must still learn that this node withdraws its request.
    pub fn node(&self, peer: PeerIndex) -> Option<NodeId> {
        let known = self.0.topology.encrypted_peers().get(&peer);
        (known.map(|it| it.node)).or_else(|| Some(*self.0.shared.view.member_at(peer)?.0))
    }

    /// Returns the direct route to [`Self::node`]. A relayed pair has [`PeerRoute::NO_PATH`].
    pub fn route(&self, peer: PeerIndex) -> Option<PeerRoute> {
        let (node, traversal) = (self.node(peer)?, &self.0.routes.traversal);
        match traversal.relayed_routes().contains_key(&node) {
            true => Some(PeerRoute::NO_PATH),
            false => traversal.route(&node),
        }
    }

    /// Passes this node's requests to the key rotation and to the peers.
    pub fn request(
        &mut self,
        requests: &BTreeMap<PeerIndex, Option<SpreadRequest>>,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) {
        for (peer, request) in requests {
            self.0.keys.rotation.set_busy(*peer, request.is_some(), now);
            if let Some(node) = self.node(*peer) {
                let request = request.unwrap_or_default();
                (self.0.routes.traversal).request_spreading(node, request, now);
            }
        }
        self.0.recompute(now, rng);
    }
}
