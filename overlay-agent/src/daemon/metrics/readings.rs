//! What there is to measure at one moment, in plain values.

use std::time::Duration;

use crate::{api::service::Service, reconciler::pass_times::PassTimes};

/// The values of one scrape. What is not known is absent there, too.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Readings {
    pub version: &'static str,
    /// Since the Unix epoch.
    pub started: Duration,
    pub now: Duration,
    /// Every state that a host can be in, and whether it is.
    pub states: Vec<(&'static str, bool)>,
    pub problems: Vec<(&'static str, u64)>,
    pub drops: Vec<DropReading>,
    /// Packets and bytes that each processor got from IPsec.
    pub decrypted: Vec<DecryptedReading>,
    /// `None` on a host that is in no cluster.
    pub node: Option<NodeReadings>,
}

/// What only a node has.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct NodeReadings {
    pub name: String,
    pub role: &'static str,
    pub peers: Vec<PeerReading>,
    pub networks: Vec<NetworkReading>,
    pub services: Vec<Service>,
    pub keys: KeyReadings,
    pub reconciler: ReconcilerReadings,
    /// Nodes of the cluster by state.
    pub nodes: Vec<(&'static str, u64)>,
    pub gossip_sent: u64,
    pub gossip_received: u64,
    /// Refused messages of gossip by reason.
    pub gossip_rejected: Vec<(&'static str, u64)>,
    pub gossip_unsent: u64,
    pub managers: Option<ManagerReadings>,
}

/// Packets and bytes in both directions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Traffic {
    pub sent_packets: u64,
    pub sent_bytes: u64,
    pub received_packets: u64,
    pub received_bytes: u64,
}

/// Packets that were dropped for one reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DropReading {
    pub layer: &'static str,
    pub reason: String,
    pub direction: String,
    pub packets: u64,
}

/// What a processor got from IPsec.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DecryptedReading {
    pub cpu: String,
    pub packets: u64,
    pub bytes: u64,
}

/// A node that shares a network with this one.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct PeerReading {
    pub name: String,
    pub traffic: Traffic,
    /// Whether encrypted networks are closed to it; `None` if it shares none.
    pub closed: Option<bool>,
    /// The SAs that carry the traffic to it.
    pub sas: Option<SaReading>,
    pub paths: Vec<PathReading>,
}

/// The SAs of one peer.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct SaReading {
    pub epoch: u32,
    pub age: Duration,
    /// Used parts, 0 to 1.
    pub sequence: f64,
    pub volume: Option<f64>,
}

/// The data path to a peer, for one kind of networks.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct PathReading {
    /// `plain` or `encrypted`.
    pub network: &'static str,
    pub up: Option<bool>,
    /// 0 to 1.
    pub loss: Option<f64>,
    pub round_trip: Option<Duration>,
}

/// A network with endpoints on this node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NetworkReading {
    pub name: String,
    pub encrypted: bool,
    pub closed: bool,
    pub endpoints: u64,
    /// Of its endpoints, also of those that were detached.
    pub traffic: Traffic,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeyReadings {
    pub epoch: u32,
    pub age: Duration,
    pub interval: Duration,
    /// Of the present phase; zero while no rotation is under way.
    pub phase: Duration,
    /// Nodes that are not ready in the newest epoch.
    pub lagging: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReconcilerReadings {
    pub times: PassTimes,
    /// Name, entries and capacity of each map.
    pub maps: Vec<(&'static str, u64, u64)>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ManagerReadings {
    pub total: u64,
    pub reachable: u64,
    pub quorum: bool,
    /// `None` on a worker.
    pub local: Option<LocalManagerReading>,
}

/// What a manager knows of itself.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LocalManagerReading {
    pub is_leader: bool,
    pub voters: u64,
    pub last_log: u64,
    pub applied: u64,
}
