//! The key schedule, with which two nodes derive the keys of their ESP SAs.
//!
//! - [`epoch_secrets`]: the two secrets that a manager generates per epoch, and that every node
//!   fetches over TLS.
//! - [`ephemeral`](crate::ephemeral): an X25519 key per node, epoch and agent run. The
//!   private key is never stored.
//! - [`pair`]: derives each SA's key from the epoch's data secret, the ephemeral keys and the
//!   identities of both nodes.

pub mod epoch_secrets;
pub mod pair;

pub use crate::ephemeral::{EphemeralKey, EphemeralRecord, PublicKey};
pub use epoch_secrets::{EpochSecrets, SecretsMismatchError};
pub use pair::{PairError, PairSecret, SaParty, SaTranscript};
