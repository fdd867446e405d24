//! The control channel: a request-response protocol between nodes over mutual TLS. Each connection
//! carries one request at a time.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`frame`] | Length-prefixed framing, with a size limit for each kind of message |
//! | [`limits`], [`connection_permits`] | Timeouts and connection limits |
//! | [`server`] | Accepts connections, authenticates peers and dispatches to a [`server::ControlService`] |
//! | [`request_handler`] | The node's [`server::ControlService`], which applies [`overlay_control::handler`] |
//! | [`poll_pacer`] | Limits the rate of responses to long polls |
//! | [`socket`] | Creates TCP sockets whose segments fit any path |
//! | [`keepalive`] | Detects dead peers with TCP keepalive |
//! | [`client`] | Connects to a node by its ID and validates its responses |
//! | [`reachability`] | Tests whether a future manager accepts TCP connections |
//! | [`clone_probe`] | Tests whether another host runs with this node's key |
//! | [`manager_probe`] | Tests whether a manager runs at an address |
//! | [`raft`] | Client for Raft RPCs between managers |
//!
//! [`super::tls`] verifies the peer during the handshake and again on every request, because a node
//! can be evicted while it is connected.

pub mod client;
pub mod clone_probe;
pub mod connection_permits;
pub mod dialer;
pub mod frame;
pub mod keepalive;
pub mod limits;
pub mod manager_probe;
mod poll_pacer;
pub mod quic;
pub mod raft;
mod reachability;
pub mod request_handler;
pub mod server;
pub mod socket;

#[cfg(test)]
mod tests;
