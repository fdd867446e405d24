//! Decides the leader's next step in changing the voters. The decision depends on the log and on
//! which managers answer, and never on when this manager began to lead.

use std::collections::{BTreeMap, BTreeSet};

use overlay_core::{
    cluster::{id::NodeId, rows},
    control::prepare,
    diagnostic::REMEDY,
    replicated::{command::Command, state::ClusterState},
};

use super::address::{ManagerAddress, raft_id};

/// The managers, as the leader sees them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VoterState {
    /// The number of the leader.
    pub leader: u64,
    /// The members of the roster whose role is manager.
    pub managers: BTreeMap<u64, ManagerAddress>,
    pub voters: BTreeSet<u64>,
    /// The managers that get the log and have no vote.
    pub learners: BTreeSet<u64>,
    /// Whether a change of voters has begun and not ended.
    pub joint: bool,
    /// The managers that answered lately, the leader included.
    pub reachable: BTreeSet<u64>,
    /// The managers whose log is as long as the leader's, or nearly.
    pub caught_up: BTreeSet<u64>,
}

/// The next change of voters. Only one is under way at a time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VoterStep {
    Nothing,
    /// Ends a change that an earlier leader began.
    FinishChange,
    /// Gives the log to a manager.
    AddLearner(u64, ManagerAddress),
    /// Gives a vote to a manager that has the log.
    Promote(u64),
    /// Takes the vote and the log from a node that is not a manager any more.
    TakeOut(u64),
    /// Takes the log from a node that has no vote.
    Forget(u64),
    /// This change is due, but would leave no majority that answers.
    Hold(BlockedChange),
}

/// A change of voters that must wait until more managers answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BlockedChange {
    Promote(u64),
    TakeOut(u64),
}

/// The next step towards voters that are the managers of the roster.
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
    // The leader comes last, because it can carry out all the other changes first.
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
    /// Whether more than half of `voters` answer.
    pub fn has_majority(&self, voters: &BTreeSet<u64>) -> bool {
        has_majority(voters, &self.reachable)
    }
}

/// Whether more than half of `voters` are `answering`.
pub fn has_majority(voters: &BTreeSet<u64>, reachable: &BTreeSet<u64>) -> bool {
    voters.intersection(reachable).count() * 2 > voters.len()
}

/// Why a manager must keep its vote for now.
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

/// The voters without `gone`, if a majority of them answers.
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

/// The manager that a command demotes, removes or evicts, if any. It loses its vote before the
/// command is in the log, because afterwards it is not admitted any more, and its answer may be
/// needed for the change of voters.
pub fn manager_to_remove(log: &ClusterState, command: &Command) -> Option<(NodeId, u64)> {
    let node = prepare::departing_manager(command)?;
    let member = log.member_list().get(node).filter(|it| it.is_manager())?;
    Some((*node, raft_id(member.index)))
}

/// The managers of the roster that can read the log, by their number in raft. Releases before rows read none with rows.
pub fn eligible_managers(log: &ClusterState) -> BTreeMap<u64, ManagerAddress> {
    let managers = log.member_list().managers();
    managers
        .filter(|(_, member)| rows::supported_by(&member.contact.software) || !log.has_had_rows())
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
        let error = voters_without(&now, 2).expect_err("needed");
        assert!(error.to_string().contains("only 1 of the 2"), "{error}");
        // Manager 3 is down and not in the roster any more: it loses its vote first, and then
        // manager 2.
        now.managers.remove(&3);
        assert_eq!(next_voter_step(&now), VoterStep::TakeOut(3));
        let alone = voter_state(&[1], &[1], &[1]);
        assert_eq!(voters_without(&alone, 1), Err(VoterRemovalError::LastVoter));
    }

    proptest! {
        /// If a majority answers, one still answers after every step, whatever the leader sees.
        #[test]
        fn no_step_loses_the_majority(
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
            // The leader loses its own vote only if the other voters have a majority that answers.
            for _ in 0..40 {
                match next_voter_step(&now) {
                    VoterStep::Nothing | VoterStep::Hold(_) => break,
                    VoterStep::FinishChange => unreachable!("nothing was begun"),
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
