//! Makes the members and their roles follow an outside list of nodes, such as an orchestrator's.
//!
//! The leader calls [`desired_managers`] and [`changes`] whenever either list has changed. It
//! passes the evictions through an [`EvictionQueue`].

mod evictions;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use overlay_cluster::{id::NodeId, identity::Role};

pub use self::evictions::EvictionQueue;

/// The outside list, by node name.
pub type NodeList<'a> = BTreeMap<&'a str, ListedNode>;

/// A node in the outside list.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ListedNode {
    /// Whether the orchestrator's own control plane runs on the node.
    pub is_control_plane: bool,
    /// Whether the node may become a manager. A worker must not be able to set this for itself.
    pub is_manager_eligible: bool,
    /// The member that has proven to the orchestrator that it runs on the node.
    pub agent: Option<NodeId>,
    pub is_ready: bool,
    /// Whether the node is cordoned or about to be deleted.
    pub is_leaving: bool,
}

const MAX_MANAGERS: usize = 7;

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

/// A member that is expected to be in the outside list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberInfo {
    pub id: NodeId,
    /// The name under which the outside list has the member.
    pub node: String,
    pub status: MemberStatus,
    pub is_manager: bool,
    pub is_voter: bool,
    /// Whether NAT separates the member from the leader, so that it may not accept connections.
    pub is_behind_nat: bool,
    /// How often in a row the leader has failed to connect to this worker before a promotion.
    pub failed_checks: u32,
}

impl MemberInfo {
    fn listing<'a>(&self, nodes: &'a NodeList<'_>) -> Option<&'a ListedNode> {
        let listed = nodes.get(self.node.as_str());
        listed.filter(|_| self.status != MemberStatus::Left)
    }

    pub fn is_up(&self) -> bool {
        self.status == MemberStatus::Ready
    }
}

/// The membership changes that the leader should apply next.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct RosterChanges<'a> {
    /// At most one promotion or demotion, with the member's new role.
    pub role_change: Option<(&'a MemberInfo, Role)>,
    /// The workers to evict because they are not listed or have left. A manager in that situation is
    /// demoted first.
    pub evictions: Vec<&'a MemberInfo>,
}

/// Returns the members that are listed and have not left, by node name.
pub fn listed_members<'a>(
    members: &'a [MemberInfo],
    nodes: &NodeList<'_>,
) -> BTreeMap<&'a str, &'a MemberInfo> {
    let listed = members.iter().filter(|it| it.listing(nodes).is_some());
    listed.map(|it| (it.node.as_str(), it)).collect()
}

/// Returns the members that should be managers. `members` must be in the order in which they joined.
///
/// The result can include workers that are not eligible. They are promoted once the integration has
/// made them eligible.
pub fn desired_managers<'a>(
    members: &'a [MemberInfo],
    nodes: &NodeList<'_>,
) -> Vec<&'a MemberInfo> {
    let present = listed_members(members, nodes);
    let is_awaiting = nodes
        .iter()
        .any(|(name, it)| it.is_manager_eligible && !it.is_leaving && !present.contains_key(name));
    let candidates = members
        .iter()
        .filter_map(|it| Some((it, it.listing(nodes)?)));
    // While an eligible node has yet to join, do not promote a worker in its place. Promotion would
    // give that worker the CA key. Only the administrator knows whether all sites can reach a worker
    // behind NAT.
    let candidates = candidates.filter(|(member, it)| {
        member.is_manager || it.is_manager_eligible || !(is_awaiting || member.is_behind_nat)
    });
    select_managers(candidates.collect())
}

/// Plans the next step towards the `desired` managers. Roles change one at a time, and a manager is
/// demoted only when the remaining managers are Raft voters.
pub fn changes<'a>(
    members: &'a [MemberInfo],
    nodes: &NodeList<'_>,
    desired: &[&'a MemberInfo],
) -> RosterChanges<'a> {
    let orphans = members.iter().filter(|it| it.listing(nodes).is_none());
    RosterChanges {
        role_change: next_role_change(members, desired, nodes),
        evictions: orphans.filter(|it| !it.is_manager).collect(),
    }
}

fn next_role_change<'a>(
    members: &'a [MemberInfo],
    desired: &[&'a MemberInfo],
    nodes: &NodeList<'_>,
) -> Option<(&'a MemberInfo, Role)> {
    let up = || desired.iter().filter(|it| it.is_up());
    let is_proven = |member: &MemberInfo| {
        let node = nodes[member.node.as_str()];
        node.is_manager_eligible && node.agent == Some(member.id)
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

/// Returns the members that should be managers, which are normally the control-plane nodes. If the
/// control plane has no node, or has two (which tolerates no failure), workers are added to make
/// three managers.
fn select_managers<'a>(mut candidates: Vec<(&'a MemberInfo, &ListedNode)>) -> Vec<&'a MemberInfo> {
    // A manager that is down keeps its role if its node is in the control plane or is still ready.
    candidates.retain(|(member, node)| {
        member.is_up() || (member.is_manager && (node.is_control_plane || node.is_ready))
    });
    candidates.sort_by_key(|(member, it)| {
        (
            !it.is_control_plane,
            it.is_leaving,
            !member.is_manager,
            !it.is_manager_eligible,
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
    // If at least half of the managers are on nodes that are leaving,
    // deselect those managers. Otherwise, deleting the nodes would break the Raft quorum.
    let staying = || candidates.iter().filter(|(_, it)| !it.is_leaving);
    let is_fit = |(_, it): &(_, &ListedNode)| it.is_control_plane || control_plane_count == 0;
    if staying().count() * 2 <= candidates.len() && staying().any(is_fit) {
        candidates.retain(|(_, it)| !it.is_leaving);
    }
    candidates.into_iter().map(|(member, _)| member).collect()
}
