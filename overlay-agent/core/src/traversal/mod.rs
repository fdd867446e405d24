//! Selects the address and the transport with which this node reaches each peer.

mod route;

pub use self::route::{PeerRoute, RouteReason, Transport, TransportPolicy};
