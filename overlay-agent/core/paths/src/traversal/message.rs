//! The route probe: a request or reply with which two nodes test an address.
//!
//! A datagram consists of four zero bytes (the non-ESP marker of RFC 3948), a version byte, the
//! postcard encoding of a [`RouteProbe`], an extension, and an HMAC-SHA256 tag over all preceding
//! bytes. Only the two nodes know the tag's key, so other members cannot forge a probe either.
//!
//! The extension has the fields that earlier releases lack. Its trailing zeros are omitted.
//!
//! | Bytes | Field |
//! |---|---|
//! | 1 | 1 if the sender is dual-stack |
//! | 1 | [`SpreadRequest::wants_udp`] |
//! | 16 | [`SpreadRequest::ports`] |

use std::net::SocketAddr;

use ed25519_dalek::{SigningKey, VerifyingKey};
use hkdf::Hkdf;
use overlay_cluster::id::{ClusterId, NodeId};
use overlay_ebpf::abi::{LANES, LanePorts};
use overlay_primitives::secret::Secret;
use serde::{Deserialize, Serialize};
use sha2::Sha256;
use subtle::ConstantTimeEq as _;
use x25519_dalek::{PublicKey, StaticSecret};
use zeroize::Zeroizing;

use super::SpreadRequest;

const EXTENSION_LEN: usize = 2 + LANES;
const PREFIX: [u8; 5] = [0, 0, 0, 0, 1];
const TAG_LEN: usize = 32;
const KEY_LABEL: &[u8] = b"overlay route probe v1";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteProbe {
    pub sender: NodeId,
    /// The sender's generation and a counter. It increases with every probe, which exposes replays.
    pub sequence: (u64, u64),
    /// A random value in a request, which the reply repeats.
    pub nonce: [u8; 12],
    /// The destination of this datagram before any NAT. It tells the receiver its public address.
    pub sent_to: SocketAddr,
    pub kind: ProbeKind,
    pub status: PairStatus,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProbeKind {
    Request,
    /// A request from a temporary port, which tests whether the receiver accepts unsolicited UDP.
    UnsolicitedRequest,
    Reply {
        /// Whether the request was sent to an address that the replying host has itself.
        is_own_address: bool,
    },
}

/// The sender's view of the pair.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PairStatus {
    /// The sender's configuration forces UDP. [`SpreadRequest::wants_udp`] sets this field too,
    /// because release 0.6 knows no other request for UDP.
    pub forces_udp: bool,
    /// The sender has just found that ESP is blocked.
    pub found_esp_blocked: bool,
    /// The receiver has answered an unsolicited request.
    pub receiver_is_open: bool,
    /// The sender has both IP families, and moves its tunnels to the one that works.
    #[serde(skip)]
    pub is_dual_stack: bool,
    #[serde(skip)]
    pub spread: SpreadRequest,
}

impl PairStatus {
    fn write_extension(&self, bytes: &mut Vec<u8>) {
        let flags = [self.is_dual_stack, self.spread.wants_udp].map(u8::from);
        let extension = [&flags[..], &self.spread.ports.changes].concat();
        let last = extension.iter().rposition(|byte| *byte != 0);
        bytes.extend(&extension[..last.map_or(0, |at| at + 1)]);
    }

    fn read_extension(&mut self, bytes: &[u8]) {
        let extension: [u8; EXTENSION_LEN] =
            std::array::from_fn(|at| bytes.get(at).copied().unwrap_or(0));
        let [is_dual_stack, wants_udp, changes @ ..] = extension;
        self.is_dual_stack = is_dual_stack == 1;
        self.spread = SpreadRequest {
            wants_udp: wants_udp == 1,
            ports: LanePorts { changes },
        };
    }
}

/// Whether `datagram` has the form of a route probe instead of gossip.
pub fn is_route_probe(datagram: &[u8]) -> bool {
    datagram.starts_with(&PREFIX)
}

