//! The inputs of the key rotation.

use std::collections::BTreeMap;

use overlay_cluster::{
    id::{EpochName, Generation, NodeId},
    key::{
        schedule::EpochSecrets,
        sealed::{SealedSecrets, UnsealKey},
    },
    replicated::{history::EpochStatementError, shared_secrets::SharedSecrets},
};
use overlay_ebpf::abi::PeerIndex;
use overlay_gossip::envelope::BootNonce;
use overlay_key_rotation::{
    Acknowledgement, AdoptedSa, Direction, RotationError, SaUsage, SlotKey, Transmit,
    sas::InstalledSa,
};
use overlay_primitives::{
    shared_map::SharedSet,
    time::{Instant, Timestamp},
};
use rand::{CryptoRng, RngExt as _};

use super::NodeMachine;
use crate::{
    NodeAction,
    resume::{Regression, ResumeEvidence, witnesses},
};

impl NodeMachine {
    /// Returns the secrets for the authenticated member `caller`. Only the current view may decide
    /// whether that node is still a member.
    pub fn share_secrets(&self, caller: &NodeId) -> SharedSecrets {
        self.keys.share_secrets(self.view(), caller)
    }

    /// Processes the secrets of an epoch, which another node has returned.
    pub fn handle_secrets(
        &mut self,
        name: EpochName,
        secrets: EpochSecrets,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) -> Result<(), RotationError> {
        self.keys
            .handle_secrets(&mut self.shared, name, secrets, now, rng)?;
        self.recompute(now, rng);
        Ok(())
    }

    /// Processes a key rotation acknowledgement that `peer` sent over its own connection.
    pub fn handle_acknowledgement(
        &mut self,
        peer: NodeId,
        message: &Acknowledgement,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) -> Result<(), RotationError> {
        if let Some(newest) = message.epochs.last() {
            (self.keys).observe_epoch(&self.shared.view, peer, newest.epoch);
        }
        self.keys
            .rotation
            .handle_acknowledgement(peer, message, now)?;
        self.recompute(now, rng);
        Ok(())
    }

    /// Processes the result of a [`NodeAction::Apply`]. `installed` holds the SAs that are in the
    /// kernel after that attempt.
    pub fn handle_applied(
        &mut self,
        attempt: u64,
        installed: &SharedSet<InstalledSa>,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) {
        for (peer, slot, event) in self.keys.sas.finish_attempt(attempt, installed) {
            self.keys
                .rotation
                .handle_kernel_event(peer, slot, event, now);
        }
        self.recompute(now, rng);
    }

    /// Passes the kernel's usage counters of the key slots to the key rotation.
    pub fn handle_usage(
        &mut self,
        slots: &BTreeMap<(PeerIndex, SlotKey), SaUsage>,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) {
        if let Some(limit) = self.shared.view.settings.hard_byte_limit {
            self.keys.rotation.lower_byte_limit(limit);
        }
        for (&(peer, slot), &usage) in slots {
            let transmit = self.keys.rotation.transmit(peer).map(|it| it.slot);
            if usage.has_regressed
                && slot.direction == Direction::Out
                && transmit == Some(slot.slot)
            {
                let generation = self.keys.rotation.generation();
                self.renew_keys(ResumeEvidence::SequenceNumber, generation, now, rng);
            } else {
                self.keys.rotation.handle_usage(peer, slot, usage, now);
            }
        }
        self.recompute(now, rng);
    }

    /// Takes over the SAs that the previous agent process left in the kernel. Must be called before
    /// [`Self::announce`].
    pub fn adopt_sas(&mut self, peer: PeerIndex, sas: &[AdoptedSa], transmit: Option<Transmit>) {
        self.keys.rotation.adopt(peer, sas, transmit);
    }

    /// Takes the missing secrets from a member's response, and ignores the rest of the response.
    pub fn accept_shared_secrets(
        &mut self,
        shared: &SharedSecrets,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) {
        for (name, secrets) in self.keys.usable_secrets(&self.shared.view, shared) {
            let _verified = self.handle_secrets(name, secrets, now, rng);
        }
    }

