//! API types for the connectivity test, which checks a cluster with temporary endpoints.

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

/// Request body of `POST /v1/connectivity-test`. The response is a [`ConnectivityTest`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ConnectivityRequest {
    /// Whether to test an encrypted network. If `None`, the network is encrypted unless the cluster
    /// has only unencrypted networks.
    pub encrypted: Option<bool>,
    /// The names of the nodes to test. If empty, all nodes or a sample of them are tested.
    pub nodes: Vec<String>,
    /// The temporary network's subnet. If `None`, a free part of 198.18.0.0/15 is used.
    pub subnet: Option<Ipv4Net>,
    /// The TCP server for the egress check. If `None`, it is another node's control port.
    pub egress: Option<EgressServer>,
    /// How long failed checks are repeated. If `None`, for 45 seconds.
    pub retry_seconds: Option<u32>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EgressServer {
    /// A DNS name or an IPv4 address.
    pub host: String,
    pub port: u16,
}

/// The progress and the results of a manager's latest connectivity test.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ConnectivityTest {
    /// The name of the temporary network, which identifies the test.
    pub network: String,
    pub encrypted: bool,
    pub phase: TestPhase,
    /// The number of nodes that take part, and of those that have completed the phase.
    pub nodes: usize,
    pub nodes_done: usize,
    pub elapsed_milliseconds: u64,
    /// Whether the test was cancelled. Its results are then incomplete.
    pub cancelled: bool,
    pub checks: Vec<CheckSummary>,
    /// The causes of the failed checks, each listed once.
    pub failures: Vec<CheckFailure>,
    /// The nodes and checks that the test omitted, with the reasons.
    pub notes: Vec<String>,
}

string_enum! {
    #[derive(Default)]
    pub enum TestPhase {
        #[default]
        Preparing = "preparing",
        Attaching = "attaching",
        /// The nodes learn of each other's endpoints, and install their keys.
        Converging = "converging",
        Checking = "checking",
        /// Some checks have failed, and are being repeated.
        Retrying = "retrying",
        CleaningUp = "cleaning_up",
        Finished = "finished",
        #[serde(other)]
        Unknown = "unknown",
    }
}

string_enum! {
    #[derive(PartialOrd, Ord)]
    pub enum CheckKind {
        /// The temporary network exists, and a node has attached an endpoint to it.
        Setup = "setup",
        /// A TCP connection between the endpoints of two nodes.
        Connection = "connection",
        /// A packet of the network's full MTU between two endpoints.
        LargePackets = "large_packets",
        /// Traffic between two endpoints leaves the host as ESP.
        Encryption = "encryption",
        /// The names of an endpoint and of a service resolve.
        Names = "names",
        Service = "service",
        Egress = "egress",
        Cleanup = "cleanup",
        #[serde(other)]
        Unknown = "unknown",
    }
}

/// The number of nodes, or of ordered pairs of nodes, with each result of one check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckSummary {
    pub check: CheckKind,
    pub passed: usize,
    pub failed: usize,
    pub skipped: usize,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckFailure {
    pub check: CheckKind,
    /// The nodes at which to look for the fault.
    pub nodes: Vec<String>,
    pub message: String,
    pub remedy: String,
}
