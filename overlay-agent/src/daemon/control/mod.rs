//! The control channel between nodes: one message at a time, each way, over mutual TLS.
//!
//! | part | does |
//! |---|---|
//! | [`frame`] | puts a length before each message, and reserves no memory beyond the limit of its kind |
//! | [`limits`], [`connection_permits`] | how long a peer may take, and how many connections it may have |
//! | [`server`] | accepts connections, identifies the peer, and passes requests to a [`server::ControlService`] |
//! | [`request_handler`] | the [`server::ControlService`] of a node: decides by [`overlay_core::control::handler`] |
//! | [`keepalive`] | ends connections to hosts that are gone |
//! | [`client`] | calls a node by its id, and checks its answers |
//! | [`raft`] | calls another manager |
//!
//! [`super::tls`] decides in the handshake whether a peer is admitted, and again on every request,
//! because nodes are evicted while they are connected.

pub mod client;
pub mod connection_permits;
pub mod frame;
mod keepalive;
pub mod limits;
pub mod raft;
pub mod request_handler;
pub mod server;

#[cfg(test)]
mod tests;
