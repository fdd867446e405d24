//! The backup file format for the cluster state.
//!
//! The layout is `magic (8) ‖ version (1) ‖ cluster (16) ‖ creation time (8) ‖ length (8) ‖ sealed
//! state`. Numbers are big-endian, and times are in milliseconds. The state is encrypted ([`seal`])
//! with a key that the operator keeps. The header is authenticated together with the state, so a
//! backup with a modified header cannot be opened.
//!
//! The highest bit of the creation time marks a state that no quorum has confirmed. Earlier releases
//! only authenticate that field, so they open a marked backup too.

use std::str::FromStr;

use overlay_primitives::{diagnostic::REMEDY, secret::Secret, time::Timestamp};
use rand::CryptoRng;
use zeroize::Zeroizing;

use crate::{
    id::ClusterId,
    identity::{
        key_text::{self, KeyKind, KeyTextError},
        seal::{self, KeyId, SealError, SealKind, SealSubject, Sealer},
    },
    log::wire::DecodeError,
    replicated::{snapshot, state::LogState},
};

const MAGIC: &[u8; 8] = b"OVLBACKU";
const VERSION: u8 = 1;
const HEADER_LEN: usize = MAGIC.len() + 1 + 16 + 8 + 8;
/// The bit of the header's creation time that holds [`Backup::is_unconfirmed`].
const UNCONFIRMED: u64 = 1 << 63;

/// Maximum size of a backup in bytes.
pub const MAX_LEN: usize = HEADER_LEN + seal::OVERHEAD + snapshot::MAX_LEN;

/// The encryption key of a backup. It is shown to the operator once. It is zeroized on drop and
/// redacted in `Debug` output.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct BackupKey(Secret);

impl BackupKey {
    pub fn generate(rng: &mut impl CryptoRng) -> Self {
        Self(Secret::random(rng))
    }

    /// Formats the key as `OVLBAK-1-<key>-<checksum>`. See [`key_text`].
    pub fn to_text(&self) -> Zeroizing<String> {
        key_text::encode(KeyKind::Backup, &self.0)
    }
}

impl FromStr for BackupKey {
    type Err = KeyTextError;

    fn from_str(text: &str) -> Result<Self, KeyTextError> {
        key_text::decode(KeyKind::Backup, text).map(Self)
    }
}

/// Why a backup cannot be created or opened.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BackupError {
    /// No cluster has been initialised, so there is no state to back up.
    #[error("there is no cluster yet, so there is nothing to back up")]
    Empty,
    /// The file does not start with the backup magic bytes.
    #[error(
        "the file is not a backup of an overlay cluster{REMEDY}specify a file that `overlay \
         backup` wrote"
    )]
    NotABackup,
    /// The backup has an unknown format version, so a later release wrote it.
    #[error(
        "the backup has format version {version}, but this release supports version \
         {VERSION}{REMEDY}restore it with the release that wrote it, or with a later release"
    )]
    Version {
        /// The format version in the backup's header.
        version: u8,
    },
    /// The backup is incomplete.
    #[error(
        "the backup is truncated: it has {found} of {expected} bytes{REMEDY}copy the file again, \
         or use an older backup"
    )]
    Truncated {
        /// The actual file size in bytes.
        found: u64,
        /// The expected file size in bytes.
        expected: u64,
    },
    /// The file has extra bytes after the end of the backup.
    #[error("the backup has {extra} unexpected bytes at its end{REMEDY}copy the file again")]
    Trailing {
        /// The number of extra bytes.
        extra: u64,
    },
    /// The backup belongs to a different cluster than the one being restored.
    #[error(
        "the backup belongs to cluster {theirs}, but the cluster to restore is {ours}{REMEDY}use \
         a backup of the cluster that you are restoring"
    )]
    ForeignCluster {
        /// The cluster ID in the backup.
        theirs: ClusterId,
        /// The ID of the cluster being restored.
        ours: ClusterId,
    },
    /// The backup was encrypted with a different key.
    #[error(
        "the backup key is wrong: the backup was encrypted with key {sealed}, but the given key \
         is {given}{REMEDY}use the key that was printed when this backup was created"
    )]
    WrongKey {
        /// The ID of the key with which the backup was encrypted.
        sealed: KeyId,
        /// The ID of the key that was supplied.
        given: KeyId,
    },
    /// Authentication failed, so the backup was modified after it was created.
    #[error(
        "the backup was corrupted or modified after it was created{REMEDY}copy the file again, \
         or use another backup"
    )]
    Corrupt,
    /// The backup was decrypted, but the cluster state in it is invalid.
    #[error("cannot use the cluster state in the backup: {0}")]
    State(#[from] DecodeError),
    /// The state is longer than the cipher allows.
    #[error("the cluster state is too large for a backup: {0}")]
    TooLong(SealError),
}

