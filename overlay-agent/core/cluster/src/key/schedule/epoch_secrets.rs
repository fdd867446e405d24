//! The two secrets of an epoch, one for gossip and one for IPsec, and the hash that identifies
//! them.

use overlay_primitives::{diagnostic::REMEDY, secret::Secret};
use rand::CryptoRng;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::id::EpochName;

/// The domain separation label for the hash in an epoch's name.
const NAME_LABEL: &[u8] = b"overlay-cluster/epoch-name/v1";

/// The secrets of one epoch. They are generated independently, so neither reveals the other.
///
/// The serialized form must only be sent over TLS or written to a manager's encrypted state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EpochSecrets {
    /// The secret from which the keys of gossip datagrams are derived, written as G_e in formulas.
    pub gossip: Secret,
    /// The secret from which SA keys are derived, together with the two nodes' ephemeral keys. It
    /// is written as S_e in formulas.
    pub data: Secret,
}

/// The error for secrets whose hash does not match the name of the expected epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the secrets received for epoch {expected:?} belong to epoch {found:?}{REMEDY}fetch them \
     again from a manager of this cluster"
)]
pub struct SecretsMismatchError {
    pub expected: EpochName,
    pub found: EpochName,
}

impl EpochSecrets {
    pub fn random(rng: &mut impl CryptoRng) -> Self {
        Self {
            gossip: Secret::random(rng),
            data: Secret::random(rng),
        }
    }

    /// Returns `SHA-256(label ‖ G_e ‖ S_e)`. The hash is safe to publish, because the 512 random
    /// input bits cannot be brute-forced.
    pub fn hash(&self) -> [u8; 32] {
        Sha256::new()
            .chain_update(NAME_LABEL)
            .chain_update(self.gossip.expose())
            .chain_update(self.data.expose())
            .finalize()
            .into()
    }

    /// Returns the name of the epoch that has these secrets. The name contains the first 8 bytes of
    /// [`Self::hash`].
    pub fn name(&self, incarnation: u32, number: u32) -> EpochName {
        let mut hash = [0; 8];
        hash.copy_from_slice(&self.hash()[..8]);
        EpochName {
            incarnation,
            number,
            hash,
        }
    }

    /// Checks that these secrets match the hash in `expected`.
    pub fn check(&self, expected: EpochName) -> Result<(), SecretsMismatchError> {
        let found = self.name(expected.incarnation, expected.number);
        if found == expected {
            Ok(())
        } else {
            Err(SecretsMismatchError { expected, found })
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::{SeedableRng as _, rngs::StdRng};

    use super::*;

    #[test]
    fn epoch_name_distinguishes_secrets_with_the_same_number() {
        let mut rng = StdRng::seed_from_u64(1);
        let (ours, others) = (
            EpochSecrets::random(&mut rng),
            EpochSecrets::random(&mut rng),
        );
        let name = ours.name(0, 7);
        assert_eq!(ours.check(name), Ok(()));
        assert_eq!(
            others.check(name),
            Err(SecretsMismatchError {
                expected: name,
                found: others.name(0, 7)
            })
        );
    }

    #[test]
    fn epoch_name_depends_on_both_secrets() {
        let secrets = |gossip, data| EpochSecrets {
            gossip: Secret::new([gossip; 32]),
            data: Secret::new([data; 32]),
        };
        let name = secrets(1, 2).name(0, 1);
        assert_ne!(secrets(1, 3).name(0, 1), name);
        assert_ne!(secrets(3, 2).name(0, 1), name);
        assert_ne!(secrets(2, 1).name(0, 1), name);
    }

    #[test]
    fn secrets_round_trip() {
        let secrets = EpochSecrets::random(&mut StdRng::seed_from_u64(2));
        let bytes = postcard::to_vec(&secrets).expect("encodes");
        assert_eq!(bytes.len(), 64);
        assert_eq!(postcard::from_bytes(&bytes), Ok(secrets));
    }

    #[test]
    fn debug_redacts_the_secrets() {
        let secrets = EpochSecrets {
            gossip: Secret::new([0xab; 32]),
            data: Secret::new([0xcd; 32]),
        };
        assert_eq!(
            format!("{secrets:?}"),
            "EpochSecrets { gossip: Secret(…), data: Secret(…) }"
        );
    }
}
