//! Detects that this host has resumed from a snapshot, and replaces its data and gossip keys.
//!
//! A resumed host repeats its counters, and with them its AES-GCM nonces. The node recovers by
//! continuing in a new generation, which its peers treat like a restart of the agent.
//!
//! The checkpoints that reveal a resume also serve gossip as heartbeats.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use ed25519_dalek::SigningKey;
use overlay_cluster::{
    checkpoint::{Checkpoint, Position},
    id::{Generation, NodeId},
    replicated::view::ClusterView,
};
use overlay_gossip::{
    limits::DatagramLimiter, member_keys::MemberKeyLookup as _, membership::WITNESSES,
};
use overlay_paths::traversal::Traversal;
use overlay_primitives::time::{Instant, Timestamp};

use crate::shared::SharedState;

/// The interval at which [`crate::NodeMachine::check_for_resume`] must be called.
pub const RESUME_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The first release whose nodes act as witnesses.
const WITNESS_RELEASE: (u32, u32) = (0, 6);
/// The smallest forward step of the wall clock that counts as a possible resume.
const MIN_CLOCK_STEP: Duration = Duration::from_secs(3);

/// How long checkpoints keep their generation after keys were renewed without a witness. A higher
/// generation would overwrite the witnesses' proof.
const PROOF_TIME: Duration = Duration::from_secs(60);

/// The sign that this host has resumed from a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ResumeEvidence {
    #[error("another node has seen a later state of this node")]
    Checkpoint,
    #[error("the sequence number of an IPsec key went back")]
    SequenceNumber,
    /// The only evidence if all hosts resume together. It proves nothing, because a pause or a time
    /// correction has the same effect.
    #[error("the wall clock jumped forward")]
    ClockStep,
}

pub(super) struct ResumeDetector {
    key: SigningKey,
    /// The position in this node's latest checkpoint.
    position: Position,
    /// The time until which `position` keeps its generation.
    awaits_proof_until: Instant,
    /// The latest checkpoint of each member that has used this node as a witness.
    held: BTreeMap<NodeId, Checkpoint>,
    limiter: DatagramLimiter,
    /// Both clocks at the previous check.
    clocks: Option<(Instant, Timestamp)>,
}

impl ResumeDetector {
    pub fn new(key: SigningKey, generation: Generation, now: Instant) -> Self {
        Self {
            key,
            position: (generation, 0),
            awaits_proof_until: now,
            held: BTreeMap::new(),
            limiter: DatagramLimiter::new(now),
            clocks: None,
        }
    }

    /// Compares the clocks with those at the previous call. Returns whether the wall clock has jumped.
    pub fn has_clock_stepped(&mut self, wall: Timestamp, now: Instant) -> bool {
        let previous = self.clocks.replace((now, wall));
        previous.is_some_and(|(before, wall_before)| {
            wall.since(wall_before) >= now.since(before) + MIN_CLOCK_STEP
        })
    }

    /// Returns the next checkpoint for this node's witnesses.
    pub fn next_checkpoint(
        &mut self,
        view: &ClusterView,
        generation: Generation,
        now: Instant,
    ) -> Checkpoint {
        self.held.retain(|node, _| view.peers.contains_key(node));
        if now >= self.awaits_proof_until {
            self.position.0 = generation;
        }
        self.position.1 += 1;
        Checkpoint::sign(view.cluster, &self.key, self.position)
    }

    /// Returns the witnesses that get the latest checkpoint. They take turns while gossip is quiet,
    /// unless the node has SAs, whose nonces must not depend on a single witness.
    pub fn recipients(
        &self,
        shared: &SharedState,
        traversal: &Traversal,
        has_sas: bool,
    ) -> Vec<SocketAddr> {
        let all = Vec::from_iter(witnesses(shared, traversal).into_iter().map(|it| it.1));
        let takes_turns = !has_sas && shared.gossip.membership().quiet_since().is_some();
        match self.position.1.checked_rem(all.len() as u64) {
            Some(turn) if takes_turns => vec![all[turn as usize]],
            _ => all,
        }
    }

    /// Returns the position in the latest checkpoint of `node`.
    pub fn position_of(&self, node: &NodeId) -> Option<Position> {
        self.held.get(node).map(|it| it.position)
    }

