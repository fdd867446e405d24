//! Join tokens, which an operator gives to a host that should join.
//!
//! `OVL1-W-<root>-<secret>-<checksum>`: version, role (`W`orker or `M`anager), SHA-256 of the root
//! certificate (52 characters), secret of 20 random bytes (32), checksum of everything before it
//! (8). The root lets the joining node verify the manager, and the secret lets the manager accept
//! the node. Managers keep the secret in their log ([`log::tokens`](crate::cluster::log::tokens)),
//! where a command names it by its hash.

use std::{fmt, str::FromStr};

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
use crate::{cluster::id::ClusterId, diagnostic::REMEDY};

/// Length of a token's text in bytes.
pub const TEXT_LEN: usize = 101;

/// The secret part of a token. It is serialized as its bytes, so the result may only go into
/// encrypted places: TLS, or the sealed state of a manager.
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

/// Compares in constant time.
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

/// The SHA-256 of a label, the cluster id and a token's secret, which does not reveal the secret.
/// It needs neither salt nor stretching, because nobody can guess 160 random bits.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct TokenHash([u8; Self::LEN]);

impl TokenHash {
    pub const LEN: usize = 32;

    pub const fn new(hash: [u8; Self::LEN]) -> Self {
        Self(hash)
    }

    pub fn from_secret(secret: &TokenSecret, cluster: ClusterId) -> Self {
        let hash = Sha256::new()
            .chain_update(b"overlay-cluster join token v1\0")
            .chain_update(cluster.as_bytes())
            .chain_update(secret.expose())
            .finalize();
        Self(hash.into())
    }
}

/// Compares in constant time, so that the time does not reveal how much of a guess is right.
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
    /// The role that the token gives.
    pub role: Role,
    /// The root that the manager must show.
    pub root: RootDigest,
    pub secret: TokenSecret,
}

/// Why a text is not a join token. The errors do not quote the text, because it may have a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TokenParseError {
    /// The text does not look like a join token.
    #[error(
        "this is not a valid join token: a token must start with OVL1-W- or OVL1-M-, with no \
         space or line break before it"
    )]
    NotAToken,
    /// The token has a later version.
    #[error(
        "this join token has format version {version}, but this release supports version \
         1{REMEDY}upgrade this host"
    )]
    Version {
        /// The version that it names.
        version: u16,
    },
    /// The letter of the role is unknown.
    #[error(
        "the role letter of this join token is neither W (worker) nor M (manager){REMEDY}copy \
         the token again"
    )]
    Role,
    /// The token has too few or too many groups.
    #[error(
        "this join token has {found} hyphen-separated groups instead of 5: the token is \
         truncated, or extra text was copied with it"
    )]
    Groups {
        /// How many there are.
        found: usize,
    },
    /// The digest of the root has a copying mistake.
    #[error(
        "the third hyphen-separated group of this join token is invalid ({0}){REMEDY}copy the \
         token again"
    )]
    Root(Base32Error),
    /// The secret has a copying mistake.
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

    /// The hash by which a command of the managers' log names the token.
    pub fn hash(&self, cluster: ClusterId) -> TokenHash {
        TokenHash::from_secret(&self.secret, cluster)
    }

    /// The text of the token, which is zeroized when dropped because it has the secret.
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
            // Only versions of up to three digits are quoted, so that the error never has a part of
            // a secret.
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
    use crate::cluster::identity::testing::{bit_flips, mutations, rng};

    fn sample_token() -> JoinToken {
        JoinToken {
            role: Role::Worker,
            root: RootDigest::from_bytes(std::array::from_fn(|i| i as u8)),
            secret: TokenSecret::new(std::array::from_fn(|i| 0xa0 + i as u8)),
        }
    }

    #[test]
    fn text_format_is_stable() {
        let text = "OVL1-W-AAAQEAYEAUDAOCAJBIFQYDIOB4IBCEQTCQKRMFYYDENBWHA5DYPQ-UCQ2FI5EUWTKPKFJVKV2ZLNOV6YLDMVT-JLSG4UT3";
        assert_eq!(sample_token().to_text().as_str(), text);
        assert_eq!(text.len(), TEXT_LEN);
        assert_eq!(text.parse(), Ok(sample_token()));
    }

    #[test]
    fn typos_are_diagnosed_without_quoting_the_secret() {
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
    fn bit_flips_are_rejected() {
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
            let bytes = postcard::to_stdvec(&token).expect("encodes");
            prop_assert_eq!(postcard::from_bytes(&bytes), Ok(token));
        }

        #[test]
        fn random_input_is_rejected(text in ".{0,120}", groups in "OVL1(-[A-Z2-7WM]{0,53}){0,6}") {
            prop_assert!(text.parse::<JoinToken>().is_err());
            prop_assert!(groups.parse::<JoinToken>().is_err());
        }
    }
}
