//! The parts of a Kubernetes Service that the BPF maps do not hold: the ports that are delegated to
//! the host, and the condition of the backends.

use std::{
    collections::BTreeSet,
    fmt,
    net::{IpAddr, SocketAddr},
    num::NonZeroU16,
};

/// The protocol of a Kubernetes Service port.
pub use overlay_policy::PolicyProtocol as PortProtocol;
use overlay_primitives::address::{port::Protocol, service_port::ServicePort};
use serde::{Deserialize, Serialize};

/// The ports and backends of a Kubernetes Service that its
/// [`DesiredService`](super::routing::DesiredService)s omit.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceDetails {
    pub delegated_ports: Vec<DelegatedPort>,
    /// For each element of `delegated_ports`, the backends to which kube-proxy may send new
    /// connections, with their target ports. The list is empty in a file of release 0.4.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub delegated_backends: Vec<Vec<SocketAddr>>,
    /// The backends that are not ready, or that the BPF programs may not use.
    pub backends: Vec<(IpAddr, BackendCondition)>,
    /// Whether the Service's `trafficDistribution` prefers the client's zone.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub prefers_zone: bool,
    /// The Service's load balancer addresses and `externalIPs`. Other Services and hosts may use
    /// other ports of these addresses.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub external_addresses: BTreeSet<IpAddr>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub node_ports: Vec<NodePort>,
}

/// A port of every node that kube-proxy forwards to a Service. Only explanations use it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodePort {
    pub port: NonZeroU16,
    pub protocol: PortProtocol,
    pub service_port: NonZeroU16,
    /// Whether the Service has `externalTrafficPolicy: Local`.
    pub is_local: bool,
}

/// A Service port whose traffic the BPF programs pass to the host instead of load-balancing it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "SerializedPort", into = "SerializedPort")]
pub struct DelegatedPort {
    pub address: IpAddr,
    pub port: NonZeroU16,
    pub protocol: PortProtocol,
    /// The port of the first backend.
    pub target: NonZeroU16,
    pub reason: DelegationReason,
}

/// The JSON form of a [`DelegatedPort`]. Release 0.5 rejects an unknown reason in its state file and
/// in API responses, so [`DelegationReason::SourceRanges`] is a field of its own.
#[derive(Serialize, Deserialize)]
struct SerializedPort {
    address: IpAddr,
    port: NonZeroU16,
    protocol: PortProtocol,
    target: NonZeroU16,
    reason: DelegationReason,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    source_ranges: bool,
}

impl From<DelegatedPort> for SerializedPort {
    fn from(it: DelegatedPort) -> Self {
        let source_ranges = it.reason == DelegationReason::SourceRanges;
        Self {
            address: it.address,
            port: it.port,
            protocol: it.protocol,
            target: it.target,
            reason: match source_ranges {
                true => DelegationReason::ExternalBackend,
                false => it.reason,
            },
            source_ranges,
        }
    }
}

impl From<SerializedPort> for DelegatedPort {
    fn from(it: SerializedPort) -> Self {
        Self {
            address: it.address,
            port: it.port,
            protocol: it.protocol,
            target: it.target,
            reason: match it.source_ranges {
                true => DelegationReason::SourceRanges,
                false => it.reason,
            },
        }
    }
}

/// Why the BPF programs do not load-balance a Service port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DelegationReason {
    Sctp,
    /// A backend is not an overlay endpoint, such as a `hostNetwork` pod.
    ExternalBackend,
    /// The backends listen on different ports. Only release 0.4 delegates such a port, so this reason
    /// occurs only in the state that it has stored and in its API responses.
    SeveralTargets,
    MapsFull,
    /// The ClusterIP is assigned to an interface of this host, as NodeLocal DNSCache does.
    LocalAddress,
    /// The `loadBalancerSourceRanges` of a load balancer address exclude some or all pods.
    SourceRanges,
}

/// The condition of a backend of a Kubernetes Service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackendCondition {
    Ready,
    /// The backend is ready, but the traffic policy or the topology hints exclude it on this node.
    Excluded,
    /// The backend is terminating, but still serves.
    Terminating,
    NotReady,
}

impl DelegatedPort {
    pub const fn new(address: IpAddr, port: ServicePort, reason: DelegationReason) -> Self {
        Self {
            address,
            port: port.port,
            protocol: match port.protocol {
                Protocol::Tcp => PortProtocol::Tcp,
                Protocol::Udp => PortProtocol::Udp,
            },
            target: port.target,
            reason,
        }
    }

    /// Returns `None` for SCTP, which a [`ServicePort`] cannot express.
    pub const fn to_service_port(&self) -> Option<ServicePort> {
        let protocol = match self.protocol {
            PortProtocol::Tcp => Protocol::Tcp,
            PortProtocol::Udp => Protocol::Udp,
            PortProtocol::Sctp => return None,
        };
        Some(ServicePort {
            port: self.port,
            protocol,
            target: self.target,
            count: NonZeroU16::MIN,
        })
    }
}

impl fmt::Display for DelegatedPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.to_service_port() {
            Some(port) => write!(f, "{port}"),
            None => write!(f, "{}:{}/sctp", self.port, self.target),
        }
    }
}

/// Names the handler of the port, followed by the reason.
impl fmt::Display for DelegationReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Sctp => "kube-proxy (SCTP)",
            Self::ExternalBackend => "kube-proxy (backend outside the overlay)",
            Self::SeveralTargets => "kube-proxy (different target ports)",
            Self::MapsFull => "kube-proxy (BPF maps are full)",
            Self::LocalAddress => "this host (local address)",
            Self::SourceRanges => "kube-proxy (load balancer with source ranges)",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_with_source_ranges_is_serialized_with_a_reason_of_release_0_5() {
        let (address, reason) = ([192, 0, 2, 1].into(), DelegationReason::SourceRanges);
        let port = DelegatedPort::new(address, "80".parse().unwrap(), reason);
        let json = serde_json::to_value(port).unwrap();
        assert_eq!(json["reason"], "external_backend");
        assert_eq!(serde_json::from_value::<DelegatedPort>(json).unwrap(), port);
    }
}
