//! Connections of containers, as the programs count them while somebody looks.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::status::Problem;

/// `POST /v1/flows`, answered by [`Flows`]. Of each list that is not empty one value must match.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct FlowFilters {
    /// Name or address of either end, or of the service.
    pub name: Vec<String>,
    /// Name or address of the client.
    pub source: Vec<String>,
    /// Name or address of the server, or of the service.
    pub destination: Vec<String>,
    pub service: Vec<String>,
    /// Of either end.
    pub node: Vec<String>,
    pub network: Vec<String>,
    /// Such as `tcp`, or with the port of the server or the service, `tcp 80`.
    pub protocol: Vec<String>,
    /// Of either end, or of the service.
    pub port: Vec<u16>,
    pub verdict: Vec<Verdict>,
    pub encryption: Vec<FlowEncryption>,
}

/// The flows of all hosts, those with drops and then the fastest first.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Flows {
    pub flows: Vec<Flow>,
    /// What keeps the list from being whole.
    #[serde(default)]
    pub problems: Vec<Problem>,
}

string_enum! {
    /// What became of the packets of a flow.
    pub enum Verdict {
        Forwarded = "forwarded",
        /// Some were dropped.
        Partial = "partial",
        Dropped = "dropped",
    }
}

string_enum! {
    /// How a flow travels.
    #[derive(PartialOrd, Ord)]
    pub enum FlowEncryption {
        Encrypted = "encrypted",
        Plain = "plain",
        /// Both ends are on one host.
        Local = "local",
        /// It enters or leaves the network on the host of its container.
        Outside = "outside",
    }
}

/// Both directions of a connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flow {
    pub network: String,
    /// `tcp`, `udp`, `icmp`, or `ip` and a number.
    pub protocol: String,
    pub client: FlowParty,
    pub server: FlowParty,
    /// Whether nothing told client and server apart, so that they may be the other way round.
    pub guessed: bool,
    /// What the client asked for, if that is not the server itself.
    #[serde(default)]
    pub service: Option<FlowService>,
    pub encryption: FlowEncryption,
    pub verdict: Verdict,
    /// Of the last packet that was dropped.
    #[serde(default)]
    pub drop: Option<FlowDrop>,
    /// Whether TCP has begun to end it.
    pub closed: bool,
}

/// One end of a flow, and what it has sent since the counting began.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlowParty {
    /// Of the endpoint that has the address.
    #[serde(default)]
    pub name: Option<String>,
    #[serde(default)]
    pub node: Option<String>,
    pub address: IpAddr,
    /// As the other end sees it. It is 0 where there is none, and in the sum of connections for which there was no room.
    pub port: u16,
    pub packets: u64,
    pub bytes: u64,
    pub dropped: u64,
    pub bytes_per_second: u64,
    pub dropped_per_second: u64,
    /// Of TCP, if the end's own host has told.
    #[serde(default)]
    pub retransmits: Option<u64>,
    #[serde(default)]
    pub retransmits_per_second: Option<u64>,
    /// From a segment to its acknowledgement.
    #[serde(default)]
    pub round_trip_microseconds: Option<u32>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlowService {
    /// `None` if it is gone.
    #[serde(default)]
    pub name: Option<String>,
    pub address: IpAddr,
    pub port: u16,
    /// The port of the client's socket.
    pub client_port: u16,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlowDrop {
    pub reason: String,
    /// What the reason means.
    pub text: String,
    /// Where it was dropped.
    pub node: String,
}

impl FlowParty {
    /// Its name, or else its address.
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

    /// The longer of the two ends' times is often that of an acknowledgement that waited for an answer.
    pub fn round_trip_microseconds(&self) -> Option<u32> {
        let times = [&self.client, &self.server].map(|end| end.round_trip_microseconds);
        times.into_iter().flatten().min()
    }
}
