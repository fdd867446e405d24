use std::collections::BTreeMap;

use overlay_core::diagnostic::{EventCode, ProblemCode, Subject};
use serde::{Deserialize, Serialize};

use super::Time;

string_enum! {
    /// What something happened to.
    #[derive(PartialOrd, Ord)]
    pub enum Kind {
        Agent = "agent",
        Cluster = "cluster",
        Node = "node",
        Network = "network",
        Endpoint = "endpoint",
        Service = "service",
        /// Key epochs and SAs.
        Keys = "keys",
        /// A sampled dropped packet.
        Drop = "drop",
        /// A human must act.
        Alarm = "alarm",
        #[serde(other)]
        Unknown = "unknown",
    }
}

impl Kind {
    pub const ALL: [Self; 9] = [
        Self::Agent,
        Self::Cluster,
        Self::Node,
        Self::Network,
        Self::Endpoint,
        Self::Service,
        Self::Keys,
        Self::Drop,
        Self::Alarm,
    ];
}

/// Something that happened: one line of `GET /v1/events` (JSON lines).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// Grows by one; a gap is events that this reader was too slow for.
    pub sequence: u64,
    pub time: Time,
    pub kind: Kind,
    /// One word: `create`, `remove`, `join`, `stage`, `activate`, `retire`, `evict`, …
    pub action: String,
    /// Name of the network, node, endpoint, epoch or drop reason.
    pub name: String,
    #[serde(default)]
    pub attributes: BTreeMap<String, String>,
    /// The kind of event. Programs use this field, because the `name` of some events is a message.
    #[serde(default)]
    pub code: EventCode,
    /// The code of the problem, if the event reports that a problem appeared or disappeared.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<ProblemCode>,
    #[serde(default)]
    pub subjects: Vec<Subject>,
}

/// Parameters of `GET /v1/events`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EventQuery {
    /// Whether to go on after those that the agent still remembers.
    #[serde(default)]
    pub follow: bool,
    /// Only those with a greater sequence.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<u64>,
}
