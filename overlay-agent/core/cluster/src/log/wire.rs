//! The encoding of commands, snapshots and views in messages and files: a version byte followed by
//! postcard.

use overlay_primitives::diagnostic::REMEDY;
use serde::{Serialize, de::DeserializeOwned};
use zeroize::Zeroizing;

use crate::Malformed;

/// An error from [`decode`]. In each variant, `what` is the name of the value that was being
/// decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The input is empty, so it lacks even the version byte.
    #[error("the {what} is empty, so it was truncated{REMEDY}fetch it again")]
    Empty { what: &'static str },
    /// The input has a format version that this release does not support.
    #[error(
        "the {what} has format version {found}, but this release supports version \
         {known}{REMEDY}run the same release on all managers"
    )]
    Version {
        what: &'static str,
        found: u8,
        known: u8,
    },
    /// The input exceeds the size limit for its type.
    #[error(
        "the {what} has {len} bytes, which exceeds the limit of {max}: it is corrupt or forged"
    )]
    TooLong {
        what: &'static str,
        len: usize,
        max: usize,
    },
    /// The input is not a valid postcard encoding of the expected type.
    #[error("the {what} is corrupt ({reason}){REMEDY}fetch or restore it again")]
    Corrupt {
        what: &'static str,
        reason: Malformed,
    },
    /// Unexpected bytes follow the encoded value.
    #[error("the {what} has {extra} unexpected bytes at its end: it is corrupt or forged")]
    Trailing { what: &'static str, extra: usize },
    /// The value was decoded, but violates an invariant of its type.
    #[error("the {what} is inconsistent ({fault}){REMEDY}restore another backup")]
    Inconsistent { what: &'static str, fault: String },
}

/// Encodes `version` followed by `value`.
///
/// The buffer is allocated once at its final size, because a reallocation would leave copies of
/// secrets in memory.
pub fn encode(version: u8, value: &impl Serialize) -> Zeroizing<Vec<u8>> {
    let size = postcard::serialized_size(value)
        .unwrap_or_else(|error| unreachable!("types of the log have a postcard form: {error}"));
    let mut bytes = Zeroizing::new(vec![0; size + 1]);
    bytes[0] = version;
    match postcard::to_slice(value, &mut bytes[1..]) {
        Ok(_) => bytes,
        Err(error) => unreachable!("types of the log have a postcard form: {error}"),
    }
}

/// Decodes a value that occupies all of `bytes`. Rejects input that is longer than `max` bytes.
/// `what` is the value's name in error messages.
pub fn decode<T: DeserializeOwned>(
    what: &'static str,
    version: u8,
    max: usize,
    bytes: &[u8],
) -> Result<T, DecodeError> {
    if bytes.len() > max {
        return Err(DecodeError::TooLong {
            what,
            len: bytes.len(),
            max,
        });
    }
    let Some((&found, body)) = bytes.split_first() else {
        return Err(DecodeError::Empty { what });
    };
    if found != version {
        return Err(DecodeError::Version {
            what,
            found,
            known: version,
        });
    }
    let (value, rest) = postcard::take_from_bytes(body).map_err(|error| DecodeError::Corrupt {
        what,
        reason: error.into(),
    })?;
    if !rest.is_empty() {
        return Err(DecodeError::Trailing {
            what,
            extra: rest.len(),
        });
    }
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode_text(bytes: &[u8]) -> Result<String, DecodeError> {
        decode("text", 3, 8, bytes)
    }

    #[test]
    fn versioned_log_encoding_round_trips() {
        let bytes = encode(3, &"web".to_owned());
        assert_eq!(bytes.as_slice(), [3, 3, b'w', b'e', b'b']);
        assert_eq!(decode_text(&bytes), Ok("web".into()));
    }

    #[test]
    fn log_decoder_rejects_invalid_bytes_with_a_specific_error() {
        let what = "text";
        assert_eq!(decode_text(&[]), Err(DecodeError::Empty { what }));
        assert_eq!(
            decode_text(&[4, 0]),
            Err(DecodeError::Version {
                what,
                found: 4,
                known: 3
            })
        );
        assert_eq!(
            decode_text(&[3; 9]),
            Err(DecodeError::TooLong {
                what,
                len: 9,
                max: 8
            })
        );
        assert!(matches!(
            decode_text(&[3, 9]),
            Err(DecodeError::Corrupt { .. })
        ));
        assert_eq!(
            decode_text(&[3, 0, 0]),
            Err(DecodeError::Trailing { what, extra: 1 })
        );
    }
}
