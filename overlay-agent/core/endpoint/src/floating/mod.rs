//! Floating addresses, which move between the endpoints of a set, for example with VRRP.
//!
//! The managers [admit](admission) the address and the set. A move does not involve them: nodes
//! gossip [claims], and each node selects the holder by itself.

pub mod admission;
pub mod claims;
