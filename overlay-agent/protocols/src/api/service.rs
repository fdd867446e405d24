//! Services: one address and name for many endpoints.

use std::net::IpAddr;

use overlay_core::{
    address::service_port::ServicePort,
    cluster::names::Labels,
    network::networks::ClusterNetwork,
    service::{
        backends::BackendState,
        row::{Affinity, ClusterService},
    },
};
use overlay_ebpf::abi::Vni;
use serde::{Deserialize, Serialize};

/// `POST /v1/services`, answered by the [`Service`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServiceCreate {
    pub name: String,
    /// Name or VNI.
    pub network: String,
    /// One is chosen for each family of the network that is missing here.
    #[serde(default)]
    pub addresses: Vec<IpAddr>,
    /// Without any, each port leads to the same one of the backends.
    #[serde(default)]
    pub ports: Vec<ServicePort>,
    /// The labels of its backends. Without any, they are the endpoints that have its name.
    #[serde(default)]
    pub selector: Labels,
    #[serde(default)]
    pub affinity: Affinity,
}

/// `PATCH /v1/services/{network}/{name}`: what is given takes the place of what the service has.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ServiceUpdate {
    pub ports: Option<Vec<ServicePort>>,
    pub selector: Option<Labels>,
    pub affinity: Option<Affinity>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    pub name: String,
    pub network: String,
    pub vni: Vni,
    pub addresses: Vec<IpAddr>,
    pub ports: Vec<ServicePort>,
    pub selector: Labels,
    pub affinity: Affinity,
    pub backends: Vec<ServiceBackend>,
}

impl Service {
    /// Without its backends.
    pub fn of(service: &ClusterService, network: &ClusterNetwork) -> Self {
        let facts = &service.attributes;
        Self {
            name: service.name.clone(),
            network: network.name.to_string(),
            vni: network.vni,
            addresses: facts.addresses.clone(),
            ports: facts.ports.iter().copied().collect(),
            selector: facts.selector.clone(),
            affinity: facts.affinity,
            backends: Vec::new(),
        }
    }
}

/// An endpoint behind a service, as the node that answers sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceBackend {
    pub endpoint: String,
    pub node: String,
    pub addresses: Vec<IpAddr>,
    pub state: BackendState,
    /// Of the clients on the node that answers.
    pub connections: Connections,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Connections {
    pub open: u64,
    /// Since it became a backend.
    pub total: u64,
}
