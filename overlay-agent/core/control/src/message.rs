//! The framing of control messages: a version byte followed by a postcard-encoded enum, whose first
//! byte is the message kind.
//!
//! These two bytes determine the message's maximum length, so a receiver can check the length
//! before allocating memory.

use overlay_cluster::log::wire::{self, DecodeError};
use overlay_primitives::diagnostic::REMEDY;
use serde::{Serialize, de::DeserializeOwned};
use zeroize::Zeroizing;

/// Length of the version and kind bytes, which [`max_len`] takes as input.
pub const HEADER_LEN: usize = 2;

/// The request type or the response type of a control service.
pub trait ControlMessage: Serialize + DeserializeOwned {
    /// The name of this message type in error messages.
    const NAME: &'static str;
    const VERSION: u8 = 1;
    /// The maximum encoded length of each message kind in bytes, including the header. The list is
    /// indexed by enum variant.
    const MAX_LEN_BY_KIND: &'static [usize];

    /// Returns the version byte and the serialized message. A message that can be large overrides
    /// this method, so that its serialization is compiled in this crate. The agent's crate is
    /// optimized for size.
    fn to_bytes(&self) -> Zeroizing<Vec<u8>> {
        wire::encode(Self::VERSION, self)
    }

    /// Checks the constraints that deserialization does not enforce, such as limits on list
    /// lengths.
    fn validate(&self) -> Result<(), &'static str> {
        Ok(())
    }

    /// Whether a message of this `kind` can be the response to this request. A client rejects other
    /// kinds before it reads the body, so a small request cannot receive a large view.
    fn accepts_response(&self, kind: u8) -> bool {
        let _ = kind;
        true
    }
}

/// An error from encoding or decoding a control message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MessageError {
    /// The bytes are not a valid encoding of the message type.
    #[error(transparent)]
    Decode(#[from] DecodeError),
    /// The message has a protocol version that this release does not support.
    #[error(
        "the {what} has protocol version {found}, but this release supports version \
         {known}{REMEDY}run the same release on all nodes"
    )]
    Version {
        what: &'static str,
        found: u8,
        known: u8,
    },
    /// This release does not know the message kind.
    #[error(
        "the {what} has the unknown message type {kind}{REMEDY}run the same release on all nodes"
    )]
    UnknownKind { what: &'static str, kind: u8 },
    /// The message exceeds the size limit for its kind.
    #[error("the {what} is too large: {len} bytes, and the limit for its message type is {limit}")]
    TooLong {
        what: &'static str,
        len: usize,
        limit: usize,
    },
    /// The message was decoded, but failed [`ControlMessage::validate`].
    #[error("the {what} is invalid: {fault}")]
    Invalid {
        what: &'static str,
        fault: &'static str,
    },
}

/// Returns the maximum length in bytes of a message with this header. Fails if the version or the
/// kind is unknown.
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

/// Encodes a message. The result is zeroized on drop, because it may contain secrets.
pub fn encode<M: ControlMessage>(message: &M) -> Result<Zeroizing<Vec<u8>>, MessageError> {
    let bytes = message.to_bytes();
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
