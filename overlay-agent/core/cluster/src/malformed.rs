//! Describes postcard's decoding errors, whose own messages are only the names of their variants.

use std::convert::Infallible;

use postcard::{DecodeError, DeserializerError, UnexpectedEnd};

/// The reason why bytes are not a postcard encoding of the expected type.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    #[error("the data ends too early")]
    Truncated,
    #[error("the data contains an invalid value")]
    InvalidValue,
}

impl From<DeserializerError<UnexpectedEnd, Infallible>> for Malformed {
    fn from(error: DeserializerError<UnexpectedEnd, Infallible>) -> Self {
        match error {
            DeserializerError::Decode(DecodeError::Pop(_)) => Self::Truncated,
            _ => Self::InvalidValue,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_data_differs_from_an_invalid_value() {
        let decode = |bytes| postcard::from_bytes::<(bool, bool)>(bytes).map_err(Malformed::from);
        assert_eq!(decode(&[1]), Err(Malformed::Truncated));
        assert_eq!(decode(&[1, 2]), Err(Malformed::InvalidValue));
    }
}
