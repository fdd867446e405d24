//! API types for this node's health: its status, problems, drop counters and peers.

use std::net::IpAddr;

use overlay_cluster::id::ClusterId;
pub use overlay_dataplane::esp_offload::EspOffload;
use overlay_dataplane::{dropped::is_routine, firewall::rule_drop::RuleDrop};
use overlay_ebpf::abi::{DropReason, PeerIndex};
use overlay_paths::probe::PathKind;
use overlay_primitives::diagnostic::{Deployment, Finding, Level, Message, ProblemCode, Subject};
use serde::{Deserialize, Serialize};

use super::{
    Time,
    keys::Phase,
    node_state::{Availability, NodeStatus},
    route::Route,
};

/// Response to `GET /v1/version`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// The agent's release version.
    pub version: String,
    /// Version number of the local API.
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

/// This host's cluster membership state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    NoCluster,
    /// The node is a manager, and an operator must unlock its stored state.
    Locked,
    Joining,
    Member,
    /// The node was evicted from the cluster. Traffic on its encrypted networks is dropped.
    Evicted,
    /// The host belongs to a cluster, but its node is not running. [`Status::problems`] gives the
    /// reason.
    Stopped,
    #[serde(other)]
    Unknown,
}

/// Response to `GET /v1/status`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status<E = Encryption> {
    /// The agent's release version.
    pub version: String,
    pub state: State,
    #[serde(default)]
    pub cluster: Option<ClusterId>,
    #[serde(default)]
    pub node: Option<SelfNode>,
    pub encryption: E,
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
    /// The services whose published ports this node has opened.
    #[serde(default)]
    pub published_services: Vec<super::service::PublishedService>,
    #[serde(default)]
    pub vxlan: Option<VxlanPort>,
    /// Packets that were dropped since the data plane was loaded, by reason.
    pub drops: Vec<Drop>,
    pub problems: Vec<Problem>,
}

/// The local node's identity, role and availability.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SelfNode {
    pub id: String,
    pub name: String,
    pub index: PeerIndex,
    pub role: overlay_cluster::identity::Role,
    pub availability: Availability,
}

/// Summary of which of this node's traffic is encrypted.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Encryption {
    /// Number of encrypted networks that have endpoints on this node.
    pub encrypted_networks: usize,
    pub plain_networks: Vec<String>,
    /// Encrypted networks whose endpoints on this node can reach destinations outside the overlay.
    #[serde(default)]
    pub egress: Vec<String>,
    /// Number of peers that share an encrypted network with this node. `open` counts how many of
    /// them have live SAs.
    pub peers: usize,
    pub open: usize,
    /// Peers without live SAs. Traffic to them on encrypted networks is dropped, and never sent
    /// unencrypted.
    pub closed: Vec<ClosedPeer>,
    /// Number of packets that were dropped, outbound or inbound, because they belong to an
    /// encrypted network but were not encrypted.
    pub cleartext_stopped: u64,
}

/// [`Encryption`] with the fields that the agent has reported since release 0.6. Adding them to
/// [`Encryption`] would break programs that construct or destructure that type.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DetailedEncryption {
    #[serde(flatten)]
    pub summary: Encryption,
    /// Whether this node passes GSO packets to ESP. `None` if the node encrypts no traffic.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offload: Option<EspOffload>,
    /// Describes the setting or rule that causes [`EspOffload::PacketsCopied`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy_source: Option<String>,
    /// The routes and LANs that this node uses, or for which it is a router. Their traffic is not
    /// encrypted beyond the router.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub routes: Vec<super::routing::RouteDetail>,
}

impl DetailedEncryption {
    pub const fn new(summary: Encryption, offload: Option<EspOffload>) -> Self {
        Self {
            summary,
            offload,
            copy_source: None,
            routes: Vec::new(),
        }
    }
}

impl std::ops::Deref for DetailedEncryption {
    type Target = Encryption;

    fn deref(&self) -> &Encryption {
        &self.summary
    }
}

/// [`Status`] with all fields that the agent reports.
pub type DetailedStatus = Status<DetailedEncryption>;

/// A peer that has no live IPsec SAs, so that traffic to it on encrypted networks is dropped.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClosedPeer {
    pub name: String,
    pub why: String,
}

/// The key epoch that currently encrypts traffic, and the state of its rotation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct EpochStatus {
    pub number: u32,
    pub phase: Phase,
    pub age_seconds: u64,
    pub next_rotation: Time,
}

/// Reachability and quorum of the managers, as seen by this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Managers {
    pub total: usize,
    /// Number of managers that are up. A manager counts only the voters, and the leader only those
    /// that replicate its log.
    pub reachable: usize,
    /// Number of managers that vote. A new manager only votes after it has caught up on the Raft
    /// log. `None` on a worker, which does not have this information.
    #[serde(default)]
    pub voters: Option<usize>,
    /// Whether more than half of the managers are reachable. Without a quorum, traffic continues
    /// but the cluster state cannot change.
    pub quorum: bool,
    #[serde(default)]
    pub leader: Option<String>,
}

