//! The parts of a [recovery](super::recovery) that only a takeover has. A takeover makes a host the
//! only manager of a [saved](super::saved) state, without an administrator.
//!
//! The saved state normally has every join and every lease. It lacks some if the orchestrator's
//! database was restored from a backup, and nothing in the state shows that. A takeover therefore
//! assumes that the surviving nodes know a later state:
//!
//! - The incarnation and the epoch number follow the clock, so they exceed those of a lost takeover.
//! - New nodes get indices after a random gap.
//! - The leader leases no block until the nodes have had time to rejoin and to claim theirs.
//! - For an hour, the leader repeats the evictions that nodes report.

use std::time::Duration;

use overlay_primitives::time::Timestamp;
use rand::CryptoRng;
use serde::{Deserialize, Serialize};

use super::{
    command::Command,
    error::LogCommandError,
    recovery::{RecoveryError, apply, cluster, other_managers},
    state::{ClusterState, LogState},
};
use crate::{
    id::NodeId,
    identity::{
        Role,
        authority::{Authority, Validity},
    },
    rows::{
        ManagerRowValue, RowSubject, RowValue,
        log::{RowWrite, read},
    },
};

/// The time that the nodes of a small cluster get to claim their blocks.
const CLAIM_TIME: Duration = Duration::from_secs(15);
/// The additional time for each member.
const CLAIM_TIME_PER_MEMBER: Duration = Duration::from_millis(10);
/// How long the leader accepts eviction notices that it cannot verify.
const NOTICE_TIME: Duration = Duration::from_secs(3600);

/// The row that records the last takeover.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Takeover {
    incarnation: u32,
    /// The cluster time, in milliseconds since the Unix epoch.
    at: u64,
    /// The host that took over.
    manager: Option<NodeId>,
}

impl RowValue for Takeover {
    const KIND: &'static str = "takeover";
}

impl ManagerRowValue for Takeover {}

/// Demotes all managers but `own`, and replaces the root CA, because they know its key.
pub(super) fn replace_managers(
    state: &mut LogState,
    own: NodeId,
    rng: &mut impl CryptoRng,
) -> Result<(), RecoveryError> {
    for node in other_managers(cluster(state)?, own) {
        let role = Role::Worker;
        apply(state, Command::SetRole { node, role })?;
    }
    replace_roots(state, rng)
}

/// Records that `manager` has started the current incarnation with a takeover.
pub(super) fn record(state: &mut LogState, manager: NodeId) -> Result<(), LogCommandError> {
    let log = cluster(state)?;
    let row = Takeover {
        incarnation: log.version().incarnation,
        at: log.time().as_millis(),
        manager: Some(manager),
    };
    let write = RowWrite::set(log.rows(), RowSubject::Cluster, "", &row);
    // A full table of rows must not prevent the takeover.
    let _unwritten = apply(state, Command::WriteRows(write));
    Ok(())
}

/// Issues certificates and join tokens under a new root. Only the previous issuer stays trusted.
/// Members accept each other's certificates from any root, so no member is locked out.
fn replace_roots(state: &mut LogState, rng: &mut impl CryptoRng) -> Result<(), RecoveryError> {
    let log = cluster(state)?;
    let (now, expected, force) = (log.time(), log.trust().issuer().digest(), true);
    let authority = Authority::generate(log.id(), &Validity::default(), now, rng)?;
    let spare = log.trust().roots().iter().map(|it| it.digest());
    let retirements = spare
        .filter(|it| *it != expected)
        .map(|root| Command::RetireRoot {
            expected,
            root,
            force,
        });
    let promotion = Command::PromoteRoot {
        expected,
        root: authority.root().digest(),
        tokens: log.tokens().regenerate(now, rng),
        force,
    };
    let introduction = Command::IntroduceRoot {
        expected,
        authority: Box::new(authority),
    };
    for command in Vec::from_iter(retirements.chain([introduction, promotion])) {
        state.apply(now, command)?;
    }
    Ok(())
}

fn current_takeover(log: &ClusterState) -> Option<Takeover> {
    let row: Takeover = read(log.rows(), RowSubject::Cluster, "");
    (row.manager.is_some() && row.incarnation == log.version().incarnation).then_some(row)
}

/// Returns whether the previous epoch must not retire yet, which keeps the leases suspended.
pub(super) fn awaits_claims(log: &ClusterState, now: Timestamp) -> bool {
    let members = u32::try_from(log.peers().len()).unwrap_or(u32::MAX);
    let wait = CLAIM_TIME + CLAIM_TIME_PER_MEMBER * members;
    log.epochs().restoring().is_some()
        && current_takeover(log).is_some_and(|it| now.since(Timestamp::from_millis(it.at)) < wait)
}

