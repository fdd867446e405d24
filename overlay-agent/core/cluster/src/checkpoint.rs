//! Checkpoints, with which a node finds out that it has resumed from a snapshot.
//!
//! A snapshot also restores the agent's memory, so only other hosts can know that the node has been
//! further before. The node therefore sends a signed, increasing counter to its *witnesses*. A
//! witness that holds a later checkpoint returns it. The signature rules out false claims.
//!
//! A datagram is `prefix (5) ‖ node (16) ‖ generation (8) ‖ counter (8) ‖ Ed25519 signature (64)`,
//! with big-endian integers. It is not encrypted, because a resumed node may lack the current epoch.

use ed25519_dalek::{Signature, Signer as _, SigningKey, VerifyingKey};

use super::id::{ClusterId, Generation, NodeId};

/// The non-ESP marker of RFC 3948, and a type that follows the one of route probes.
const PREFIX: [u8; 5] = [0, 0, 0, 0, 2];
const SIGNATURE_LABEL: &[u8] = b"overlay checkpoint v1";

/// A node's generation and a counter. The pair increases with every checkpoint.
pub type Position = (Generation, u64);

/// A node's signed statement that it has reached a [`Position`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Checkpoint {
    pub node: NodeId,
    pub position: Position,
    signature: Signature,
}

impl Checkpoint {
    pub fn sign(cluster: ClusterId, key: &SigningKey, position: Position) -> Self {
        let node = NodeId::of(&key.verifying_key());
        Self {
            node,
            position,
            signature: key.sign(&signed_bytes(cluster, node, position)),
        }
    }

    pub fn verify(&self, cluster: ClusterId, key: &VerifyingKey) -> bool {
        let signed = signed_bytes(cluster, self.node, self.position);
        key.verify_strict(&signed, &self.signature).is_ok()
    }

    pub fn encode(&self) -> Vec<u8> {
        let body = body(self.node, self.position);
        [&PREFIX[..], &body, &self.signature.to_bytes()].concat()
    }

    /// Returns `None` for any other kind of datagram. The signature is not verified.
    pub fn decode(datagram: &[u8]) -> Option<Self> {
        let (node, rest) = datagram.strip_prefix(&PREFIX)?.split_first_chunk()?;
        let (generation, rest) = rest.split_first_chunk()?;
        let (counter, signature) = rest.split_first_chunk()?;
        let generation = Generation(u64::from_be_bytes(*generation));
        Some(Self {
            node: NodeId::from_bytes(*node),
            position: (generation, u64::from_be_bytes(*counter)),
            signature: Signature::from_slice(signature).ok()?,
        })
    }
}

fn body(node: NodeId, (generation, counter): Position) -> Vec<u8> {
    let [generation, counter] = [generation.0, counter].map(u64::to_be_bytes);
    [&node.as_bytes()[..], &generation, &counter].concat()
}

fn signed_bytes(cluster: ClusterId, node: NodeId, position: Position) -> Vec<u8> {
    [SIGNATURE_LABEL, cluster.as_bytes(), &body(node, position)].concat()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn checkpoint_verifies_only_unchanged_and_in_its_cluster(
            generation: u64,
            counter: u64,
            bit: usize,
        ) {
            let [cluster, other] = [1, 2].map(|it| ClusterId::from_bytes([it; 16]));
            let key = SigningKey::from_bytes(&[3; 32]);
            let open = |bytes: &[u8], cluster| {
                Checkpoint::decode(bytes).filter(|it| it.verify(cluster, &key.verifying_key()))
            };
            let checkpoint = Checkpoint::sign(cluster, &key, (Generation(generation), counter));
            let mut bytes = checkpoint.encode();
            prop_assert_eq!(open(&bytes, cluster), Some(checkpoint));
            prop_assert_eq!(open(&bytes, other), None);
            let bit = bit % (bytes.len() * 8);
            bytes[bit / 8] ^= 1 << (bit % 8);
            prop_assert_eq!(open(&bytes, cluster), None);
        }
    }
}
