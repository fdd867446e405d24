//! Probes and maintains the paths to other nodes.

pub(crate) mod lookups;
pub mod probing;
pub(crate) mod routes;
pub(crate) mod spreading;
pub(crate) mod tcp_checks;
