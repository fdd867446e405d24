//! The secrets of epochs, as a manager sends them to a member.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{
    cluster::id::EpochName,
    diagnostic::REMEDY,
    key::{
        rotation::LogView,
        schedule::{EpochSecrets, SecretsMismatchError},
    },
};

/// Most epochs in one request, which is as many as are live.
pub const MAX_EPOCHS: usize = LogView::MAX_EPOCHS;

/// Secrets by epoch, which are zeroized when dropped and never printed.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretsResponse(pub(super) Vec<(EpochName, EpochSecrets)>);

/// Why the secrets in a response are not those that were asked for.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SecretsResponseError {
    /// The response has an epoch that was not asked for.
    #[error(
        "a manager sent the secrets of epoch {0:?}, which this node did not request{REMEDY}try \
         another manager"
    )]
    Unrequested(EpochName),
    /// The response has an epoch twice.
    #[error(
        "a manager sent the secrets of epoch {0:?} twice in one response{REMEDY}try another \
         manager"
    )]
    Duplicate(EpochName),
    /// The secrets do not match the name of the epoch, which is their hash.
    #[error(transparent)]
    Mismatch(#[from] SecretsMismatchError),
}

impl SecretsResponse {
    /// Returns the secrets if all of them belong to the epochs in `asked`. An epoch that has
    /// retired in the meantime is missing.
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

    /// The epochs whose secrets are in the response.
    pub fn epochs(&self) -> impl Iterator<Item = EpochName> {
        self.0.iter().map(|(name, _)| *name)
    }
}

impl fmt::Debug for SecretsResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Handout(…)")
    }
}
