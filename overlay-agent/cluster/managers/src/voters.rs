//! Decides the leader's next change to the Raft membership, without I/O. The decision depends only
//! on the current state and on which managers are reachable, so a new leader can continue where the
//! previous one stopped.

use std::collections::{BTreeMap, BTreeSet};

use overlay_cluster::{
    id::NodeId,
    replicated::{command::Command, state::ClusterState},
};
use overlay_control::prepare;
use overlay_primitives::diagnostic::REMEDY;

use super::address::{ManagerAddress, raft_id};

/// The leader's view of the managers and the Raft membership. Managers are identified by Raft ID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VoterState {
    /// The leader's own Raft ID.
    pub leader: u64,
    /// The nodes that have the manager role in the member list, and so should be voters.
    pub managers: BTreeMap<u64, ManagerAddress>,
    pub voters: BTreeSet<u64>,
    /// The managers that receive the Raft log but do not vote.
    pub learners: BTreeSet<u64>,
    /// Whether Raft is in joint consensus, that is, a change of voters is in progress.
    pub joint: bool,
    /// The managers that were recently in contact with the leader, and the leader itself.
    pub reachable: BTreeSet<u64>,
    /// The managers whose Raft log is at most a few entries behind the leader's.
    pub caught_up: BTreeSet<u64>,
}

/// The next change to the Raft membership. Only one change is in progress at a time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VoterStep {
    Nothing,
    /// Completes a joint-consensus change that an earlier leader started.
    FinishChange,
    /// Adds a manager as a learner, so that it receives the Raft log.
    AddLearner(u64, ManagerAddress),
    /// Turns a learner into a voter once the learner has caught up.
    Promote(u64),
    /// Removes a voter from the Raft membership, because it has lost the manager role.
    TakeOut(u64),
    /// Removes a learner from the Raft membership, because it has lost the manager role.
    Forget(u64),
    /// Waits, because the pending change would leave no reachable majority.
    Hold(BlockedChange),
}

/// A change of voters that must wait until more managers are reachable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BlockedChange {
    Promote(u64),
    TakeOut(u64),
}

/// Returns the next step towards a set of voters that equals the managers in the member list.
pub fn next_voter_step(state: &VoterState) -> VoterStep {
    let VoterState {
        leader: own,
        managers,
        voters,
        learners,
        joint,
        caught_up,
        ..
    } = state;
    if *joint {
        return VoterStep::FinishChange;
    }
    let mut blocked = None;
    // Remove the leader last, so that it can perform all other removals first.
    let removed = voters
        .iter()
        .copied()
        .filter(|id| !managers.contains_key(id));
    let (leader, others): (Vec<u64>, Vec<u64>) = removed.partition(|id| id == own);
    for removed in others.into_iter().chain(leader) {
        if voters_without(state, removed).is_ok() {
            return VoterStep::TakeOut(removed);
        }
        blocked.get_or_insert(BlockedChange::TakeOut(removed));
    }
    if let Some(removed) = learners.iter().find(|id| !managers.contains_key(id)) {
        return VoterStep::Forget(*removed);
    }
    let ready = |id: &&u64| managers.contains_key(id) && caught_up.contains(id);
    for new in learners.iter().filter(ready) {
        let more = voters.iter().chain([new]).copied().collect();
        if state.has_majority(&more) {
            return VoterStep::Promote(*new);
        }
        blocked.get_or_insert(BlockedChange::Promote(*new));
    }
    let known = |id: &u64| voters.contains(id) || learners.contains(id);
    if let Some((new, address)) = managers.iter().find(|(id, _)| !known(id)) {
        return VoterStep::AddLearner(*new, *address);
    }
    blocked.map_or(VoterStep::Nothing, VoterStep::Hold)
}

impl VoterState {
    /// Returns whether more than half of `voters` are reachable.
    pub fn has_majority(&self, voters: &BTreeSet<u64>) -> bool {
        has_majority(voters, &self.reachable)
    }
}

/// Returns whether more than half of `voters` are in `reachable`.
pub fn has_majority(voters: &BTreeSet<u64>, reachable: &BTreeSet<u64>) -> bool {
    voters.intersection(reachable).count() * 2 > voters.len()
}

/// The reason why a voter cannot be removed at present.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum VoterRemovalError {
    #[error(
        "it is the only manager with an up-to-date Raft log{REMEDY}wait until another manager \
         has caught up (see `overlay node ls`), or promote another node"
    )]
    LastVoter,
    #[error(
        "only {reachable} of the {left} remaining managers are reachable, and a quorum requires \
         more than half{REMEDY}start the managers that are down, or remove them first"
    )]
    NoMajority { reachable: usize, left: usize },
}

/// Returns the voters that remain without `removed`. Fails unless a majority of them is reachable.
pub fn voters_without(
    state: &VoterState,
    removed: u64,
) -> Result<BTreeSet<u64>, VoterRemovalError> {
    let mut remaining = state.voters.clone();
    remaining.remove(&removed);
    if remaining.is_empty() {
        return Err(VoterRemovalError::LastVoter);
    }
    if !state.has_majority(&remaining) {
        return Err(VoterRemovalError::NoMajority {
            reachable: remaining.intersection(&state.reachable).count(),
            left: remaining.len(),
        });
    }
    Ok(remaining)
}

/// Returns the node ID and Raft ID of the manager that `command` demotes, removes or evicts, if
/// any.
///
/// That manager must lose its vote before the command is committed. Afterwards its Raft connections
/// are rejected, but the change of voters may need its acknowledgement.
pub fn manager_to_remove(log: &ClusterState, command: &Command) -> Option<(NodeId, u64)> {
    let node = prepare::departing_manager(command)?;
    let member = log.member_list().get(node).filter(|it| it.is_manager())?;
    Some((*node, raft_id(member.index)))
}

