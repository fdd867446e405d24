//! Decides how long the leader waits for the nodes to rejoin after a restore on a new host.
//!
//! A node that has not rejoined has only the old keys, and may use address blocks that the backup
//! lacks. The leader therefore does not propose to retire the old epoch, which also keeps leases
//! suspended. A node has rejoined once it has sent a digest for the new epoch.
//!
//! The leader does not wait for the backup's managers. Their loss is the reason for the restore, so
//! every restore would otherwise suspend leases until an administrator removed them.

use std::{collections::BTreeMap, time::Duration};

use overlay_ebpf::abi::PeerIndex;
use overlay_primitives::{
    diagnostic::Message,
    text::name_list::{MAX_LISTED_NODES, abbreviate},
    time::Timestamp,
};
use serde::{Deserialize, Serialize};

use super::{command::Command, state::ClusterState, takeover};
use crate::{
    key::digest::{RotationDigest, is_exhausted},
    rows::{
        ManagerRowValue, RowSubject, RowValue,
        log::{RowWrite, read},
    },
};

/// Maximum time from the restore to the end of the wait. A shorter rotation interval replaces it.
const MAX_WAIT: Duration = Duration::from_secs(3600);

type Digests = BTreeMap<PeerIndex, RotationDigest>;

/// The row that records the last restore after which the nodes had to rejoin.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Rejoin {
    /// The incarnation that the restore has started.
    incarnation: u32,
    /// The managers in the backup.
    managers: Vec<PeerIndex>,
}

impl RowValue for Rejoin {
    const KIND: &'static str = "rejoin";
}

impl ManagerRowValue for Rejoin {}

/// Returns the command that makes the leader wait for the nodes after the restore of `log` that
/// starts `incarnation`.
pub(super) fn expect_rejoins_command(log: &ClusterState, incarnation: u32) -> Command {
    let managers = log.member_list().managers();
    let row = Rejoin {
        incarnation,
        managers: managers.map(|(_, it)| it.index).collect(),
    };
    Command::WriteRows(RowWrite::set(log.rows(), RowSubject::Cluster, "", &row))
}

/// Returns the latest end of the wait, or `None` if the leader must not wait. A rotation that an
/// eviction or an exhausted SA requires ends the wait, because rotations never overlap.
fn deadline(log: &ClusterState, digests: &Digests, now: Timestamp) -> Option<Timestamp> {
    let epochs = log.epochs();
    epochs.restoring()?;
    let row: Rejoin = read(log.rows(), RowSubject::Cluster, "");
    let limit = MAX_WAIT.min(epochs.policy().interval);
    let until = epochs.rotated().saturating_add(limit);
    let may_wait = row.incarnation == epochs.current().incarnation
        && now < until
        && !epochs.is_urgent()
        && !is_exhausted(epochs, digests);
    may_wait.then_some(until)
}

/// Returns the sorted names of the backup's workers that have not rejoined.
fn awaited_nodes<'a>(log: &'a ClusterState, digests: &Digests) -> Vec<&'a str> {
    let current = log.epochs().current();
    let has_rejoined = |index: PeerIndex| digests.get(&index).is_some_and(|it| it.epoch == current);
    let row: Rejoin = read(log.rows(), RowSubject::Cluster, "");
    let is_awaited = |index| !has_rejoined(index) && !row.managers.contains(&index);
    let awaited = log.peers().values().filter(|it| is_awaited(it.index));
    let mut names = Vec::from_iter(awaited.map(|it| it.name.as_str()));
    names.sort_unstable();
    names
}

/// Names the nodes that the leader waits for, and explains how to end the wait.
pub fn wait_message(log: &ClusterState, digests: &Digests, now: Timestamp) -> Option<Message> {
    let until = deadline(log, digests, now)?;
    let names = Some(awaited_nodes(log, digests)).filter(|it| !it.is_empty())?;
    let names = abbreviate(&names, MAX_LISTED_NODES);
    Some(Message::from_display(&format_args!(
        "these nodes have not rejoined since the restore: {names}; the managers keep the old keys \
         and lease no address blocks until the nodes rejoin, or at most until {until}"
    )))
}

/// The leader's wait for the nodes.
#[derive(Debug, Default)]
pub struct RejoinWait {
    /// The last time at which a node was missing.
    last_awaited: Option<Timestamp>,
}

