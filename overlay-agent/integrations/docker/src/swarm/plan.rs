//! Decides which changes make the cluster match a swarm, without I/O.
//!
//! A plan holds only the steps that are possible now. For example, a new network's services appear in
//! the plan that follows its creation.
//!
//! A swarm cannot reserve single addresses: its API drops `--aux-address`, and only attachable
//! networks accept a fixed address. The cluster therefore allocates outside the swarm's
//! `--ip-range`, and moves its own services when the swarm takes their address.

mod networks;
mod reservations;
mod services;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnet::IpNet;
use overlay_cluster::network::retained_encryption::RetainedEncryption;
use overlay_ebpf::abi::Vni;
use overlay_primitives::address::port::PublishedPort;
use overlay_service::row::ClusterService;

pub use self::networks::{awaits_allocation, builtin_networks, vni_conflicts};
use overlay_api::{ApiError, network::NetworkCreate};

use super::identity::KnownNetworks;
use crate::{
    client::{
        DockerNetwork,
        swarm_queries::{SwarmService, SwarmSettings},
    },
    protocol::DockerId,
};

/// The state of the cluster, and the state of the swarm that was read after it.
#[derive(Debug, Default)]
pub struct Snapshot {
    pub cluster_id: String,
    pub node_id: String,
    /// The destinations of this host's routes, without the default routes and the overlay's own.
    pub host_routes: Vec<IpNet>,
    pub known: KnownNetworks,
    /// The names under which a new network is encrypted regardless of its options.
    pub retained_encryption: BTreeMap<String, RetainedEncryption>,
    /// The cluster's services in Swarm networks.
    pub services: Vec<ClusterService>,
    /// Whether the cluster may create services for the swarm.
    pub serves_services: bool,
    pub swarm: SwarmSettings,
    /// The IDs of the dissolved swarms that the cluster has followed. Their networks are removed.
    pub former_swarms: BTreeSet<String>,
    pub swarm_networks: Vec<DockerNetwork>,
    pub swarm_services: Vec<SwarmService>,
    /// The networks that an update has added to a running service, and in which none of its tasks
    /// runs yet. Each entry has the IDs of the service and of the network.
    pub awaited_networks: BTreeSet<(String, String)>,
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
    /// Stores the row that keeps the network's name encrypted.
    RetainEncryption(RetainedEncryption),
    /// Removes the cluster network of the Swarm network with this ID.
    RemoveNetwork(String),
    /// Reserves the subnet in the swarm, for this owner.
    Reserve(IpNet, String),
    RemoveReservation(DockerId),
    CreateService {
        vni: Vni,
        name: String,
        orchestrator_service: String,
        address: IpAddr,
    },
    SetPorts(String, BTreeSet<PublishedPort>),
    SetAliases(String, BTreeSet<String>),
    /// Gives the service an address other than these virtual IP addresses of the swarm.
    MoveService(String, BTreeSet<IpAddr>),
    RemoveService(String),
    /// The goal needs a change by the user.
    Refuse(ApiError),
    /// The goal is blocked, but normally only for a moment.
    Wait(ApiError),
}

/// Returns the next steps, in the order in which to apply them.
pub fn plan(snapshot: &Snapshot) -> Vec<Step> {
    let mut steps = reservations::changes(snapshot);
    steps.extend(networks::retentions(snapshot));
    steps.extend(networks::removals(snapshot));
    steps.extend(networks::creations(snapshot));
    steps.extend(services::changes(snapshot));
    steps
}
