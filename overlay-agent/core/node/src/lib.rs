//! The sans-I/O state machine of a cluster node. It combines the node's view of the cluster state,
//! gossip, key rotation and the local endpoints into a desired data plane.
//!
//! The caller passes in each input together with the current time, and then executes the actions
//! from [`NodeMachine::take_actions`]. It also calls [`NodeMachine::advance`] at
//! [`NodeMachine::deadline`].
#![forbid(unsafe_code)]

mod absence;
mod action;
pub mod address_search;
mod address_use;
mod attaching;
mod attributes;
pub mod denial;
pub mod dns_names;
pub mod failover;
mod floating;
mod ingress;
mod kept_sockets;
mod keys;
mod local_endpoints;
mod machine;
mod missed_records;
mod network_use;
mod pending_validation;
pub mod plan;
mod policies;
mod reachability;
mod readiness;
pub mod relocation;
mod remote_endpoints;
mod restore;
mod resume;
pub mod route_changes;
mod routes;
mod services;
mod shared;
mod shared_secrets;
mod spare_addresses;
pub mod tcp_checks;
#[cfg(any(test, feature = "testing"))]
pub mod testing;

pub use self::{
    action::NodeAction,
    address_use::AddressUse,
    floating::FloatingCandidate,
    ingress::PublishedPorts,
    local_endpoints::{NodeAttachError, NodeDetachError, OwnEndpoints},
    machine::{NodeMachine, NodeMachineConfig, NodeMachineError, RestoredState},
    policies::{EndpointLookup, IdentityPublishError, OrchestratorPolicies, PolicyEndpoint},
    reachability::Reachability,
    readiness::LocalBackend,
    resume::{RESUME_CHECK_INTERVAL, ResumeEvidence},
    services::{BackendLookup, BackendPathInputs},
};