/// Returns whether a notice of the eviction of `node` counts without a valid signature. The saved
/// state may predate the manager that signed it, and a needless eviction is the smaller harm. Forged
/// notices can evict each host only once.
pub fn may_have_lost_eviction(log: &ClusterState, node: &NodeId, now: Timestamp) -> bool {
    let both = current_takeover(log).zip(log.member_list().get(node));
    both.is_some_and(|(takeover, member)| {
        let at = Timestamp::from_millis(takeover.at);
        let mut evicted = log.member_list().evicted().values();
        now.since(at) < NOTICE_TIME
            && takeover.manager != Some(*node)
            && !evicted.any(|it| it.name == member.name && it.at >= at)
    })
}

#[cfg(test)]
mod tests {
    use rand::{SeedableRng as _, rngs::StdRng};

    use super::*;
    use crate::{
        identity::trust::MAX_ROOTS,
        member_list::JoinCandidate,
        replicated::{
            fixtures::{applicant, apply, initial_state, join, node, now, tokens},
            recovery::{Recovery, RecoverySource},
            rejoin::RejoinWait,
        },
    };

    fn take(state: &mut LogState, host: u8, at: u64) -> ClusterState {
        let head = state.cluster().unwrap().version();
        let recovery = Recovery {
            source: RecoverySource::Saved { head },
            state: state.clone(),
            host: applicant(host),
            view: None,
            proven_incarnation: None,
        };
        let rng = &mut StdRng::seed_from_u64(at);
        *state = recovery.plan(now(at), rng).unwrap().state;
        assert_eq!(state.find_inconsistency(), None);
        LogState::decode(&state.encode())
            .unwrap()
            .cluster()
            .unwrap()
            .clone()
    }

    #[test]
    fn any_host_becomes_the_only_manager_under_a_new_root() {
        // The manager, a worker and a new host. The last one starts after a month without nodes.
        for (host, at) in [(1, 100), (2, 100), (9, 30 * 86_400)] {
            let mut state = initial_state();
            join(&mut state, 2);
            let before = state.cluster().unwrap().clone();
            let after = take(&mut state, host, at);
            let managers = after.member_list().managers().map(|it| *it.0);
            assert_eq!(Vec::from_iter(managers), [node(host)]);
            assert_ne!(
                after.trust().issuer().digest(),
                before.trust().issuer().digest()
            );
            assert_ne!(after.tokens().worker, before.tokens().worker);
            assert!(after.version().incarnation > before.version().incarnation);
            assert_eq!(
                after.peers()[&node(2)].index,
                before.peers()[&node(2)].index
            );
        }
    }

    #[test]
    fn second_takeover_of_an_old_state_follows_the_first_and_reuses_no_index() {
        let mut first = initial_state();
        take(&mut first, 8, 100);
        let lost = take(&mut first, 8, 130);
        let second = take(&mut initial_state(), 9, 160);
        assert!(second.version() > lost.version());
        assert!(second.epochs().current().number > lost.epochs().newest());
        assert_ne!(second.peers()[&node(9)].index, lost.peers()[&node(8)].index);
    }

    #[test]
    fn frequent_takeovers_exhaust_neither_indices_nor_roots() {
        let mut state = initial_state();
        let mut log = state.cluster().unwrap().clone();
        // `RESTORE_GAP` would use all indices in 256 restores.
        for round in 0..300 {
            log = take(&mut state, 1, 100 + round);
        }
        assert!(log.member_list().remaining_indices() > 800_000);
        assert!(log.trust().roots().len() <= MAX_ROOTS);
    }

    #[test]
    fn leases_resume_after_the_time_for_claims() {
        let mut state = initial_state();
        let log = take(&mut state, 9, 100);
        let waits =
            |at| RejoinWait::default().delays_retirement(&log, &Default::default(), now(at));
        assert_eq!([waits(100), waits(114), waits(116)], [true, true, false]);
        let expected = log.epochs().restoring().unwrap();
        apply(&mut state, 116, Command::RetireEpoch { expected });
        assert_eq!(state.cluster().unwrap().epochs().restoring(), None);
    }

    #[test]
    fn unverified_notices_count_for_an_hour_and_once_per_host() {
        let mut state = initial_state();
        join(&mut state, 2);
        let counts = |state: &LogState, n, at| {
            may_have_lost_eviction(state.cluster().unwrap(), &node(n), now(at))
        };
        assert!(!counts(&state, 2, 50));
        take(&mut state, 1, 100);
        let join_as = |state: &mut LogState, n, name| {
            let log = state.cluster().unwrap();
            let token = log.tokens().worker.hash(log.id());
            let applicant = JoinCandidate {
                name: applicant(name).name,
                ..applicant(n)
            };
            apply(state, 101, Command::Join { token, applicant });
        };
        // Node 3 may have joined and been evicted after the state was saved.
        join_as(&mut state, 3, 3);
        assert_eq!(
            [1, 2, 3].map(|n| counts(&state, n, 200)),
            [false, true, true]
        );
        assert!(!counts(&state, 2, 3700));
        apply(
            &mut state,
            101,
            Command::Evict {
                node: node(2),
                tokens: tokens(9),
            },
        );
        join_as(&mut state, 4, 2);
        assert!(!counts(&state, 4, 200));
    }
}
