//! The paths between nodes, without I/O: [`probe`] tests them, and [`traversal`] chooses each peer's
//! address and transport.
#![forbid(unsafe_code)]

pub mod probe;
pub mod traversal;
