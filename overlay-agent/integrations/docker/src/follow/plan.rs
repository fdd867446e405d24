//! Decides how the cluster follows a swarm, without I/O.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use overlay_cluster::{
    id::{ClusterId, NodeId},
    names::NodeName,
};
use overlay_control::roster::{self, ListedNode, MemberInfo, NodeList, RosterChanges};

use super::{
    keys::SwarmKey,
    messages::Invitation,
    rows::{Binding, Bindings, Followed},
};
use crate::client::follow_queries::SwarmNode;

/// Maximum number of bindings without a member, for each swarm node.
const MAX_PENDING_JOINS: usize = 16;

/// The swarm node of each manager. `None` stands for a manager outside the swarm.
pub type ManagerNodes = BTreeMap<NodeId, Option<String>>;

/// The swarm that this host manages.
#[derive(Debug)]
pub struct Swarm {
    pub id: String,
    /// The ID of this host's node.
    pub own: String,
    pub key: SwarmKey,
    pub has_autolock: bool,
    pub nodes: BTreeMap<String, SwarmNode>,
}

/// The cluster as this member sees it.
#[derive(Debug, Clone)]
pub struct Cluster {
    pub id: ClusterId,
    pub incarnation: u32,
    pub own: NodeId,
    pub has_lost_managers: bool,
    /// Whether a manager has recently confirmed this member's view.
    pub is_current: bool,
    pub followed: Followed,
    pub bindings: Bindings,
    pub members: BTreeMap<NodeId, Member>,
}

#[derive(Debug, Clone)]
pub struct Member {
    pub name: NodeName,
    pub addresses: Vec<IpAddr>,
    /// The port on which the member accepts other nodes.
    pub port: u16,
    pub is_manager: bool,
    pub is_up: bool,
}

impl Cluster {
    pub fn follows(&self, swarm: &Swarm) -> bool {
        self.followed.swarm == swarm.id
    }

    pub fn is_manager(&self) -> bool {
        self.members.get(&self.own).is_some_and(|it| it.is_manager)
    }

    pub fn managers(&self) -> impl Iterator<Item = (NodeId, &Member)> {
        let all = self.members.iter().map(|(id, it)| (*id, it));
        all.filter(|(_, it)| it.is_manager)
    }

    /// Returns the node of `member` in the swarm that the cluster follows.
    pub fn node_of(&self, member: NodeId) -> Option<&str> {
        let binding = self.bindings.get(&member)?;
        (binding.swarm == self.followed.swarm).then_some(&binding.node)
    }

    /// Returns each swarm node that has a member, and whether such a member is up.
    pub fn bound_nodes(&self) -> BTreeMap<&str, bool> {
        let mut nodes = BTreeMap::new();
        for (id, member) in &self.members {
            if let Some(node) = self.node_of(*id) {
                *nodes.entry(node).or_default() |= member.is_up;
            }
        }
        nodes
    }

    pub fn manager_nodes(&self) -> ManagerNodes {
        let managers = self.managers().map(|(id, _)| id);
        managers
            .map(|id| (id, self.node_of(id).map(str::to_owned)))
            .collect()
    }
}

/// Returns the manager that applies the swarm's changes. It must manage the swarm too, because
/// only such a host can list the swarm's nodes.
pub fn coordinator(cluster: &Cluster, swarm: &Swarm, leader: Option<NodeId>) -> Option<NodeId> {
    let is_able = |id| {
        let node = cluster.node_of(id).and_then(|it| swarm.nodes.get(it));
        node.is_some_and(|it| it.is_reachable)
    };
    let able = cluster
        .managers()
        .filter(|(id, it)| it.is_up && is_able(*id));
    able.map(|(id, _)| id).min_by_key(|id| Some(*id) != leader)
}

/// Plans the next role change and the evictions. `members` are named by their swarm nodes.
pub fn roster_changes<'a>(members: &'a [MemberInfo], swarm: &Swarm) -> RosterChanges<'a> {
    let agents: BTreeMap<_, _> = members.iter().map(|it| (it.node.as_str(), it.id)).collect();
    let mut nodes = NodeList::new();
    for node in swarm.nodes.values() {
        let listed = ListedNode {
            is_control_plane: node.is_manager,
            is_manager_eligible: node.is_manager,
            agent: agents.get(node.id.as_str()).copied(),
            is_ready: node.is_ready,
            is_leaving: false,
        };
        nodes.insert(&node.id, listed);
    }
    // A worker of the swarm never gets the CA key, even if the swarm has only two managers.
    let mut managers = nodes.clone();
    managers.retain(|_, it| it.is_control_plane);
    roster::changes(
        members,
        &nodes,
        &roster::desired_managers(members, &managers),
    )
}

/// Returns the members that are down, and whose place another host has taken or tries to take.
pub fn replaced_members(cluster: &Cluster) -> Vec<NodeId> {
    let nodes = cluster.bound_nodes();
    let is_replaced = |id: &NodeId| {
        let node = cluster.node_of(*id);
        node.is_some_and(|it| nodes[it] || cluster.bindings[id].is_replaced)
    };
    let down = cluster.members.iter().filter(|(_, it)| !it.is_up);
    down.map(|(id, _)| *id).filter(is_replaced).collect()
}

