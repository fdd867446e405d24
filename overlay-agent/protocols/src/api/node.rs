use std::net::{IpAddr, SocketAddr};

use overlay_core::cluster::{
    id::NodeId,
    identity::Role,
    names::{Labels, NodeName},
};
use overlay_ebpf::abi::PeerIndex;
use serde::{Deserialize, Serialize};

pub use super::node_state::{Availability, NodeStatus};
use super::{
    ApiError, Code, Time,
    status::{NetworkKind, Problem},
};

string_enum! {
    /// A manager among the managers.
    pub enum ManagerStatus {
        Leader = "leader",
        Reachable = "reachable",
        Unreachable = "unreachable",
        #[serde(other)]
        Unknown = "unknown",
    }
}

/// `GET /v1/nodes` lists them, `GET /v1/nodes/{node}` is one: by name, id, the beginning of an id, or
/// `self`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    pub id: NodeId,
    /// Whether it is this node.
    #[serde(rename = "self")]
    pub is_self: bool,
    pub name: NodeName,
    pub index: PeerIndex,
    pub role: Role,
    pub status: NodeStatus,
    /// Why it is down, where that is known, and what to do.
    #[serde(default)]
    pub reason: Option<String>,
    pub availability: Availability,
    /// Of managers.
    #[serde(default)]
    pub manager_status: Option<ManagerStatus>,
    /// Addresses between which its tunnels run.
    pub vteps: Vec<IpAddr>,
    pub control: SocketAddr,
    pub software: String,
    pub labels: Labels,
    pub joined: Time,
}

/// `PATCH /v1/nodes/{node}`: what is left out stays. Answered by the [`Node`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeUpdate {
    #[serde(default)]
    pub name: Option<NodeName>,
    #[serde(default)]
    pub role: Option<Role>,
    #[serde(default)]
    pub availability: Option<Availability>,
    #[serde(default)]
    pub labels_add: Labels,
    /// Keys.
    #[serde(default)]
    pub labels_remove: Vec<String>,
    /// Addresses that the other nodes reach, at most one of each family; the control address is the
    /// first, with the port that it has. The node follows within seconds.
    #[serde(default)]
    pub advertise: Vec<IpAddr>,
}

/// Parameters of `DELETE /v1/nodes/{node}`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoveQuery {
    /// Evict it, whatever it does: its key is void for good, and all keys change at once.
    #[serde(default)]
    pub force: bool,
}

/// A node that was removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removed {
    pub name: NodeName,
    pub evicted: bool,
    /// Of a manager that was evicted: until then hosts should not join, because it knew the key by which
    /// they recognise managers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub no_joins_until: Option<Time>,
}

/// `POST /v1/nodes/{node}/ping`: one probe of the data path for each kind of networks that the node shares with this one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ping {
    pub node: NodeName,
    pub paths: Vec<PingedPath>,
}

/// The answer to a probe.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PingedPath {
    pub network: NetworkKind,
    /// There and back; `None` without an answer.
    #[serde(default)]
    pub latency_microseconds: Option<u64>,
    /// Size of the largest packets of containers, bytes; `None` if such a probe has no answer.
    #[serde(default)]
    pub mtu: Option<u32>,
    /// Why there is likely no answer.
    #[serde(default)]
    pub problem: Option<Problem>,
}

/// The node that a text names: `self`, a name, an id, or the beginning of one id alone.
pub fn find<'a, T>(
    nodes: impl IntoIterator<Item = (NodeId, &'a NodeName, T)>,
    own: NodeId,
    text: &str,
) -> Result<T, ApiError> {
    let mut prefix_matches = Vec::new();
    for (id, name, node) in nodes {
        let digits = id.to_string();
        let named = match text {
            "self" => id == own,
            text => name.as_str() == text || digits == text,
        };
        if named {
            return Ok(node);
        }
        if !text.is_empty() && digits.starts_with(text) {
            prefix_matches.push(node);
        }
    }
    match (prefix_matches.pop(), prefix_matches.len()) {
        (Some(node), 0) => Ok(node),
        (Some(_), others) => Err(ApiError::new(
            Code::Conflict,
            format!("{} nodes have an ID that starts with {text}", others + 1),
            "specify more of the ID, or use the node name",
        )),
        (None, _) => Err(ApiError::new(
            Code::NotFound,
            format!("there is no node {text} in this cluster"),
            "list the nodes with `overlay node ls`",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_are_found_by_name_id_or_id_prefix() {
        let name = |text: &str| NodeName::new(text).unwrap();
        let nodes = [
            (NodeId::from_bytes([0x11; 16]), name("a")),
            (NodeId::from_bytes([0x12; 16]), name("b")),
            (NodeId::from_bytes([0x22; 16]), name("self-made")),
        ];
        let own = nodes[1].0;
        let found = |text: &str| {
            let all = nodes.iter().map(|(id, name)| (*id, name, name.as_str()));
            find(all, own, text).map_err(|error| error.code)
        };
        assert_eq!(found("a"), Ok("a"));
        assert_eq!(found("self"), Ok("b"));
        assert_eq!(found("2"), Ok("self-made"));
        assert_eq!(found(&"12".repeat(16)), Ok("b"));
        assert_eq!(found("1"), Err(Code::Conflict));
        assert_eq!(found("c"), Err(Code::NotFound));
        assert_eq!(found(""), Err(Code::NotFound));
    }
}
