//! Seals the values of the store under a key that the caller brings.

use std::{
    error::Error,
    fmt,
    sync::{Mutex, PoisonError},
};

use overlay_core::cluster::{
    id::ClusterId,
    identity::{
        seal::{SealKind, SealSubject, Sealer},
        unlock::DataKey,
    },
};
use rand::rngs::StdRng;
use zeroize::Zeroizing;

/// The name of a value in the store. Each value is sealed together with its name, so that it cannot
/// be opened under another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ValueName {
    /// The log entry with this index.
    LogEntry(u64),
    Snapshot,
    Vote,
    /// The id of the last log entry that is committed.
    Committed,
    /// The id of the last log entry that was purged.
    Purged,
}

impl fmt::Display for ValueName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::LogEntry(index) => write!(f, "log entry {index}"),
            Self::Snapshot => f.write_str("snapshot"),
            Self::Vote => f.write_str("vote"),
            Self::Committed => f.write_str("committed log ID"),
            Self::Purged => f.write_str("purged log ID"),
        }
    }
}

/// Why a value could not be sealed or opened.
pub type StoreSealError = Box<dyn Error + Send + Sync>;

/// Authenticated encryption under the manager's key.
///
/// It need not detect that a value was replaced by an older one of the same name. Restoring a
/// backup does that on purpose, with a command of its own.
pub trait Seal: Send + Sync + 'static {
    fn seal(&self, name: ValueName, plain: &[u8]) -> Result<Vec<u8>, StoreSealError>;

    fn open(&self, name: ValueName, sealed: &[u8]) -> Result<Zeroizing<Vec<u8>>, StoreSealError>;
}

/// Seals values with the data key of a manager, which is itself locked on disk.
pub struct ManagerSeal {
    cluster: ClusterId,
    /// Each use draws a nonce and counts towards the limit of the sealer's session.
    sealer: Mutex<(Sealer, StdRng)>,
}

impl ManagerSeal {
    /// `rng` is seeded by the operating system.
    pub fn new(key: &DataKey, cluster: ClusterId, mut rng: StdRng) -> Self {
        let sealer = key.sealer(&mut rng);
        Self {
            cluster,
            sealer: Mutex::new((sealer, rng)),
        }
    }

    const fn subject(&self, name: ValueName) -> SealSubject {
        let (kind, number) = match name {
            ValueName::LogEntry(index) => (SealKind::LogEntry, index),
            ValueName::Snapshot => (SealKind::Snapshot, 0),
            ValueName::Vote => (SealKind::Consensus, 0),
            ValueName::Committed => (SealKind::Consensus, 1),
            ValueName::Purged => (SealKind::Consensus, 2),
        };
        SealSubject {
            cluster: self.cluster,
            kind,
            number,
        }
    }
}

impl Seal for ManagerSeal {
    fn seal(&self, name: ValueName, plain: &[u8]) -> Result<Vec<u8>, StoreSealError> {
        // A panic can only have drawn a nonce without using it.
        let mut sealer = self.sealer.lock().unwrap_or_else(PoisonError::into_inner);
        let (sealer, rng) = &mut *sealer;
        Ok(sealer.seal(self.subject(name), plain, rng)?)
    }

    fn open(&self, name: ValueName, sealed: &[u8]) -> Result<Zeroizing<Vec<u8>>, StoreSealError> {
        let sealer = self.sealer.lock().unwrap_or_else(PoisonError::into_inner);
        Ok(sealer.0.open(self.subject(name), sealed)?)
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;

    use super::*;

    const NAMES: [ValueName; 6] = [
        ValueName::LogEntry(0),
        ValueName::LogEntry(1),
        ValueName::Snapshot,
        ValueName::Vote,
        ValueName::Committed,
        ValueName::Purged,
    ];

    fn seal(key: u64, cluster: u8) -> ManagerSeal {
        let key = DataKey::generate(&mut StdRng::seed_from_u64(key));
        let cluster = ClusterId::from_bytes([cluster; 16]);
        ManagerSeal::new(&key, cluster, StdRng::seed_from_u64(9))
    }

    #[test]
    fn value_opens_only_under_its_own_name() {
        let seal = seal(1, 1);
        for name in NAMES {
            let sealed = seal.seal(name, b"a vote").unwrap();
            for other in NAMES {
                let opened = seal.open(other, &sealed);
                assert_eq!(opened.is_ok(), name == other, "{name} as {other}");
            }
        }
    }

    #[test]
    fn wrong_key_or_cluster_fails_to_open() {
        let sealed = seal(1, 1).seal(ValueName::Vote, b"a vote").unwrap();
        let opened = seal(1, 1).open(ValueName::Vote, &sealed).unwrap();
        assert_eq!(opened.as_slice(), b"a vote");
        assert!(seal(2, 1).open(ValueName::Vote, &sealed).is_err());
        assert!(seal(1, 2).open(ValueName::Vote, &sealed).is_err());
        assert!(seal(1, 1).open(ValueName::Vote, &sealed[1..]).is_err());
    }
}
