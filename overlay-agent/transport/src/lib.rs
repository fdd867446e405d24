//! Authenticated control connections between overlay nodes.

pub mod control;
pub mod members;
pub mod renewal;
pub mod tls;