    /// Opens the copy of `epoch` that this node has sealed for `holder`, and takes the secrets if they
    /// are missing and match their hash.
    pub fn unseal_secrets(
        &mut self,
        sealed: &SealedSecrets,
        (epoch, holder): (EpochName, &NodeId),
        key: &UnsealKey,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) {
        let opened = sealed.open(epoch, holder, key);
        let shared = SharedSecrets {
            secrets: Vec::from_iter(opened.map(|secrets| (epoch, secrets))),
            ..SharedSecrets::default()
        };
        self.accept_shared_secrets(&shared, now, rng);
    }

    /// Moves to the later epochs in the response of `member`, if a manager has signed them. Also
    /// removes the nodes that are no longer members from the view, whose version stays the same.
    ///
    /// After the move, this node can create no SAs with members that still use the earlier epoch. The
    /// node therefore keeps an epoch that it shares with a member of release 0.7, which would not follow.
    /// Call this only after [`Self::accept_shared_secrets`] has seen all responses of a round.
    pub fn adopt_shared_epochs(
        &mut self,
        member: &NodeId,
        shared: &SharedSecrets,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) -> Result<(), EpochStatementError> {
        self.keys.forget_member_ahead(member);
        if let Some(view) = self.keys.adopt_epochs(&self.shared, shared)? {
            let before = std::mem::replace(&mut self.shared.view, view);
            self.remote
                .on_leases_changed(&self.shared.view, &before.leases, now);
            self.sync_with_view(now, rng);
            self.accept_shared_secrets(shared, now, rng);
        }
        Ok(())
    }

    /// Compares the clocks, and sends a checkpoint to this node's witnesses.
    pub fn check_for_resume(&mut self, wall: Timestamp, now: Instant, rng: &mut impl CryptoRng) {
        if self.resume.has_clock_stepped(wall, now) {
            let generation = self.keys.rotation.generation();
            self.renew_keys(ResumeEvidence::ClockStep, generation, now, rng);
            self.recompute(now, rng);
        }
        let generation = self.keys.rotation.generation();
        let checkpoint = self
            .resume
            .next_checkpoint(&self.shared.view, generation, now);
        let has_sas = !self.topology.encrypted_peers().is_empty();
        for address in (self.resume).recipients(&self.shared, &self.routes.traversal, has_sas) {
            self.actions
                .extend(self.routes.send(address, checkpoint.encode()));
        }
    }

    pub(super) fn handle_regression(
        &mut self,
        regression: Regression,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) {
        match regression {
            Regression::Own(known) => {
                self.renew_keys(ResumeEvidence::Checkpoint, known, now, rng);
                self.resume
                    .on_proof(self.keys.rotation.generation().max(known));
            }
            Regression::Member(address, later) => self
                .actions
                .extend(self.routes.send(address, later.encode())),
        }
    }

    /// Continues with new keys in a generation above `known`. After proof of a resume, encrypted
    /// traffic to each peer is dropped until that pair has new SAs.
    fn renew_keys(
        &mut self,
        evidence: ResumeEvidence,
        known: Generation,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) {
        if self.shared.own().is_none() {
            return;
        }
        self.keys.on_resume(evidence, now);
        let boot = BootNonce::from_bytes(rng.random());
        let current = self.keys.epochs(&self.shared.view).current;
        let epoch = self
            .keys
            .secrets
            .get(&current)
            .map(|secret| (current, secret));
        let Some((generation, actions)) = self.shared.gossip.renew(now, known, boot, epoch) else {
            return;
        };
        self.handle_gossip_actions(actions, now);
        self.keys.rotation.renew(generation, now, rng);
        self.resume.on_renewed(now);
        // Other nodes accept this node's datagrams only once they have the new node record.
        for (peer, address) in witnesses(&self.shared, &self.routes.traversal) {
            self.actions.push(NodeAction::Sync { peer, address });
        }
        self.actions.push(NodeAction::PullView);
        self.actions.push(NodeAction::ReportResume(evidence));
    }
}
