//! Protects the key with which a manager's state is encrypted at rest.
//!
//! The state is encrypted with a *data key*. The data key is in turn encrypted ("locked") with one
//! of two keys:
//!
//! - With autolock, an *unlock key* that an operator keeps and enters after each restart.
//! - Otherwise, a *disk key* that is stored in a file on the same disk. It lets the agent start
//!   unattended, but gives no protection against an attacker who can read the disk.
//!
//! Each unlock key locks a new data key, so that an earlier lock reveals no later state.

use std::{fmt, str::FromStr};

use data_encoding::HEXLOWER;
use overlay_primitives::{diagnostic::REMEDY, secret::Secret};
use rand::CryptoRng;
use sha2::{Digest as _, Sha256};
use zeroize::Zeroizing;

use super::{
    key_text::{self, KeyKind, KeyTextError},
    seal::{self, KeyId, OVERHEAD, SealError, SealKind, SealSubject, Sealer},
};
use crate::id::ClusterId;

/// The key with which an operator unlocks a manager. It is zeroized on drop and redacted in `Debug`
/// output.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnlockKey(Secret);

/// The key that unlocks a manager when autolock is off. It is stored in a file that only root can
/// read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskKey(Secret);

/// The key that encrypts a manager's stored state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DataKey(Secret);

impl UnlockKey {
    pub fn generate(rng: &mut impl CryptoRng) -> Self {
        Self(Secret::random(rng))
    }

    /// Returns the text form `OVLKEY-1-<key>-<checksum>`. See [`key_text`].
    pub fn to_text(&self) -> Zeroizing<String> {
        key_text::encode(KeyKind::Unlock, &self.0)
    }
}

impl FromStr for UnlockKey {
    type Err = KeyTextError;

    fn from_str(text: &str) -> Result<Self, KeyTextError> {
        key_text::decode(KeyKind::Unlock, text).map(Self)
    }
}

impl DiskKey {
    pub fn generate(rng: &mut impl CryptoRng) -> Self {
        Self(Secret::random(rng))
    }

    pub const fn new(key: Secret) -> Self {
        Self(key)
    }

    /// Returns the raw key. It must only be written to the disk key file.
    pub const fn secret(&self) -> &Secret {
        &self.0
    }
}

impl DataKey {
    pub fn generate(rng: &mut impl CryptoRng) -> Self {
        Self(Secret::random(rng))
    }

    /// Returns a short hash that identifies the key without revealing it.
    pub fn fingerprint(&self) -> String {
        let hash = Sha256::new()
            .chain_update(b"overlay data key")
            .chain_update(self.0.expose())
            .finalize();
        HEXLOWER.encode(&hash[..8])
    }

    /// Creates a [`Sealer`] that encrypts and decrypts state with this key.
    pub fn sealer(&self, rng: &mut impl CryptoRng) -> Sealer {
        Sealer::new(&self.0, rng)
    }
}

/// The kind of key with which a data key is encrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum LockKind {
    /// A [`DiskKey`], which is stored on the same disk as the state.
    Disk = 1,
    /// An [`UnlockKey`], which an operator keeps (autolock).
    Unlock = 2,
}

impl fmt::Display for LockKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Disk => "disk key",
            Self::Unlock => "unlock key",
        })
    }
}

/// A reference to either kind of key that can encrypt a data key.
#[derive(Debug, Clone, Copy)]
pub enum LockKey<'a> {
    Disk(&'a DiskKey),
    Unlock(&'a UnlockKey),
}

impl LockKey<'_> {
    pub const fn lock(&self) -> LockKind {
        match self {
            Self::Disk(_) => LockKind::Disk,
            Self::Unlock(_) => LockKind::Unlock,
        }
    }

    const fn secret(&self) -> &Secret {
        match self {
            Self::Disk(DiskKey(key)) => key,
            Self::Unlock(UnlockKey(key)) => key,
        }
    }
}

/// An error from decrypting the data key. The stored state is left unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UnlockError {
    /// A disk key was supplied where an unlock key is required, or vice versa.
    #[error("the manager's state is locked with the {needed}, not with the {given}")]
    WrongLockKind {
        /// The kind of key that encrypted the data key.
        needed: LockKind,
        /// The kind of key that the caller supplied.
        given: LockKind,
    },
    /// The supplied key is of the right kind, but is not the key that encrypted the data key.
    #[error(
        "the {lock} is wrong: the state is locked with key {sealed}, but the given key is \
         {given}; the key has been changed, or the given key belongs to another manager or \
         cluster"
    )]
    WrongKey {
        lock: LockKind,
        /// The id of the key that encrypted the data key.
        sealed: KeyId,
        /// The id of the key that the caller supplied.
        given: KeyId,
    },
    /// The file with the encrypted data key is corrupt.
    #[error(
        "the file that holds the manager's encrypted data key is corrupt{REMEDY}restore it from \
         a backup, or remove this manager and join it again"
    )]
    Corrupt,
    /// The file with the encrypted data key has an unsupported format version.
    #[error(
        "the file that holds the manager's encrypted data key has an unsupported format \
         version{REMEDY}upgrade this node"
    )]
    Version,
}

