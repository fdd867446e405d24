//! Decides which changes make the cluster match a swarm, without I/O.
//!
//! A plan holds only the steps that are possible now. For example, a new network's services appear in
//! the plan that follows its creation.

mod networks;
mod services;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, net::IpAddr};

use ipnet::IpNet;
use overlay_core::{address::port::PublishedPort, service::row::ClusterService};
use overlay_ebpf::abi::Vni;

pub use self::networks::vni_conflicts;
use super::identity::KnownNetworks;
use crate::{
    api::{ApiError, network::NetworkCreate},
    daemon::docker::{
        client::{
            DockerNetwork,
            swarm_queries::{SwarmService, SwarmSettings},
        },
        protocol::DockerId,
    },
};

/// The state of the cluster, and the state of the swarm that was read after it.
#[derive(Debug, Default)]
pub struct Snapshot {
    pub cluster_id: String,
    pub known: KnownNetworks,
    /// The cluster's services in Swarm networks.
    pub services: Vec<ClusterService>,
    /// Whether the cluster may create services for the swarm.
    pub serves_services: bool,
    pub swarm: SwarmSettings,
    pub swarm_networks: Vec<DockerNetwork>,
    pub swarm_services: Vec<SwarmService>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// Describes the step in an infinitive phrase, such as `create Swarm network blue`.
    pub goal: String,
    /// The name of the network that the step concerns.
    pub network: String,
    pub action: Action,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    CreateNetwork(DockerId, NetworkCreate),
    /// Records that a network of an earlier release belongs to this Swarm network.
    BindNetwork(DockerId, Vni),
    /// Removes the cluster network of the Swarm network with this ID.
    RemoveNetwork(String),
    Reserve(IpNet),
    RemoveReservation(DockerId),
    CreateService {
        vni: Vni,
        name: String,
        swarm_service: String,
        address: IpAddr,
    },
    SetPorts(String, BTreeSet<PublishedPort>),
    RemoveService(String),
    /// The goal needs a change by the user.
    Refuse(ApiError),
    /// The goal is blocked, but normally only for a moment.
    Wait(ApiError),
}

/// Returns the next steps, in the order in which to apply them.
pub fn plan(snapshot: &Snapshot) -> Vec<Step> {
    let mut steps = networks::reservations(snapshot);
    steps.extend(networks::removals(snapshot));
    steps.extend(networks::creations(snapshot));
    steps.extend(services::changes(snapshot));
    steps
}
