//! The progress report ("digest") that each node sends to the managers about an epoch: how many of
//! its peers are ready, and why the others are not.

use std::{collections::BTreeMap, fmt};

use overlay_ebpf::abi::{Epoch, PeerIndex};
use serde::{Deserialize, Serialize};

use super::epochs::Epochs;
use crate::{
    Malformed,
    id::{EpochName, Generation},
};

/// The reason why this node's SAs with a peer are not ready in an epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum LagReason {
    /// The peer has not published an ephemeral key for the epoch. Its agent is down or has not
    /// learned of the epoch.
    NoKey,
    /// The peer's ephemeral public key is a point of small order, and is therefore unusable.
    BrokenKey,
    /// This node's kernel has not installed the SAs yet.
    NotInstalled,
    /// The peer has not acknowledged that it has installed its inbound SAs.
    NotAcknowledged,
}

impl fmt::Display for LagReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoKey => "has published no key for the epoch",
            Self::BrokenKey => "has published an invalid key",
            Self::NotInstalled => "has SAs that are not installed in the kernel yet",
            Self::NotAcknowledged => {
                "has not acknowledged that it can receive with the keys of the epoch"
            }
        })
    }
}

/// A node's report to the managers on its readiness for an epoch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RotationDigest {
    pub generation: Generation,
    /// A counter that increases with every digest within one generation.
    pub sequence: u64,
    /// The epoch that the report covers: the staged epoch if there is one, and otherwise the active
    /// epoch.
    pub epoch: EpochName,
    /// Whether the node has the secrets of the epoch.
    pub has_secrets: bool,
    /// The number of peers that share an encrypted network with the node.
    pub peers: u32,
    /// The number of peers whose SAs are ready in both directions.
    pub ready: u32,
    /// The peers that are not ready, sorted by index. Empty if there are more than
    /// [`Self::MAX_LAGGARDS`].
    pub laggards: Vec<(PeerIndex, LagReason)>,
    /// The oldest epoch for which the node still has an SA in its kernel, except for overdue SAs.
    pub oldest: Option<Epoch>,
    /// The newest epoch in which an SA is approaching its packet or byte limit, if any.
    pub exhausted: Option<Epoch>,
}

/// Returns whether any node reports that an SA of the current epoch is approaching its byte limit.
pub fn is_exhausted(epochs: &Epochs, digests: &BTreeMap<PeerIndex, RotationDigest>) -> bool {
    let current = epochs.current().number;
    let exhausted =
        |digest: &RotationDigest| digest.exhausted.is_some_and(|epoch| epoch.get() == current);
    digests.values().any(exhausted)
}

/// An error from decoding a [`RotationDigest`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DigestError {
    /// This release does not support the format version in the first byte.
    #[error("the key rotation report has format version {0}, but this release supports version \
         {version}; upgrade the older node", version = RotationDigest::VERSION)]
    Version(u8),
    /// The input is empty or is not valid postcard.
    #[error("the key rotation report is malformed: {0}")]
    Malformed(#[from] Malformed),
    /// The given number of unexpected bytes follows the digest.
    #[error("the key rotation report has {0} unexpected bytes at its end")]
    Trailing(usize),
    /// The digest is longer than [`RotationDigest::MAX_LEN`].
    #[error("the key rotation report is too large: {0} bytes, and the limit is {max}", max = RotationDigest::MAX_LEN)]
    TooLong(usize),
    /// The list of lagging peers is too long, is unsorted, or contradicts the counts of total and
    /// ready peers.
    #[error(
        "the key rotation report is inconsistent: its list of lagging peers does not match its \
         count of {ready} ready peers out of {peers}"
    )]
    Laggards { ready: u32, peers: u32 },
}

impl RotationDigest {
    pub const VERSION: u8 = 1;
    /// Maximum number of lagging peers that a digest lists. While more peers are lagging, a list of
    /// them would not help an operator.
    pub const MAX_LAGGARDS: usize = 256;
    pub const MAX_LEN: usize = 1200;

