//! The inputs that concern only the routes to the other members.

use std::net::{IpAddr, SocketAddr};

use overlay_ebpf::abi::PeerIndex;
use overlay_paths::{probe::EspEvent, traversal::HostPort};
use overlay_primitives::time::Instant;

use super::{PeerRoutes, reconnect};
use crate::{NodeAction, plan::PeerTopology, shared::SharedState};

/// An input for [`NodeMachine::update_routes`](crate::NodeMachine::update_routes).
#[derive(Debug, Clone, Copy)]
pub enum RouteInput<'a> {
    /// A route probe that has not crossed a relay.
    Probe {
        from: SocketAddr,
        /// Whether the host has an uplink, but reaches `from` from its VTEP.
        avoids_uplink: bool,
        bytes: &'a [u8],
    },
    /// This host's addresses or routes have changed. The node tests all addresses of all peers, and
    /// replaces its connections to them.
    HostRoutesChanged,
    /// Further names and addresses at which to look for the managers when their paths fail.
    JoinHosts(&'a [HostPort]),
    /// The result of [`NodeAction::LookUp`]. `found` is empty if the lookup has failed.
    Lookup { name: &'a str, found: &'a [IpAddr] },
    /// The results of probes on the encrypted paths.
    EspEvents(&'a [(PeerIndex, EspEvent)]),
}

impl PeerRoutes {
    pub fn handle_input(
        &mut self,
        input: RouteInput<'_>,
        shared: &SharedState,
        topology: &PeerTopology,
        actions: &mut Vec<NodeAction>,
        now: Instant,
    ) {
        let traversal = &mut self.traversal;
        match input {
            RouteInput::Probe {
                from,
                avoids_uplink,
                bytes,
            } => traversal.handle_probe(from, avoids_uplink, bytes, now),
            RouteInput::HostRoutesChanged => {
                traversal.recheck_all(now);
                let peers = shared.view.peers.keys();
                actions.extend(peers.filter_map(|peer| reconnect(shared, *peer)));
            }
            RouteInput::JoinHosts(hosts) => traversal.add_join_hosts(hosts, now),
            RouteInput::Lookup { name, found } => traversal.handle_lookup(name, found, now),
            RouteInput::EspEvents(events) => {
                for (peer, event) in events {
                    if let Some(member) = topology.encrypted_peers().get(peer) {
                        traversal.handle_esp_event(member.node, *event, now);
                    }
                }
            }
        }
    }
}