/// Returns the nodes that should run a member and can receive an invitation. The swarm assigns no
/// task to a drained worker, but a manager reads its invitation from the swarm.
pub fn expected_nodes(swarm: &Swarm) -> impl Iterator<Item = &SwarmNode> {
    let nodes = swarm.nodes.values();
    nodes.filter(|it| it.is_ready && !it.is_ignored && (it.is_active || it.is_manager))
}

/// Returns the node that must restore the cluster, if the managers that remain in the swarm are too
/// few for a quorum. The hosts of the `wiped` managers have no state.
pub fn restorer<'a>(
    managers: &ManagerNodes,
    swarm: &'a Swarm,
    wiped: &BTreeSet<NodeId>,
) -> Option<&'a str> {
    let (mut survivors, mut candidates) = (0, Vec::new());
    for (_, node) in managers.iter().filter(|(id, _)| !wiped.contains(id)) {
        let listed = node.as_ref().and_then(|it| swarm.nodes.get(it));
        survivors +=
            usize::from(node.is_none() || listed.is_some_and(|it| it.is_ready || it.is_reachable));
        candidates.extend(listed.filter(|it| it.is_reachable));
    }
    // A surviving manager has the newest state.
    let survivor = candidates.into_iter().min_by_key(|it| !it.is_leader);
    let chosen = survivor.or_else(|| swarm.nodes.values().find(|it| it.is_leader))?;
    (survivors * 2 <= managers.len()).then_some(&chosen.id)
}

/// Returns the workers of the swarm that probably run a manager of the cluster.
pub fn likely_manager_nodes<'a>(cluster: &Cluster, swarm: &'a Swarm) -> Vec<&'a SwarmNode> {
    let runs_manager = |node: &&SwarmNode| {
        cluster.managers().any(|(id, member)| {
            cluster.node_of(id) == Some(&node.id)
                || node
                    .address
                    .is_some_and(|it| member.addresses.contains(&it))
                || node.hostname.eq_ignore_ascii_case(member.name.as_str())
        })
    };
    let nodes = swarm
        .nodes
        .values()
        .filter(|it| it.is_ready && it.is_active);
    nodes.filter(runs_manager).collect()
}

/// The decision on a host that has proven its swarm node.
#[derive(Debug, PartialEq, Eq)]
pub enum Admission {
    Admit,
    /// The host can join after the eviction of this member.
    Replace(NodeId, Binding),
    /// The node has a running member, or too many of its joins have failed.
    NodeTaken,
}

/// Decides on the host that runs on the swarm node `node`, and asks to join as `member`.
pub fn admit(
    cluster: &Cluster,
    swarm: &Swarm,
    (member, node): (NodeId, &str),
    addresses: &[IpAddr],
) -> Admission {
    let mut pending = 0;
    for (id, binding) in cluster
        .bindings
        .iter()
        .filter(|(_, it)| it.swarm == swarm.id)
    {
        let Some(known) = cluster.members.get(id) else {
            // The coordinator may be about to remove this binding, so a join must not rely on it.
            if *id == member {
                return Admission::NodeTaken;
            }
            pending += usize::from(binding.node == node);
            continue;
        };
        // A host that was reinstalled has its former address, but a new swarm node.
        let has_address = known.addresses.iter().any(|it| addresses.contains(it));
        let is_node_down = swarm.nodes.get(&binding.node).is_none_or(|it| !it.is_ready);
        if !known.is_up && (binding.node == node || (has_address && is_node_down)) {
            let marked = Binding {
                is_replaced: true,
                ..binding.clone()
            };
            return Admission::Replace(*id, marked);
        }
        if binding.node == node {
            return Admission::NodeTaken;
        }
    }
    match pending < MAX_PENDING_JOINS {
        true => Admission::Admit,
        false => Admission::NodeTaken,
    }
}

/// A member's response to an invitation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Response {
    /// The member has its binding and reaches the managers.
    Discard,
    Prove,
    Rejoin,
    /// The member was evicted, or its cluster has followed a swarm and has no managers left.
    Leave,
    /// The member belongs to another cluster.
    Refuse,
}

/// Decides for a member on the swarm node `node`.
pub fn respond(cluster: &Cluster, node: &str, invitation: &Invitation) -> Response {
    let bound = cluster.node_of(cluster.own);
    // A manager without a quorum waits for the other managers, or for a restore.
    let is_stranded = cluster.has_lost_managers && !cluster.is_manager();
    if invitation.cluster != cluster.id {
        return match bound.is_some() && is_stranded {
            true => Response::Leave,
            false => Response::Refuse,
        };
    }
    if invitation.evicted.contains(&cluster.own) {
        Response::Leave
    } else if invitation.incarnation > cluster.incarnation || is_stranded {
        Response::Rejoin
    } else if bound == Some(node) && cluster.is_current {
        Response::Discard
    } else {
        Response::Prove
    }
}