impl RejoinWait {
    /// Returns whether the old epoch must not retire yet. The last node to rejoin gets a whole grace
    /// period, in which it replaces its SAs and claims its address blocks.
    pub fn delays_retirement(
        &mut self,
        log: &ClusterState,
        digests: &Digests,
        now: Timestamp,
    ) -> bool {
        if deadline(log, digests, now).is_none() {
            return takeover::awaits_claims(log, now);
        }
        if !awaited_nodes(log, digests).is_empty() {
            self.last_awaited = Some(now);
        }
        let grace = log.epochs().policy().grace;
        self.last_awaited.is_some_and(|at| now.since(at) <= grace)
    }
}

#[cfg(test)]
mod tests {
    use overlay_ebpf::abi::Epoch;
    use rand::{SeedableRng as _, rngs::StdRng};

    use super::*;
    use crate::{
        id::Generation,
        replicated::{
            fixtures::{applicant, apply, epoch, initial_state, join, node, now, tokens, view_of},
            recovery::{Recovery, RecoverySource},
            state::LogState,
        },
    };

    /// A cluster that had the manager 1 and the workers 2 and 3, and was restored at time 0.
    struct Fixture {
        state: LogState,
        digests: Digests,
        wait: RejoinWait,
    }

    impl Fixture {
        fn restored_on(host: u8) -> Self {
            let mut state = initial_state();
            join(&mut state, 2);
            join(&mut state, 3);
            let view = (host == 1).then(|| view_of(&state, host));
            let recovery = Recovery {
                source: RecoverySource::Backup,
                state,
                host: applicant(host),
                view: view.as_ref(),
                proven_incarnation: None,
            };
            let rng = &mut StdRng::seed_from_u64(1);
            let mut state = recovery.plan(now(0), rng).unwrap().state;
            let (next, tokens) = (epoch(1, 2), tokens(30));
            apply(&mut state, 0, Command::Restore { next, tokens });
            let mut fixture = Self {
                state,
                digests: Digests::new(),
                wait: RejoinWait::default(),
            };
            fixture.report(host, None);
            fixture
        }

        fn report(&mut self, n: u8, exhausted: Option<Epoch>) {
            let log = self.state.cluster().unwrap();
            let digest = RotationDigest {
                generation: Generation(1),
                sequence: 1,
                epoch: log.epochs().current(),
                has_secrets: true,
                peers: 0,
                ready: 0,
                laggards: Vec::new(),
                oldest: None,
                exhausted,
            };
            let index = log.peers().get(&node(n)).unwrap().index;
            self.digests.insert(index, digest);
        }

        fn waits(&mut self, at: u64) -> bool {
            let log = self.state.cluster().unwrap();
            self.wait.delays_retirement(log, &self.digests, now(at))
        }

        fn message(&self, at: u64) -> Option<String> {
            let message = wait_message(self.state.cluster().unwrap(), &self.digests, now(at));
            message.map(|it| it.to_string())
        }
    }

    #[test]
    fn old_keys_stay_until_every_worker_has_rejoined_or_was_removed() {
        let mut cluster = Fixture::restored_on(9);
        assert!(cluster.waits(600));
        assert!(cluster.message(600).unwrap().contains(": node-2, node-3;"));
        cluster.report(2, None);
        assert!(cluster.waits(900));
        assert!(cluster.message(900).unwrap().contains(": node-3;"));

        let (node, down) = (node(3), true);
        apply(&mut cluster.state, 900, Command::Remove { node, down });
        assert_eq!(cluster.message(900), None);
        assert!(cluster.waits(960), "the grace period starts again");
        assert!(!cluster.waits(961));
    }

    #[test]
    fn wait_for_rejoins_ends_at_its_limit_or_when_a_rotation_is_needed() {
        let mut cluster = Fixture::restored_on(9);
        assert!(cluster.waits(3599) && !cluster.waits(3600));

        let mut cluster = Fixture::restored_on(9);
        assert!(cluster.waits(100));
        cluster.report(9, Some(Epoch::new(2)));
        assert!(!cluster.waits(100));

        let mut cluster = Fixture::restored_on(9);
        assert!(cluster.waits(100));
        let (node, tokens) = (node(2), tokens(20));
        apply(&mut cluster.state, 100, Command::Evict { node, tokens });
        assert!(!cluster.waits(100));
        assert_eq!(cluster.message(100), None);
    }

    #[test]
    fn restore_on_a_known_manager_waits_for_no_node() {
        assert!(!Fixture::restored_on(1).waits(1));
    }
}
