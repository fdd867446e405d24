//! The availability and the gossip status of a node, which both node and status responses contain.

use overlay_cluster::member;
use serde::{Deserialize, Serialize};

string_enum! {
    /// Whether a node accepts new endpoints.
    pub enum Availability {
        Active = "active",
        /// The node keeps its endpoints and gets no new ones, which is what Docker calls `pause`.
        #[serde(alias = "pause")]
        Drain = "drain",
    }
}

impl From<member::Availability> for Availability {
    fn from(availability: member::Availability) -> Self {
        match availability {
            member::Availability::Active => Self::Active,
            member::Availability::Drain => Self::Drain,
        }
    }
}

impl From<Availability> for member::Availability {
    fn from(availability: Availability) -> Self {
        match availability {
            Availability::Active => Self::Active,
            Availability::Drain => Self::Drain,
        }
    }
}

string_enum! {
    /// A node's liveness, as this node sees it through gossip. It is only a hint: tunnels and SAs
    /// are not added or removed because of it.
    pub enum NodeStatus {
        Ready = "ready",
        /// The node has stopped responding, but has not been declared down yet.
        Suspect = "suspect",
        Down = "down",
        /// The node announced that it is leaving.
        Left = "left",
        #[serde(other)]
        Unknown = "unknown",
    }
}
