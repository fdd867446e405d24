//! The format of all messages: a version byte, then an enum in postcard, whose first byte is the
//! kind. These two bytes determine how long the message may be, before memory is reserved for it.

use serde::{Serialize, de::DeserializeOwned};
use zeroize::Zeroizing;

use crate::{
    cluster::log::wire::{self, DecodeError},
    diagnostic::REMEDY,
};

/// Length of version and kind, the bytes that [`limit`] needs.
pub const HEADER_LEN: usize = 2;

/// A message of a service, in one direction.
pub trait ControlMessage: Serialize + DeserializeOwned {
    /// The name of the message in errors.
    const NAME: &'static str;
    const VERSION: u8 = 1;
    /// The longest message in bytes for each kind, including version and kind.
    const MAX_LEN_BY_KIND: &'static [usize];

    /// Checks rules that postcard cannot check.
    fn validate(&self) -> Result<(), &'static str> {
        Ok(())
    }
}

/// Why bytes are not a message, or why a message cannot be sent.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MessageError {
    /// The bytes do not decode as the type.
    #[error(transparent)]
    Decode(#[from] DecodeError),
    /// The message is from another release.
    #[error(
        "the {what} has protocol version {found}, but this release supports version \
         {known}{REMEDY}run the same release on all nodes"
    )]
    Version {
        what: &'static str,
        found: u8,
        known: u8,
    },
    /// This release does not know the kind.
    #[error(
        "the {what} has the unknown message type {kind}{REMEDY}run the same release on all nodes"
    )]
    UnknownKind { what: &'static str, kind: u8 },
    /// The message is longer than its kind allows.
    #[error("the {what} is too large: {len} bytes, and the limit for its message type is {limit}")]
    TooLong {
        what: &'static str,
        len: usize,
        limit: usize,
    },
    /// The message decodes, but breaks a rule.
    #[error("the {what} is invalid: {fault}")]
    Invalid {
        what: &'static str,
        fault: &'static str,
    },
}

/// The longest message in bytes that may begin with this version and kind.
pub fn max_len<M: ControlMessage>(
    [version, kind]: [u8; HEADER_LEN],
) -> Result<usize, MessageError> {
    let what = M::NAME;
    if version != M::VERSION {
        return Err(MessageError::Version {
            what,
            found: version,
            known: M::VERSION,
        });
    }
    M::MAX_LEN_BY_KIND
        .get(usize::from(kind))
        .copied()
        .ok_or(MessageError::UnknownKind { what, kind })
}

/// Encodes a message. The bytes are zeroized when dropped, because they may hold secrets.
pub fn encode<M: ControlMessage>(message: &M) -> Result<Zeroizing<Vec<u8>>, MessageError> {
    let bytes = wire::encode(M::VERSION, message);
    check_len::<M>(&bytes)?;
    Ok(bytes)
}

pub fn decode<M: ControlMessage>(bytes: &[u8]) -> Result<M, MessageError> {
    check_len::<M>(bytes)?;
    let message: M = wire::decode(M::NAME, M::VERSION, bytes.len(), bytes)?;
    message.validate().map_err(|fault| MessageError::Invalid {
        what: M::NAME,
        fault,
    })?;
    Ok(message)
}

fn check_len<M: ControlMessage>(bytes: &[u8]) -> Result<(), MessageError> {
    let head = bytes
        .first_chunk()
        .ok_or(DecodeError::Empty { what: M::NAME })?;
    let limit = max_len::<M>(*head)?;
    if bytes.len() > limit {
        return Err(MessageError::TooLong {
            what: M::NAME,
            len: bytes.len(),
            limit,
        });
    }
    Ok(())
}
