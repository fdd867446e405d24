//! Identifies the nodes, networks, services and endpoints that a problem or event concerns.

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SubjectKind {
    Node,
    Network,
    Service,
    Endpoint,
    /// A kind of subject that was added in a newer release.
    #[serde(other)]
    Unknown,
}

/// An object that a problem or event concerns. The reporting node is implied, and is not listed as
/// a subject.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Subject {
    pub kind: SubjectKind,
    pub name: String,
    /// The network of a service or an endpoint, if it is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
}

impl Subject {
    /// Maximum number of nodes among the subjects of one problem. A blocked port can affect every
    /// node, and the size of a report must not grow with the cluster.
    pub const MAX_NODES: usize = 16;

    pub fn node(name: impl ToString) -> Self {
        Self::new(SubjectKind::Node, name, None)
    }

    /// Returns a node subject for each of the first [`Self::MAX_NODES`] names.
    pub fn nodes(names: &[&str]) -> Vec<Self> {
        names.iter().take(Self::MAX_NODES).map(Self::node).collect()
    }

    pub fn network(name: impl ToString) -> Self {
        Self::new(SubjectKind::Network, name, None)
    }

    pub fn service(network: impl ToString, name: impl ToString) -> Self {
        Self::new(SubjectKind::Service, name, Some(network.to_string()))
    }

    pub fn endpoint(network: impl ToString, name: impl ToString) -> Self {
        Self::new(SubjectKind::Endpoint, name, Some(network.to_string()))
    }

    fn new(kind: SubjectKind, name: impl ToString, network: Option<String>) -> Self {
        let name = name.to_string();
        Self {
            kind,
            name,
            network,
        }
    }
}