    /// Encodes the digest as a version byte followed by postcard.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = vec![Self::VERSION];
        postcard::to_extend(self, &mut bytes).expect("plain fields encode");
        bytes
    }

    pub fn from_bytes(bytes: &[u8]) -> Result<Self, DigestError> {
        use DigestError as E;
        if bytes.len() > Self::MAX_LEN {
            return Err(E::TooLong(bytes.len()));
        }
        let (version, body) = bytes.split_first().ok_or(Malformed::Truncated)?;
        if *version != Self::VERSION {
            return Err(E::Version(*version));
        }
        let (digest, rest) = postcard::take_from_bytes::<Self>(body).map_err(Malformed::from)?;
        if !rest.is_empty() {
            return Err(E::Trailing(rest.len()));
        }
        digest.check()?;
        Ok(digest)
    }

    /// Returns the number of peers that are not ready.
    pub const fn lagging(&self) -> u32 {
        self.peers.saturating_sub(self.ready)
    }

    fn check(&self) -> Result<(), DigestError> {
        let listed = self.laggards.len();
        let all = usize::try_from(self.lagging()).unwrap_or(usize::MAX);
        let is_consistent = self.ready <= self.peers
            && self.laggards.is_sorted_by(|(a, _), (b, _)| a < b)
            && if all <= Self::MAX_LAGGARDS {
                listed == all
            } else {
                listed == 0
            };
        if is_consistent {
            Ok(())
        } else {
            Err(DigestError::Laggards {
                ready: self.ready,
                peers: self.peers,
            })
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::btree_map, prelude::*, sample::select};

    use super::*;

    prop_compose! {
        fn any_digest()(
            (generation, sequence, has_secrets) in any::<(u64, u64, bool)>(),
            (incarnation, number, hash) in any::<(u32, u32, [u8; 8])>(),
            ready in 0..100_000u32,
            laggards in btree_map(
                1..=PeerIndex::MAX,
                select(vec![LagReason::NoKey, LagReason::BrokenKey, LagReason::NotInstalled, LagReason::NotAcknowledged]),
                0..=RotationDigest::MAX_LAGGARDS,
            ),
            more in prop_oneof![Just(0), Just(300)],
            oldest: Option<u32>,
            exhausted: Option<u32>,
        ) -> RotationDigest {
            let lagging = if more > 0 { more } else { laggards.len() as u32 };
            RotationDigest {
                generation: Generation(generation),
                sequence,
                epoch: EpochName { incarnation, number, hash },
                has_secrets,
                peers: ready + lagging,
                ready,
                laggards: laggards
                    .into_iter()
                    .filter(|_| more == 0)
                    .map(|(index, lag)| (PeerIndex::new(index).expect("in range"), lag))
                    .collect(),
                oldest: oldest.map(Epoch::new),
                exhausted: exhausted.map(Epoch::new),
            }
        }
    }

    proptest! {
        #[test]
        fn key_rotation_digests_round_trip(digest in any_digest()) {
            let bytes = digest.to_bytes();
            prop_assert!(bytes.len() <= RotationDigest::MAX_LEN, "{} bytes", bytes.len());
            prop_assert_eq!(RotationDigest::from_bytes(&bytes), Ok(digest));
            for len in 0..bytes.len() {
                prop_assert!(RotationDigest::from_bytes(&bytes[..len]).is_err());
            }
        }

        #[test]
        fn rotation_digest_parser_never_panics_on_random_input(
            mut bytes in proptest::collection::vec(any::<u8>(), 0..200), versioned: bool,
        ) {
            if versioned && !bytes.is_empty() {
                bytes[0] = RotationDigest::VERSION;
            }
            if let Ok(digest) = RotationDigest::from_bytes(&bytes) {
                prop_assert_eq!(RotationDigest::from_bytes(&digest.to_bytes()), Ok(digest));
            }
        }
    }
}
