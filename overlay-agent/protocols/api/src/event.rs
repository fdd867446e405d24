//! API types for the agent's event stream, `GET /v1/events`.

use std::collections::BTreeMap;

use overlay_primitives::diagnostic::{EventCode, ProblemCode, Subject};
use serde::{Deserialize, Serialize};

use super::Time;

string_enum! {
    /// The category of an event, usually the type of object that it concerns.
    #[derive(PartialOrd, Ord)]
    pub enum Kind {
        Agent = "agent",
        Cluster = "cluster",
        Node = "node",
        Network = "network",
        Endpoint = "endpoint",
        Service = "service",
        /// A change of key epochs or IPsec SAs.
        Keys = "keys",
        /// A sample of the packets that the data plane dropped, or a denial by a network policy.
        Drop = "drop",
        /// A condition that needs an operator's intervention.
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

/// One event. `GET /v1/events` returns one per line, in JSON Lines format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// Increases by one with each event. A gap means that the client read too slowly and missed
    /// events.
    pub sequence: u64,
    pub time: Time,
    pub kind: Kind,
    /// A one-word verb, such as `create`, `remove`, `join`, `stage`, `activate`, `retire` or
    /// `evict`.
    pub action: String,
    /// Name of the network, node, endpoint, epoch or drop reason that the event concerns.
    pub name: String,
    #[serde(default)]
    pub attributes: BTreeMap<String, String>,
    /// Machine-readable type of the event. Clients should match on this field, because the `name`
    /// of some events is a free-form message.
    #[serde(default)]
    pub code: EventCode,
    /// The [`ProblemCode`], if the event reports that a problem appeared or disappeared.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<ProblemCode>,
    #[serde(default)]
    pub subjects: Vec<Subject>,
}

/// Query parameters of `GET /v1/events`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EventQuery {
    /// Whether to keep streaming new events after the buffered ones have been sent.
    #[serde(default)]
    pub follow: bool,
    /// Return only events with a sequence number greater than this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<u64>,
}
