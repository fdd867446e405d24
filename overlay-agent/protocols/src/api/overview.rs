//! The whole cluster at one moment, as its hosts tell it. Rates are those of the last second.

use std::net::IpAddr;

use overlay_core::cluster::{identity::Role, names::Labels};
use serde::{Deserialize, Serialize};

use super::{
    Time,
    event::Event,
    flow::{Flow, FlowEncryption},
    node::{Availability, NodeStatus},
    status::{Drop, EpochStatus, NetworkKind, Problem, Severity, State},
};

/// Parameters of `GET /v1/overview`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct OverviewQuery {
    /// Whether the hosts count and tell their [`Traffic`].
    pub traffic: bool,
    /// Whether this follows another such call within a few seconds. Then hosts have less time, and those that were silent
    /// are not waited for.
    pub live: bool,
    /// A host whose lists are as long as in a small cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub focus: Option<String>,
}

/// `GET /v1/overview`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overview {
    /// The host that was asked.
    pub node: String,
    pub time: Time,
    pub epoch: EpochStatus,
    pub networks: NetworkNames,
    /// In the order in which they joined.
    pub hosts: Vec<Host>,
    /// The host that is furthest at one of its limits, if any is.
    #[serde(default)]
    pub bottleneck: Option<String>,
}

/// Of the networks that the host knows, those that somebody who looks must be told of.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NetworkNames {
    pub plain: Vec<String>,
    /// Encrypted, with a way out.
    pub egress: Vec<String>,
    /// Of these, other hosts tell this worker nothing.
    pub hidden: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Host {
    pub name: String,
    pub role: Role,
    pub availability: Availability,
    pub status: NodeStatus,
    pub software: String,
    pub address: IpAddr,
    /// A worker knows only its own.
    #[serde(default)]
    pub labels: Labels,
    /// When it last answered or was up by gossip; `None` if neither has happened since the agent's start.
    #[serde(default)]
    pub last_seen: Option<Time>,
    /// `None` if it does not answer.
    #[serde(default)]
    pub report: Option<HostReport>,
    /// Why there is no report. It is a warning if the host is up, and only too old to tell.
    #[serde(default)]
    pub silence: Option<Problem>,
}

/// What a host says of itself. Its lists begin with what matters most, and are cut the shorter the larger the cluster is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostReport {
    pub state: State,
    pub epoch: u32,
    pub endpoints: usize,
    /// Peers that share an encrypted network with it, and those of them with live SAs.
    pub peers: usize,
    pub open: usize,
    /// Those with endpoints on it.
    pub plain_networks: usize,
    pub problems: Vec<Problem>,

    /// The newest first, without samples of drops.
    pub events: Vec<Event>,
    pub load: Load,
    #[serde(default)]
    pub traffic: Option<Traffic>,
}

/// How near a host is to its limits.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Load {
    /// The busiest of those that lead to peers.
    #[serde(default)]
    pub device: Option<DeviceLoad>,
    /// The time of the processor that spends most in soft interrupts.
    pub soft_interrupts_percent: u8,
    /// The limit that it is at.
    #[serde(default)]
    pub limit: Option<Problem>,
}

/// All that passes a device, also what is not the overlay's.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DeviceLoad {
    pub name: String,
    /// `None` if the driver does not tell, as that of many virtual machines.
    #[serde(default)]
    pub speed_megabits: Option<u32>,
    pub sent_bytes_per_second: u64,
    pub received_bytes_per_second: u64,
    /// The faster direction against the speed.
    #[serde(default)]
    pub used_percent: Option<u8>,
    pub packets_per_second: u64,
    /// By its queues, in both directions.
    pub dropped_per_second: u64,
}

/// What the containers of a host exchange.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Traffic {
    /// To all peers, also those that are not listed.
    pub encrypted_bytes_per_second: u64,
    pub plain_bytes_per_second: u64,
    pub links: Vec<Link>,
    /// Of those that are not listed.
    pub other_links: usize,
    pub containers: Vec<ContainerTraffic>,
    /// Of those with flows that are not listed.
    pub other_containers: usize,
    /// The counters of the last hour.
    pub drops: Vec<Drop>,
    /// Flows with drops.
    pub dropped: Vec<Flow>,
    /// Packets that the programs had no room to count.
    pub missed_per_second: u64,
}

/// What passes in a second, seen from one end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Rates {
    pub sent_bytes: u64,
    pub received_bytes: u64,
    /// Of this end.
    pub retransmits: u64,
    pub dropped: u64,
}

/// The data path from a host to a peer, for one kind of networks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    pub peer: String,
    pub network: NetworkKind,
    pub per_second: Rates,
    #[serde(default)]
    pub latency_microseconds: Option<u64>,
    #[serde(default)]
    pub loss_percent: Option<u8>,
    /// Largest packet of containers, bytes.
    #[serde(default)]
    pub mtu: Option<u32>,
    /// Whether it has no live SA.
    pub closed: bool,
    /// Why nothing passes.
    #[serde(default)]
    pub blocked: Option<Problem>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerTraffic {
    /// Of the endpoint, or an address behind one.
    pub name: String,
    pub network: String,
    pub per_second: Rates,
    /// The ways that any of its flows take, also of those whose partners are not listed.
    pub encryption: Vec<FlowEncryption>,
    pub partners: Vec<Partner>,
    /// Of those that are not listed.
    pub other_partners: usize,
}

/// Whom a container talks to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Partner {
    /// Or its address.
    pub name: String,
    #[serde(default)]
    pub node: Option<String>,
    /// By which the container reaches it.
    #[serde(default)]
    pub service: Option<String>,
    pub encryption: FlowEncryption,
    pub per_second: Rates,
    /// Of the fastest connection of TCP that has one.
    #[serde(default)]
    pub round_trip_microseconds: Option<u32>,
}

impl Host {
    /// Whether it should have answered, and has not.
    pub fn is_silent(&self) -> bool {
        let mut silence = self.silence.iter();
        silence.any(|silence| silence.severity != Severity::Warning)
    }
}

impl Rates {
    pub const fn bytes(&self) -> u64 {
        self.sent_bytes.saturating_add(self.received_bytes)
    }
}
