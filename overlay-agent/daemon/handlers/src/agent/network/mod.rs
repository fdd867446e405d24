//! Manages the networks of the cluster.

pub mod api;
pub mod changes;
pub(crate) mod nearly_full;
pub mod network_use;
pub(crate) mod retained_encryption;
pub(crate) mod route_conflicts;