/// Counts of the cluster's nodes by state.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Nodes {
    pub total: usize,
    pub ready: usize,
    pub down: usize,
    pub drained: usize,
    /// Names of nodes that run a release too old for the newer record types of the cluster state.
    /// Until these nodes are upgraded, the whole cluster cannot use endpoint labels, network
    /// descriptions, services or subnets routed by endpoints.
    #[serde(default)]
    pub outdated: Vec<String>,
}

/// The UDP port of the cluster's VXLAN tunnels.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VxlanPort {
    pub port: u16,
    /// Other software's interfaces and sockets on this host that use the same port.
    #[serde(default)]
    pub shared_with: Vec<String>,
}

/// Number of local and remote endpoints that this node knows about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Endpoints {
    pub local: usize,
    pub remote: usize,
}

/// The component that dropped a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Layer {
    /// The overlay's BPF programs.
    Program,
    /// The kernel's IPsec (XFRM) layer or the firewall.
    Kernel,
    /// The agent, which rejected gossip datagrams or records in them.
    Gossip,
    #[serde(other)]
    Unknown,
}

impl Drop {
    /// The name of the counter of gossip datagrams for which this node has no key.
    pub const UNOPENED_GOSSIP: &str = "Unopened";

    /// Returns whether the drops are recent, and more than a healthy cluster causes.
    pub fn is_notable(&self) -> bool {
        /// A lasting fault reaches this number within minutes.
        const MIN_TRANSIENT_PACKETS: u64 = 100;
        // A few packets are in flight whenever an endpoint is detached or an agent starts. A peer's
        // first probe can arrive before this node has created its probe endpoint, or after the
        // two nodes have stopped sharing a network.
        let transient = [
            DropReason::UnknownPort.name(),
            DropReason::UnknownNetwork.name(),
            DropReason::UnknownVtep.name(),
            Self::UNOPENED_GOSSIP,
        ];
        let recent = self.lately.unwrap_or(self.packets);
        match self.reason.as_str() {
            name if DropReason::ALL
                .iter()
                .any(|it| is_routine(*it) && it.name() == name) =>
            {
                false
            }
            name if name == RuleDrop::ShapedCopy.name() => false,
            name if transient.contains(&name) => recent >= MIN_TRANSIENT_PACKETS,
            _ => recent > 0,
        }
    }
}

/// A counter of the packets that were dropped for one reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drop {
    pub layer: Layer,
    /// Name of the BPF drop reason or of the kernel counter.
    pub reason: String,
    /// Where in the data path the packets were dropped. Empty for kernel counters.
    #[serde(default)]
    pub direction: String,
    pub packets: u64,
    /// Number of these packets that were dropped within the last hour.
    #[serde(default)]
    pub lately: Option<u64>,
    #[serde(default)]
    pub bytes: Option<u64>,
    /// Human-readable explanation of `reason`.
    pub text: String,
}

string_enum! {
    /// How serious a [`Problem`] is.
    #[derive(PartialOrd, Ord)]
    pub enum Severity {
        /// Nothing is failing yet.
        Warning = "warning",
        /// Traffic or the control plane is failing.
        Error = "error",
        /// An operator must intervene, for example because of a cloned node, a restored state or an
        /// attack.
        Alarm = "alarm",
        #[serde(other)]
        Unknown = "unknown",
    }
}

impl From<Level> for Severity {
    fn from(level: Level) -> Self {
        match level {
            Level::Reminder | Level::Warning => Self::Warning,
            Level::Error => Self::Error,
            Level::Alarm => Self::Alarm,
        }
    }
}

/// A fault or risk that the agent has detected, with advice on how to resolve it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    pub severity: Severity,
    /// Machine-readable type of the problem. Clients should match on this field, because the
    /// wording of the message may change.
    #[serde(default)]
    pub code: ProblemCode,
    #[serde(default)]
    pub subjects: Vec<Subject>,
    pub message: String,
    #[serde(default)]
    pub remedy: String,
}

impl Problem {
    /// Creates a problem with the severity that the table of problems declares for `code`. The remedy is
    /// the part of `text` after [`REMEDY`](super::REMEDY), or else the table's.
    pub fn of(code: ProblemCode, text: impl std::fmt::Display) -> Self {
        Finding::new(code, text).into()
    }

    /// Converts a finding, with the level and the remedy that the table declares for `deployment`.
    pub fn from_finding(finding: Finding, deployment: Deployment) -> Self {
        let (level, message) = finding.resolve(deployment);
        Self::from_error(level.into(), finding.code, &message).with_subjects(finding.subjects)
    }

    /// Replaces the remedy, unless `remedy` is empty.
    #[must_use]
    pub fn with_remedy(mut self, remedy: impl Into<String>) -> Self {
        let remedy = remedy.into();
        if !remedy.is_empty() {
            self.remedy = remedy;
        }
        self
    }

