//! The replicated state of a cluster, without I/O.
//!
//! [`replicated`] is the Raft state machine. It combines the features [`key`] and [`network`] with
//! the other modules, which hold identifiers, certificates, the member list and [`rows`].
#![forbid(unsafe_code)]

pub mod checkpoint;
pub mod ephemeral;
pub mod id;
pub mod identity;
pub mod key;
pub mod log;
mod malformed;
pub mod member;
mod member_index;
pub mod member_list;
pub mod names;
pub mod network;
pub mod network_change;
pub mod replicated;
pub mod rows;
#[cfg(any(test, feature = "testing"))]
pub mod testing;

pub use malformed::Malformed;
pub use network_change::encryption;

/// The default port on which an agent listens for other nodes: TCP for control connections and UDP
/// for gossip.
pub const DEFAULT_PORT: u16 = 7790;
