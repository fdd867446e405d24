//! The message framing of gRPC.
//!
//! Each message on an HTTP/2 stream follows a header with a one-byte compression flag and a
//! four-byte big-endian length. Message boundaries are independent of HTTP/2 frame boundaries.

const HEADER_BYTES: usize = 5;

/// The reason why a message cannot be framed or read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum GrpcFrameError {
    /// The compression flag is set, although the agent never offers compression.
    #[error("the gRPC message is compressed")]
    Compressed,
    /// The message is longer than the limit.
    #[error("the gRPC message is too large")]
    TooLarge,
}

/// Returns `message` with its header.
pub fn encode(message: &[u8]) -> Result<Vec<u8>, GrpcFrameError> {
    let length = u32::try_from(message.len()).map_err(|_| GrpcFrameError::TooLarge)?;
    Ok([&[0][..], &length.to_be_bytes()[..], message].concat())
}

/// Splits the bytes of a stream into messages.
///
/// Memory use is bounded if the caller takes all complete messages before it pushes more bytes.
#[derive(Debug)]
pub struct GrpcDecoder {
    buffer: Vec<u8>,
    max_message_bytes: usize,
}

impl GrpcDecoder {
    pub const fn new(max_message_bytes: usize) -> Self {
        Self {
            buffer: Vec::new(),
            max_message_bytes,
        }
    }

    /// Appends bytes that the stream has received.
    pub fn push(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Returns whether all bytes have been consumed. A stream may end only in this state.
    pub fn is_empty(&self) -> bool {
        self.buffer.is_empty()
    }

    /// Removes the next message, or returns `None` if that message is incomplete.
    pub fn next_message(&mut self) -> Result<Option<Vec<u8>>, GrpcFrameError> {
        let Some(&[flag, length @ ..]) = self.buffer.first_chunk::<HEADER_BYTES>() else {
            return Ok(None);
        };
        if flag != 0 {
            return Err(GrpcFrameError::Compressed);
        }
        let length = u32::from_be_bytes(length) as usize;
        if length > self.max_message_bytes {
            return Err(GrpcFrameError::TooLarge);
        }
        if self.buffer.len() - HEADER_BYTES < length {
            return Ok(None);
        }
        // The message takes the allocation, so that an idle stream does not keep a large buffer.
        let rest = self.buffer.split_off(HEADER_BYTES + length);
        let mut message = std::mem::replace(&mut self.buffer, rest);
        message.drain(..HEADER_BYTES);
        Ok(Some(message))
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    fn first_message(bytes: &[u8]) -> Result<Option<Vec<u8>>, GrpcFrameError> {
        let mut decoder = GrpcDecoder::new(2);
        decoder.push(bytes);
        decoder.next_message()
    }

    #[test]
    fn header_has_a_flag_and_a_big_endian_length() {
        assert_eq!(encode(b"ab"), Ok(b"\0\0\0\0\x02ab".to_vec()));
        assert_eq!(first_message(b"\0\0\0\0\x02ab"), Ok(Some(b"ab".to_vec())));
        assert_eq!(first_message(b"\0\0\0\0\x02a"), Ok(None));
    }

    #[test]
    fn oversized_or_compressed_message_is_rejected_by_its_header() {
        assert_eq!(
            first_message(b"\0\0\0\0\x03"),
            Err(GrpcFrameError::TooLarge)
        );
        assert_eq!(
            first_message(b"\x01\0\0\0\0"),
            Err(GrpcFrameError::Compressed)
        );
    }

    proptest! {
        #[test]
        fn messages_round_trip_in_chunks_of_any_size(
            messages in vec(vec(any::<u8>(), 0..300), 0..8),
            chunk_bytes in 1..400_usize,
        ) {
            let stream: Vec<u8> = messages.iter().flat_map(|it| encode(it).unwrap()).collect();
            let mut decoder = GrpcDecoder::new(300);
            let mut decoded = Vec::new();
            for chunk in stream.chunks(chunk_bytes) {
                decoder.push(chunk);
                while let Some(message) = decoder.next_message().unwrap() {
                    decoded.push(message);
                }
            }
            prop_assert!(decoder.is_empty());
            prop_assert_eq!(decoded, messages);
        }
    }
}