/// An encrypted data key, as it is stored on disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LockedKey {
    lock: LockKind,
    blob: [u8; BLOB_LEN],
}

const BLOB_LEN: usize = Secret::LEN + OVERHEAD;

impl LockedKey {
    /// Length in bytes of the encoded form, `version (1) ‖ lock kind (1) ‖ encrypted data key`.
    pub const LEN: usize = 2 + BLOB_LEN;
    const VERSION: u8 = 1;

    /// Encrypts the data key `data` with `key`.
    pub fn new(
        data: &DataKey,
        key: LockKey<'_>,
        cluster: ClusterId,
        rng: &mut impl CryptoRng,
    ) -> Self {
        let lock = key.lock();
        let blob = Sealer::new(key.secret(), rng)
            .seal(seal_subject(lock, cluster), data.0.expose(), rng)
            .ok()
            .and_then(|blob| blob.try_into().ok())
            .expect("32 bytes are sealed as 85");
        Self { lock, blob }
    }

    /// Returns the kind of key that is needed to decrypt the data key.
    pub const fn lock(&self) -> LockKind {
        self.lock
    }

    pub fn unlock(&self, key: LockKey<'_>, cluster: ClusterId) -> Result<DataKey, UnlockError> {
        if key.lock() != self.lock {
            return Err(UnlockError::WrongLockKind {
                needed: self.lock,
                given: key.lock(),
            });
        }
        match seal::open(key.secret(), seal_subject(self.lock, cluster), &self.blob) {
            Ok(plain) => plain
                .as_slice()
                .try_into()
                .map(|bytes| DataKey(Secret::new(bytes)))
                .map_err(|_| UnlockError::Corrupt),
            Err(SealError::WrongKey { sealed, given }) => Err(UnlockError::WrongKey {
                lock: self.lock,
                sealed,
                given,
            }),
            Err(SealError::Version { .. }) => Err(UnlockError::Version),
            Err(_) => Err(UnlockError::Corrupt),
        }
    }

    pub fn to_bytes(&self) -> [u8; Self::LEN] {
        let mut bytes = [0; Self::LEN];
        bytes[0] = Self::VERSION;
        bytes[1] = self.lock as u8;
        bytes[2..].copy_from_slice(&self.blob);
        bytes
    }

    pub fn from_bytes(bytes: &[u8]) -> Result<Self, UnlockError> {
        let (&[version, lock], blob) = bytes.split_first_chunk().ok_or(UnlockError::Corrupt)?;
        if version != Self::VERSION {
            return Err(UnlockError::Version);
        }
        let lock = [LockKind::Disk, LockKind::Unlock]
            .into_iter()
            .find(|it| *it as u8 == lock)
            .ok_or(UnlockError::Corrupt)?;
        let blob = blob.try_into().map_err(|_| UnlockError::Corrupt)?;
        Ok(Self { lock, blob })
    }
}

