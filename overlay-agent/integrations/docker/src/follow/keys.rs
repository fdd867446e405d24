//! Derives keys from the swarm's manager token, without I/O.
//!
//! Every manager of the swarm can read that token, and the swarm's backup contains it. The derived
//! keys give its holder no new power, because the token already admits a swarm manager.

use data_encoding::HEXLOWER;
use hkdf::Hkdf;
use overlay_api::SecretText;
use overlay_cluster::{
    id::{ClusterId, NodeId},
    identity::seal::{self, KeyId, SealError, SealKind, SealSubject, Sealer},
};
use overlay_primitives::secret::Secret;
use rand::CryptoRng;
use serde::{Deserialize, Serialize};
use sha2::Sha256;
use subtle::ConstantTimeEq as _;
use zeroize::Zeroizing;

const SUBJECT: SealSubject = SealSubject {
    cluster: ClusterId::from_bytes([0; 16]),
    kind: SealKind::Backup,
    number: 0,
};

/// Derives 32 bytes with HKDF-SHA256. No part of `context` may contain a zero byte.
fn derive(input: &[u8], context: &[&str]) -> Secret {
    let parts = context.iter().flat_map(|it| [it.as_bytes(), b"\0"]);
    let mut output = Zeroizing::new([0; Secret::LEN]);
    Hkdf::<Sha256>::new(None, input)
        .expand_multi_info(&Vec::from_iter(parts), output.as_mut_slice())
        .expect("32 bytes are one block");
    Secret::new(*output)
}

/// Returns a short public name for `text`, which must contain a random secret.
pub fn fingerprint(text: &str) -> String {
    let hash = derive(text.as_bytes(), &["overlay swarm fingerprint v1"]);
    HEXLOWER.encode(&hash.expose()[..6])
}

/// The key that all managers of a swarm share.
#[derive(Debug, Clone)]
pub struct SwarmKey(Secret);

impl SwarmKey {
    pub fn new(manager_token: &SecretText) -> Self {
        let token = manager_token.expose().as_bytes();
        Self(derive(token, &["overlay swarm key v1"]))
    }

    pub fn id(&self) -> KeyId {
        KeyId::from_key(&self.record_key())
    }

    /// Returns the secret of the swarm node `node`. It expires with the cluster's `join_token`.
    pub fn node_secret(&self, node: &str, join_token: &str) -> NodeSecret {
        let secret = derive(self.0.expose(), &["node secret", node, join_token]);
        NodeSecret(HEXLOWER.encode(secret.expose()).into())
    }

    pub fn seal(&self, plaintext: &[u8], rng: &mut impl CryptoRng) -> Result<Vec<u8>, SealError> {
        Sealer::new(&self.record_key(), rng).seal(SUBJECT, plaintext, rng)
    }

    pub fn open(&self, sealed: &[u8]) -> Result<Zeroizing<Vec<u8>>, SealError> {
        seal::open(&self.record_key(), SUBJECT, sealed)
    }

    fn record_key(&self) -> Secret {
        derive(self.0.expose(), &["record key"])
    }
}

/// A secret that the swarm delivers to only one of its nodes.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(transparent)]
pub struct NodeSecret(SecretText);

impl NodeSecret {
    /// Returns the public proof that `member` knows this secret. No other member can use it.
    pub fn proof(&self, member: NodeId) -> String {
        let proof = derive(self.0.expose().as_bytes(), &["proof", &member.to_string()]);
        HEXLOWER.encode(proof.expose())
    }

    pub fn verifies(&self, member: NodeId, proof: &str) -> bool {
        self.proof(member).as_bytes().ct_eq(proof.as_bytes()).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(token: &str) -> SwarmKey {
        SwarmKey::new(&token.to_owned().into())
    }

    #[test]
    fn proof_holds_for_one_swarm_node_member_and_token() {
        let [member, other] = [1, 2].map(|it| NodeId::from_bytes([it; 16]));
        let proof = key("a").node_secret("n1", "token").proof(member);
        assert!(key("a").node_secret("n1", "token").verifies(member, &proof));
        assert!(!key("a").node_secret("n1", "token").verifies(other, &proof));
        assert!(!key("a").node_secret("n1", "token").verifies(member, ""));
        for (swarm, node, token) in [
            ("b", "n1", "token"),
            ("a", "n2", "token"),
            ("a", "n1", "new"),
        ] {
            assert!(!key(swarm).node_secret(node, token).verifies(member, &proof));
        }
    }

    #[test]
    fn record_opens_only_with_the_manager_token() {
        let sealed = key("a").seal(b"the CA key", &mut rand::rng()).unwrap();
        assert!(!sealed.windows(6).any(|it| it == b"CA key"));
        assert_eq!(**key("a").open(&sealed).unwrap(), *b"the CA key");
        assert!(key("b").open(&sealed).is_err());
    }
}
