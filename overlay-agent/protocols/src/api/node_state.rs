//! The availability and the gossip status of a node, which both node and status responses contain.

use overlay_core::cluster::member;
use serde::{Deserialize, Serialize};

string_enum! {
    /// Whether a node takes new endpoints.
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
    /// How a node seems to this one: a hint, by gossip. No peer and no SA goes by it.
    pub enum NodeStatus {
        Ready = "ready",
        /// Not heard of, and not given up.
        Suspect = "suspect",
        Down = "down",
        /// Took its leave.
        Left = "left",
        #[serde(other)]
        Unknown = "unknown",
    }
}
