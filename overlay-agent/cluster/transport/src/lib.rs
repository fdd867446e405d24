//! Connections between nodes: [`control`] requests over mutual [`tls`], with the list of trusted
//! [`members`] and the [`renewal`] of this node's certificate.

pub mod control;
pub mod lookup;
pub mod members;
pub mod random;
pub mod renewal;
pub mod route_bypass;
pub mod tls;
