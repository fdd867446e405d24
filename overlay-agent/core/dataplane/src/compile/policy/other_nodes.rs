//! Lets an `ipBlock` with the underlay address of another node admit that node's own processes.
//!
//! The processes of a node reach an endpoint from the address of the node's gateway. The gateway
//! address therefore gets the blocks of the underlay address, for ingress rules only.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    net::IpAddr,
};

use overlay_ebpf::abi::{GATEWAY_MAC, PeerIndex};
use overlay_primitives::shared_map::{SharedMap, SharedSet};

use crate::{
    desired::{DataPlane, Peer, RemoteEndpoint},
    routing::service_table::NetworkAddress,
};

#[derive(Debug, Default)]
pub struct OtherNodes {
    /// Whether the other fields are kept up to date, which starts with the first block.
    is_indexed: bool,
    remote_endpoints: SharedSet<RemoteEndpoint>,
    peers: SharedMap<PeerIndex, Peer>,
    /// The node that has each gateway address.
    gateways: BTreeMap<NetworkAddress, PeerIndex>,
}

impl OtherNodes {
    /// Appends the gateway addresses whose blocks may have changed to `changed`.
    pub fn update(
        &mut self,
        desired: &DataPlane,
        have_blocks_changed: bool,
        changed: &mut Vec<NetworkAddress>,
    ) {
        self.is_indexed |= have_blocks_changed;
        if !self.is_indexed {
            return;
        }
        let previous = mem::replace(&mut self.remote_endpoints, desired.remote_endpoints.clone());
        let differences = previous.diff(&desired.remote_endpoints);
        let mut differences =
            Vec::from_iter(differences.filter(|(it, _)| it.mac.0.starts_with(&GATEWAY_MAC)));
        // All removals come first, because an address can move to another gateway.
        differences.sort_by_key(|(_, is_added)| *is_added);
        for (gateway, is_added) in differences {
            for &ip in &gateway.addresses {
                match is_added {
                    true => self.gateways.insert((gateway.vni, ip), gateway.peer),
                    false => self.gateways.remove(&(gateway.vni, ip)),
                };
                changed.push((gateway.vni, ip));
            }
        }

        let previous = mem::replace(&mut self.peers, desired.peers.clone());
        let address = |peer: Option<&Peer>| peer.map(underlay_address);
        let moved = (previous.diff(&desired.peers)).filter(|it| address(it.old) != address(it.new));
        let moved = BTreeSet::from_iter(moved.map(|it| *it.key));
        if have_blocks_changed || !moved.is_empty() {
            let affected =
                (self.gateways.iter()).filter(|it| have_blocks_changed || moved.contains(it.1));
            changed.extend(affected.map(|it| *it.0));
        }
    }

    /// Returns the underlay address of the node whose gateway has `address`.
    pub fn node_behind(&self, address: NetworkAddress) -> Option<IpAddr> {
        self.peers
            .get(self.gateways.get(&address)?)
            .map(underlay_address)
    }
}

/// Returns the peer's address on the wire. The VTEP of a peer behind NAT is only a stand-in.
fn underlay_address(peer: &Peer) -> IpAddr {
    let direct = peer.udp.filter(|it| it.relay.is_none());
    direct.map_or(peer.vtep, |it| it.address.ip())
}
