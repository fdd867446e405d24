//! Identifiers of clusters, nodes, epochs and agent runs.

use std::{cmp::Ordering, fmt, str::FromStr};

use data_encoding::HEXLOWER;
use ed25519_dalek::VerifyingKey;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use sha2::{Digest as _, Sha256};

/// An error from parsing a node id or cluster id.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{text}` is not a valid {kind}: use 32 hexadecimal digits")]
pub struct IdError {
    kind: &'static str,
    text: String,
}

/// Defines a 16-byte identifier type whose text form is 32 lower-case hexadecimal digits.
macro_rules! id {
    ($(#[$doc:meta])* $name:ident, $what:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, Hash)]
        pub struct $name([u8; 16]);

        impl $name {
            pub const fn from_bytes(bytes: [u8; 16]) -> Self {
                Self(bytes)
            }

            pub const fn as_bytes(&self) -> &[u8; 16] {
                &self.0
            }
        }

        /// The order is that of the bytes. Comparing them as integers avoids a call to `memcmp` in
        /// each step of a search.
        impl Ord for $name {
            #[inline]
            fn cmp(&self, other: &Self) -> Ordering {
                u128::from_be_bytes(self.0).cmp(&u128::from_be_bytes(other.0))
            }
        }

        impl PartialOrd for $name {
            #[inline]
            fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
                Some(self.cmp(other))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                HEXLOWER.encode_display(&self.0).fmt(f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }

        impl FromStr for $name {
            type Err = IdError;

            fn from_str(text: &str) -> Result<Self, IdError> {
                HEXLOWER
                    .decode(text.as_bytes())
                    .ok()
                    .and_then(|bytes| bytes.try_into().ok())
                    .map(Self)
                    .ok_or_else(|| IdError {
                        kind: $what,
                        text: text.to_owned(),
                    })
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                if serializer.is_human_readable() {
                    serializer.collect_str(self)
                } else {
                    self.0.serialize(serializer)
                }
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                if deserializer.is_human_readable() {
                    String::deserialize(deserializer)?
                        .parse()
                        .map_err(de::Error::custom)
                } else {
                    <[u8; 16]>::deserialize(deserializer).map(Self)
                }
            }
        }
    };
}

id! {
    /// Identifies a node by the first 16 bytes of the SHA-256 hash of its Ed25519 public key.
    ///
    /// A key can therefore be checked against an id, and a node cannot claim another node's id.
    NodeId,
    "node id"
}

id! {
    /// Identifies a cluster by 16 random bytes, which its first manager generates.
    ClusterId,
    "cluster id"
}

impl NodeId {
    pub fn of(key: &VerifyingKey) -> Self {
        let hash: [u8; 32] = Sha256::digest(key.as_bytes()).into();
        let mut id = [0; 16];
        id.copy_from_slice(&hash[..16]);
        Self(id)
    }
}

/// Identifies an epoch, the period during which the cluster uses one set of secrets.
///
/// The hash distinguishes two epochs that have the same number but different secrets. Managers that
/// were restored from a backup continue with the next incarnation, and nodes then reject older
/// incarnations.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct EpochName {
    /// A number that increases whenever the cluster state is restored.
    pub incarnation: u32,
    /// The sequence number of the epoch, incremented by each key rotation.
    pub number: u32,
    /// The first 8 bytes of a domain-separated SHA-256 hash of the epoch's secrets.
    pub hash: [u8; 8],
}

impl fmt::Display for EpochName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.incarnation {
            0 => write!(f, "{}", self.number),
            1 => write!(f, "{} (restored once)", self.number),
            restored @ ..1000 => write!(f, "{} (restored {restored} times)", self.number),
            // A takeover derives the incarnation from the clock.
            _ => write!(f, "{} (restored)", self.number),
        }
    }
}

impl fmt::Debug for EpochName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hash = HEXLOWER.encode(&self.hash);
        write!(f, "{}.{}-{hash}", self.incarnation, self.number)
    }
}

/// Identifies one run of a node's agent, and increases with every start. An epoch and a generation
/// together identify one of the node's ephemeral keys.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub struct Generation(pub u64);

impl fmt::Display for Generation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_round_trip() {
        let id = NodeId::from_bytes(*b"0123456789abcdef");
        assert_eq!(id.to_string(), "30313233343536373839616263646566");
        assert_eq!(id.to_string().parse(), Ok(id));
        let bytes = postcard::to_vec(&id).expect("encodes");
        assert_eq!(bytes.len(), 16);
        assert_eq!(postcard::from_bytes(&bytes), Ok(id));
    }

    #[test]
    fn ids_are_ordered_like_their_bytes() {
        let ids = [
            b"0000000000000001",
            b"0000000100000000",
            b"1000000000000000",
        ];
        let [first, second, third] = ids.map(|it| NodeId::from_bytes(*it));
        assert!(first < second && second < third);
    }

    #[test]
    fn node_id_parse_error_quotes_the_input() {
        for text in [
            "",
            "30",
            "3031323334353637383961626364656G",
            "é",
            "3031323334353637383961626364656600",
        ] {
            let error = text.parse::<NodeId>().expect_err("invalid id");
            assert!(
                error
                    .to_string()
                    .starts_with(&format!("`{text}` is not a valid node id")),
                "{error}"
            );
        }
    }

    #[test]
    fn epochs_are_ordered_by_incarnation_then_number() {
        let name = |incarnation, number| EpochName {
            incarnation,
            number,
            hash: [9; 8],
        };
        assert!(name(0, 9) < name(1, 1));
        assert!(name(1, 1) < name(1, 2));
    }
}
