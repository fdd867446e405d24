//! Determines the members from which this node is cut off, and the addresses at which it tries them.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use overlay_cluster::{id::NodeId, member::Availability};
use overlay_paths::traversal::PeerRoute;

use crate::reachability::Reachability;

impl<'a> Reachability<'a> {
    /// Returns the members that gossip does not report as up, including those that this agent has
    /// never heard of, and the peers that have no route. Each comes with the route for its gossip.
    /// [`Self::unreachable_peers`] are omitted, because they have a problem of their own. So are
    /// the members to which this node neither has nor needs a route. A removed node misses no member.
    pub fn absent_members(self) -> BTreeMap<NodeId, PeerRoute> {
        if !self.shared.view.peers.contains_key(&self.shared.view.node) {
            return BTreeMap::new();
        }
        let mut absent: Vec<NodeId> = Vec::new();
        let up = self.shared.gossip.membership().up();
        if up.len() + 1 < self.shared.view.peers.len() {
            let others = self
                .shared
                .view
                .peers
                .keys()
                .filter(|it| **it != self.shared.view.node);
            absent.extend(others.filter(|it| !up.contains(*it)).copied());
        }
        // Gossip through other members keeps a peer without a route up.
        let hidden = BTreeSet::from_iter(self.unreachable_peers());
        for (node, route) in self.routes.traversal.table().routes().iter() {
            if route.address.is_none()
                && !hidden.contains(node)
                && !self.relayed_routes().contains_key(node)
                && !self.shared_path_kinds(node).is_empty()
            {
                absent.push(*node);
            }
        }
        let with_route = |node: NodeId| Some((node, self.routes.traversal.route(&node)?));
        let routes = absent.into_iter().filter_map(with_route);
        routes
            .filter(|(node, route)| route.address.is_some() || self.needs_route(node))
            .collect()
    }

    /// Whether this node and `node` have no IP family in common.
    pub fn is_in_another_family(self, node: &NodeId) -> bool {
        self.routes.traversal.is_in_another_family(node)
    }

    /// Returns the members that share a network with this node, but to which it has no tunnel.
    pub fn peers_without_tunnel(self) -> impl Iterator<Item = NodeId> + 'a {
        let peers = self.topology.peers().values();
        peers.filter(|it| it.vtep.is_none()).map(|it| it.node)
    }

    /// Returns the source addresses of this node's tunnel packets and route probes.
    pub fn tunnel_sources(self) -> Vec<IpAddr> {
        let vteps = self.routes.local_node.vteps.iter().copied();
        vteps.chain(self.routes.uplink).collect()
    }

    /// Two workers need a route to each other only if they share a network.
    fn needs_route(self, node: &NodeId) -> bool {
        self.shared.is_manager(node)
            || self.shared.is_manager(&self.shared.view.node)
            || !self.shared_path_kinds(node).is_empty()
    }

    /// Returns the address to which this node sends gossip for `node`, if it knows one.
    pub fn gossip_address(self, node: &NodeId) -> Option<SocketAddr> {
        self.routes.traversal.route(node)?.address
    }

    /// Whether `node` may be switched off: it is drained, and shares no network with this node.
    pub fn is_out_of_service(self, node: &NodeId) -> bool {
        let member = self.shared.view.peers.get(node);
        member.is_some_and(|it| it.availability == Availability::Drain)
            && self.shared_path_kinds(node).is_empty()
    }
}
