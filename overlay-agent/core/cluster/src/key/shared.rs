//! The epoch secrets that one member passes to another member, which cannot reach a manager.

use serde::{Deserialize, Serialize};

use super::schedule::EpochSecrets;
use crate::{
    id::EpochName,
    replicated::history::{EpochStatement, Signed},
};

/// A member's secrets of the current and the staged epoch. The receiver must verify every part,
/// because the sender may be a compromised worker.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedSecrets {
    pub secrets: Vec<(EpochName, EpochSecrets)>,
    /// A manager's statement that these epochs are live. Managers of release 0.5 sign none.
    pub statement: Option<Signed<EpochStatement>>,
}

impl SharedSecrets {
    /// Returns the secrets of the epoch `name`, if they match the hash in that name.
    pub fn verified(&self, name: EpochName) -> Option<&EpochSecrets> {
        let (_, secrets) = self.secrets.iter().find(|(epoch, _)| *epoch == name)?;
        secrets.check(name).is_ok().then_some(secrets)
    }
}
