//! The managers: one log of decided commands, which each of them applies in its own time. They decide while more than half
//! of them reach each other, and another one leads when the leader is gone. Consensus itself is a model: what was decided is
//! never lost, and the tests of the agent hold the real one to that.

use std::collections::BTreeMap;

use overlay_core::{
    cluster::id::NodeId,
    key::rotation::RotationDigest,
    replicated::{
        command::{Command, CommandOutcome},
        error::LogCommandError,
        state::{ClusterState, LogState},
    },
    time::Timestamp,
};
use overlay_ebpf::abi::PeerIndex;

/// Why the managers have not carried out a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProposalError {
    Rejected(Box<LogCommandError>),
    /// They cannot decide, or their answer was lost.
    Undecided,
}

/// One manager's state, and how many entries of the log it has applied.
#[derive(Debug, Default)]
struct Replica {
    state: LogState,
    applied: usize,
}

#[derive(Debug, Default)]
pub struct Managers {
    /// What was decided, with the time of the leader. Entries that all have applied are gone.
    log: Vec<(Timestamp, Command)>,
    /// Entries before the first of `log`.
    log_offset: usize,
    replicas: BTreeMap<NodeId, Replica>,
    pub leader: Option<NodeId>,
    /// What nodes have reported to the leader.
    pub digests: BTreeMap<PeerIndex, RotationDigest>,
}

impl Managers {
    pub fn bootstrap(first: NodeId, at: Timestamp, genesis: Command) -> Self {
        let mut managers = Self {
            leader: Some(first),
            ..Self::default()
        };
        managers.replicas.insert(first, Replica::default());
        managers.commit(at, genesis).expect("a cluster");
        managers
    }

    /// The manager that has applied most.
    fn most_advanced_replica(&self) -> Option<&Replica> {
        self.replicas.values().max_by_key(|replica| replica.applied)
    }

    /// The state with everything that was decided.
    pub fn cluster(&self) -> &ClusterState {
        let newest = self.most_advanced_replica();
        let state = newest.and_then(|replica| replica.state.cluster());
        state.expect("the cluster was founded")
    }

    /// Those that have a state.
    pub fn ids(&self) -> impl Iterator<Item = &NodeId> {
        self.replicas.keys()
    }

    /// The state as one manager has it.
    pub fn state_of(&self, manager: &NodeId) -> Option<&ClusterState> {
        self.replicas.get(manager)?.state.cluster()
    }

    /// What a new manager gets.
    pub fn snapshot(&self) -> Vec<u8> {
        let newest = self.most_advanced_replica();
        newest.map_or_else(Vec::new, |newest| newest.state.encode().to_vec())
    }

    /// Puts a command in the log, and applies it at the leader.
    pub fn commit(
        &mut self,
        at: Timestamp,
        command: Command,
    ) -> Result<CommandOutcome, LogCommandError> {
        let leader = self.leader.expect("a leader");
        self.catch_up(&leader);
        self.log.push((at, command.clone()));
        let replica = self.replicas.entry(leader).or_default();
        replica.applied += 1;
        replica.state.apply(at, command)
    }

    /// Applies to one manager what was decided. A new one gets a snapshot.
    pub fn catch_up(&mut self, manager: &NodeId) {
        let end = self.log_offset + self.log.len();
        let lags = |replica: &Replica| replica.applied < self.log_offset;
        if self.replicas.get(manager).is_none_or(lags) {
            let newest = self.most_advanced_replica();
            let snapshot = newest.map(|newest| (newest.state.encode(), newest.applied));
            let replica = snapshot.map(|(bytes, applied)| Replica {
                state: LogState::decode(&bytes).expect("a snapshot"),
                applied,
            });
            self.replicas.insert(*manager, replica.unwrap_or_default());
        }
        let Some(replica) = self.replicas.get_mut(manager) else {
            return;
        };
        for (at, command) in &self.log[replica.applied - self.log_offset..] {
            let _ignored = replica.state.apply(*at, command.clone());
        }
        replica.applied = end;
    }

    /// Forgets those that are managers no longer, and what all have applied.
    ///
    /// # Panics
    ///
    /// If two managers have other states of the same log.
    pub fn compact(&mut self, is_manager: impl Fn(&NodeId) -> bool) {
        self.replicas.retain(|manager, _| is_manager(manager));
        if self.log.is_empty() {
            return;
        }
        let oldest = self.replicas.values().map(|replica| replica.applied).min();
        let done = oldest.unwrap_or(self.log_offset) - self.log_offset;
        self.log.drain(..done);
        self.log_offset += done;
        let mut states: BTreeMap<usize, &LogState> = BTreeMap::new();
        for replica in self.replicas.values() {
            let known = *states.entry(replica.applied).or_insert(&replica.state);
            assert!(
                *known == replica.state,
                "managers have other states of one log"
            );
        }
    }

    /// The agent of a manager starts: it reads its disk.
    pub fn restart(&mut self, manager: &NodeId) {
        if let Some(replica) = self.replicas.get_mut(manager) {
            replica.state = LogState::decode(&replica.state.encode()).expect("its own snapshot");
        }
    }

    pub fn record_digest(&mut self, from: PeerIndex, digest: RotationDigest) {
        let order = |digest: &RotationDigest| (digest.generation, digest.sequence);
        let known = self.digests.get(&from);
        if known.is_none_or(|known| order(known) < order(&digest)) {
            self.digests.insert(from, digest);
        }
    }
}