/// A backup whose header has been parsed, but whose state is still encrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backup<'a> {
    /// The cluster ID from the header. It is not authenticated until [`Backup::open`] succeeds.
    pub cluster: ClusterId,
    /// The creation time according to the manager's clock.
    pub created_at: Timestamp,
    /// Whether the manager could not confirm that its state was current.
    pub is_unconfirmed: bool,
    sealed: &'a [u8],
}

fn time_field(created_at: Timestamp, is_unconfirmed: bool) -> u64 {
    (created_at.as_millis() & !UNCONFIRMED) | (u64::from(is_unconfirmed) * UNCONFIRMED)
}

const fn seal_subject(cluster: ClusterId, time_field: u64) -> SealSubject {
    SealSubject {
        cluster,
        kind: SealKind::Backup,
        number: time_field,
    }
}

impl<'a> Backup<'a> {
    /// Encrypts the state and returns the contents of the backup file.
    pub fn seal(
        state: &LogState,
        created_at: Timestamp,
        is_unconfirmed: bool,
        key: &BackupKey,
        rng: &mut impl CryptoRng,
    ) -> Result<Vec<u8>, BackupError> {
        let cluster = state.cluster().ok_or(BackupError::Empty)?.id();
        let time = time_field(created_at, is_unconfirmed);
        let sealed = Sealer::new(&key.0, rng)
            .seal(seal_subject(cluster, time), &state.encode(), rng)
            .map_err(BackupError::TooLong)?;
        let mut bytes = Vec::with_capacity(HEADER_LEN + sealed.len());
        bytes.extend(MAGIC);
        bytes.push(VERSION);
        bytes.extend(cluster.as_bytes());
        bytes.extend(time.to_be_bytes());
        bytes.extend((sealed.len() as u64).to_be_bytes());
        bytes.extend(sealed);
        Ok(bytes)
    }

    /// Decodes the header of a backup.
    pub fn parse(bytes: &'a [u8]) -> Result<Self, BackupError> {
        let truncated = BackupError::Truncated {
            found: bytes.len() as u64,
            expected: (HEADER_LEN + seal::OVERHEAD) as u64,
        };
        let Some(rest) = bytes.strip_prefix(MAGIC) else {
            let is_partial_magic = !bytes.is_empty() && MAGIC.starts_with(bytes);
            return Err(if is_partial_magic {
                truncated
            } else {
                BackupError::NotABackup
            });
        };
        let (version, rest) = rest.split_first().ok_or(truncated.clone())?;
        if *version != VERSION {
            return Err(BackupError::Version { version: *version });
        }
        let (cluster, rest) = rest.split_first_chunk().ok_or(truncated.clone())?;
        let (created_at, rest) = rest.split_first_chunk().ok_or(truncated.clone())?;
        let (length, sealed) = rest.split_first_chunk().ok_or(truncated)?;
        let (expected, found) = (u64::from_be_bytes(*length), sealed.len() as u64);
        if found < expected {
            return Err(BackupError::Truncated {
                found: bytes.len() as u64,
                expected: expected.saturating_add(HEADER_LEN as u64),
            });
        }
        if found > expected {
            return Err(BackupError::Trailing {
                extra: found - expected,
            });
        }
        let time = u64::from_be_bytes(*created_at);
        Ok(Self {
            cluster: ClusterId::from_bytes(*cluster),
            created_at: Timestamp::from_millis(time & !UNCONFIRMED),
            is_unconfirmed: time & UNCONFIRMED != 0,
            sealed,
        })
    }

