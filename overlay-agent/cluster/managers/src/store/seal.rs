//! Encryption at rest ("sealing") for the values in the Raft store. The caller supplies the key.

use std::{error::Error, fmt};

use overlay_cluster::{
    id::ClusterId,
    identity::{
        seal::{SealKind, SealSubject, Sealer},
        unlock::DataKey,
    },
};
use overlay_transport::random::KernelRng;
use parking_lot::Mutex;
use zeroize::Zeroizing;

/// Identifies a value in the Raft store. The name is authenticated together with the value, so a
/// ciphertext cannot be decrypted under another name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ValueName {
    /// The Raft log entry with this index.
    LogEntry(u64),
    Snapshot,
    Vote,
    /// The ID of the last committed log entry.
    Committed,
    /// The ID of the last purged log entry.
    Purged,
    /// The keys of the cluster state in etcd, which have their own file.
    StoreKeys,
    /// Whether the log started empty and has not yet reached a leader's commit index.
    CatchingUp,
}

impl fmt::Display for ValueName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::LogEntry(index) => write!(f, "log entry {index}"),
            Self::Snapshot => f.write_str("snapshot"),
            Self::Vote => f.write_str("vote"),
            Self::Committed => f.write_str("committed log ID"),
            Self::Purged => f.write_str("purged log ID"),
            Self::StoreKeys => f.write_str("store keys"),
            Self::CatchingUp => f.write_str("catch-up flag"),
        }
    }
}

/// Error from encrypting or decrypting a stored value.
pub type StoreSealError = Box<dyn Error + Send + Sync>;

/// Authenticated encryption of stored values under the manager's key.
///
/// An implementation need not detect that a value was replaced by an older one of the same name.
/// Restoring a backup rolls the state back deliberately, and has its own command.
pub trait Seal: Send + Sync + 'static {
    fn seal(&self, name: ValueName, plain: &[u8]) -> Result<Vec<u8>, StoreSealError>;

    fn open(&self, name: ValueName, sealed: &[u8]) -> Result<Zeroizing<Vec<u8>>, StoreSealError>;
}

/// Encrypts stored values with the manager's data key, which is itself stored encrypted on disk.
pub struct ManagerSeal {
    cluster: ClusterId,
    /// The cipher state and its key. They need a mutex, because each encryption counts towards the
    /// [`Sealer`]'s usage limit.
    sealer: Mutex<(Sealer, DataKey)>,
}

impl ManagerSeal {
    pub fn new(key: &DataKey, cluster: ClusterId) -> Self {
        let sealer = key.sealer(&mut KernelRng::default());
        Self {
            cluster,
            sealer: Mutex::new((sealer, key.clone())),
        }
    }

    pub fn key(&self) -> DataKey {
        self.sealer.lock().1.clone()
    }

    /// Switches to `next`. All stored values must have been re-encrypted with that key.
    pub fn replace_key(&self, next: DataKey) {
        let mut guard = self.sealer.lock();
        *guard = (next.sealer(&mut KernelRng::default()), next);
    }

    const fn subject(&self, name: ValueName) -> SealSubject {
        let (kind, number) = match name {
            ValueName::LogEntry(index) => (SealKind::LogEntry, index),
            ValueName::Snapshot => (SealKind::Snapshot, 0),
            ValueName::Vote => (SealKind::Consensus, 0),
            ValueName::Committed => (SealKind::Consensus, 1),
            ValueName::Purged => (SealKind::Consensus, 2),
            ValueName::StoreKeys => (SealKind::Consensus, 3),
            ValueName::CatchingUp => (SealKind::Consensus, 4),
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
        let mut sealer = self.sealer.lock();
        let rng = &mut KernelRng::default();
        Ok(sealer.0.seal(self.subject(name), plain, rng)?)
    }

    fn open(&self, name: ValueName, sealed: &[u8]) -> Result<Zeroizing<Vec<u8>>, StoreSealError> {
        let sealer = self.sealer.lock();
        Ok(sealer.0.open(self.subject(name), sealed)?)
    }
}

#[cfg(test)]
mod tests {
    use rand::{SeedableRng as _, rngs::StdRng};

    use super::*;

    const NAMES: [ValueName; 8] = [
        ValueName::LogEntry(0),
        ValueName::LogEntry(1),
        ValueName::Snapshot,
        ValueName::Vote,
        ValueName::Committed,
        ValueName::Purged,
        ValueName::StoreKeys,
        ValueName::CatchingUp,
    ];

    fn seal(key: u64, cluster: u8) -> ManagerSeal {
        let key = DataKey::generate(&mut StdRng::seed_from_u64(key));
        let cluster = ClusterId::from_bytes([cluster; 16]);
        ManagerSeal::new(&key, cluster)
    }

    #[test]
    fn raft_store_value_decrypts_only_under_its_own_name() {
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
    fn decryption_fails_with_wrong_key_or_cluster_id() {
        let sealed = seal(1, 1).seal(ValueName::Vote, b"a vote").unwrap();
        let opened = seal(1, 1).open(ValueName::Vote, &sealed).unwrap();
        assert_eq!(opened.as_slice(), b"a vote");
        assert!(seal(2, 1).open(ValueName::Vote, &sealed).is_err());
        assert!(seal(1, 2).open(ValueName::Vote, &sealed).is_err());
        assert!(seal(1, 1).open(ValueName::Vote, &sealed[1..]).is_err());
    }
}
