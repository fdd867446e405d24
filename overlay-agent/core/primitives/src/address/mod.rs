//! IP addresses, subnets and ports: value types that all higher layers share.

pub mod bypass;
pub mod coalesce;
pub mod family;
pub mod host_socket;
pub mod kept_sockets;
pub mod list;
pub mod port;
pub mod port_range;
pub mod resolver;
pub mod runs;
pub mod scope;
pub mod service_port;
pub mod subnet;