    /// Decrypts and validates the state. If `expected_cluster` is given, the backup must belong to
    /// that cluster.
    pub fn open(
        &self,
        key: &BackupKey,
        expected_cluster: Option<ClusterId>,
    ) -> Result<LogState, BackupError> {
        let theirs = self.cluster;
        if let Some(ours) = expected_cluster.filter(|ours| *ours != theirs) {
            return Err(BackupError::ForeignCluster { theirs, ours });
        }
        let time = time_field(self.created_at, self.is_unconfirmed);
        let plain = match seal::open(&key.0, seal_subject(theirs, time), self.sealed) {
            Ok(plain) => plain,
            Err(SealError::WrongKey { sealed, given }) => {
                return Err(BackupError::WrongKey { sealed, given });
            }
            Err(_) => return Err(BackupError::Corrupt),
        };
        let state = LogState::decode(&plain)?;
        match state.cluster() {
            Some(cluster) if cluster.id() == theirs => Ok(state),
            Some(_) | None => Err(BackupError::Corrupt),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use rand::{SeedableRng as _, rngs::StdRng};

    use super::*;
    use crate::replicated::fixtures::{CLUSTER, initial_state, join, now};

    fn key(seed: u64) -> BackupKey {
        BackupKey::generate(&mut StdRng::seed_from_u64(seed))
    }

    fn backup() -> (LogState, Vec<u8>) {
        let mut state = initial_state();
        join(&mut state, 2);
        let rng = &mut StdRng::seed_from_u64(9);
        let bytes = Backup::seal(&state, now(7), false, &key(1), rng).expect("seals");
        (state, bytes)
    }

    #[test]
    fn backup_round_trips() {
        let (state, bytes) = backup();
        let backup = Backup::parse(&bytes).expect("a backup");
        assert_eq!((backup.cluster, backup.created_at), (CLUSTER, now(7)));
        assert_eq!(backup.open(&key(1), Some(CLUSTER)), Ok(state.clone()));
        assert_eq!(backup.open(&key(1), None), Ok(state));
    }

    #[test]
    fn unconfirmed_backup_is_marked_and_opens_like_in_earlier_releases() {
        let (state, confirmed) = backup();
        assert!(!Backup::parse(&confirmed).expect("a backup").is_unconfirmed);
        let rng = &mut StdRng::seed_from_u64(9);
        let bytes = Backup::seal(&state, now(7), true, &key(1), rng).expect("seals");
        let backup = Backup::parse(&bytes).expect("a backup");
        assert_eq!((backup.created_at, backup.is_unconfirmed), (now(7), true));
        assert_eq!(backup.open(&key(1), None), Ok(state));
        // An earlier release authenticates the header's time field as it is.
        let field = bytes[HEADER_LEN - 16..].first_chunk().expect("a header");
        let subject = seal_subject(CLUSTER, u64::from_be_bytes(*field));
        assert!(seal::open(&key(1).0, subject, backup.sealed).is_ok());
    }

    #[test]
    fn each_backup_failure_has_a_distinct_error() {
        let (_, bytes) = backup();
        let backup = Backup::parse(&bytes).expect("a backup");
        let wrong = backup.open(&key(2), None);
        assert!(matches!(wrong, Err(BackupError::WrongKey { .. })));
        let ours = ClusterId::from_bytes([9; 16]);
        assert_eq!(
            backup.open(&key(1), Some(ours)),
            Err(BackupError::ForeignCluster {
                theirs: CLUSTER,
                ours
            })
        );
        for len in 1..bytes.len() {
            let cut = Backup::parse(&bytes[..len]);
            assert!(matches!(cut, Err(BackupError::Truncated { .. })), "{len}");
        }
        assert_eq!(Backup::parse(b""), Err(BackupError::NotABackup));
        assert_eq!(Backup::parse(b"[settings]"), Err(BackupError::NotABackup));
        let longer = [bytes.as_slice(), b"\n"].concat();
        assert_eq!(
            Backup::parse(&longer),
            Err(BackupError::Trailing { extra: 1 })
        );
        let mut later = bytes;
        later[MAGIC.len()] = 2;
        assert_eq!(
            Backup::parse(&later),
            Err(BackupError::Version { version: 2 })
        );
        let rng = &mut StdRng::seed_from_u64(9);
        let empty = Backup::seal(&LogState::default(), now(7), false, &key(1), rng);
        assert_eq!(empty, Err(BackupError::Empty));
    }

    #[test]
    fn bit_flipped_backup_is_rejected() {
        let (_, bytes) = backup();
        for bit in 0..bytes.len() * 8 {
            let mut changed = bytes.clone();
            changed[bit / 8] ^= 1 << (bit % 8);
            let opened = Backup::parse(&changed).and_then(|backup| backup.open(&key(1), None));
            assert!(opened.is_err(), "bit {bit}");
        }
    }

    #[test]
    fn backup_key_round_trips_and_is_not_an_unlock_key() {
        let key = key(1);
        let text = key.to_text();
        assert_eq!(text.len(), key_text::TEXT_LEN);
        assert_eq!(text.parse(), Ok(key.clone()));
        assert!(text.parse::<crate::identity::unlock::UnlockKey>().is_err());
        assert!(!format!("{key:?}").contains(&text[9..20]));
    }

    proptest! {
        #[test]
        fn random_bytes_are_rejected_as_a_backup(tail in proptest::collection::vec(any::<u8>(), 0..200)) {
            for bytes in [tail.clone(), [MAGIC.as_slice(), &[VERSION], &tail].concat()] {
                if let Ok(backup) = Backup::parse(&bytes) {
                    prop_assert!(backup.open(&key(1), None).is_err());
                }
            }
        }
    }
}
