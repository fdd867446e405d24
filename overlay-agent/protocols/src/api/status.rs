//! How this node is: what an operator looks at first.

use std::net::IpAddr;

use overlay_core::{
    cluster::id::ClusterId,
    diagnostic::{Message, ProblemCode, Subject},
    probe::PathKind,
};
use overlay_ebpf::abi::PeerIndex;
use serde::{Deserialize, Serialize};

use super::{
    Time,
    keys::Phase,
    node_state::{Availability, NodeStatus},
};

/// `GET /v1/version`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// Of the agent.
    pub version: String,
    /// Of this API.
    pub api: u32,
    pub pid: u32,
}

impl Version {
    pub fn of_this_process() -> Self {
        Self {
            version: env!("CARGO_PKG_VERSION").into(),
            api: 1,
            pid: std::process::id(),
        }
    }
}

/// This node's part in a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    NoCluster,
    /// A manager whose state an operator must unlock.
    Locked,
    Joining,
    Member,
    /// It was removed; its encrypted networks are closed.
    Evicted,
    /// It belongs to a cluster and does not run; the problems say why.
    Stopped,
    #[serde(other)]
    Unknown,
}

/// `GET /v1/status`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// Of the agent.
    pub version: String,
    pub state: State,
    #[serde(default)]
    pub cluster: Option<ClusterId>,
    #[serde(default)]
    pub node: Option<SelfNode>,
    pub encryption: Encryption,
    #[serde(default)]
    pub epoch: Option<EpochStatus>,
    #[serde(default)]
    pub managers: Option<Managers>,
    #[serde(default)]
    pub nodes: Nodes,
    #[serde(default)]
    pub endpoints: Endpoints,
    /// The endpoints of this node that have published ports.
    #[serde(default)]
    pub published: Vec<super::endpoint::Endpoint>,
    #[serde(default)]
    pub vxlan: Option<VxlanPort>,
    /// Packets that were dropped since the data plane was loaded, by reason.
    pub drops: Vec<Drop>,
    pub problems: Vec<Problem>,
}

/// This node in its cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SelfNode {
    pub id: String,
    pub name: String,
    pub index: PeerIndex,
    pub role: overlay_core::cluster::identity::Role,
    pub availability: Availability,
}

/// Whether all that should be encrypted is.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Encryption {
    /// Networks with endpoints on this node.
    pub encrypted_networks: usize,
    pub plain_networks: Vec<String>,
    /// Encrypted networks whose Docker containers reach the outside, because somebody asked for it.
    #[serde(default)]
    pub egress: Vec<String>,
    /// Peers that share an encrypted network with this node, and those of them with live SAs.
    pub peers: usize,
    pub open: usize,
    /// The others: nothing of an encrypted network goes to them, also not in clear.
    pub closed: Vec<ClosedPeer>,
    /// Cleartext packets of encrypted networks that a barrier stopped, on the way out or in.
    pub cleartext_stopped: u64,
}

/// A peer without live SAs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClosedPeer {
    pub name: String,
    pub why: String,
}

/// The epoch that traffic belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct EpochStatus {
    pub number: u32,
    pub phase: Phase,
    pub age_seconds: u64,
    pub next_rotation: Time,
}

/// The managers, as this node sees them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Managers {
    pub total: usize,
    pub reachable: usize,
    /// Of them all, those that have a vote: a new one gets the log first. `None` on a worker, which does
    /// not know.
    #[serde(default)]
    pub voters: Option<usize>,
    /// Whether more than half can be reached. Without it traffic goes on and nothing can be changed.
    pub quorum: bool,
    #[serde(default)]
    pub leader: Option<String>,
}

/// Nodes of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Nodes {
    pub total: usize,
    pub ready: usize,
    pub down: usize,
    pub drained: usize,
    /// Names of nodes whose release predates replicated records. Endpoint labels, network descriptions, services and
    /// subnets behind endpoints are unavailable in the whole cluster until these nodes are upgraded.
    #[serde(default)]
    pub outdated: Vec<String>,
}

/// The UDP port between the tunnels of the cluster's nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VxlanPort {
    pub port: u16,
    /// Devices and sockets of other software on this host that have it, too.
    #[serde(default)]
    pub shared_with: Vec<String>,
}

/// Endpoints that this node knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Endpoints {
    pub local: usize,
    pub remote: usize,
}

/// Who dropped a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Layer {
    /// Our programs.
    Program,
    /// XFRM or the firewall.
    Kernel,
    /// The agent: datagrams of gossip, and records in them.
    Gossip,
    #[serde(other)]
    Unknown,
}

