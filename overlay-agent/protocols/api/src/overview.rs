//! API types for the overview: a snapshot of the whole cluster, assembled from each host's report.
//! Rates cover the last second.

use std::net::IpAddr;

use overlay_cluster::{identity::Role, names::Labels};
use serde::{Deserialize, Serialize};

use super::{
    Time,
    event::Event,
    flow::{Flow, FlowEncryption},
    node::{Availability, NodeStatus},
    route::Route,
    status::{Drop, EpochStatus, NetworkKind, Problem, Severity, State},
};

/// Query parameters of `GET /v1/overview`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct OverviewQuery {
    /// Whether the hosts count their [`Traffic`] and include it in their reports.
    pub traffic: bool,
    /// Whether this request is a refresh within a few seconds of the previous one. If so, hosts get
    /// a shorter timeout, and hosts that did not respond last time are not waited for.
    pub live: bool,
    /// Name of one host whose report is requested at full length. In a large cluster, the lists in
    /// the other hosts' reports are shortened.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub focus: Option<String>,
}

/// Response to `GET /v1/overview`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overview {
    /// Name of the node that served the request.
    pub node: String,
    pub time: Time,
    pub epoch: EpochStatus,
    pub networks: NetworkNames,
    /// All hosts of the cluster, in the order in which they joined.
    pub hosts: Vec<Host>,
    /// Name of the most overloaded host, if any host has reached a resource limit.
    #[serde(default)]
    pub bottleneck: Option<String>,
}

/// Names of the networks that the overview warns about, grouped by the reason for the warning.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NetworkNames {
    pub plain: Vec<String>,
    /// Encrypted networks that allow egress, which is unencrypted.
    pub egress: Vec<String>,
    /// Networks that the requesting node, a worker, may not inspect. Other hosts omit them from
    /// their reports.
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
    /// The host's labels. If a worker serves the request, only its own labels are known.
    #[serde(default)]
    pub labels: Labels,
    /// When the host last responded or gossip saw it alive. `None` if neither has happened since
    /// the agent started.
    #[serde(default)]
    pub last_seen: Option<Time>,
    /// The host's own report. `None` if it did not respond.
    #[serde(default)]
    pub report: Option<HostReport>,
    /// Why `report` is missing. The severity is only a warning if the host is up but its release is
    /// too old to report.
    #[serde(default)]
    pub silence: Option<Problem>,
}

/// A host's report about itself. Each list is sorted by importance and truncated. The larger the
/// cluster, the shorter the lists.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostReport {
    pub state: State,
    pub epoch: u32,
    pub endpoints: usize,
    /// Number of peers that share an encrypted network with the host. `open` counts how many of
    /// them have live SAs.
    pub peers: usize,
    pub open: usize,
    /// Number of unencrypted networks that have endpoints on the host.
    pub plain_networks: usize,
    pub problems: Vec<Problem>,

    /// Recent events, newest first. Dropped-packet samples are excluded.
    pub events: Vec<Event>,
    pub load: Load,
    #[serde(default)]
    pub traffic: Option<Traffic>,
}

/// How close a host is to the limits of its network interface and CPUs.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Load {
    /// The busiest of the underlay interfaces through which peers are reached.
    #[serde(default)]
    pub device: Option<DeviceLoad>,
    /// Percentage of time spent in softirqs, on the CPU where that percentage is highest.
    pub soft_interrupts_percent: u8,
    /// Describes the limit that the host has reached, if any.
    #[serde(default)]
    pub limit: Option<Problem>,
}

/// Load of an underlay interface, including traffic that does not belong to the overlay.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DeviceLoad {
    pub name: String,
    /// Link speed in Mbit/s. `None` if the driver does not report it, as in many virtual machines.
    #[serde(default)]
    pub speed_megabits: Option<u32>,
    pub sent_bytes_per_second: u64,
    pub received_bytes_per_second: u64,
    /// Utilization of the busier direction, relative to the link speed.
    #[serde(default)]
    pub used_percent: Option<u8>,
    pub packets_per_second: u64,
    /// Packets per second that the interface's queues drop, in both directions.
    pub dropped_per_second: u64,
}

/// The container traffic of one host.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Traffic {
    /// Encrypted traffic to all peers, including peers that are omitted from `links`.
    pub encrypted_bytes_per_second: u64,
    pub plain_bytes_per_second: u64,
    pub links: Vec<Link>,
    /// Number of links that are omitted from `links`.
    pub other_links: usize,
    pub containers: Vec<ContainerTraffic>,
    /// Number of containers that have flows but are omitted from `containers`.
    pub other_containers: usize,
    /// The host's drop counters for the last hour, without routine and transient drops.
    pub drops: Vec<Drop>,
    /// The flows in which packets were dropped.
    pub dropped: Vec<Flow>,
    /// The flows without drops that network policies in audit mode would deny.
    #[serde(default)]
    pub audited: Vec<Flow>,
    /// Packets per second that the BPF programs could not count because the flow table was full.
    pub missed_per_second: u64,
}

/// Per-second traffic rates, from the point of view of one end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Rates {
    pub sent_bytes: u64,
    pub received_bytes: u64,
    /// TCP retransmissions per second by this end only.
    pub retransmits: u64,
    pub dropped: u64,
}

/// The unencrypted or the encrypted data path from a host to one peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    pub peer: String,
    pub network: NetworkKind,
    pub per_second: Rates,
    #[serde(default)]
    pub latency_microseconds: Option<u64>,
    #[serde(default)]
    pub loss_percent: Option<u8>,
    /// Size in bytes of the largest container packet that the path carries.
    #[serde(default)]
    pub mtu: Option<u32>,
    /// Whether traffic to the peer is dropped because there is no live SA.
    pub closed: bool,
    /// Why no traffic gets through on this path, if it is blocked.
    #[serde(default)]
    pub blocked: Option<Problem>,
    /// How the host reaches the peer. `None` if the host runs a release before 0.5.
    #[serde(default)]
    pub route: Option<Route>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerTraffic {
    /// The endpoint's name, or an IP address in a subnet that an endpoint routes.
    pub name: String,
    pub network: String,
    pub per_second: Rates,
    /// The encryption states of all the container's flows, including flows whose other end is
    /// omitted from `partners`.
    pub encryption: Vec<FlowEncryption>,
    pub partners: Vec<Partner>,
    /// Number of further endpoints or addresses that the container exchanges traffic with, but that
    /// are omitted from `partners`.
    pub other_partners: usize,
}

/// An endpoint or address with which a container exchanges traffic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Partner {
    /// The endpoint name of the other end, or its IP address if it has no name.
    pub name: String,
    #[serde(default)]
    pub node: Option<String>,
    /// The service through which the container reaches the other end, if any.
    #[serde(default)]
    pub service: Option<String>,
    pub encryption: FlowEncryption,
    pub per_second: Rates,
    /// Round-trip time of the TCP connection with the highest byte rate among those that have a
    /// measurement.
    #[serde(default)]
    pub round_trip_microseconds: Option<u32>,
}

impl Host {
    /// Returns whether the host failed to respond. A host whose release is too old to report does
    /// not count.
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
