//! API types for listing, updating, removing and pinging the nodes of a cluster.

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use overlay_cluster::{
    id::NodeId,
    identity::Role,
    names::{Labels, NodeName},
};
use overlay_ebpf::abi::PeerIndex;
use serde::{Deserialize, Serialize};

pub use super::node_state::{Availability, NodeStatus};
use super::{
    ApiError, Code, Time,
    route::Route,
    status::{NetworkKind, Problem},
};

/// Request body of `PUT /v1/ownable-subnets`, and the response to that call and to `GET`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OwnableSubnets {
    /// The ranges in which endpoints on workers may own subnets. `null` allows any subnet. The field
    /// is required, so that an empty request does not lift the restriction.
    #[serde(deserialize_with = "Option::deserialize")]
    pub allowed: Option<Vec<IpNet>>,
}

/// Request body of `PUT /v1/relays`, and the response to that call and to `GET`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct AllowedRelays {
    /// The names of the nodes that may relay encrypted traffic. A request may also use their IDs.
    pub nodes: Vec<String>,
}

impl AllowedRelays {
    pub const fn new(nodes: Vec<String>) -> Self {
        Self { nodes }
    }
}

string_enum! {
    /// Whether a manager is the Raft leader and, if not, whether it is reachable.
    pub enum ManagerStatus {
        Leader = "leader",
        Reachable = "reachable",
        Unreachable = "unreachable",
        #[serde(other)]
        Unknown = "unknown",
    }
}

/// A cluster node, as returned by `GET /v1/nodes` and `GET /v1/nodes/{node}`. `{node}` is a name,
/// an ID, an ID prefix or `self`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    pub id: NodeId,
    /// Whether this entry describes the node that served the request.
    #[serde(rename = "self")]
    pub is_self: bool,
    pub name: NodeName,
    pub index: PeerIndex,
    pub role: Role,
    pub status: NodeStatus,
    /// Why the node is down, with a remedy, if the cause is known.
    #[serde(default)]
    pub reason: Option<String>,
    pub availability: Availability,
    /// The node's Raft status. `None` for a worker.
    #[serde(default)]
    pub manager_status: Option<ManagerStatus>,
    /// The node's VXLAN tunnel endpoint addresses.
    pub vteps: Vec<IpAddr>,
    pub control: SocketAddr,
    pub software: String,
    pub labels: Labels,
    pub joined: Time,
}

/// Request body of `PATCH /v1/nodes/{node}`. Omitted fields are unchanged. The response is a
/// [`Node`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeUpdate {
    #[serde(default)]
    pub name: Option<NodeName>,
    #[serde(default)]
    pub role: Option<Role>,
    #[serde(default)]
    pub availability: Option<Availability>,
    #[serde(default, deserialize_with = "Labels::deserialize_new")]
    pub labels_add: Labels,
    /// Keys of the labels to remove.
    #[serde(default)]
    pub labels_remove: Vec<String>,
    /// New addresses at which other nodes reach the node, at most one per IP family. The first
    /// becomes the control address, with its port unchanged. The node applies the change within
    /// seconds.
    #[serde(default)]
    pub advertise: Vec<IpAddr>,
}

/// Query parameters of `DELETE /v1/nodes/{node}`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoveQuery {
    /// Evict the node regardless of its state. Its node key is revoked permanently, and all
    /// encryption keys are rotated immediately.
    #[serde(default)]
    pub force: bool,
}

/// Response to `DELETE /v1/nodes/{node}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removed {
    pub name: NodeName,
    pub evicted: bool,
    /// Set if a manager was evicted. No host should join before this time, because the evicted
    /// manager knew the CA key by which joining hosts authenticate managers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub no_joins_until: Option<Time>,
}

/// Response to `POST /v1/nodes/{node}/ping`. The data path is probed once for each kind of network
/// (unencrypted or encrypted) that the two nodes share.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ping {
    pub node: NodeName,
    pub paths: Vec<PingedPath>,
    /// How this node reaches the peer. `None` if the agent runs a release before 0.5.
    #[serde(default)]
    pub route: Option<Route>,
}

/// The result of probing one data path.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PingedPath {
    pub network: NetworkKind,
    /// Round-trip time. `None` if the probe got no reply.
    #[serde(default)]
    pub latency_microseconds: Option<u64>,
    /// Size in bytes of the largest container packet, confirmed by a probe of that size. `None` if
    /// that probe got no reply.
    #[serde(default)]
    pub mtu: Option<u32>,
    /// The likely reason why a probe got no reply.
    #[serde(default)]
    pub problem: Option<Problem>,
}

/// Finds the node that `text` refers to: `self`, a node name, a node ID, or an unambiguous ID
/// prefix.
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
