//! A model of the managers: one log of committed commands, which each manager applies at its own
//! pace.
//!
//! Commands commit while a quorum is reachable, and another manager takes over when the leader
//! fails. Raft itself is not simulated. The model assumes that a committed entry is never lost,
//! which the agent's tests verify for the real implementation.

use std::collections::BTreeMap;

use overlay_cluster::{
    id::NodeId,
    replicated::{
        command::{Command, CommandOutcome},
        error::LogCommandError,
        state::{ClusterState, LogState},
    },
};
use overlay_ebpf::abi::PeerIndex;
use overlay_key_rotation::RotationDigest;
use overlay_primitives::time::Timestamp;

/// The reason why a proposal did not succeed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProposalError {
    Rejected(Box<LogCommandError>),
    /// The managers had no quorum, or their response was lost.
    Undecided,
}

/// One manager's copy of the cluster state, and the number of log entries that it has applied.
#[derive(Debug, Clone, Default)]
struct Replica {
    state: LogState,
    applied: usize,
}

#[derive(Debug, Clone, Default)]
pub struct Managers {
    /// The committed commands with the leader's timestamps. Entries that all managers have applied
    /// are removed.
    log: Vec<(Timestamp, Command)>,
    /// Number of entries that compaction has removed from the front of `log`.
    log_offset: usize,
    replicas: BTreeMap<NodeId, Replica>,
    pub leader: Option<NodeId>,
    /// The newest summary of its key rotation progress that each node has reported to the leader.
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

    /// Starts a new log from a recovered state, with `manager` as the only manager.
    pub fn recovered(manager: NodeId, state: LogState) -> Self {
        Self {
            replicas: [(manager, Replica { state, applied: 0 })].into(),
            leader: Some(manager),
            ..Self::default()
        }
    }

    /// Returns the replica that has applied the most log entries.
    fn most_advanced_replica(&self) -> Option<&Replica> {
        self.replicas.values().max_by_key(|replica| replica.applied)
    }

    /// Returns the cluster state with all committed commands applied.
    pub fn cluster(&self) -> &ClusterState {
        let newest = self.most_advanced_replica();
        let state = newest.and_then(|replica| replica.state.cluster());
        state.expect("the cluster is initialized")
    }

    /// Returns the IDs of the managers that hold a replica.
    pub fn ids(&self) -> impl Iterator<Item = &NodeId> {
        self.replicas.keys()
    }

    /// Returns one manager's copy of the cluster state, which may lag behind the log.
    pub fn state_of(&self, manager: &NodeId) -> Option<&ClusterState> {
        self.replicas.get(manager)?.state.cluster()
    }

    /// Returns the encoded snapshot that a new manager would receive.
    pub fn snapshot(&self) -> Vec<u8> {
        let newest = self.most_advanced_replica();
        newest.map_or_else(Vec::new, |newest| newest.state.encode().to_vec())
    }

    /// Appends a command to the log and applies it on the leader.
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

    /// Applies all committed entries to one manager's replica. A new manager receives a snapshot
    /// first.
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

    /// Removes the replicas of nodes that are not managers, and the log entries that all managers
    /// have applied.
    ///
    /// # Panics
    ///
    /// Panics if two managers have applied the same entries but have different states.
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
                "managers have different states for the same log"
            );
        }
    }

    /// Encodes and decodes a manager's state, as when its agent restarts and reads the state from
    /// disk.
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
