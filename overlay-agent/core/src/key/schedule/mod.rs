//! The key schedule: what a pair of nodes derives, and from what.
//!
//! - [`epoch_secrets`]: two secrets per epoch, made by a manager, pulled by every node over TLS.
//! - [`ephemeral`](crate::cluster::ephemeral): an X25519 key per node, epoch and agent start, never written anywhere.
//! - [`pair`]: both together, and the names of all that took part, give the key of one ESP SA.

pub mod epoch_secrets;
pub mod pair;

pub use crate::cluster::ephemeral::{
    EphemeralKey, EphemeralRecord, EphemeralRecordError, PublicKey,
};
pub use epoch_secrets::{EpochSecrets, SecretsMismatchError};
pub use pair::{PairError, PairSecret, SaParty, SaTranscript};
