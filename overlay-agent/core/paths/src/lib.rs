//! The paths between nodes, without I/O: [`probe`] tests them, [`traversal`] chooses each peer's
//! address and transport, and [`spreading`] lets more CPUs receive the traffic of a busy pair.
#![forbid(unsafe_code)]

pub mod probe;
pub mod spreading;
pub mod traversal;
