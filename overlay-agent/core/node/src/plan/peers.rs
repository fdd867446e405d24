//! Combines the topology's peers with their SAs into the peers of the data plane.

use overlay_dataplane::desired::{Peer, SecurityAssociation};
use overlay_ebpf::abi::PeerIndex;
use overlay_key_rotation::{self as rotation, PeerSas};
use overlay_primitives::shared_map::SharedMap;

use super::topology::{PeerTopology, TopologyPeer};

/// The peers of the data plane, and the inputs from which they were derived.
#[derive(Debug, Default)]
pub(super) struct DesiredPeers {
    topology: SharedMap<PeerIndex, TopologyPeer>,
    sas: SharedMap<PeerIndex, PeerSas>,
    pub peers: SharedMap<PeerIndex, Peer>,
}

impl DesiredPeers {
    /// Updates the peers whose entry in `topology` or `sas` has changed.
    pub fn update(&mut self, topology: &PeerTopology, sas: &SharedMap<PeerIndex, PeerSas>) {
        let topology = topology.peers();
        let changed = self.topology.diff(topology).map(|it| *it.key);
        for index in changed.chain(self.sas.diff(sas).map(|it| *it.key)) {
            let peer = topology.get(&index);
            let peer = peer.and_then(|peer| desired_peer(index, peer, sas.get(&index)));
            self.peers.set(index, peer);
        }
        self.topology = topology.clone();
        self.sas = sas.clone();
    }
}

fn desired_peer(index: PeerIndex, peer: &TopologyPeer, sas: Option<&PeerSas>) -> Option<Peer> {
    let sas = sas.filter(|_| peer.is_encrypted);
    Some(Peer {
        index,
        name: peer.name.to_string(),
        vtep: peer.vtep?,
        udp: peer.udp,
        networks: peer.networks.clone(),
        transmit: sas.and_then(|sas| sas.transmit),
        sas: sas
            .map(|sas| sas.sas.iter().map(desired_sa).collect())
            .unwrap_or_default(),
    })
}

fn desired_sa(sa: &rotation::Sa) -> SecurityAssociation {
    SecurityAssociation {
        direction: sa.direction,
        epoch: sa.epoch,
        slot: sa.slot,
        lane: sa.lane,
        sender_generation: sa.sender_generation.0,
        receiver_generation: sa.receiver_generation.0,
        keying: sa.keying.clone(),
    }
}