/// Derives the key of a pair of nodes from their identity keys, with X25519 on the equivalent
/// Montgomery curve (RFC 7748 section 4.1). Both nodes get the same key.
pub fn pair_key(cluster: ClusterId, own: &SigningKey, peer: &VerifyingKey) -> Secret {
    let scalar = StaticSecret::from(*Zeroizing::new(own.to_scalar_bytes()));
    let shared = scalar.diffie_hellman(&PublicKey::from(peer.to_montgomery().to_bytes()));
    let mut key = Zeroizing::new([0; Secret::LEN]);
    Hkdf::<Sha256>::new(Some(cluster.as_bytes()), shared.as_bytes())
        .expand(KEY_LABEL, &mut *key)
        .expect("one block is no longer than 255 blocks");
    Secret::new(*key)
}

/// HKDF-Extract is HMAC with the salt as its key (RFC 5869 section 2.2).
fn tag(key: &Secret, bytes: &[u8]) -> [u8; TAG_LEN] {
    Hkdf::<Sha256>::extract(Some(key.expose()), bytes).0.into()
}

impl RouteProbe {
    pub fn seal(&self, key: &Secret) -> Vec<u8> {
        let mut bytes = PREFIX.to_vec();
        postcard::to_extend(self, &mut bytes).expect("a vector can grow");
        self.status.write_extension(&mut bytes);
        bytes.extend(tag(key, &bytes));
        bytes
    }

    /// Parses and authenticates a datagram. `key_of` returns the key that this node shares with a
    /// member. Bytes that a later release appends to the probe are ignored.
    pub fn open<'a>(
        datagram: &[u8],
        key_of: impl FnOnce(NodeId) -> Option<&'a Secret>,
    ) -> Option<Self> {
        let (signed, found) = datagram.split_last_chunk::<TAG_LEN>()?;
        let (mut probe, rest) =
            postcard::take_from_bytes::<Self>(signed.strip_prefix(&PREFIX)?).ok()?;
        probe.status.read_extension(rest);
        let expected = tag(key_of(probe.sender)?, signed);
        bool::from(expected.ct_eq(found)).then_some(probe)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn key(own: u8, peer: u8) -> Secret {
        let [own, peer] = [own, peer].map(|it| SigningKey::from_bytes(&[it; 32]));
        pair_key(ClusterId::from_bytes([1; 16]), &own, &peer.verifying_key())
    }

    #[test]
    fn only_the_two_nodes_of_a_pair_derive_its_key() {
        assert_eq!(key(1, 2), key(2, 1));
        assert_ne!(key(1, 2), key(3, 2));
    }

    proptest! {
        #[test]
        fn probe_opens_only_if_no_bit_has_changed(
            nonce: [u8; 12],
            sequence: (u64, u64),
            address: (std::net::IpAddr, u16),
            is_dual_stack: bool,
            wants_udp: bool,
            changes in proptest::array::uniform16(prop_oneof![3 => Just(0), 1 => any::<u8>()]),
            bit: usize,
        ) {
            let probe = RouteProbe {
                sender: NodeId::from_bytes([2; 16]),
                sequence,
                nonce,
                sent_to: address.into(),
                kind: ProbeKind::Request,
                status: PairStatus {
                    is_dual_stack,
                    spread: SpreadRequest { wants_udp, ports: LanePorts { changes } },
                    ..PairStatus::default()
                },
            };
            let key = Secret::new([3; 32]);
            let mut bytes = probe.seal(&key);
            prop_assert!(is_route_probe(&bytes));
            prop_assert_eq!(RouteProbe::open(&bytes, |_| Some(&key)), Some(probe));
            let bit = bit % (bytes.len() * 8);
            bytes[bit / 8] ^= 1 << (bit % 8);
            prop_assert_eq!(RouteProbe::open(&bytes, |_| Some(&key)), None);
        }
    }
}
