//! Selects the address and the transport with which this node reaches each peer.
//!
//! In a cluster without NAT, a node probes only the managers, once. If a probe reveals NAT, the node
//! announces its public addresses in gossip. Every node then tests the candidate addresses of every
//! other node.
//!
//! - [`message`] defines the authenticated probes.
//! - `peer` selects one peer's address, and `fallback` its transport.
//! - `punch` schedules the probes between two hidden nodes, and `names` caches DNS lookups.
//! - `relay` selects a third node for a pair without a direct path.
//! - `machine` runs them for all peers, and derives the [`PeerRoute`]s.

mod addresses;
mod fallback;
mod host_port;
#[cfg(any(test, feature = "testing"))]
pub mod internet;
mod machine;
pub mod message;
mod names;
mod peer;
mod punch;
mod relay;
mod route;
mod stored;
#[cfg(test)]
mod tests;

pub use self::{
    addresses::NodeAddresses,
    host_port::{HostPort, HostPortError},
    machine::{Delivery, OutgoingProbe, Traversal, TraversalConfig},
    relay::{RelayedRoute, Relays, relayed_address},
    route::{
        PeerRoute, RouteReason, SpreadRequest, Transport, TransportPolicy, is_stand_in,
        stand_in_vtep,
    },
    stored::StoredRoutes,
};
