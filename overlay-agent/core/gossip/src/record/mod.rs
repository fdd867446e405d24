//! Gossip records: the data that a node publishes about itself, signed with its node key.
//!
//! Datagrams and anti-entropy use the same encoding:
//!
//! ```text
//! +-------------+--------------------+------------------------+
//! | version (1) | postcard(Record) … | Ed25519 signature (64) |
//! +-------------+--------------------+------------------------+
//! ```
//!
//! The owner signs `"overlay gossip record v1"` ‖ cluster id ‖ all bytes before the signature, so a
//! record from one cluster is invalid in another. Non-canonical encodings are rejected, which
//! guarantees that equal records have equal hashes.

mod body;
mod dictionary;
mod packed;
mod signed;
mod verifier;

pub use body::{
    EndpointRecord, MAX_ADDRESSES, MAX_NAME_LEN, MAX_SOFTWARE_LEN, NodeRecord, Record, RecordBody,
    RecordContent, RecordKey, RecordValidationError, RecordVersion, is_dns_label,
};
use dictionary::Dictionary;
pub use overlay_primitives::address::list::Addresses;
pub(super) use packed::PackedRecords;
pub use packed::StoredRecord;
pub use signed::{MAX_RECORD_LEN, RecordError, SignedRecord, enable_verification_cache};
pub(super) use verifier::SignatureVerifier;
