//! API types for flows: container connections, which the BPF programs count while flow monitoring
//! is on.

use std::net::IpAddr;

use overlay_policy::{PolicyDirection, PolicyMode};
use serde::{Deserialize, Serialize};

use super::status::Problem;

/// Request body of `POST /v1/flows`. The response is [`Flows`].
///
/// A flow is selected if, for every non-empty list, it matches at least one value in that list. A
/// subnet in CIDR notation matches each of its addresses.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct FlowFilters {
    /// Matches the name or address of the client, the server or the service.
    pub name: Vec<String>,
    /// Matches the name or address of the client.
    pub source: Vec<String>,
    /// Matches the name or address of the server or the service.
    pub destination: Vec<String>,
    pub service: Vec<String>,
    /// Matches the name of the client's or the server's node.
    pub node: Vec<String>,
    pub network: Vec<String>,
    /// Matches a protocol such as `tcp`, or a protocol with the server's or service's port, such as
    /// `tcp 80`.
    pub protocol: Vec<String>,
    /// Matches the port of the client, the server or the service.
    pub port: Vec<u16>,
    pub verdict: Vec<Verdict>,
    pub encryption: Vec<FlowEncryption>,
}

/// The flows of all hosts. Flows with drops or denials come first, then the rest by descending byte
/// rate.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Flows {
    pub flows: Vec<Flow>,
    /// Reasons why the list may be incomplete.
    #[serde(default)]
    pub problems: Vec<Problem>,
}

string_enum! {
    /// Whether a flow's packets were forwarded or dropped.
    pub enum Verdict {
        Forwarded = "forwarded",
        /// Some packets were forwarded and some were dropped.
        Partial = "partial",
        Dropped = "dropped",
    }
}

string_enum! {
    /// Whether a flow is encrypted between hosts, or why that does not apply.
    #[derive(PartialOrd, Ord)]
    pub enum FlowEncryption {
        Encrypted = "encrypted",
        Plain = "plain",
        /// Both ends are on the same host, so the flow does not use a tunnel.
        Local = "local",
        /// One end is outside the overlay. The flow enters or leaves the network on the container's
        /// own host.
        Outside = "outside",
    }
}

string_enum! {
    /// Why a TCP connection was not established, although the overlay forwarded its packets.
    pub enum HandshakeFailure {
        /// The server responded to the SYN with a reset.
        Refused = "refused",
        /// The client has repeated its SYN, and the server has not responded.
        Unanswered = "unanswered",
    }
}

/// Statistics for both directions of one connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flow {
    pub network: String,
    /// `tcp`, `udp`, `icmp`, or `ip <protocol number>` for any other protocol.
    pub protocol: String,
    pub client: FlowParty,
    pub server: FlowParty,
    /// Whether the client and server roles are a guess, and so may be swapped.
    pub guessed: bool,
    /// The service that the client connected to. `None` if the client addressed the server
    /// directly.
    #[serde(default)]
    pub service: Option<FlowService>,
    pub encryption: FlowEncryption,
    pub verdict: Verdict,
    /// Reason and location of the flow's most recent packet drop.
    #[serde(default)]
    pub drop: Option<FlowDrop>,
    /// The network policies that deny the flow, or would deny it in audit mode.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub denial: Option<FlowDenial>,
    /// Whether either end has started to close the TCP connection.
    pub closed: bool,
    /// Why the TCP connection was not established. Hosts before release 0.5 do not report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub handshake_failure: Option<HandshakeFailure>,
}

/// One end of a flow, with counters for the traffic that it has sent since monitoring started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlowParty {
    /// Name of the endpoint that has `address`, if known. For a server outside the overlay, it is the
    /// DNS name that the client has looked up. Several names of one address are separated by commas.
    #[serde(default)]
    pub name: Option<String>,
    #[serde(default)]
    pub node: Option<String>,
    pub address: IpAddr,
    /// This end's port, as the other end sees it. It is 0 for protocols without ports, and in an
    /// entry that aggregates connections which did not fit in the flow table.
    pub port: u16,
    pub packets: u64,
    pub bytes: u64,
    pub dropped: u64,
    pub bytes_per_second: u64,
    pub dropped_per_second: u64,
    /// Number of TCP retransmissions by this end. Only known if this end's own host reported the
    /// flow.
    #[serde(default)]
    pub retransmits: Option<u64>,
    #[serde(default)]
    pub retransmits_per_second: Option<u64>,
    /// TCP round-trip time, measured from a segment that this end sent to its acknowledgement.
    #[serde(default)]
    pub round_trip_microseconds: Option<u32>,
}

impl FlowParty {
    /// Separates the DNS names of one address in [`Self::name`].
    pub const NAME_SEPARATOR: &str = ",";

    /// Returns the endpoint's name, or each DNS name of a server outside the overlay.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.name
            .iter()
            .flat_map(|it| it.split(Self::NAME_SEPARATOR))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlowService {
    /// The service's name. `None` if the service has been deleted.
    #[serde(default)]
    pub name: Option<String>,
    pub address: IpAddr,
    pub port: u16,
    /// The port of the client's socket, before any source port translation.
    pub client_port: u16,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlowDrop {
    pub reason: String,
    /// Human-readable explanation of `reason`.
    pub text: String,
    /// Name of the node that dropped the packet.
    pub node: String,
}

/// The result of the network policies that do not allow a flow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlowDenial {
    /// In audit mode, the flow's packets are forwarded.
    pub mode: PolicyMode,
    /// `egress` for the client's policies, or `ingress` for the server's.
    pub direction: PolicyDirection,
    /// The name of the client's endpoint, node or service, if known. The name of a pod has the form
    /// `NAMESPACE/NAME`.
    #[serde(default)]
    pub source: Option<String>,
    /// The name of the server, in the same form as `source`.
    #[serde(default)]
    pub destination: Option<String>,
    /// Up to 16 of the policies that isolate the endpoint, each as `NAMESPACE/NAME`. Empty if the
    /// endpoint's labels are not known yet.
    #[serde(default)]
    pub policies: Vec<String>,
    /// Human-readable result and cause.
    pub text: String,
    /// Name of the node that applied the policies.
    pub node: String,
}

impl FlowParty {
    /// Returns the endpoint's name for display, or its IP address if it has no name.
    pub fn title(&self) -> String {
        let name = self.name.clone();
        name.unwrap_or_else(|| self.address.to_string())
    }
}

impl Flow {
    pub const fn bytes_per_second(&self) -> u64 {
        let (client, server) = (&self.client, &self.server);
        client
            .bytes_per_second
            .saturating_add(server.bytes_per_second)
    }

    /// Returns the smaller of the two ends' round-trip times. The larger one is often inflated by a
    /// delayed ACK that waited for the application's reply.
    pub fn round_trip_microseconds(&self) -> Option<u32> {
        let times = [&self.client, &self.server].map(|end| end.round_trip_microseconds);
        times.into_iter().flatten().min()
    }
}
