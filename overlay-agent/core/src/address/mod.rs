//! IP addresses, subnets and ports, and the pool from which a node assigns addresses.

pub mod family;
pub mod pool;
pub mod port;
pub mod service_port;
pub mod subnet;
