//! API types for the throughput test, a connectivity test that also measures between two nodes.

use std::net::IpAddr;

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

use super::{connectivity::ConnectivityTest, route::Transport};

/// Request body of `POST /v1/throughput-test`. The response is a [`ConnectivityTest`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ThroughputRequest {
    /// The sender and the receiver, or only the receiver. The agent chooses the missing nodes, and
    /// prefers its own node as the sender.
    pub nodes: Vec<String>,
    /// The duration of each load, from 100 to 10,000. If `None`, it is 2,000.
    pub load_milliseconds: Option<u32>,
    /// The temporary network's subnet. If `None`, a free part of 198.18.0.0/15 is used.
    pub subnet: Option<Ipv4Net>,
}

/// The progress and the results of a manager's latest throughput test.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ThroughputTest {
    /// The checks that precede the loads. The notes explain missing results of the bare link.
    pub test: ConnectivityTest,
    pub throughput: Throughput,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Throughput {
    pub sender: String,
    pub receiver: String,
    /// `None` until the checks have passed.
    pub path: Option<ThroughputPath>,
    /// The results between the temporary endpoints.
    pub encrypted: Vec<Measurement>,
    /// The results between the hosts' own addresses.
    pub bare: Vec<Measurement>,
    /// The limits of one stream and of many streams.
    pub limits: Vec<ThroughputLimit>,
}

/// How the sender reaches the receiver.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ThroughputPath {
    /// The receiver's underlay address.
    pub address: IpAddr,
    pub transport: Transport,
    /// Whether each lane has its own UDP source port.
    pub spreads_lanes: bool,
    pub crosses_nat: bool,
    pub mtu: Option<u32>,
    /// The speed that the driver of the sender's device reports.
    pub link_megabits_per_second: Option<u32>,
}

string_enum! {
    pub enum ThroughputLoad {
        /// One byte at a time, echoed on a TCP connection.
        Latency = "latency",
        OneStream = "one_stream",
        /// Eight TCP connections.
        ManyStreams = "many_streams",
        /// One flow of UDP datagrams with 64 bytes of payload.
        SmallPackets = "small_packets",
        #[serde(other)]
        Unknown = "unknown",
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Measurement {
    pub load: ThroughputLoad,
    /// Received bytes per second for streams, received packets per second for small packets, and
    /// the mean round-trip time in microseconds for latency.
    pub value: u64,
    pub sender_cpus: CpuUsage,
    pub receiver_cpus: CpuUsage,
}

/// The use of a host's CPUs during one load, including all other work on that host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CpuUsage {
    pub online: usize,
    /// The number of CPUs that were busy for at least 90% of the time.
    pub saturated: usize,
    pub busiest_percent: u8,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ThroughputLimit {
    pub load: ThroughputLoad,
    pub kind: ThroughputLimitKind,
    pub message: String,
    /// Empty if the results suggest no change.
    pub remedy: String,
}

string_enum! {
    pub enum ThroughputLimitKind {
        Link = "link",
        OneCpu = "one_cpu",
        SeveralCpus = "several_cpus",
        /// The underlay limits the rate of each flow.
        FlowCap = "flow_cap",
        Mtu = "mtu",
        Unclear = "unclear",
        #[serde(other)]
        Unknown = "unknown",
    }
}
