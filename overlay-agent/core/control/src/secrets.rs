//! The response in which a manager sends epoch secrets to a member.

use std::fmt;

use overlay_cluster::{
    id::EpochName,
    key::schedule::{EpochSecrets, SecretsMismatchError},
};
use overlay_key_rotation::LogView;
use overlay_primitives::diagnostic::REMEDY;
use serde::{Deserialize, Serialize};

/// Maximum number of epochs in one request. It equals the number of epochs that can be live
/// simultaneously.
pub const MAX_EPOCHS: usize = LogView::MAX_EPOCHS;

/// The secrets of the requested epochs. They are zeroized on drop and redacted in `Debug` output.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretsResponse(pub(super) Vec<(EpochName, EpochSecrets)>);

/// The reason why a [`SecretsResponse`] does not match its request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SecretsResponseError {
    /// The response contains an epoch that was not requested.
    #[error(
        "a manager sent the secrets of epoch {0:?}, which this node did not request{REMEDY}try \
         another manager"
    )]
    Unrequested(EpochName),
    /// The response contains the same epoch twice.
    #[error(
        "a manager sent the secrets of epoch {0:?} twice in one response{REMEDY}try another \
         manager"
    )]
    Duplicate(EpochName),
    /// The hash of the secrets differs from the hash in the epoch's name.
    #[error(transparent)]
    Mismatch(#[from] SecretsMismatchError),
}

impl SecretsResponse {
    /// Returns the secrets, after checking that each epoch was requested, appears once and matches
    /// its hash.
    ///
    /// A requested epoch may be missing from the result if it has retired in the meantime.
    pub fn into_verified(
        self,
        requested: &[EpochName],
    ) -> Result<Vec<(EpochName, EpochSecrets)>, SecretsResponseError> {
        for (i, (name, secrets)) in self.0.iter().enumerate() {
            if !requested.contains(name) {
                return Err(SecretsResponseError::Unrequested(*name));
            }
            if self.0[..i].iter().any(|(earlier, _)| earlier == name) {
                return Err(SecretsResponseError::Duplicate(*name));
            }
            secrets.check(*name)?;
        }
        Ok(self.0)
    }

    /// Iterates over the names of the epochs in the response.
    pub fn epochs(&self) -> impl Iterator<Item = EpochName> {
        self.0.iter().map(|(name, _)| *name)
    }
}

impl fmt::Debug for SecretsResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretsResponse(…)")
    }
}
