//! The gossip protocol, through which nodes detect failed members and distribute their records.
//!
//! - [`limits`]: rate limits for incoming datagrams
//! - [`envelope`]: AES-256-GCM encryption of each datagram
//! - [`membership`]: SWIM failure detection with foca, whose result is only a hint
//! - [`record`]: the records, each signed by the node that owns it
//! - [`store`]: the newest version of each record, and the deletions
//! - [`anti_entropy`]: store synchronization over mutual TLS, which makes up for lost datagrams
//! - [`member_keys`]: the members' public keys, for verifying records
//! - [`engine`]: the sans-I/O state machine that combines these modules
//!
//! All members share the secret of the envelope, so any member can forge another member's
//! datagrams. A record is therefore trusted only because of its owner's signature. Liveness updates
//! are unsigned, so they are treated as hints and never create a peer or an SA.
#![forbid(unsafe_code)]

pub mod anti_entropy;
pub mod engine;
pub mod envelope;
pub mod limits;
pub mod member_keys;
pub mod membership;
pub mod record;
pub mod store;
#[cfg(test)]
mod testing;
