//! Push and pull of records between two members over mutual TLS, which repairs losses of datagrams.
//!
//! One side asks. The other answers each message from its store alone and keeps no state:
//!
//! ```text
//!   asks                                       answers
//!   Root     hash of everything            →
//!                                          ←   InSync, and it ends; or Buckets: 256 hashes
//!   Owners   digests, differing buckets    →
//!                                          ←   Differ: whose digests differ     (until all are asked)
//!   Versions what it has of those owners   →
//!                                          ←   Delta: records it lacks, and which ones to bring
//!   Versions those records, and further    →   …                               (until nothing is left)
//! ```
//!
//! Two equal stores cost two messages of a few bytes. A message has at most [`MAX_MESSAGE_LEN`] bytes;
//! what does not fit is asked for again from where the message stopped. Records are applied as they
//! arrive, so the exchange after an interrupted one finds fewer differences.

mod initiator;
mod message;
mod position_index;
mod responder;

pub use initiator::{SyncInitiator, SyncProgress};
pub use message::{MAX_DOWN_NODES, MAX_MESSAGE_LEN, SyncError};
pub use responder::{SyncResponder, decode_request};

#[cfg(test)]
mod tests;

/// A question that carries records, for tests with forged ones.
#[cfg(test)]
pub(crate) fn request_with_records(records: Vec<Vec<u8>>) -> Vec<u8> {
    message::encode(&message::SyncRequest::Versions {
        records,
        listings: Vec::new(),
    })
}