    #[must_use]
    pub fn with_subjects(mut self, subjects: impl IntoIterator<Item = Subject>) -> Self {
        self.subjects.extend(subjects);
        self
    }

    /// Selects another of the severities that the table allows for the code, and ignores any other.
    #[must_use]
    pub fn with_severity(mut self, severity: Severity) -> Self {
        let mut levels = self.code.kind().levels.iter();
        if levels.any(|it| Severity::from(*it) == severity) {
            self.severity = severity;
        }
        self
    }

    /// Creates a problem that names no affected objects (subjects). If the text of `error` contains
    /// the separator [`REMEDY`](super::REMEDY), the part after the separator becomes the remedy.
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

    /// Returns whether the problem only recalls a choice of the operator or a workload, limits a
    /// report or concerns keys or paths that still work, so that the node still counts as healthy.
    pub fn is_reminder(&self) -> bool {
        self.code.kind().levels == [Level::Reminder]
    }

    /// Returns whether both problems report the same condition, even if numbers in their messages
    /// differ. Problems from a release without codes match only if they are identical.
    pub fn is_same(&self, other: &Self) -> bool {
        match self.code == ProblemCode::UNKNOWN {
            true => self == other,
            false => (&self.code, &self.subjects) == (&other.code, &other.subjects),
        }
    }

    /// Creates a problem with the code `unknown`.
    #[deprecated(
        since = "0.5.0",
        note = "use `Problem::from_error`, which takes a code"
    )]
    pub fn new(severity: Severity, text: &impl std::fmt::Display) -> Self {
        Self::from_error(severity, ProblemCode::UNKNOWN, text)
    }
}

impl From<Finding> for Problem {
    fn from(finding: Finding) -> Self {
        Self::from_finding(finding, Deployment::Cluster)
    }
}

/// A node that shares a network with this node, as listed by `GET /v1/peers`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    pub index: PeerIndex,
    pub name: String,
    pub status: NodeStatus,
    /// Why the peer is down, with a remedy, if the cause is known.
    #[serde(default)]
    pub reason: Option<String>,
    /// The IP address of `route`, or the peer's advertised address if there is no path.
    pub vtep: IpAddr,
    /// How this node reaches the peer. `None` if the agent runs a release before 0.5.
    #[serde(default)]
    pub route: Option<Route>,
    /// The underlay interface of the route to the peer. `path_mtu` is that route's MTU.
    #[serde(default)]
    pub device: Option<String>,
    #[serde(default)]
    pub path_mtu: Option<u32>,
    /// Key epoch of the outbound SAs to the peer. `None` if the peer shares no encrypted network
    /// with this node, or has no live SAs.
    #[serde(default)]
    pub epoch: Option<u32>,
    #[serde(default)]
    pub slot: Option<u8>,
    #[serde(default)]
    pub lanes: u8,
    /// Why traffic to the peer on encrypted networks is dropped, if it is.
    #[serde(default)]
    pub closed: Option<String>,
    pub tx_packets: u64,
    pub tx_bytes: u64,
    pub rx_packets: u64,
    pub rx_bytes: u64,
    /// Probe results, one for each kind of network (unencrypted or encrypted) shared with the peer.
    #[serde(default)]
    pub paths: Vec<PeerPath>,
}

string_enum! {
    /// Whether a network's traffic between nodes is encrypted.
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

/// Probe results for the unencrypted or the encrypted data path to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerPath {
    pub network: NetworkKind,
    /// Whether the peer replies to probes. `None` if that is unknown, because the path is new or
    /// has no live SAs.
    #[serde(default)]
    pub answers: Option<bool>,
    /// Percentage of recent probes that got no reply.
    #[serde(default)]
    pub loss_percent: Option<u8>,
    /// Round-trip time of the most recent successful probe.
    #[serde(default)]
    pub latency_microseconds: Option<u64>,
    /// Size in bytes of the largest container packet that passes in both directions.
    #[serde(default)]
    pub mtu: Option<u32>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transient_drops_are_notable_only_if_they_persist() {
        for (reason, lately, is_notable) in [
            ("NoSa", 1, true),
            ("NoSa", 0, false),
            ("Autoconfiguration", 5000, false),
            ("shaped_copy", 5000, false),
            ("UnknownPort", 99, false),
            ("UnknownPort", 100, true),
            ("UnknownNetwork", 1, false),
            ("UnknownNetwork", 100, true),
            ("Unopened", 2, false),
            ("Unopened", 100, true),
        ] {
            let drop = Drop {
                layer: Layer::Program,
                reason: reason.into(),
                direction: String::new(),
                packets: 5000,
                lately: Some(lately),
                bytes: None,
                text: String::new(),
            };
            assert_eq!(drop.is_notable(), is_notable, "{drop:?}");
        }
    }
}
