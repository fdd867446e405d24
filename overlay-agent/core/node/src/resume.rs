//! Detects that this host has resumed from a snapshot, and replaces its data and gossip keys.
//!
//! A resumed host repeats its counters, and with them its AES-GCM nonces. The node recovers by
//! continuing in a new generation, which its peers treat like a restart of the agent.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use ed25519_dalek::SigningKey;
use overlay_cluster::{
    checkpoint::{Checkpoint, Position},
    id::{Generation, NodeId},
};
use overlay_gossip::{
    envelope::BootNonce, limits::DatagramLimiter, member_keys::MemberKeyLookup as _,
};
use overlay_primitives::time::{Instant, Timestamp};
use rand::{CryptoRng, RngExt as _};

use super::{NodeAction, NodeMachine};

/// The interval at which [`NodeMachine::check_for_resume`] must be called.
pub const RESUME_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The number of members that receive this node's checkpoints.
const WITNESSES: usize = 2;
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
    /// The latest proven resume that affected encrypted traffic.
    exposure: Option<(Instant, ResumeEvidence)>,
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
            exposure: None,
        }
    }
}

impl NodeMachine {
    /// Compares the clocks, and sends a checkpoint to this node's witnesses.
    pub fn check_for_resume(&mut self, wall: Timestamp, now: Instant, rng: &mut impl CryptoRng) {
        if let Some((before, wall_before)) = self.resume.clocks.replace((now, wall))
            && wall.since(wall_before) >= now.since(before) + MIN_CLOCK_STEP
        {
            self.renew_keys(
                ResumeEvidence::ClockStep,
                self.rotation.generation(),
                now,
                rng,
            );
            self.recompute(now, rng);
        }
        (self.resume.held).retain(|node, _| self.view.peers.contains_key(node));
        if now >= self.resume.awaits_proof_until {
            self.resume.position.0 = self.rotation.generation();
        }
        self.resume.position.1 += 1;
        let checkpoint =
            Checkpoint::sign(self.view.cluster, &self.resume.key, self.resume.position);
        for (_, address) in self.witnesses() {
            self.send_datagram(address, checkpoint.encode());
        }
    }

    /// Returns when and how this node last found that its encrypted traffic may have reused nonces.
    pub const fn last_nonce_exposure(&self) -> Option<(Instant, ResumeEvidence)> {
        self.resume.exposure
    }

    /// Returns the live members that follow this node in the order of their IDs. A resumed node thus
    /// selects the same witnesses as it did after the snapshot was taken.
    fn witnesses(&self) -> Vec<(NodeId, SocketAddr)> {
        let (own, members) = (self.view.node, &self.view.peers);
        let ring = members.range(own..).chain(members.range(..own));
        let able = ring.filter(|(node, member)| {
            self.up_nodes.contains(*node)
                && member.contact.software.release() >= Some(WITNESS_RELEASE)
                && self.traversal.destination(member.contact.control).is_some()
        });
        let able = able.map(|(node, member)| (*node, member.contact.control));
        able.take(WITNESSES).collect()
    }

    /// Processes another member's checkpoint, or one of this node that a witness has returned.
    pub(super) fn handle_checkpoint(
        &mut self,
        from: SocketAddr,
        checkpoint: Checkpoint,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) {
        let Checkpoint { node, position, .. } = checkpoint;
        let key = self.view.peers.public_key(node);
        let is_member = self.gossip.is_member_address(from.ip());
        if !self.resume.limiter.admit(now, from.ip(), is_member)
            || !key.is_some_and(|key| checkpoint.verify(self.view.cluster, key))
        {
            return;
        }
        if node == self.view.node {
            if position > self.resume.position {
                // The node may have used the next generation before it appeared in a checkpoint.
                let known = Generation(position.0.0.saturating_add(1));
                self.renew_keys(ResumeEvidence::Checkpoint, known, now, rng);
                self.resume.position.0 = self.rotation.generation().max(known);
            }
            return;
        }
        let held = self.resume.held.entry(node).or_insert(checkpoint);
        if held.position <= position {
            *held = checkpoint;
        } else if let Some(member) = self.view.peers.get(&node) {
            let (address, bytes) = (member.contact.control, held.encode());
            self.send_datagram(address, bytes);
        }
    }

    /// Continues with new keys in a generation above `known`. After proof of a resume, encrypted
    /// traffic to each peer is dropped until that pair has new SAs.
    pub(super) fn renew_keys(
        &mut self,
        evidence: ResumeEvidence,
        known: Generation,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) {
        if !self.view.peers.contains_key(&self.view.node) {
            return;
        }
        if evidence != ResumeEvidence::ClockStep {
            if self.rotation.peers().any(|(_, sends, _)| sends.is_some()) {
                self.resume.exposure = Some((now, evidence));
            }
            self.rotation.release_outbound_sas(now);
        }
        let boot = BootNonce::from_bytes(rng.random());
        let current = self.epochs().current;
        let epoch = self.secrets.get(&current).map(|secret| (current, secret));
        let Some((generation, actions)) = self.gossip.renew(now, known, boot, epoch) else {
            return;
        };
        self.handle_gossip_actions(actions, now);
        self.rotation.renew(generation, now, rng);
        self.resume.awaits_proof_until = now + PROOF_TIME;
        // Other nodes accept this node's datagrams only once they have the new node record.
        for (peer, address) in self.witnesses() {
            self.actions.push(NodeAction::Sync { peer, address });
        }
        self.actions.push(NodeAction::PullView);
        self.actions.push(NodeAction::ReportResume(evidence));
    }
}
