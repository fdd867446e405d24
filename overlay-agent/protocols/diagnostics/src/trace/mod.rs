//! The steps of `overlay trace`.
//!
//! The agent that serves the request sends each [`TraceStep`] to the node of the source or of the
//! destination. It collects the results as [`Evidence`], from which [`diagnose`] derives the hops.

mod diagnose;
#[cfg(test)]
mod tests;

use std::net::{IpAddr, SocketAddr};

use overlay_api::{
    ApiError, flow::Flow, node::PingedPath, policy::ExplainedPairs, route::Route,
    routing::RouterState, service::Service, status::Problem, trace::TracePort,
};
use serde::{Deserialize, Serialize};

pub use self::diagnose::{diagnose, name_hop, source_hop};
use crate::lookup::Lookup;

/// A request to act on behalf of the endpoint that has `address` in `network`, on the node that
/// receives the request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TraceStep {
    pub network: String,
    pub address: IpAddr,
    pub action: TraceAction,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TraceAction {
    /// Requests a [`SourceReport`].
    Describe,
    /// Queries `server`, or else the overlay's resolver in the container. The response is a
    /// [`Lookup`].
    Resolve {
        name: String,
        server: Option<IpAddr>,
    },
    /// Sends the probe. The response is a [`ProbeReport`].
    Probe { to: IpAddr, port: TracePort },
    /// Requests a [`TunnelReport`] about the tunnel to `node`.
    Tunnel { node: String },
    /// Requests a [`SocketReport`].
    Sockets { port: TracePort },
    /// Requests the [`RouteReport`] for a connection to `to`. The response is null if no route applies.
    Route { to: IpAddr },
    /// Requests the list of DNS names that admit the endpoint's new connections to `to`.
    Names { to: IpAddr },
}

/// The route or the LAN that gets the probe.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteReport {
    /// A description such as "route exit".
    pub name: String,
    pub choice: RouteChoice,
}

/// The next hop that the source's node chooses. Without a router, the node drops the probe.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RouteChoice {
    Router {
        node: String,
        /// The router's fixed egress address.
        address: Option<IpAddr>,
        /// Whether the destination is private or in an IPv6 LAN of the router, and the route does not
        /// name its subnet.
        is_closed: bool,
    },
    /// None of these routers works.
    NoRouter(Vec<(String, RouterState)>),
    UnknownRoute,
    LabelsUnknown,
}

impl RouteReport {
    pub const fn router(&self) -> Option<&String> {
        match &self.choice {
            RouteChoice::Router { node, .. } => Some(node),
            _ => None,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SourceReport {
    /// Why the endpoint cannot carry traffic, and the remedy.
    pub problem: Option<(String, String)>,
    /// Whether the overlay's DNS resolver runs in the container.
    pub has_resolver: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeReport {
    /// The local end of the probe's socket. `None` if no packet could be sent.
    pub local: Option<SocketAddr>,
    pub outcome: ProbeOutcome,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProbeOutcome {
    Answered {
        microseconds: u64,
    },
    /// A TCP reset or an ICMP "port unreachable" error arrived.
    Refused,
    NoResponse,
    /// The container has no route to the destination.
    NoRoute,
    /// The socket reported this other error.
    Error(String),
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct TunnelReport {
    /// Why the node has no keys for the peer.
    pub closed: Option<String>,
    pub epoch: Option<u32>,
    pub route: Option<Route>,
    pub ping: Option<PingedPath>,
    /// The problem that makes the path lose large packets.
    pub mtu_problem: Option<Problem>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SocketReport {
    /// Whether a socket accepts traffic to the endpoint's address and the port.
    pub accepts: bool,
    /// Whether the container has rules that may redirect the traffic to another port.
    pub may_intercept: bool,
    /// Some of the container's other sockets of the protocol, those on the port first.
    pub others: Vec<SocketAddr>,
}

/// The source of the address for a destination's name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Resolution {
    /// The destination was given as an address.
    Address,
    /// The name is not in DNS, as for a pod. It has this address in the cluster state, if any.
    ClusterState(Option<IpAddr>),
    /// The result of a query from the source container to the named server.
    Dns(String, Lookup),
    /// The source is a host, and the cluster state lacks the name. A trace does not query a host's
    /// resolver.
    LeftToHost,
}

/// The kind of a probe's sender.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    Container,
    /// An attached host that sends the probe into the network.
    Host,
    /// An attached host that uses another interface, to which no policy applies.
    HostOutsideNetwork,
}

/// A container or a host at one end of a trace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TraceEnd {
    pub name: String,
    pub node: String,
    pub address: IpAddr,
}

/// The owner of the address to which the probe went, after service translation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    Endpoint(TraceEnd),
    /// A host's gateway, or an address that a container routes.
    Routed(IpAddr),
    /// An address of the network that no endpoint has.
    Unassigned(IpAddr),
    Outside(IpAddr),
    /// No backend of the service is known to have been chosen.
    NoBackend,
}

/// The nodes' observations of one probe. A field is `None` if it does not apply or was not
/// needed, and an `Err` if the node could not be queried.
#[derive(Debug, Clone)]
pub struct Evidence {
    pub source: TraceEnd,
    pub origin: Origin,
    pub network: String,
    pub is_encrypted: bool,
    /// The port that the client addressed, and the port after service translation.
    pub port: TracePort,
    pub target_port: TracePort,
    pub service: Option<Service>,
    pub target: Target,
    pub outcome: ProbeOutcome,
    /// The probe's flow on the source's node.
    pub sent: Option<Flow>,
    /// The probe's flow on the target's node.
    pub received: Option<Result<Option<Flow>, ApiError>>,
    /// Whether the node that lacks the probe's flow has a full flow table.
    pub is_flow_table_full: bool,
    pub policy: Option<ExplainedPairs>,
    pub route: Option<RouteReport>,
    /// The tunnel to the target's node, or to the router.
    pub tunnel: Option<Result<TunnelReport, ApiError>>,
    pub sockets: Option<Result<SocketReport, ApiError>>,
}
