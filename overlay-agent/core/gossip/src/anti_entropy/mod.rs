//! Anti-entropy: two members compare their record stores over mutual TLS and exchange the
//! differences. This repairs the effects of lost gossip datagrams.
//!
//! The initiator drives the exchange. The responder is stateless and builds each response from its
//! store alone:
//!
//! ```text
//!   Initiator                               Responder
//!   Root: hash of the whole store         →
//!                                         ← InSync (done), or Buckets: 256 bucket hashes
//!   Owners: digests in differing buckets  →                               (repeated as needed)
//!                                         ← Differ: owners whose digests differ
//!   Versions: listings for those owners   →
//!                                         ← Delta: newer records, and requests for records
//!   Versions: records and more listings   → …                             (until none remain)
//! ```
//!
//! Syncing two equal stores takes two messages of a few bytes. A message has at most
//! [`MAX_MESSAGE_LEN`] bytes. If the data does not fit, the next request resumes where the previous
//! message stopped. Records are applied as they arrive, so an interrupted exchange still makes
//! progress.

mod initiator;
mod message;
mod position_index;
mod responder;

pub use initiator::{SyncInitiator, SyncProgress};
pub use message::{MAX_DOWN_NODES, MAX_MESSAGE_LEN, SyncError};
pub use responder::{SyncResponder, decode_request};

#[cfg(test)]
mod tests;

/// Encodes a sync request that carries arbitrary records, so that tests can send forged records.
#[cfg(any(test, feature = "testing"))]
pub fn request_with_records(records: Vec<Vec<u8>>) -> Vec<u8> {
    message::encode(&message::SyncRequest::Versions {
        records,
        listings: Vec::new(),
    })
}
