//! Join tokens, with which an operator authorizes a host to join the cluster.
//!
//! The text form is `OVL1-W-<root>-<secret>-<checksum>`. Its groups are:
//!
//! - the format version,
//! - the role, `W` for worker or `M` for manager,
//! - the SHA-256 hash of the root certificate (52 characters), with which the joining node
//!   authenticates the manager,
//! - a secret of 20 random bytes (32 characters), with which the manager authenticates the node,
//! - a checksum of the preceding text (8 characters).
//!
//! Managers store the secret in the cluster state ([`log::tokens`](crate::log::tokens)). A
//! join command in the Raft log refers to the secret by its hash.

use std::{fmt, str::FromStr};

use overlay_primitives::diagnostic::REMEDY;
use rand::CryptoRng;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use subtle::ConstantTimeEq as _;
use zeroize::{Zeroize, ZeroizeOnDrop, Zeroizing};

use super::{
    Role,
    base32::{self, Base32Error},
    trust::RootDigest,
};
use crate::id::ClusterId;

/// Length of a token's text form, in bytes.
pub const TEXT_LEN: usize = 101;

/// The secret part of a join token.
///
/// It serializes as raw bytes, so it must only be sent over TLS or written to a manager's encrypted
/// state.
#[derive(Clone, Zeroize, ZeroizeOnDrop, Serialize, Deserialize)]
pub struct TokenSecret([u8; Self::LEN]);

impl TokenSecret {
    pub const LEN: usize = 20;

    pub const fn new(bytes: [u8; Self::LEN]) -> Self {
        Self(bytes)
    }

    pub fn random(rng: &mut impl CryptoRng) -> Self {
        let mut secret = Self([0; Self::LEN]);
        rng.fill_bytes(&mut secret.0);
        secret
    }

    pub(super) const fn expose(&self) -> &[u8; Self::LEN] {
        &self.0
    }
}

/// Compares the secrets in constant time, to avoid a timing side channel.
impl PartialEq for TokenSecret {
    fn eq(&self, other: &Self) -> bool {
        self.0.ct_eq(&other.0).into()
    }
}

impl Eq for TokenSecret {}

impl fmt::Debug for TokenSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenSecret(…)")
    }
}

/// The SHA-256 hash of a label, the cluster id and a token's secret.
///
/// The hash needs neither a salt nor key stretching, because the secret has 160 random bits and
/// cannot be guessed.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct TokenHash([u8; Self::LEN]);

impl TokenHash {
    pub const LEN: usize = 32;

    pub fn from_secret(secret: &TokenSecret, cluster: ClusterId) -> Self {
        let hash = Sha256::new()
            .chain_update(b"overlay-cluster join token v1\0")
            .chain_update(cluster.as_bytes())
            .chain_update(secret.expose())
            .finalize();
        Self(hash.into())
    }
}

/// Compares the hashes in constant time, so that timing does not reveal how much of a guess is
/// correct.
impl PartialEq for TokenHash {
    fn eq(&self, other: &Self) -> bool {
        self.0.as_slice().ct_eq(other.0.as_slice()).into()
    }
}

impl Eq for TokenHash {}

impl fmt::Debug for TokenHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenHash(…)")
    }
}

/// A decoded join token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinToken {
    /// The role that the token grants to the joining node.
    pub role: Role,
    /// The digest of the root certificate that must have issued the manager's certificate.
    pub root: RootDigest,
    pub secret: TokenSecret,
}