const fn seal_subject(lock: LockKind, cluster: ClusterId) -> SealSubject {
    SealSubject {
        cluster,
        kind: SealKind::DataKey,
        number: lock as u64,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::identity::{
        base32::Base32Error,
        testing::{CLUSTER, bit_flips, mutations, rng},
    };

    fn unlock_key(seed: u64) -> UnlockKey {
        UnlockKey::generate(&mut rng(seed))
    }

    fn data_key() -> DataKey {
        DataKey::generate(&mut rng(1))
    }

    #[test]
    fn unlock_key_text_format_is_stable() {
        let key = UnlockKey(Secret::new(std::array::from_fn(|i| i as u8)));
        let text = "OVLKEY-1-AAAQEAYEAUDAOCAJBIFQYDIOB4IBCEQTCQKRMFYYDENBWHA5DYPQ-632BC4T2";
        assert_eq!(key.to_text().as_str(), text);
        assert_eq!(text.len(), key_text::TEXT_LEN);
        assert_eq!(text.parse(), Ok(key));
    }

    #[test]
    fn unlock_key_typos_are_diagnosed_without_quoting_the_secret() {
        let text = unlock_key(1).to_text();
        let secret = &text[9..61];
        let kind = KeyKind::Unlock;
        let cases = [
            (String::new(), KeyTextError::NotAKey { kind }),
            (format!("\n{}", *text), KeyTextError::NotAKey { kind }),
            (text.replace("-1-", "-2-"), KeyTextError::Version { kind }),
            (
                text[..61].to_owned(),
                KeyTextError::Groups { kind, found: 3 },
            ),
            (
                format!("{}-A", *text),
                KeyTextError::Groups { kind, found: 5 },
            ),
            (
                text.replace(secret, &secret[1..]),
                KeyTextError::Key {
                    kind,
                    error: Base32Error::Length {
                        found: 51,
                        expected: 52,
                    },
                },
            ),
            (
                text.replace(
                    &secret[..1],
                    if secret.starts_with('A') { "B" } else { "A" },
                ),
                KeyTextError::Checksum { kind },
            ),
        ];
        for (changed, expected) in cases {
            let error = changed.parse::<UnlockKey>().expect_err("damaged");
            assert_eq!(error, expected);
            assert!(!error.to_string().contains(&secret[10..20]));
        }
        let printed = format!("{:?}", unlock_key(1));
        assert_eq!(printed, "UnlockKey(Secret(…))");
    }

    #[test]
    fn only_the_matching_key_unlocks() {
        let (key, other) = (unlock_key(1), unlock_key(2));
        let disk = DiskKey::generate(&mut rng(3));
        let locked = LockedKey::new(&data_key(), LockKey::Unlock(&key), CLUSTER, &mut rng(4));
        assert_eq!(locked.lock(), LockKind::Unlock);
        assert_eq!(
            locked.unlock(LockKey::Unlock(&key), CLUSTER),
            Ok(data_key())
        );
        let wrong = locked.unlock(LockKey::Unlock(&other), CLUSTER);
        let error = wrong.expect_err("another key");
        assert!(
            matches!(error, UnlockError::WrongKey { sealed, .. } if sealed == KeyId::from_key(&key.0)),
            "{error}"
        );
        assert_eq!(
            locked.unlock(LockKey::Disk(&disk), CLUSTER),
            Err(UnlockError::WrongLockKind {
                needed: LockKind::Unlock,
                given: LockKind::Disk
            })
        );
        // A disk key must be rejected even if its bytes equal those of the unlock key.
        let same = DiskKey::new(key.0.clone());
        assert!(locked.unlock(LockKey::Disk(&same), CLUSTER).is_err());
        let elsewhere = ClusterId::from_bytes([2; 16]);
        assert_eq!(
            locked.unlock(LockKey::Unlock(&key), elsewhere),
            Err(UnlockError::Corrupt)
        );
    }

    #[test]
    fn bit_flipped_unlock_key_or_locked_data_key_is_rejected() {
        let key = unlock_key(1);
        let locked = LockedKey::new(&data_key(), LockKey::Unlock(&key), CLUSTER, &mut rng(4));
        let opens = |bytes: &[u8]| {
            LockedKey::from_bytes(bytes)
                .is_ok_and(|locked| locked.unlock(LockKey::Unlock(&key), CLUSTER).is_ok())
        };
        let bytes = locked.to_bytes();
        assert!(opens(&bytes));
        for (bit, changed) in bit_flips(&bytes) {
            assert!(!opens(&changed), "bit {bit}");
        }
        for changed in mutations(&bytes, 1) {
            assert!(changed == bytes || !opens(&changed));
        }
        let text = key.to_text();
        for (bit, changed) in bit_flips(text.as_bytes()) {
            let read =
                String::from_utf8(changed).is_ok_and(|text| text.parse::<UnlockKey>().is_ok());
            assert!(!read, "bit {bit}");
        }
    }

    proptest! {
        #[test]
        fn unlock_key_and_locked_key_parsers_never_panic_on_random_input(
            bytes in proptest::collection::vec(any::<u8>(), 0..100),
            text in "(OVLKEY-1-)?.{0,80}",
        ) {
            if let Ok(locked) = LockedKey::from_bytes(&bytes) {
                _ = locked.unlock(LockKey::Unlock(&unlock_key(1)), CLUSTER);
            }
            prop_assert!(text.parse::<UnlockKey>().is_err());
        }

        #[test]
        fn unlock_key_and_locked_data_key_round_trip(seed: u64) {
            let key = unlock_key(seed);
            prop_assert_eq!(key.to_text().parse(), Ok(key.clone()));
            let locked = LockedKey::new(&data_key(), LockKey::Unlock(&key), CLUSTER, &mut rng(seed));
            prop_assert_eq!(LockedKey::from_bytes(&locked.to_bytes()), Ok(locked));
        }
    }
}
