//! Path probing and NAT traversal, without I/O.

pub mod probe;
pub mod traversal;
