//! Encodes secrets as text for operators to copy: groups of unpadded base32 (RFC 4648) and a
//! checksum. The checksum distinguishes a typo from a wrong secret.

use data_encoding::BASE32_NOPAD;
use sha2::{Digest as _, Sha256};
use zeroize::Zeroizing;

/// Length of the checksum in bytes. It fails to detect one in 2^40 typos.
const CHECKSUM_LEN: usize = 5;

/// An error from decoding a base32 group. Errors never quote the input, because it may be secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Base32Error {
    /// The group has too few or too many characters.
    #[error("it has {found} characters instead of {expected}")]
    Length {
        /// The actual length in bytes.
        found: usize,
        /// The required length in bytes.
        expected: usize,
    },
    /// A character is not in the base32 alphabet.
    #[error("character {position} is not one of A to Z or 2 to 7")]
    Digit {
        /// The 1-based position of the invalid character.
        position: usize,
    },
    /// The unused trailing bits of the last character are not zero.
    #[error("its last character is wrong")]
    SpareBits,
}

/// Appends the base32 encoding of `bytes` to `text`.
///
/// If the bytes are secret, the caller must reserve enough capacity first, because a reallocation
/// would leave a copy in memory.
pub(super) fn encode_into(text: &mut String, bytes: &[u8]) {
    BASE32_NOPAD.encode_append(bytes, text);
}

/// Decodes a base32 group that encodes exactly `N` bytes.
pub(super) fn decode<const N: usize>(text: &str) -> Result<Zeroizing<[u8; N]>, Base32Error> {
    let expected = BASE32_NOPAD.encode_len(N);
    if text.len() != expected {
        return Err(Base32Error::Length {
            found: text.len(),
            expected,
        });
    }
    if let Some(at) = text
        .bytes()
        .position(|digit| !matches!(digit, b'A'..=b'Z' | b'2'..=b'7'))
    {
        return Err(Base32Error::Digit { position: at + 1 });
    }
    let mut bytes = Zeroizing::new([0; N]);
    BASE32_NOPAD
        .decode_mut(text.as_bytes(), bytes.as_mut_slice())
        .map_err(|_| Base32Error::SpareBits)?;
    Ok(bytes)
}

/// Appends a hyphen and the checksum of the existing text.
pub(super) fn push_checksum(text: &mut String) {
    let checksum = checksum(text);
    text.push('-');
    encode_into(text, &checksum);
}

/// Returns whether `written` is the base32 checksum of `text`. `text` must exclude the hyphen that
/// precedes the checksum.
pub(super) fn checksum_matches(text: &str, written: &str) -> bool {
    decode::<CHECKSUM_LEN>(written).is_ok_and(|written| *written == checksum(text))
}

fn checksum(text: &str) -> [u8; CHECKSUM_LEN] {
    let hash: [u8; 32] = Sha256::new()
        .chain_update(b"overlay-cluster text checksum v1\0")
        .chain_update(text)
        .finalize()
        .into();
    let mut checksum = [0; CHECKSUM_LEN];
    checksum.copy_from_slice(&hash[..CHECKSUM_LEN]);
    checksum
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn base32_errors_give_the_position_without_quoting_input() {
        let length = Base32Error::Length {
            found: 3,
            expected: 8,
        };
        assert_eq!(decode::<5>("ABC"), Err(length));
        let digit = Base32Error::Digit { position: 8 };
        assert_eq!(decode::<5>("AAAAAAA1"), Err(digit));
        assert_eq!(decode::<5>("AAAAAAAa"), Err(digit));
        assert_eq!(decode::<4>("AAAAAAB"), Err(Base32Error::SpareBits));
        assert!(decode::<4>("AAAAAAA").is_ok());
    }

    proptest! {
        #[test]
        fn base32_round_trips(bytes in any::<[u8; 32]>()) {
            let mut text = String::new();
            encode_into(&mut text, &bytes);
            prop_assert_eq!(*decode::<32>(&text).unwrap(), bytes);
            push_checksum(&mut text);
            let (body, checksum) = text.split_at(text.len() - 9);
            prop_assert!(checksum_matches(body, &checksum[1..]));
        }

        #[test]
        fn base32_decoder_never_panics_on_random_input(text in ".{0,60}") {
            _ = decode::<32>(&text);
            _ = checksum_matches(&text, &text);
        }
    }
}
