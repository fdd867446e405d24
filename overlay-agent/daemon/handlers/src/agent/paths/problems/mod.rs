//! Explains why this node does not reach other nodes.

pub(crate) mod address_mismatch;
pub mod gossip_unreachable;