/// An error from parsing a join token. Errors never quote the input, because it may contain a
/// secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TokenParseError {
    /// The text does not start with a join token's prefix.
    #[error(
        "this is not a valid join token: a token must start with OVL1-W- or OVL1-M-, with no \
         space or line break before it"
    )]
    NotAToken,
    /// The token has a newer format version than this release supports.
    #[error(
        "this join token has format version {version}, but this release supports version \
         1{REMEDY}upgrade this host"
    )]
    Version {
        /// The version in the token's prefix.
        version: u16,
    },
    /// The role letter is neither `W` nor `M`.
    #[error(
        "the role letter of this join token is neither W (worker) nor M (manager){REMEDY}copy \
         the token again"
    )]
    Role,
    /// The token does not consist of five hyphen-separated groups.
    #[error(
        "this join token has {found} hyphen-separated groups instead of 5: the token is \
         truncated, or extra text was copied with it"
    )]
    Groups {
        /// The number of groups in the text.
        found: usize,
    },
    /// The group that holds the root digest is not valid base32 of the right length.
    #[error(
        "the third hyphen-separated group of this join token is invalid ({0}){REMEDY}copy the \
         token again"
    )]
    Root(Base32Error),
    /// The group that holds the secret is not valid base32 of the right length.
    #[error(
        "the fourth hyphen-separated group of this join token is invalid ({0}){REMEDY}copy the \
         token again"
    )]
    Secret(Base32Error),
    /// The checksum does not match the other groups.
    #[error("the checksum of this join token does not match{REMEDY}copy the token again")]
    Checksum,
}

impl JoinToken {
    pub fn generate(role: Role, root: RootDigest, rng: &mut impl CryptoRng) -> Self {
        Self {
            role,
            root,
            secret: TokenSecret::random(rng),
        }
    }

    /// Returns the hash that identifies this token in Raft log commands.
    pub fn hash(&self, cluster: ClusterId) -> TokenHash {
        TokenHash::from_secret(&self.secret, cluster)
    }

    /// Returns the token's text form. The string contains the secret, so it is zeroized on drop.
    pub fn to_text(&self) -> Zeroizing<String> {
        let mut text = Zeroizing::new(String::with_capacity(TEXT_LEN));
        text.push_str("OVL1-");
        text.push(self.role.letter());
        text.push('-');
        base32::encode_into(&mut text, self.root.as_bytes());
        text.push('-');
        base32::encode_into(&mut text, &self.secret.0);
        base32::push_checksum(&mut text);
        text
    }
}

impl FromStr for JoinToken {
    type Err = TokenParseError;

