//! The sockets and queues through which the node talks to other nodes.

pub(crate) mod calls;
pub(crate) mod datagrams;
pub mod listeners;
pub(crate) mod outbox;
pub(crate) mod peer_sync;
pub(crate) mod quic_socket;
pub(crate) mod sockets;
