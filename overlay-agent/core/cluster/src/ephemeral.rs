//! Ephemeral X25519 keys, from which each pair of nodes derives its IPsec keys.
//!
//! A node generates a new key for every epoch and for every start of its agent.

use std::fmt;

use data_encoding::HEXLOWER;
use rand::CryptoRng;
use serde::{Deserialize, Serialize};
use x25519_dalek::StaticSecret;

use crate::id::{EpochName, Generation};

/// An X25519 public key: the 32-byte u-coordinate in little-endian order (RFC 7748 section 5).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PublicKey([u8; Self::LEN]);

impl PublicKey {
    pub const LEN: usize = 32;

    pub const fn from_bytes(bytes: [u8; Self::LEN]) -> Self {
        Self(bytes)
    }

    pub const fn as_bytes(&self) -> &[u8; Self::LEN] {
        &self.0
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        HEXLOWER.encode_display(&self.0).fmt(f)
    }
}

impl fmt::Debug for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// An X25519 key pair.
///
/// The private key cannot be serialized and exists only until this value is dropped. After that,
/// this node cannot derive the IPsec keys that were based on it again.
pub struct EphemeralKey {
    pub(crate) secret: StaticSecret,
    public: PublicKey,
}

impl EphemeralKey {
    pub fn random(rng: &mut impl CryptoRng) -> Self {
        Self::from_secret(StaticSecret::random_from_rng(rng))
    }

    fn from_secret(secret: StaticSecret) -> Self {
        let public = PublicKey(x25519_dalek::PublicKey::from(&secret).to_bytes());
        Self { secret, public }
    }

    #[cfg(test)]
    pub(crate) fn from_bytes(bytes: [u8; 32]) -> Self {
        Self::from_secret(StaticSecret::from(bytes))
    }

    pub const fn public(&self) -> PublicKey {
        self.public
    }
}

impl fmt::Debug for EphemeralKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "EphemeralKey({})", self.public)
    }
}

/// The body of the signed gossip record in which a node announces its ephemeral public key. The
/// enclosing record identifies the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct EphemeralRecord {
    pub epoch: EpochName,
    pub generation: Generation,
    pub public: PublicKey,
    /// The number of SA lanes (parallel IPsec SAs) that the node requests with each peer, 1 to 16.
    /// A pair of nodes uses the larger of their two requests.
    pub lanes: u8,
}

#[cfg(test)]
mod tests {
    use rand::{SeedableRng as _, rngs::StdRng};

    use super::*;

    #[test]
    fn random_ephemeral_keys_differ() {
        let mut rng = StdRng::seed_from_u64(1);
        assert_ne!(
            EphemeralKey::random(&mut rng).public(),
            EphemeralKey::random(&mut rng).public()
        );
    }

    #[test]
    fn ephemeral_key_debug_output_shows_only_the_public_key() {
        let key = EphemeralKey::from_bytes([0xab; 32]);
        let printed = format!("{key:?}");
        assert_eq!(printed, format!("EphemeralKey({})", key.public()));
        assert!(!printed.contains("abab"));
    }
}
