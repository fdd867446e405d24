//! The text form of unlock keys, backup keys and cluster keys, which operators store.
//!
//! An unlock key is `OVLKEY-1-<key>-<checksum>`. A backup key starts with `OVLBAK` instead, and a
//! cluster key with `OVLCLU`. The key has 52 base32 characters and the checksum has 8.

use std::fmt;

use overlay_primitives::{diagnostic::REMEDY, secret::Secret};
use zeroize::Zeroizing;

use super::base32::{self, Base32Error};

/// Length of a key's text form, in bytes.
pub const TEXT_LEN: usize = 70;

/// The purpose of a key, which determines the prefix of its text form.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyKind {
    /// The key that unlocks a manager's state after a restart.
    Unlock,
    /// The key that decrypts a backup.
    Backup,
    /// The key that decrypts the cluster state in etcd.
    Cluster,
}

impl KeyKind {
    const fn prefix(self) -> &'static str {
        match self {
            Self::Unlock => "OVLKEY-",
            Self::Backup => "OVLBAK-",
            Self::Cluster => "OVLCLU-",
        }
    }
}

impl fmt::Display for KeyKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unlock => "unlock key",
            Self::Backup => "backup key",
            Self::Cluster => "cluster key",
        })
    }
}

/// An error from parsing the text form of a key. Errors never quote the input, because it may
/// contain a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum KeyTextError {
    /// The text does not start with the prefix of the expected kind of key.
    #[error(
        "this is not a valid {kind}: the key must start with {}1-, with no space or line break \
         before it",
        .kind.prefix()
    )]
    NotAKey { kind: KeyKind },
    /// The key has an unsupported format version.
    #[error(
        "this {kind} has a format version other than 1{REMEDY}upgrade to a release that supports \
         it"
    )]
    Version { kind: KeyKind },
    /// The text does not consist of four hyphen-separated groups.
    #[error(
        "this {kind} has {found} hyphen-separated groups instead of 4: the key is truncated, or \
         extra text was copied with it"
    )]
    Groups {
        kind: KeyKind,
        /// The number of groups in the text.
        found: usize,
    },
    /// The group that holds the secret is not valid base32 of the right length.
    #[error(
        "the third hyphen-separated group of this {kind} is invalid ({error}){REMEDY}copy the \
         key again"
    )]
    Key { kind: KeyKind, error: Base32Error },
    /// The checksum does not match the key.
    #[error("the checksum of this {kind} does not match{REMEDY}copy the key again")]
    Checksum { kind: KeyKind },
}

pub(crate) fn encode(kind: KeyKind, key: &Secret) -> Zeroizing<String> {
    let mut text = Zeroizing::new(String::with_capacity(TEXT_LEN));
    text.push_str(kind.prefix());
    text.push_str("1-");
    base32::encode_into(&mut text, key.expose());
    base32::push_checksum(&mut text);
    text
}

pub(crate) fn decode(kind: KeyKind, text: &str) -> Result<Secret, KeyTextError> {
    let rest = text
        .strip_prefix(kind.prefix())
        .ok_or(KeyTextError::NotAKey { kind })?;
    let rest = rest
        .strip_prefix("1-")
        .ok_or(KeyTextError::Version { kind })?;
    let (digits, checksum) = rest
        .split_once('-')
        .filter(|(_, checksum)| !checksum.contains('-'))
        .ok_or_else(|| KeyTextError::Groups {
            kind,
            found: 2 + rest.split('-').count(),
        })?;
    let key = base32::decode(digits).map_err(|error| KeyTextError::Key { kind, error })?;
    let body = &text[..text.len() - checksum.len() - 1];
    if !base32::checksum_matches(body, checksum) {
        return Err(KeyTextError::Checksum { kind });
    }
    Ok(Secret::new(*key))
}
