//! Network devices, with their addresses, neighbours and qdiscs.

pub mod address_query;
pub mod addresses;
pub mod announcement;
pub mod carrier;
pub mod endpoint_link;
pub mod engine_bridge;
pub mod links;
pub mod neighbours;
pub(crate) mod queued_devices;
pub(crate) mod shaping;
pub mod shared_port;
pub mod transient_link;
