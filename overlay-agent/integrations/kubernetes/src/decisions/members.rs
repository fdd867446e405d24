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
use overlay_control::roster::{
    self, ListedNode, MemberInfo, MemberStatus, NodeList, RosterChanges,
};
use overlay_paths::traversal::HostPort;
use sha2::{Digest as _, Sha256};

use super::node_marks::MarkKey;

/// The member label that holds the name of the member's Node.
pub const NODE_NAME_LABEL: &str = "kubernetes.node";
/// The Node label, `manager` or `worker`, that decides whether the managers' pods run on a Node
/// outside the control plane. The NodeRestriction admission plugin stops kubelets from changing
/// labels with this prefix.
pub const ROLE_LABEL: &str = "node-restriction.kubernetes.io/overlay-role";
/// The Node label that keeps the pod of `helm test` off the Nodes that run the managers' pods but no
/// manager. It grants nothing, so it needs no protected prefix.
pub const STANDBY_LABEL: &str = "overlay/standby";

/// The fields of a Kubernetes Node that overlay membership depends on.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KubernetesNode {
    pub uid: String,
    /// The values of the overlay's keys, including those that other software has written.
    pub marks: BTreeMap<MarkKey, String>,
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

/// The changes that the leader should apply next.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct MembershipPlan<'a> {
    pub changes: RosterChanges<'a>,
    /// New values of [`ROLE_LABEL`], by Node name.
    pub labels: Vec<(&'a str, Role)>,
}

/// The UID of each manager's Node, from the last time at which that Node was allowed to be a manager.
///
/// A kubelet chooses its Node's name and annotations, so only the UID distinguishes a Node that has
/// lost its label from a new Node with the same name.
#[derive(Debug, Default)]
pub struct ManagerNodes(BTreeMap<NodeId, String>);

impl ManagerNodes {
    /// Records the UIDs, and returns `nodes` without those that only have the name of a manager's Node.
    /// [`plan`] then demotes that manager, as it does after the deletion of a Node.
    pub fn verify<'a>(
        &mut self,
        members: &[MemberInfo],
        nodes: &BTreeMap<&'a str, &'a KubernetesNode>,
    ) -> BTreeMap<&'a str, &'a KubernetesNode> {
        let (mut known, mut verified) = (std::mem::take(&mut self.0), nodes.clone());
        for manager in members.iter().filter(|it| it.is_manager) {
            let node = nodes.get(manager.node.as_str());
            let eligible = node.filter(|it| it.is_manager_eligible());
            let uid = eligible.map(|it| it.uid.clone());
            let uid = uid.or_else(|| known.remove(&manager.id));
            if node.map(|it| &it.uid) != uid.as_ref() {
                verified.remove(manager.node.as_str());
            }
            self.0.extend(uid.map(|it| (manager.id, it)));
        }
        verified
    }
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
pub fn plan<'a>(
    members: &'a [MemberInfo],
    nodes: &BTreeMap<&'a str, &'a KubernetesNode>,
) -> MembershipPlan<'a> {
    let listed: NodeList<'_> = nodes
        .iter()
        .map(|(name, it)| (*name, it.listing()))
        .collect();
    let present = roster::listed_members(members, &listed);
    let desired = roster::desired_managers(members, &listed);
    let labels = nodes.iter().filter_map(|(name, kube_node)| {
        let role = match present.get(name) {
            _ if kube_node.is_control_plane => return None,
            Some(member) if member.is_manager || desired.contains(member) => Role::Manager,
            // Keep the label: the administrator or ovl-first-manager chose this Node as a manager
            // before it joined.
            None if kube_node.role == Some(Role::Manager) => return None,
            _ => Role::Worker,
        };
        (kube_node.role != Some(role)).then_some((*name, role))
    });
    MembershipPlan {
        changes: roster::changes(members, &listed, &desired),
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

impl KubernetesNode {
    fn listing(&self) -> ListedNode {
        ListedNode {
            is_control_plane: self.is_control_plane,
            is_manager_eligible: self.is_manager_eligible(),
            agent: self.agent,
            is_ready: self.is_ready,
            is_leaving: self.is_leaving,
        }
    }

    /// Whether this Node may become a manager. Only such Nodes get the managers' Kubernetes token.
    pub fn is_manager_eligible(&self) -> bool {
        self.is_control_plane || self.role == Some(Role::Manager)
    }
}

#[cfg(test)]
mod tests;
