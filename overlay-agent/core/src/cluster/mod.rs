//! What the nodes of a cluster agree on, and how.

pub mod ephemeral;
pub mod gossip;
pub mod id;
pub mod identity;
pub mod log;
pub mod member;
pub mod member_list;
pub mod names;
pub mod rows;

/// Where a node takes connections of others if nobody says otherwise: TCP for control connections, UDP for gossip.
pub const DEFAULT_PORT: u16 = 7790;
