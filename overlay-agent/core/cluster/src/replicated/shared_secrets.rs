//! The epoch secrets that one member passes to another member, which cannot reach a manager.

use serde::{Deserialize, Serialize};

use crate::{
    id::{EpochName, NodeId},
    key::schedule::EpochSecrets,
    replicated::history::{EpochStatement, Signed},
};

/// A member's secrets of the current and the staged epoch. The receiver must verify every part,
/// because the sender may be a compromised worker.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedSecrets {
    pub secrets: Vec<(EpochName, EpochSecrets)>,
    /// A manager's statement that these epochs are live. Managers of release 0.5 sign none.
    pub statement: Option<Signed<EpochStatement>>,
    /// The sorted IDs of the members. The statement contains only their hash.
    pub members: Vec<NodeId>,
}

impl SharedSecrets {
    /// Returns the secrets of the epoch `name`, if they match the full hash in `hashes` that starts
    /// like the name's. Managers of release 0.5 send no full hashes, so the name's 8 bytes then decide.
    pub fn verified(&self, name: EpochName, hashes: &[[u8; 32]]) -> Option<&EpochSecrets> {
        let (_, secrets) = self.secrets.iter().find(|(epoch, _)| *epoch == name)?;
        let full = hashes.iter().find(|it| it.starts_with(&name.hash));
        let is_valid = secrets.check(name).is_ok() && full.is_none_or(|it| *it == secrets.hash());
        is_valid.then_some(secrets)
    }
}

#[cfg(test)]
mod tests {
    use rand::{SeedableRng as _, rngs::StdRng};

    use super::*;

    #[test]
    fn shared_secret_must_match_all_bytes_of_the_hash() {
        let secrets = EpochSecrets::random(&mut StdRng::seed_from_u64(1));
        let (name, hash) = (secrets.name(0, 1), secrets.hash());
        let shared = SharedSecrets {
            secrets: vec![(name, secrets)],
            ..SharedSecrets::default()
        };
        assert!(shared.verified(name, &[[0; 32], hash]).is_some());
        assert!(shared.verified(name, &[]).is_some());
        let mut same_name = hash;
        same_name[31] ^= 1;
        assert!(shared.verified(name, &[[0; 32], same_name]).is_none());
    }
}
