//! Decides from the Kubernetes Nodes which members stay in the overlay and which of them are
//! managers.
//!
//! A Node can become a manager only if it has a control-plane label or the [`ROLE_LABEL`]
//! `manager`. Neither a kubelet nor a worker's agent can write these labels.

use std::{collections::BTreeMap, net::IpAddr};

use overlay_cluster::{
    id::NodeId,
    identity::Role,
    names::{Labels, NameError, NodeName},
};
use overlay_paths::traversal::HostPort;
use sha2::{Digest as _, Sha256};

/// The member label that holds the name of the member's Node.
pub const NODE_NAME_LABEL: &str = "kubernetes.node";
/// The Node label, `manager` or `worker`, that decides whether the managers' pods run on a Node
/// outside the control plane. The NodeRestriction admission plugin stops kubelets from changing
/// labels with this prefix.
pub const ROLE_LABEL: &str = "node-restriction.kubernetes.io/overlay-role";
/// The Node label that keeps the pod of `helm test` off the Nodes that run the managers' pods but no
/// manager. It grants nothing, so it needs no protected prefix.
pub const STANDBY_LABEL: &str = "overlay/standby";
const MAX_MANAGERS: usize = 7;

/// The fields of a Kubernetes Node that overlay membership depends on.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KubernetesNode {
    pub is_control_plane: bool,
    /// The value of [`ROLE_LABEL`].
    pub role: Option<Role>,
    /// The member that has proven to be this Node's agent by writing its ID to the Node with the
    /// managers' Kubernetes token.
    pub agent: Option<NodeId>,
    pub addresses: Vec<IpAddr>,
    /// The addresses and DNS names at which hosts in other sites may reach the Node's agent. Port 0
    /// stands for the control port.
    pub external_addresses: Vec<HostPort>,
    pub is_ready: bool,
    /// Whether the Node is cordoned or about to be deleted.
    pub is_leaving: bool,
    /// Whether a migration has moved the Node's new pods from the former pod network to the overlay.
    pub is_moved: bool,
    /// Whether the Node has [`STANDBY_LABEL`].
    pub is_standby: bool,
    pub network: NetworkCondition,
}

/// A Node's `NetworkUnavailable` condition.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NetworkCondition {
    pub is_unavailable: bool,
    pub reason: String,
    pub message: String,
}

/// A member's liveness according to gossip.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberStatus {
    Ready,
    /// The member is suspected to be down, or its status is unknown.
    Uncertain,
    Down,
    /// The member has announced that it left the overlay.
    Left,
}

/// An overlay member that is expected to have a corresponding Kubernetes Node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberInfo {
    pub id: NodeId,
    pub node: String,
    pub status: MemberStatus,
    pub is_manager: bool,
    pub is_voter: bool,
    /// Whether NAT separates the member from the leader, so that it may not accept connections.
    pub is_behind_nat: bool,
    /// How often in a row the leader has failed to connect to this worker before a promotion.
    pub failed_checks: u32,
}

/// The membership changes that the leader should apply next.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct MembershipPlan<'a> {
    /// At most one promotion or demotion, with the member's new role.
    pub role_change: Option<(&'a MemberInfo, Role)>,
    /// The workers to evict because they have no Node or have left. A manager in that situation is
    /// demoted first.
    pub evictions: Vec<&'a MemberInfo>,
    /// New values of [`ROLE_LABEL`], by Node name.
    pub labels: Vec<(&'a str, Role)>,
}

/// Derives the member name from a Node name. A Node name that contains dots or is too long for a
/// member name is shortened, and gets a hash suffix.
pub fn member_name(node: &str) -> Result<NodeName, NameError> {
    NodeName::new(node).or_else(|_| {
        let hash = data_encoding::HEXLOWER.encode(&Sha256::digest(node)[..4]);
        let first = node.split('.').next().unwrap_or_default();
        NodeName::new(format!("{first:.54}-{hash}"))
    })
}

/// Returns the Node name of a member. A member chooses its own labels, so [`NODE_NAME_LABEL`] is
/// trusted only if it maps to the member's name, which is unique.
pub fn kubernetes_node_name<'a>(member: &'a NodeName, labels: &'a Labels) -> &'a str {
    let matches = |node: &&str| member_name(node).is_ok_and(|name| name == *member);
    labels
        .get(NODE_NAME_LABEL)
        .filter(matches)
        .unwrap_or(member.as_str())
}

/// Plans the leader's next membership changes. `members` must be in the order in which they joined.
/// Roles change one at a time, and a manager is demoted only when the remaining managers are Raft
/// voters.
pub fn plan<'a>(
    members: &'a [MemberInfo],
    nodes: &BTreeMap<&'a str, &'a KubernetesNode>,
) -> MembershipPlan<'a> {
    let (mut present, mut orphans) = (BTreeMap::new(), Vec::new());
    for member in members {
        match nodes.get(member.node.as_str()) {
            Some(_) if member.status != MemberStatus::Left => {
                present.insert(member.node.as_str(), member);
            }
            _ => orphans.push(member),
        }
    }
    let is_awaiting = nodes.iter().any(|(name, it)| {
        it.is_manager_eligible() && !it.is_leaving && !present.contains_key(name)
    });
    let candidates = members.iter().filter(|it| it.status != MemberStatus::Left);
    let candidates = candidates.filter_map(|it| Some((it, *nodes.get(it.node.as_str())?)));
    // While an eligible Node has yet to join, do not promote a worker in its place. Promotion would
    // give that worker the CA key. Only the administrator knows whether all sites can reach a worker
    // behind NAT.
    let candidates = candidates.filter(|(member, it)| {
        member.is_manager || it.is_manager_eligible() || !(is_awaiting || member.is_behind_nat)
    });
    let desired = select_managers(candidates.collect());

    let labels = nodes.iter().filter_map(|(name, kube_node)| {
        let role = match present.get(name) {
            _ if kube_node.is_control_plane => return None,
            Some(member) if member.is_manager || desired.contains(member) => Role::Manager,
            // Keep the label: the administrator or the bootstrap pod chose this Node as a manager
            // before it joined.
            None if kube_node.role == Some(Role::Manager) => return None,
            _ => Role::Worker,
        };
        (kube_node.role != Some(role)).then_some((*name, role))
    });
    orphans.retain(|it| !it.is_manager);
    MembershipPlan {
        role_change: next_role_change(members, &desired, nodes),
        evictions: orphans,
        labels: labels.collect(),
    }
}

