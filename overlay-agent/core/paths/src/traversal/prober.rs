//! Numbers and authenticates this node's route probes, and queues them for sending.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

use ed25519_dalek::SigningKey;
use overlay_cluster::id::{ClusterId, Generation, NodeId};
use overlay_primitives::secret::Secret;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use sha2::{Digest as _, Sha256};

use super::{
    Members,
    message::{PairStatus, ProbeKind, RouteProbe, pair_key},
};

/// A route probe to send.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutgoingProbe {
    /// The source address, which must be the same as that of the ESP packets.
    pub from: IpAddr,
    pub to: SocketAddr,
    /// Whether to send the probe from a temporary port, and to wait there for the reply.
    pub from_temporary_port: bool,
    /// The IPv4 TTL or IPv6 hop limit, if it differs from the default.
    pub hop_limit: Option<u8>,
    pub bytes: Vec<u8>,
}

/// The keys and counters of the route probes, both direct and relayed.
pub(super) struct Prober {
    cluster: ClusterId,
    key: SigningKey,
    /// The sequence of this node's latest probe.
    sequence: (u64, u64),
    rng: StdRng,
    pair_keys: BTreeMap<NodeId, Box<Secret>>,
    pub outbox: Vec<OutgoingProbe>,
}

impl Prober {
    pub fn new(
        cluster: ClusterId,
        key: SigningKey,
        generation: Generation,
        seed: [u8; 32],
    ) -> Self {
        let seed = Sha256::new_with_prefix(b"route probe nonces").chain_update(seed);
        Self {
            cluster,
            key,
            sequence: (generation.0, 0),
            rng: StdRng::from_seed(seed.finalize().into()),
            pair_keys: BTreeMap::new(),
            outbox: Vec::new(),
        }
    }

    pub fn raise_generation(&mut self, generation: Generation) {
        self.sequence.0 = self.sequence.0.max(generation.0);
    }

    pub fn remove_member(&mut self, node: NodeId) {
        self.pair_keys.remove(&node);
    }

    pub fn next_nonce(&mut self) -> [u8; 12] {
        self.rng.random()
    }

    /// Returns `None` if `node` is not a peer, or if this host has no address in the family of `to`.
    pub fn seal(
        &mut self,
        node: NodeId,
        to: SocketAddr,
        kind: ProbeKind,
        nonce: [u8; 12],
        status: PairStatus,
        members: &Members,
    ) -> Option<OutgoingProbe> {
        let from = members.source_for(to)?;
        self.sequence.1 += 1;
        let probe = RouteProbe {
            sender: members.local,
            sequence: self.sequence,
            nonce,
            sent_to: to,
            kind,
            status,
        };
        Some(OutgoingProbe {
            from,
            to,
            from_temporary_port: kind == ProbeKind::UnsolicitedRequest,
            hop_limit: None,
            bytes: probe.seal(self.pair_key(node, members)?),
        })
    }

    /// Returns `None` unless a peer has sealed `bytes` for this node.
    pub fn open(&mut self, bytes: &[u8], members: &Members) -> Option<RouteProbe> {
        RouteProbe::open(bytes, |node| self.pair_key(node, members))
    }

    fn pair_key(&mut self, node: NodeId, members: &Members) -> Option<&Secret> {
        let peer = members.peer(&node)?;
        let derive = || Box::new(pair_key(self.cluster, &self.key, peer.key.verifying_key()));
        Some(self.pair_keys.entry(node).or_insert_with(derive))
    }
}
