//! API types for a trace, which follows one probe from a container to a destination.

use serde::{Deserialize, Serialize};

use super::policy::ExplainProtocol;

string_enum! {
    /// The protocol of a trace's probe.
    #[derive(Default)]
    pub enum TraceProtocol {
        /// Opens a connection, and closes it without sending data.
        #[default]
        Tcp = "tcp",
        /// Sends an empty datagram.
        Udp = "udp",
        /// Sends an echo request.
        Icmp = "icmp",
    }
}

/// Request body of `POST /v1/trace`. The response is a [`Trace`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TraceRequest {
    /// The name, alias or IP address of an endpoint, `NAMESPACE/POD`, or the name of a service,
    /// which stands for one of its backends.
    pub source: String,
    /// An endpoint or a service in the same forms, any other DNS name, or any IP address.
    pub destination: String,
    /// The port and the protocol. If `None`, the probe goes to a service's only port, and is an echo
    /// request for any other destination.
    #[serde(default)]
    pub port: Option<TracePort>,
    /// The network's name or VNI. If `None`, a network that both ends share is chosen.
    #[serde(default)]
    pub network: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TracePort {
    #[serde(default)]
    pub protocol: TraceProtocol,
    /// The port number, or 0 for ICMP.
    pub number: u16,
}

impl std::fmt::Display for TracePort {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.protocol {
            TraceProtocol::Icmp => f.write_str("icmp"),
            other => write!(f, "{}/{}", self.number, other.name()),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trace {
    /// Whether the probe reached a process at the destination, or its echo request got a reply.
    pub reached: bool,
    /// The hops in the order of the probe's path. The list ends with the first failed hop.
    pub hops: Vec<Hop>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hop {
    pub kind: HopKind,
    pub result: HopResult,
    /// Human-readable result.
    pub message: String,
    /// Advice for the operator. Empty if the hop needs none.
    pub remedy: String,
}

string_enum! {
    pub enum HopKind {
        Source = "source",
        Name = "name",
        Service = "service",
        Policy = "policy",
        /// Only a probe that a route or a LAN's router carries has this hop.
        Route = "route",
        Encryption = "encryption",
        Path = "path",
        Delivery = "delivery",
        Port = "port",
        #[serde(other)]
        Unknown = "unknown",
    }
}

string_enum! {
    pub enum HopResult {
        Passed = "passed",
        /// The probe passed, but other traffic may not.
        Warning = "warning",
        Failed = "failed",
        /// The hop does not apply to this connection.
        Skipped = "skipped",
        /// The evidence is missing, for example because an agent did not respond.
        #[serde(other)]
        Unknown = "unknown",
    }
}

impl From<TraceProtocol> for ExplainProtocol {
    fn from(protocol: TraceProtocol) -> Self {
        match protocol {
            TraceProtocol::Tcp => Self::Tcp,
            TraceProtocol::Udp => Self::Udp,
            TraceProtocol::Icmp => Self::Icmp,
        }
    }
}
