//! API types for services. A service is a virtual IP address and DNS name that load-balances across
//! endpoints.

use std::net::IpAddr;

use overlay_cluster::{names::Labels, network::networks::ClusterNetwork};
use overlay_dataplane::cluster_ips::DelegatedPort;
use overlay_ebpf::abi::Vni;
use overlay_primitives::address::{port::PublishedPort, service_port::ServicePort};
use overlay_service::{
    backends::BackendState,
    http_check::HealthCheck,
    row::{Affinity, ClusterService, Preference},
    selection::BackendReason,
};
use serde::{Deserialize, Serialize};

use super::{ApiError, Code};

/// Request body of `POST /v1/services`. The response is a [`Service`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServiceCreate {
    pub name: String,
    /// The network's name or VNI.
    pub network: String,
    /// Requested virtual IP addresses. One is allocated for each of the network's IP families that
    /// is missing here.
    #[serde(default)]
    pub addresses: Vec<IpAddr>,
    /// The service's ports. If empty, every port is forwarded to the same port number on the
    /// backends.
    #[serde(default)]
    pub ports: Vec<ServicePort>,
    /// Labels that select the backends. If empty, the backends are the endpoints with the service's
    /// name.
    #[serde(default, deserialize_with = "Labels::deserialize_new")]
    pub selector: Labels,
    #[serde(default)]
    pub affinity: Affinity,
    /// The backends to prefer for new connections: `any`, or those in the client's `site`.
    #[serde(default, skip_serializing_if = "Preference::is_any")]
    pub prefer: Preference,
    /// Host ports that the routing mesh forwards to the service's ports.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub published: Vec<PublishedPort>,
    /// Labels that a node must have to open the published ports. If empty, every node opens them.
    #[serde(
        default,
        skip_serializing_if = "Labels::is_empty",
        deserialize_with = "Labels::deserialize_new"
    )]
    pub publish_on: Labels,
    /// The check that the backends must pass: `none` or `http:[PORT]/PATH`.
    #[serde(default, skip_serializing_if = "HealthCheck::is_none")]
    pub health: HealthCheck,
}

/// Request body of `PATCH /v1/services/{network}/{name}`. Each field that is present replaces the
/// service's current value, except for the lists of items to add, remove, drain or activate.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ServiceUpdate {
    pub ports: Option<Vec<ServicePort>>,
    #[serde(deserialize_with = "Labels::deserialize_new")]
    pub selector: Option<Labels>,
    pub affinity: Option<Affinity>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefer: Option<Preference>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub published: Option<Vec<PublishedPort>>,
    /// Published ports to remove. The request fails if the service does not publish one of them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub publish_remove: Vec<PublishedPort>,
    /// Published ports to add to the remaining ones.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub publish_add: Vec<PublishedPort>,
    #[serde(
        skip_serializing_if = "Option::is_none",
        deserialize_with = "Labels::deserialize_new"
    )]
    pub publish_on: Option<Labels>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health: Option<HealthCheck>,
    /// Backends to drain, each given by its endpoint name or by one of its addresses.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub drain: Vec<String>,
    /// Drained backends that may receive new connections again.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub activate: Vec<String>,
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
    /// The backends to prefer for new connections: `any`, or those in the client's `site`.
    #[serde(default)]
    pub prefer: Preference,
    /// Host ports that the routing mesh forwards to the service's ports.
    #[serde(default)]
    pub published: Vec<PublishedPort>,
    /// Labels that a node must have to open the published ports. If empty, every node opens them.
    #[serde(default)]
    pub publish_on: Labels,
    #[serde(default)]
    pub health: HealthCheck,
    pub backends: Vec<ServiceBackend>,
    /// Present if the service is the ClusterIP of a Kubernetes Service. `name` then has the form
    /// `NAMESPACE/NAME`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kubernetes: Option<KubernetesService>,
}

/// The Kubernetes Service behind a [`Service`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KubernetesService {
    pub namespace: String,
    pub name: String,
    /// The ports that the node which served the request leaves to kube-proxy or to a local process.
    pub delegated_ports: Vec<DelegatedPort>,
}

impl KubernetesService {
    /// Returns the error for a request that would change this Service.
    pub fn read_only_error(&self) -> ApiError {
        let Self {
            namespace, name, ..
        } = self;
        ApiError::new(
            Code::Conflict,
            format!("cannot change service {namespace}/{name}, because Kubernetes manages it"),
            format!("use kubectl instead, such as `kubectl -n {namespace} edit service {name}`"),
        )
    }
}

impl Service {
    /// Converts a service from the cluster state. `backends` is left empty.
    pub fn of(service: &ClusterService, network: &ClusterNetwork) -> Self {
        let attributes = &service.attributes;
        Self {
            name: service.name.clone(),
            network: network.name.to_string(),
            vni: network.vni,
            addresses: attributes.addresses.clone(),
            ports: attributes.ports.iter().copied().collect(),
            selector: attributes.selector.clone(),
            affinity: attributes.affinity,
            prefer: attributes.prefer,
            published: attributes.published.iter().copied().collect(),
            publish_on: attributes.publish_on.clone(),
            health: attributes.health.clone(),
            backends: Vec::new(),
            kubernetes: None,
        }
    }
}

/// A service whose published ports are open on the node that served the request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishedService {
    pub name: String,
    pub network: String,
    pub published: Vec<PublishedPort>,
}

/// An endpoint that receives a service's connections, as seen by the node that served the request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceBackend {
    pub endpoint: String,
    pub node: String,
    pub addresses: Vec<IpAddr>,
    pub state: BackendState,
    /// Why the backend is not ready.
    #[serde(default)]
    pub reason: Option<BackendReason>,
    /// The reason in detail. For a ready backend, it lists any ports that are closed nevertheless,
    /// and states whether the backends in the node's own site take precedence.
    #[serde(default)]
    pub message: Option<String>,
    /// Connections to this backend from clients on the node that served the request.
    pub connections: Connections,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Connections {
    pub open: u64,
    /// Number of connections opened since the endpoint became a backend.
    pub total: u64,
}