/// Returns the Nodes that must gain (`true`) or lose (`false`) [`STANDBY_LABEL`].
pub fn standby_changes<'a>(
    members: &[MemberInfo],
    nodes: &BTreeMap<&'a str, &KubernetesNode>,
) -> Vec<(&'a str, bool)> {
    let managers = members
        .iter()
        .filter(|it| it.is_manager && it.status != MemberStatus::Down);
    let managers = Vec::from_iter(managers.map(|it| it.node.as_str()));
    let mut changes = Vec::new();
    for (&name, kube_node) in nodes {
        let is_standby = kube_node.is_manager_eligible() && !managers.contains(&name);
        if kube_node.is_standby != is_standby {
            changes.push((name, is_standby));
        }
    }
    changes
}

fn next_role_change<'a>(
    members: &'a [MemberInfo],
    desired: &[&'a MemberInfo],
    nodes: &BTreeMap<&str, &KubernetesNode>,
) -> Option<(&'a MemberInfo, Role)> {
    let up = || desired.iter().filter(|it| it.is_up());
    let is_proven = |member: &MemberInfo| {
        let kube_node = nodes[member.node.as_str()];
        kube_node.is_manager_eligible() && kube_node.agent == Some(member.id)
    };
    if let Some(member) = up().find(|it| !it.is_manager && is_proven(it)) {
        return Some((member, Role::Manager));
    }
    if up().count() * 2 <= desired.len() || !up().all(|it| it.is_manager && it.is_voter) {
        return None;
    }
    // Among the surplus managers, demote those that are down first. Until they are demoted, the
    // running ones may be needed for the Raft quorum.
    let surplus = members
        .iter()
        .filter(|it| it.is_manager && !desired.contains(it));
    let first = surplus.min_by_key(|it| it.is_up());
    first.map(|member| (member, Role::Worker))
}

/// Returns the members that should be managers, which are normally the control-plane Nodes. If the
/// control plane has no Node, or has two (which tolerates no failure), workers are added to make
/// three managers.
fn select_managers<'a>(
    mut candidates: Vec<(&'a MemberInfo, &KubernetesNode)>,
) -> Vec<&'a MemberInfo> {
    // A manager that is down keeps its role if its Node is in the control plane or is still ready.
    candidates.retain(|(member, kube_node)| {
        member.is_up() || (member.is_manager && (kube_node.is_control_plane || kube_node.is_ready))
    });
    candidates.sort_by_key(|(member, it)| {
        (
            !it.is_control_plane,
            it.is_leaving,
            !member.is_manager,
            !it.is_manager_eligible(),
            member.failed_checks,
        )
    });
    let control_plane_count = candidates
        .iter()
        .filter(|(_, it)| it.is_control_plane)
        .count();
    candidates.truncate(match control_plane_count {
        0 | 2 => 3,
        count => count.min(MAX_MANAGERS),
    });
    // If at least half of the managers are on Nodes that are cordoned or about to be deleted,
    // deselect those managers. Otherwise, deleting the Nodes would break the Raft quorum.
    let staying = || candidates.iter().filter(|(_, it)| !it.is_leaving);
    let is_fit = |(_, it): &(_, &KubernetesNode)| it.is_control_plane || control_plane_count == 0;
    if staying().count() * 2 <= candidates.len() && staying().any(is_fit) {
        candidates.retain(|(_, it)| !it.is_leaving);
    }
    candidates.into_iter().map(|(member, _)| member).collect()
}

impl KubernetesNode {
    /// Whether this Node may become a manager. Only such Nodes get the managers' Kubernetes token.
    pub fn is_manager_eligible(&self) -> bool {
        self.is_control_plane || self.role == Some(Role::Manager)
    }
}

impl MemberInfo {
    pub fn is_up(&self) -> bool {
        self.status == MemberStatus::Ready
    }
}

#[cfg(test)]
mod tests;