/// Returns the managers in the member list, keyed by Raft ID.
pub fn eligible_managers(log: &ClusterState) -> BTreeMap<u64, ManagerAddress> {
    log.member_list()
        .managers()
        .map(|(node, member)| {
            let address = ManagerAddress {
                node: *node,
                control: member.contact.control,
            };
            (raft_id(member.index), address)
        })
        .collect()
}

#[cfg(test)]
mod tests {

    use proptest::{collection::btree_set, prelude::*};

    use super::*;

    fn address(n: u64) -> ManagerAddress {
        let n = u8::try_from(n).expect("a byte");
        ManagerAddress {
            node: NodeId::from_bytes([n; 16]),
            control: ([192, 0, 2, n], 7946).into(),
        }
    }

    fn voter_state(managers: &[u64], voters: &[u64], reachable: &[u64]) -> VoterState {
        VoterState {
            leader: voters[0],
            managers: managers.iter().map(|id| (*id, address(*id))).collect(),
            voters: voters.iter().copied().collect(),
            learners: BTreeSet::new(),
            joint: false,
            reachable: reachable.iter().copied().collect(),
            caught_up: voters.iter().copied().collect(),
        }
    }

    #[test]
    fn manager_becomes_learner_then_voter_once_caught_up() {
        let mut now = voter_state(&[1, 2], &[1], &[1, 2]);
        assert_eq!(next_voter_step(&now), VoterStep::AddLearner(2, address(2)));
        now.learners.insert(2);
        assert_eq!(next_voter_step(&now), VoterStep::Nothing);
        now.caught_up.insert(2);
        assert_eq!(next_voter_step(&now), VoterStep::Promote(2));
        now.reachable.remove(&2);
        assert_eq!(
            next_voter_step(&now),
            VoterStep::Hold(BlockedChange::Promote(2))
        );
        now.managers.remove(&2);
        assert_eq!(next_voter_step(&now), VoterStep::Forget(2));
    }

    #[test]
    fn former_managers_are_removed_with_leader_last() {
        let mut now = voter_state(&[2, 3], &[1, 2, 3, 4], &[1, 2, 3, 4]);
        assert_eq!(next_voter_step(&now), VoterStep::TakeOut(4));
        now.voters.remove(&4);
        assert_eq!(next_voter_step(&now), VoterStep::TakeOut(1));
        now.joint = true;
        assert_eq!(next_voter_step(&now), VoterStep::FinishChange);
    }

    #[test]
    fn voter_needed_for_quorum_is_not_removed() {
        // Manager 3 is down, so managers 1 and 3 would have no majority.
        let mut now = voter_state(&[1, 3], &[1, 2, 3], &[1, 2]);
        assert_eq!(
            next_voter_step(&now),
            VoterStep::Hold(BlockedChange::TakeOut(2))
        );
        let error = voters_without(&now, 2).expect_err("needed for quorum");
        assert!(error.to_string().contains("only 1 of the 2"), "{error}");
        // Once the unreachable manager 3 is also removed from the member list, it loses its vote
        // before manager 2 does.
        now.managers.remove(&3);
        assert_eq!(next_voter_step(&now), VoterStep::TakeOut(3));
        let alone = voter_state(&[1], &[1], &[1]);
        assert_eq!(voters_without(&alone, 1), Err(VoterRemovalError::LastVoter));
    }

    proptest! {
        /// Starting from any state with a reachable majority, every step preserves a reachable
        /// majority.
        #[test]
        fn no_raft_voter_change_loses_the_majority(
            managers in btree_set(1..=7u64, 1..=7),
            voting_now in btree_set(1..=7u64, 1..=7),
            learning in btree_set(1..=7u64, 0..=7),
            reachable in btree_set(1..=7u64, 0..=7),
            caught_up in btree_set(1..=7u64, 0..=7),
            leader: prop::sample::Index,
        ) {
            let own = *leader.get(&voting_now.iter().copied().collect::<Vec<_>>());
            let mut now = VoterState {
                leader: own,
                managers: managers.iter().map(|id| (*id, address(*id))).collect(),
                learners: &learning - &voting_now,
                voters: voting_now,
                joint: false,
                reachable: &reachable | &BTreeSet::from([own]),
                caught_up,
            };
            if !now.has_majority(&now.voters) {
                return Ok(());
            }
            // Apply steps until none is left. No step may lose the majority, including the leader's
            // removal.
            for _ in 0..40 {
                match next_voter_step(&now) {
                    VoterStep::Nothing | VoterStep::Hold(_) => break,
                    VoterStep::FinishChange => unreachable!("no joint change is in progress"),
                    VoterStep::AddLearner(id, address) => {
                        prop_assert_eq!(now.managers.get(&id), Some(&address));
                        prop_assert!(now.learners.insert(id));
                    }
                    VoterStep::Promote(id) => {
                        prop_assert!(now.learners.remove(&id));
                        now.voters.insert(id);
                    }
                    VoterStep::TakeOut(id) => {
                        prop_assert!(!now.managers.contains_key(&id));
                        prop_assert!(now.voters.remove(&id));
                    }
                    VoterStep::Forget(id) => prop_assert!(now.learners.remove(&id)),
                }
                prop_assert!(now.has_majority(&now.voters), "{now:?}");
            }
            let next = next_voter_step(&now);
            prop_assert!(matches!(next, VoterStep::Nothing | VoterStep::Hold(_)), "{next:?}");
            if now.reachable.len() == 7 && now.caught_up.len() == 7 {
                prop_assert!(now.voters.iter().eq(now.managers.keys()));
            }
        }
    }
}
