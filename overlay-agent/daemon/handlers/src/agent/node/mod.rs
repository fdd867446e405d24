//! Starts, supervises and stops this host's node.

pub(crate) mod clone_check;
pub mod current_node;
pub(crate) mod default_route;
pub mod host_addresses;
pub(crate) mod host_reader;
pub(crate) mod lifecycle;
pub(crate) mod node_changes;
pub(crate) mod private_address;
pub(crate) mod supervisor;
