//! Connects containers and this host to networks.

pub mod addresses;
pub mod api;
pub(crate) mod cni;
pub(crate) mod engine_range;
pub(crate) mod exited_containers;
pub(crate) mod exposed;
pub(crate) mod floating;
pub mod gateways;
pub(crate) mod host_assignments;
pub(crate) mod host_endpoints;
mod host_names;
pub(crate) mod host_ports;
pub(crate) mod listing;
pub(crate) mod owned_limits;
pub(crate) mod problems;
pub(crate) mod router_links;
