//! The text of keys that an operator keeps: `OVLKEY-1-<key>-<checksum>`, with 52 characters of
//! base32 for the key and 8 for the checksum.

use std::fmt;

use zeroize::Zeroizing;

use super::base32::{self, Base32Error};
use crate::{diagnostic::REMEDY, secret::Secret};

/// Length of a key's text in bytes.
pub const TEXT_LEN: usize = 70;

/// The purpose of a key, with which its text begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyKind {
    /// The key unlocks a manager after a restart.
    Unlock,
    /// The key opens a backup.
    Backup,
}

impl KeyKind {
    const fn prefix(self) -> &'static str {
        match self {
            Self::Unlock => "OVLKEY-",
            Self::Backup => "OVLBAK-",
        }
    }
}

impl fmt::Display for KeyKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unlock => "unlock key",
            Self::Backup => "backup key",
        })
    }
}

/// Why a text is not a key of the expected kind. The errors do not quote the text, because it may
/// have a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum KeyTextError {
    /// The text does not look like such a key.
    #[error(
        "this is not a valid {kind}: the key must start with {}1-, with no space or line break \
         before it",
        .kind.prefix()
    )]
    NotAKey {
        /// The expected kind.
        kind: KeyKind,
    },
    /// The key has a later version.
    #[error(
        "this {kind} has a format version other than 1{REMEDY}upgrade to a release that supports \
         it"
    )]
    Version {
        /// The expected kind.
        kind: KeyKind,
    },
    /// The key has too few or too many groups.
    #[error(
        "this {kind} has {found} hyphen-separated groups instead of 4: the key is truncated, or \
         extra text was copied with it"
    )]
    Groups {
        /// The expected kind.
        kind: KeyKind,
        /// How many there are.
        found: usize,
    },
    /// The key has a copying mistake.
    #[error(
        "the third hyphen-separated group of this {kind} is invalid ({error}){REMEDY}copy the \
         key again"
    )]
    Key {
        /// The expected kind.
        kind: KeyKind,
        /// The mistake.
        error: Base32Error,
    },
    /// The checksum does not match the key.
    #[error("the checksum of this {kind} does not match{REMEDY}copy the key again")]
    Checksum {
        /// The expected kind.
        kind: KeyKind,
    },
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
