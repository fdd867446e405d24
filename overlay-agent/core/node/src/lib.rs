//! The sans-I/O state machine of a cluster node. It combines the node's view of the cluster state,
//! gossip, key rotation and the local endpoints into a desired data plane.
//!
//! The caller passes in each input together with the current time, and then executes the actions
//! from [`NodeMachine::take_actions`]. It also calls [`NodeMachine::advance`] at
//! [`NodeMachine::deadline`].
//!
//! The caller reads a part directly, for example through [`NodeMachine::keys`]. A change that affects
//! the data plane goes through a method of [`NodeMachine`], which then recomputes the derived state.
//! The release of a reserved address takes effect at the next recomputation.
//!
//! | Part | State |
//! |---|---|
//! | `shared` | The view and the gossip records, which all other parts read |
//! | `routes` | The addresses at which this node reaches the other members |
//! | `keys`, `resume` | The key rotation, and the detection of a resume from a snapshot |
//! | `local_endpoints`, `remote_endpoints`, `attaching` | The endpoints of this node and of the others |
//! | `services`, `ingress`, `floating` | Service backends, published ports and floating addresses |
//! | `routers` | The router that this node uses for each LAN and each route |
//! | `policies` | Network policies and the identities that they select |
//! | `network_change` | The pending changes of networks, and this node's reports about them |
//! | `plan` | The peers that share a network with this node, and the last data plane |
#![forbid(unsafe_code)]

mod action;
pub mod address_search;
mod address_use;
mod assigned;
mod attaching;
pub mod denial;
pub mod dns_names;
pub mod failover;
mod floating;
pub mod host_names;
mod ingress;
mod keys;
mod local_endpoints;
mod machine;
pub mod network_change;
mod network_use;
pub mod plan;
mod policies;
mod reachability;
pub mod relocation;
mod remote_endpoints;
mod resume;
pub mod route_changes;
pub mod routers;
mod routes;
mod services;
mod shared;
pub mod tcp_checks;
#[cfg(any(test, feature = "testing"))]
pub mod testing;

pub use self::{
    action::NodeAction,
    address_use::AddressUse,
    floating::FloatingCandidate,
    ingress::PublishedPorts,
    keys::Keys,
    local_endpoints::{
        NodeAttachError, NodeDetachError, OwnEndpoints, addresses::LocalAddresses,
        identity::IdentityPublishError, readiness::LocalBackend,
    },
    machine::{NodeMachine, NodeMachineConfig, NodeMachineError, RestoredState},
    policies::{EndpointLookup, OrchestratorPolicies, PolicyEndpoint, PolicyTracker},
    reachability::Reachability,
    remote_endpoints::RemoteEndpoints,
    resume::{RESUME_CHECK_INTERVAL, ResumeEvidence},
    routes::input::RouteInput,
    services::{BackendLookup, BackendPathInputs, Services},
};