    fn from_str(text: &str) -> Result<Self, TokenParseError> {
        let (version, rest) = text
            .strip_prefix("OVL")
            .and_then(|text| text.split_once('-'))
            .ok_or(TokenParseError::NotAToken)?;
        if version != "1" {
            // Quote the version only if it has at most three digits, so that the error cannot leak
            // part of a secret.
            return Err(match version.parse() {
                Ok(version @ 2..1000) => TokenParseError::Version { version },
                _ => TokenParseError::NotAToken,
            });
        }
        let mut groups = rest.split('-');
        let (Some(role), Some(root), Some(secret), Some(checksum), None) = (
            groups.next(),
            groups.next(),
            groups.next(),
            groups.next(),
            groups.next(),
        ) else {
            return Err(TokenParseError::Groups {
                found: 1 + rest.split('-').count(),
            });
        };
        let role = Role::ALL
            .into_iter()
            .find(|it| role.chars().eq([it.letter()]))
            .ok_or(TokenParseError::Role)?;
        let root = RootDigest::from_bytes(*base32::decode(root).map_err(TokenParseError::Root)?);
        let secret = TokenSecret::new(*base32::decode(secret).map_err(TokenParseError::Secret)?);
        let body = &text[..text.len() - checksum.len() - 1];
        if !base32::checksum_matches(body, checksum) {
            return Err(TokenParseError::Checksum);
        }
        Ok(Self { role, root, secret })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::identity::testing::{bit_flips, mutations, rng};

    fn sample_token() -> JoinToken {
        JoinToken {
            role: Role::Worker,
            root: RootDigest::from_bytes(std::array::from_fn(|i| i as u8)),
            secret: TokenSecret::new(std::array::from_fn(|i| 0xa0 + i as u8)),
        }
    }

    #[test]
    fn join_token_text_format_is_stable() {
        let text = "OVL1-W-AAAQEAYEAUDAOCAJBIFQYDIOB4IBCEQTCQKRMFYYDENBWHA5DYPQ-UCQ2FI5EUWTKPKFJVKV2ZLNOV6YLDMVT-JLSG4UT3";
        assert_eq!(sample_token().to_text().as_str(), text);
        assert_eq!(text.len(), TEXT_LEN);
        assert_eq!(text.parse(), Ok(sample_token()));
    }

    #[test]
    fn join_token_typos_are_diagnosed_without_quoting_the_secret() {
        let token = sample_token();
        let text = token.to_text();
        let (body, checksum) = text.split_at(TEXT_LEN - 9);
        let cases = [
            (String::new(), TokenParseError::NotAToken),
            (text.to_lowercase(), TokenParseError::NotAToken),
            (format!(" {}", *text), TokenParseError::NotAToken),
            (text.replace("OVL1", "OVL"), TokenParseError::NotAToken),
            (text.replace("OVL1", "OVL1234"), TokenParseError::NotAToken),
            (
                text.replace("OVL1", "OVL2"),
                TokenParseError::Version { version: 2 },
            ),
            (text.replace("-W-", "-w-"), TokenParseError::Role),
            (text.replace("-W-", "-WM-"), TokenParseError::Role),
            (text.replace("-W-", "-M-"), TokenParseError::Checksum),
            (body.to_owned(), TokenParseError::Groups { found: 4 }),
            (format!("{}-", *text), TokenParseError::Groups { found: 6 }),
            (
                text.replace("-AAAQ", "-AAQ"),
                TokenParseError::Root(Base32Error::Length {
                    found: 51,
                    expected: 52,
                }),
            ),
            (
                text.replace("-UCQ2", "-UCQ1"),
                TokenParseError::Secret(Base32Error::Digit { position: 4 }),
            ),
            (text.replace("-UCQ2", "-UCQ3"), TokenParseError::Checksum),
            (
                format!("{body}{}", &checksum[..8]),
                TokenParseError::Checksum,
            ),
        ];
        for (text, expected) in cases {
            let error = text.parse::<JoinToken>().expect_err("damaged");
            assert_eq!(error, expected);
            let message = error.to_string();
            assert!(!message.contains("FI5EUWTKPK"), "{message}");
        }
    }

    #[test]
    fn debug_redacts_the_secret() {
        let printed = format!("{:?}", sample_token());
        assert!(printed.contains("TokenSecret(…)"), "{printed}");
        assert!(
            !printed.contains("160") && !printed.contains("a0a1"),
            "{printed}"
        );
    }

    #[test]
    fn bit_flipped_join_token_is_rejected() {
        let text = sample_token().to_text();
        let read = |bytes: &[u8]| {
            str::from_utf8(bytes).is_ok_and(|text| text.parse::<JoinToken>().is_ok())
        };
        for (bit, changed) in bit_flips(text.as_bytes()) {
            assert!(!read(&changed), "bit {bit}");
        }
        for changed in mutations(text.as_bytes(), 1) {
            assert!(changed == text.as_bytes() || !read(&changed));
        }
    }

    proptest! {
        #[test]
        fn token_round_trips(seed in any::<u64>(), manager: bool, root in any::<[u8; 32]>()) {
            let role = if manager { Role::Manager } else { Role::Worker };
            let token = JoinToken::generate(role, RootDigest::from_bytes(root), &mut rng(seed));
            let text = token.to_text();
            prop_assert_eq!(text.len(), TEXT_LEN);
            prop_assert_eq!(text.parse(), Ok(token.clone()));
            let bytes = postcard::to_vec(&token).expect("encodes");
            prop_assert_eq!(postcard::from_bytes(&bytes), Ok(token));
        }

        #[test]
        fn random_text_is_rejected_as_a_join_token(text in ".{0,120}", groups in "OVL1(-[A-Z2-7WM]{0,53}){0,6}") {
            prop_assert!(text.parse::<JoinToken>().is_err());
            prop_assert!(groups.parse::<JoinToken>().is_err());
        }
    }
}
