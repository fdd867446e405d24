//! Secrets as text that people copy: groups of base32 (RFC 4648, without padding), and a checksum
//! that distinguishes a copying mistake from a wrong secret.

use data_encoding::BASE32_NOPAD;
use sha2::{Digest as _, Sha256};
use zeroize::Zeroizing;

/// Length of a checksum in bytes, which misses one copying mistake in 2^40.
const CHECKSUM_LEN: usize = 5;

/// Why a group of digits is not valid. The errors quote nothing of it, because it may be secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Base32Error {
    /// Characters are missing or were added.
    #[error("it has {found} characters instead of {expected}")]
    Length {
        /// Length in bytes.
        found: usize,
        /// What it should be.
        expected: usize,
    },
    /// A character is not part of the alphabet.
    #[error("character {position} is not one of A to Z or 2 to 7")]
    Digit {
        /// The position of the character, from 1 on.
        position: usize,
    },
    /// The last digit has bits that do not fit into the bytes.
    #[error("its last character is wrong")]
    SpareBits,
}

/// Appends the digits of `bytes`. For a secret, the caller must have reserved enough room, because
/// a text that grows leaves a copy behind.
pub(super) fn encode_into(text: &mut String, bytes: &[u8]) {
    BASE32_NOPAD.encode_append(bytes, text);
}

/// Decodes a group of digits.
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

/// Appends `-` and the checksum of the text so far.
pub(super) fn push_checksum(text: &mut String) {
    let checksum = checksum(text);
    text.push('-');
    encode_into(text, &checksum);
}

/// Whether `written` is the checksum of `text`, the part before its `-`.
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
    fn errors_give_the_position_without_quoting_input() {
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
        fn random_input_never_panics(text in ".{0,60}") {
            _ = decode::<32>(&text);
            _ = checksum_matches(&text, &text);
        }
    }
}
