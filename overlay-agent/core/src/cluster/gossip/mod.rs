//! Gossip between nodes: which members are up, and the records that each owns.
//!
//! A datagram passes these modules in this order:
//!
//! - [`limits`]: token buckets, which are checked before anything is computed
//! - [`envelope`]: AES-256-GCM around each datagram
//! - [`membership`]: foca (SWIM), whose result is only a hint
//! - [`record`]: records signed by their owner
//! - [`store`]: the newest record of each key, and which records were deleted
//! - [`anti_entropy`]: repairs losses of datagrams over mutual TLS
//! - [`engine`]: all of it together as one node, without I/O
//!
//! All members share the key of the envelope, so any of them can forge the datagrams of another.
//! The envelope alone therefore proves nothing about a member. A record counts because its owner
//! has signed it. Statements without a signature, which are those about who is up, are hints that
//! never create a peer or an SA.

pub mod anti_entropy;
pub mod engine;
pub mod envelope;
pub mod limits;
pub mod member_keys;
pub mod membership;
pub mod record;
pub mod store;
