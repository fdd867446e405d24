//! Reports how many managers this node reaches, and whether they have a quorum.

use overlay_api::status::Managers;
use overlay_cluster::{id::NodeId, replicated::view::ClusterView};
use overlay_managers::status::{RaftMemberStatus, RaftStatus, VotingRole};
use overlay_node_runtime::{self as node, NodeRuntime};
use overlay_primitives::diagnostic::{Finding, LABELLED_REMEDY, ProblemCode};

pub(super) fn managers_status(
    runtime: &NodeRuntime,
    view: &ClusterView,
    node: &node::RuntimeStatus,
) -> Managers {
    let is_manager = |(_, peer): &(_, &overlay_cluster::replicated::view::ViewPeer)| {
        peer.role == overlay_cluster::identity::Role::Manager
    };
    let all: Vec<_> = view.peers.iter().filter(is_manager).collect();
    let any_reachable = node.managers.error.is_none();
    // Gossip may lag. If a manager has responded to this node, at least one manager is reachable.
    let min_reachable = usize::from(any_reachable && node.managers.last_seen.is_some());
    let count = |is_up: &dyn Fn(&NodeId) -> bool| {
        let up = all.iter().filter(|(id, _)| **id == view.node || is_up(id));
        up.count().max(min_reachable)
    };
    // Count a manager as missing only if gossip reports it as down, not if its status is still
    // unknown.
    let missing = all.len() - count(&|id| !node.gossip.down.contains(id));
    // With etcd, any one manager is enough.
    let is_in_etcd = overlay_cluster::replicated::store::StoreRow::read(&view.rows)
        .etcd
        .is_some();
    let missing = if is_in_etcd { 0 } else { missing };
    let own = runtime
        .manager
        .cluster_manager()
        .map(|managers| managers.status());
    // A manager that confirms a quorum is the leader or reaches it, and two of three are a majority.
    // The managers that gossip misses are then cut off only from this worker.
    let is_confirmed = own.is_none() && all.len() <= 3 && node.managers.has_confirmed_quorum;
    let missing = if is_confirmed { 0 } else { missing };
    let leader = own.as_ref().and_then(|own| view.peers.get(&own.leader?));
    let has_vote = |manager: &&RaftMemberStatus| manager.voting_role == VotingRole::Voter;
    let voters = |own: &RaftStatus| own.managers.iter().filter(has_vote).count();
    let is_up = |id: &NodeId| node.gossip.up.contains(id);
    let is_served = any_reachable && !node.managers.lack_quorum;
    Managers {
        total: all.len(),
        reachable: match &own {
            Some(own) => working_voters(own, is_up),
            // This node's own manager is locked or has failed, if it has that role.
            None if any_reachable => {
                let up = all.iter().filter(|(id, _)| is_up(id));
                up.count().max(min_reachable)
            }
            None => 0,
        },
        voters: own.as_ref().map(voters),
        quorum: has_quorum(own.as_ref(), is_served, missing, all.len()),
        leader: leader.map(|peer| peer.name.to_string()),
    }
}

/// Counts the voters that work. Only the leader knows which ones replicate, so a follower also
/// counts those that gossip reports as up.
fn working_voters(own: &RaftStatus, is_up: impl Fn(&NodeId) -> bool) -> usize {
    let works = |manager: &&RaftMemberStatus| {
        manager.voting_role == VotingRole::Voter
            && (manager.is_reachable || !own.is_leader && manager.node.is_some_and(|it| is_up(&it)))
    };
    own.managers.iter().filter(works).count()
}

/// Estimates whether the managers have a quorum.
///
/// `own` is this node's Raft status, if it is a manager. `any_reachable` is true if some manager
/// responds to this node and does not report a lost quorum.
/// Gossip reports `missing` out of `all` managers as down.
///
/// Only the leader knows which managers respond. A follower communicates only with the leader,
/// which keeps its role after losing the majority, and a worker may reach any single manager.
/// Followers and workers therefore also require a majority according to gossip.
fn has_quorum(own: Option<&RaftStatus>, any_reachable: bool, missing: usize, all: usize) -> bool {
    let majority = missing * 2 < all;
    match own {
        Some(own) if own.is_leader => own.quorum,
        Some(own) => own.quorum && majority,
        None => any_reachable && majority,
    }
}

/// Returns a problem if the managers have no quorum. Returns `None` if that is already reported,
/// either by this node's Raft manager or as a failure to reach any manager.
pub(super) fn problem(
    runtime: &NodeRuntime,
    node: &node::RuntimeStatus,
    managers: &Managers,
) -> Option<Finding> {
    let own = runtime.manager.cluster_manager();
    let is_reported = match &own {
        Some(own) => !own.has_quorum(),
        None => node.managers.error.is_some(),
    };
    let lacks_quorum = node.managers.lack_quorum;
    (!managers.quorum && !is_reported).then(|| describe(managers, own.is_some(), lacks_quorum))
}

/// A worker sees only its own paths to the managers, so it names its observation, and leaves the
/// diagnosis to them. `is_told` is true if the managers themselves report that they lack a quorum.
fn describe(managers: &Managers, is_manager: bool, is_told: bool) -> Finding {
    let (reachable, total) = (managers.reachable, managers.total);
    let observation = match is_told && !is_manager {
        true => "the managers that respond to this node have no quorum".to_owned(),
        false => {
            format!("the managers may have no quorum: this node reaches {reachable} of {total}")
        }
    };
    let remedy = match is_manager && reachable * 2 <= total {
        true => {
            "start the managers that are down; if they are permanently lost, run `overlay restore` \
             on a remaining manager"
        }
        false => "run `overlay status` on each manager to see whether they reach each other",
    };
    let text = format_args!(
        "{observation}. The data plane keeps running, but key rotation and cluster changes need \
         more than half of the managers{LABELLED_REMEDY}{remedy}"
    );
    Finding::new(ProblemCode::NO_QUORUM, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reachable_leader_without_majority_is_not_a_quorum() {
        let manager = |is_leader, quorum| RaftStatus {
            leader: None,
            is_leader,
            term: 1,
            quorum,
            last_log: 0,
            applied: 0,
            managers: Vec::new(),
            failure: None,
            findings: Vec::new(),
        };
        let (leader, follower) = (manager(true, true), manager(false, true));
        // Only two of five managers are up.
        assert!(!has_quorum(Some(&manager(true, false)), true, 3, 5));
        assert!(!has_quorum(Some(&follower), true, 3, 5));
        assert!(!has_quorum(None, true, 3, 5));
        // All managers have recovered, but gossip has not detected that yet.
        assert!(has_quorum(Some(&leader), true, 3, 5));
        assert!(has_quorum(Some(&follower), true, 2, 5));
        assert!(!has_quorum(Some(&manager(false, false)), true, 2, 5));
        assert!(has_quorum(None, true, 2, 5));
        assert!(!has_quorum(None, false, 0, 5));
    }

    #[test]
    fn worker_never_advises_to_start_or_replace_a_manager() {
        let managers = Managers {
            total: 5,
            reachable: 2,
            voters: None,
            quorum: false,
            leader: None,
        };
        for (is_told, observation) in [
            (true, "that respond to this node"),
            (false, "reaches 2 of 5"),
        ] {
            let problem = describe(&managers, false, is_told);
            assert!(problem.description().contains(observation), "{problem:?}");
            assert!(
                problem
                    .message()
                    .remedy()
                    .starts_with("run `overlay status`"),
                "{problem:?}"
            );
        }
        assert!(
            describe(&managers, true, false)
                .message()
                .remedy()
                .contains("overlay restore")
        );
    }
}