/// Dropped packets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drop {
    pub layer: Layer,
    /// Name of a drop reason, or of a counter of the kernel.
    pub reason: String,
    /// Where in the path; empty for counters of the kernel.
    #[serde(default)]
    pub direction: String,
    pub packets: u64,
    /// How many of them within the last hour.
    #[serde(default)]
    pub lately: Option<u64>,
    #[serde(default)]
    pub bytes: Option<u64>,
    /// What the reason means.
    pub text: String,
}

string_enum! {
    /// How much it matters.
    #[derive(PartialOrd, Ord)]
    pub enum Severity {
        /// Nothing fails yet.
        Warning = "warning",
        /// Traffic or control fails.
        Error = "error",
        /// A human must act: a clone, a restored state, an attack.
        Alarm = "alarm",
        #[serde(other)]
        Unknown = "unknown",
    }
}

/// Something that is not as it should be.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    pub severity: Severity,
    /// The kind of problem. Programs use this field, because the wording of the message may change.
    #[serde(default)]
    pub code: ProblemCode,
    #[serde(default)]
    pub subjects: Vec<Subject>,
    pub message: String,
    #[serde(default)]
    pub remedy: String,
}

impl Problem {
    /// A problem without subjects. The remedy is the text after [`REMEDY`](super::REMEDY), if `error` writes that
    /// separator.
    pub fn from_error(
        severity: Severity,
        code: ProblemCode,
        error: &impl std::fmt::Display,
    ) -> Self {
        let message = Message::from_display(error);
        Self {
            severity,
            code,
            subjects: Vec::new(),
            message: message.description().to_owned(),
            remedy: message.remedy().to_owned(),
        }
    }

    /// Whether both report the same condition, even if the figures in their messages differ. Problems from a release
    /// without codes are the same only if they are identical.
    pub fn is_same(&self, other: &Self) -> bool {
        match self.code == ProblemCode::UNKNOWN {
            true => self == other,
            false => (&self.code, &self.subjects) == (&other.code, &other.subjects),
        }
    }

    /// A problem with the code `unknown`.
    #[deprecated(
        since = "0.5.0",
        note = "use `Problem::from_error`, which takes a code"
    )]
    pub fn new(severity: Severity, text: &impl std::fmt::Display) -> Self {
        Self::from_error(severity, ProblemCode::UNKNOWN, text)
    }
}

/// `GET /v1/peers` lists them: the nodes that this one has tunnels with.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    pub index: PeerIndex,
    pub name: String,
    pub status: NodeStatus,
    /// Why it is down, where that is known, and what to do.
    #[serde(default)]
    pub reason: Option<String>,
    pub vtep: IpAddr,
    /// Device and MTU of the route to it.
    #[serde(default)]
    pub device: Option<String>,
    #[serde(default)]
    pub path_mtu: Option<u32>,
    /// The SAs that carry traffic to it; `None` if it shares no encrypted network with this node, or is
    /// closed.
    #[serde(default)]
    pub epoch: Option<u32>,
    #[serde(default)]
    pub slot: Option<u8>,
    #[serde(default)]
    pub lanes: u8,
    /// Why encrypted networks are closed to it.
    #[serde(default)]
    pub closed: Option<String>,
    pub tx_packets: u64,
    pub tx_bytes: u64,
    pub rx_packets: u64,
    pub rx_bytes: u64,
    /// What probes show, one for each kind of networks that it shares with this node.
    #[serde(default)]
    pub paths: Vec<PeerPath>,
}

string_enum! {
    /// How the packets of a network go to other nodes.
    pub enum NetworkKind {
        Plain = "plain",
        Encrypted = "encrypted",
        #[serde(other)]
        Unknown = "unknown",
    }
}

impl From<PathKind> for NetworkKind {
    fn from(kind: PathKind) -> Self {
        match kind {
            PathKind::Plain => Self::Plain,
            PathKind::Encrypted => Self::Encrypted,
        }
    }
}

/// The data path to a peer, for one kind of networks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerPath {
    pub network: NetworkKind,
    /// Whether the peer answers. `None` if that is not known, because the path is new or closed.
    #[serde(default)]
    pub answers: Option<bool>,
    /// Of the latest probes, those without an answer.
    #[serde(default)]
    pub loss_percent: Option<u8>,
    /// Of the latest answer, there and back.
    #[serde(default)]
    pub latency_microseconds: Option<u64>,
    /// Largest packet of a container that comes through and back, bytes.
    #[serde(default)]
    pub mtu: Option<u32>,
}
