//! The positions that the managers' state has passed, and the record that it is outdated.

use std::collections::VecDeque;

use overlay_primitives::{
    diagnostic::{LABELLED_REMEDY, Message},
    time::Timestamp,
};
use rand::{CryptoRng, RngExt as _};
use serde::{Deserialize, Serialize};

use crate::{
    id::NodeId,
    replicated::{command::Command, state::ClusterState, store::StoreRow, view::ViewVersion},
    rows::{
        ManagerRowValue, RowKey, RowSubject, RowValue,
        log::{RowWrite, read},
    },
};

/// Maximum number of ended branches in the [`Branches`] row, which has room for no more.
pub(super) const MAX_BRANCHES: usize = 128;
/// Maximum number of revisions in [`RecentTimes`].
const MAX_TIMES: usize = 4096;

/// The random name of a branch: the consecutive commands that one leader process has written. The
/// default value names the commands before the first recorded branch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct BranchId(u32);

impl BranchId {
    pub fn random(rng: &mut impl CryptoRng) -> Self {
        Self(rng.random_range(1..=u32::MAX))
    }
}

/// A point in the history of the cluster state. A field is `None` if its value is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    pub version: ViewVersion,
    pub branch: Option<BranchId>,
    /// The cluster time at this version.
    pub time: Option<Timestamp>,
}

impl Position {
    /// Whether two positions with the same version belong to different histories.
    pub(super) fn conflicts_with(&self, other: &Self) -> bool {
        self.branch.zip(other.branch).is_some_and(|(a, b)| a != b)
            || self.time.zip(other.time).is_some_and(|(a, b)| a != b)
    }
}

/// The row that lists the branches. The current branch starts at the row's version.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Branches {
    current: BranchId,
    /// The first revision of each ended branch, the oldest first.
    ended: VecDeque<(u64, BranchId)>,
}

impl RowValue for Branches {
    const KIND: &'static str = "branches";
}

impl ManagerRowValue for Branches {}

/// The cluster times of the revisions before the current one, the newest first. They reveal the fork
/// of a leader that resumes from a memory snapshot, and therefore starts no new branch.
///
/// The times are not stored, so they do not count when states are compared.
#[derive(Debug, Clone, Default)]
pub(in crate::replicated) struct RecentTimes(VecDeque<Timestamp>);

impl RecentTimes {
    pub fn push(&mut self, time: Timestamp) {
        self.0.truncate(MAX_TIMES - 1);
        self.0.push_front(time);
    }
}

impl PartialEq for RecentTimes {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for RecentTimes {}

/// The row that records a node's proof of a state that the managers have lost.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Outdated {
    /// The name of the node.
    witness: String,
    /// The incarnation of the lost state. A restore must start a later one, which ends the effect of
    /// this row.
    pub incarnation: u32,
}

impl RowValue for Outdated {
    const KIND: &'static str = "outdated";
}

impl ManagerRowValue for Outdated {}

impl ClusterState {
    /// Returns the first revision of each recorded branch, including the current one.
    pub(super) fn branches(&self) -> VecDeque<(u64, BranchId)> {
        let start = self.branch_start();
        let Branches { current, mut ended } = read(self.rows(), RowSubject::Cluster, "");
        ended.push_back((start, current));
        ended
    }

    /// Returns the first revision of the current branch.
    fn branch_start(&self) -> u64 {
        let key = RowKey::new::<Branches>(RowSubject::Cluster, "");
        self.rows().get(&key).map_or(0, |row| row.version)
    }

    pub fn current_branch(&self) -> BranchId {
        read::<Branches>(self.rows(), RowSubject::Cluster, "").current
    }

    /// Returns the command that a leader must commit before its first change.
    pub fn start_branch_command(&self, current: BranchId) -> Command {
        let mut ended = self.branches();
        ended.drain(..ended.len().saturating_sub(MAX_BRANCHES));
        self.set_row(&Branches { current, ended })
    }

    /// Returns the position that this state had at `version`, or `None` if the version is in the
    /// future or in another incarnation. `branches` must be the result of [`Self::branches`].
    pub(super) fn position_at(
        &self,
        version: ViewVersion,
        branches: &VecDeque<(u64, BranchId)>,
    ) -> Option<Position> {
        if version.incarnation != self.version().incarnation {
            return None;
        }
        let age = usize::try_from(self.revision().checked_sub(version.revision)?).ok()?;
        let branch = branches.iter().rfind(|it| it.0 <= version.revision);
        Some(Position {
            version,
            branch: branch.map(|it| it.1),
            time: match age.checked_sub(1) {
                Some(index) => self.recent_times().0.get(index).copied(),
                None => Some(self.time()),
            },
        })
    }

    /// Whether this state has neither passed `position` nor replaced it in a restore. A lagging
    /// manager lacks positions too, so the result is final only for a leader that has committed a
    /// command after it received `position`.
    pub fn lacks(&self, position: &Position) -> bool {
        let own = self.position_at(position.version, &self.branches());
        position.version > self.version() || own.is_some_and(|it| it.conflicts_with(position))
    }

    /// Returns the command which records that this state lacks a position that `witness` has seen.
    /// Returns `None` if it does not lack the position, or if the record would add nothing.
    pub fn mark_outdated_command(&self, witness: &NodeId, seen: &Position) -> Option<Command> {
        let incarnation = seen.version.incarnation;
        let is_new = (self.outdated()).is_none_or(|it| it.incarnation < incarnation);
        let outdated = Outdated {
            witness: self.peers().get(witness)?.name.to_string(),
            incarnation,
        };
        (is_new && self.lacks(seen)).then(|| self.set_row(&outdated))
    }

    /// Returns the record that this state is outdated, unless a restore has followed.
    pub fn outdated(&self) -> Option<Outdated> {
        let key = RowKey::new::<Outdated>(RowSubject::Cluster, "");
        let outdated: Outdated = self.rows().get(&key)?.fields.read();
        (outdated.incarnation >= self.version().incarnation).then_some(outdated)
    }

    /// Explains why the managers refuse changes and how to recover, if this state is outdated.
    pub fn outdated_message(&self) -> Option<Message> {
        let witness = self.outdated()?.witness;
        let restore = match self.member_list().managers().nth(1) {
            None => "run `overlay restore` on the manager",
            Some(_) => {
                "stop the agents of all managers but one, run `overlay restore` on that manager, \
                 and start the other agents, which return as workers"
            }
        };
        let store = match StoreRow::read(self.rows()).etcd {
            Some(_) => ", and return to etcd with `overlay store move`",
            None => "",
        };
        Some(Message::from_display(&format_args!(
            "the managers refuse changes, because they run on an old copy of the cluster state, \
             such as a disk snapshot: node {witness} has seen changes that the copy \
             lacks{LABELLED_REMEDY}{restore}; then repeat the lost changes{store}"
        )))
    }

    fn set_row(&self, value: &impl ManagerRowValue) -> Command {
        Command::WriteRows(RowWrite::set(self.rows(), RowSubject::Cluster, "", value))
    }
}
