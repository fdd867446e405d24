//! Selects the address and the transport with which this node reaches each peer.
//!
//! In a cluster without NAT, a node probes only the managers, once. If a probe reveals NAT, the node
//! announces its public addresses in gossip. Every node then tests the candidate addresses of every
//! other node.
//!
//! [`Traversal`] coordinates these parts, each of which owns its state:
//!
//! | Module | Job |
//! |---|---|
//! | `members` | Indexes the member list |
//! | `own_addresses` | Decides which addresses this node announces |
//! | `address_book`, `names` | Collect each peer's candidate addresses, and cache DNS lookups |
//! | `prober`, [`message`] | Authenticate and encode the probes |
//! | `searches`, `peer` | Select each peer's address |
//! | `fallback` | Chooses between native ESP and UDP for one pair |
//! | `punch` | Schedules the hole punching of two hidden nodes |
//! | `spread` | Negotiates a UDP source port per SA lane for one pair |
//! | `route_table` | Holds the resulting [`PeerRoute`]s |
//! | `relay_router`, `relay` | Select a third node for each pair without a direct path |
//! | `changes` | Collects the changes on which the caller must act |

mod address_book;
mod addresses;
mod changes;
mod fallback;
mod host_port;
#[cfg(any(test, feature = "testing"))]
pub mod internet;
mod machine;
mod members;
pub mod message;
mod names;
mod own_addresses;
mod peer;
mod prober;
mod punch;
mod relay;
mod relay_router;
mod route;
mod route_table;
mod searches;
mod spread;
mod stored;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use overlay_cluster::id::NodeId;

pub use self::{
    addresses::NodeAddresses,
    changes::PathChanges,
    host_port::{HostPort, HostPortError},
    machine::{Traversal, TraversalConfig},
    members::Members,
    prober::OutgoingProbe,
    relay::{RelayedRoute, Relays, relayed_address},
    relay_router::{Delivery, RelayRouter},
    route::{
        PeerRoute, RouteReason, SpreadRequest, Transport, TransportPolicy, is_stand_in,
        stand_in_vtep,
    },
    route_table::RouteTable,
    stored::StoredRoutes,
};

fn set_membership(set: &mut BTreeSet<NodeId>, node: NodeId, is_member: bool) {
    match is_member {
        true => set.insert(node),
        false => set.remove(&node),
    };
}
