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

/// An error from decoding an [`EphemeralRecord`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EphemeralRecordError {
    /// This release does not support the format version in the first byte.
    #[error("the ephemeral key record has format version {0}, but this release supports version \
         {version}; upgrade the older node", version = EphemeralRecord::VERSION)]
    Version(u8),
    /// The input is empty or is not valid postcard.
    #[error("the ephemeral key record is malformed: {0}")]
    Malformed(#[from] postcard::Error),
    /// The given number of unexpected bytes follows the record.
    #[error("the ephemeral key record has {0} unexpected bytes at its end")]
    Trailing(usize),
    /// The number of SA lanes is outside the range 1 to 16.
    #[error("the ephemeral key record requests {0} lanes, but the allowed range is 1 to 16")]
    Lanes(u8),
}

impl EphemeralRecord {
    pub const VERSION: u8 = 1;

    /// Encodes the record as a version byte followed by postcard.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = vec![Self::VERSION];
        bytes.extend(postcard::to_stdvec(self).expect("fixed fields encode"));
        bytes
    }

    pub fn from_bytes(bytes: &[u8]) -> Result<Self, EphemeralRecordError> {
        let (version, body) = bytes
            .split_first()
            .ok_or(postcard::Error::DeserializeUnexpectedEnd)?;
        if *version != Self::VERSION {
            return Err(EphemeralRecordError::Version(*version));
        }
        let (record, rest) = postcard::take_from_bytes::<Self>(body)?;
        if !rest.is_empty() {
            return Err(EphemeralRecordError::Trailing(rest.len()));
        }
        if !(1..=16).contains(&record.lanes) {
            return Err(EphemeralRecordError::Lanes(record.lanes));
        }
        Ok(record)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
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

    proptest! {
        #[test]
        fn ephemeral_key_records_round_trip(
            incarnation: u32, number: u32, hash: [u8; 8], generation: u64, public: [u8; 32], lanes in 1..=16u8,
        ) {
            let record = EphemeralRecord {
                epoch: EpochName { incarnation, number, hash },
                generation: Generation(generation),
                public: PublicKey::from_bytes(public),
                lanes,
            };
            let bytes = record.to_bytes();
            prop_assert_eq!(EphemeralRecord::from_bytes(&bytes), Ok(record));
            for len in 0..bytes.len() {
                prop_assert!(EphemeralRecord::from_bytes(&bytes[..len]).is_err());
            }
        }

        #[test]
        fn ephemeral_key_record_parser_never_panics_on_random_input(bytes: Vec<u8>) {
            let _ = EphemeralRecord::from_bytes(&bytes);
        }
    }

    #[test]
    fn unknown_ephemeral_key_record_version_is_reported() {
        assert_eq!(
            EphemeralRecord::from_bytes(&[9, 0]),
            Err(EphemeralRecordError::Version(9))
        );
    }
}
