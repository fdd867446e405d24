//! Detects the problems of local endpoints.

pub(crate) mod disconnected_endpoints;
pub(crate) mod floating_conflicts;
pub(crate) mod unpublished_ports;