    /// Processes another member's checkpoint, or one of this node that a witness has returned.
    pub fn handle_checkpoint(
        &mut self,
        shared: &SharedState,
        from: SocketAddr,
        checkpoint: Checkpoint,
        now: Instant,
    ) -> Option<Regression> {
        let Checkpoint { node, position, .. } = checkpoint;
        let key = shared.view.peers.public_key(node);
        let is_member = shared.gossip.is_member_address(from.ip());
        if !self.limiter.admit(now, from.ip(), is_member)
            || !key.is_some_and(|key| checkpoint.verify(shared.view.cluster, key))
        {
            return None;
        }
        if node == shared.view.node {
            // The node may have used the next generation before it appeared in a checkpoint.
            let known = Generation(position.0.0.saturating_add(1));
            return (position > self.position).then_some(Regression::Own(known));
        }
        let held = self.held.entry(node).or_insert(checkpoint);
        if held.position <= position {
            *held = checkpoint;
            return None;
        }
        Some(Regression::Member(shared.control_address(&node)?, *held))
    }

    /// Records that the node has renewed its keys.
    pub fn on_renewed(&mut self, now: Instant) {
        self.awaits_proof_until = now + PROOF_TIME;
    }

    /// Continues the checkpoints in `generation`, after a witness has proved a resume.
    pub const fn on_proof(&mut self, generation: Generation) {
        self.position.0 = generation;
    }
}

/// A checkpoint has shown that a node has returned to an earlier state.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Regression {
    /// This node must continue above this generation.
    Own(Generation),
    /// The member with this listed address must get its later checkpoint back.
    Member(SocketAddr, Checkpoint),
}

/// Returns the live members that follow this node in the order of their IDs. A resumed node thus
/// selects the same witnesses as it did after the snapshot was taken.
pub(crate) fn witnesses(shared: &SharedState, traversal: &Traversal) -> Vec<(NodeId, SocketAddr)> {
    let (own, members) = (shared.view.node, &shared.view.peers);
    let ring = members.range(own..).chain(members.range(..own));
    let able = ring.filter(|(node, member)| {
        shared.up_nodes.contains(*node)
            && member.contact.software.release() >= Some(WITNESS_RELEASE)
            && traversal
                .table()
                .destination(member.contact.control)
                .is_some()
    });
    let able = able.map(|(node, member)| (*node, member.contact.control));
    able.take(WITNESSES).collect()
}

#[cfg(test)]
mod tests {
    use overlay_cluster::testing::{id, signing_key};

    use super::*;
    use crate::testing::{NOW, shared};

    #[test]
    fn only_a_wall_clock_that_outruns_the_monotonic_clock_has_stepped() {
        let mut detector = ResumeDetector::new(signing_key(1), Generation(1), NOW);
        let mut check = |wall, uptime| {
            detector.has_clock_stepped(
                Timestamp::from_secs(wall),
                NOW + Duration::from_secs(uptime),
            )
        };
        assert!(!check(1000, 0));
        assert!(!check(1062, 60));
        assert!(check(1066, 61));
        assert!(!check(500, 62));
    }

    #[test]
    fn earlier_checkpoint_of_a_member_gets_the_later_one_back() {
        let (shared, mut detector) = (
            shared(),
            ResumeDetector::new(signing_key(1), Generation(1), NOW),
        );
        let from = shared.control_address(&id(2)).unwrap();
        let at = |counter| {
            Checkpoint::sign(
                shared.view.cluster,
                &signing_key(2),
                (Generation(1), counter),
            )
        };
        assert_eq!(detector.handle_checkpoint(&shared, from, at(5), NOW), None);
        let outcome = detector.handle_checkpoint(&shared, from, at(4), NOW);
        assert_eq!(outcome, Some(Regression::Member(from, at(5))));
    }

    #[test]
    fn own_checkpoint_from_the_future_proves_a_resume() {
        let (shared, mut detector) = (
            shared(),
            ResumeDetector::new(signing_key(1), Generation(1), NOW),
        );
        let from = shared.control_address(&id(2)).unwrap();
        let sent = detector.next_checkpoint(&shared.view, Generation(1), NOW);
        assert_eq!(detector.handle_checkpoint(&shared, from, sent, NOW), None);
        let later = Checkpoint::sign(shared.view.cluster, &signing_key(1), (Generation(3), 0));
        let outcome = detector.handle_checkpoint(&shared, from, later, NOW);
        assert_eq!(outcome, Some(Regression::Own(Generation(4))));
    }
}
