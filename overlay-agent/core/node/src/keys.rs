//! Connects the key rotation to the cluster view, gossip and the SAs in the kernel.

use std::collections::{BTreeMap, BTreeSet};

use overlay_cluster::{
    id::{EpochName, NodeId},
    key::{
        rotation::{self, Acknowledgement, Direction, RotationError, SaUsage, SlotKey},
        sas::InstalledSa,
        schedule::EpochSecrets,
    },
};
use overlay_ebpf::abi::PeerIndex;
use overlay_gossip::record::{RecordBody, RecordKey};
use overlay_primitives::{
    shared_map::{SharedMap, SharedSet},
    time::Instant,
};
use rand::CryptoRng;

use super::{
    NodeAction, NodeMachine, ResumeEvidence,
    plan::{epochs, topology::TopologyPeer},
};

impl NodeMachine {
    /// Processes the secrets of an epoch, which another node has returned.
    pub fn handle_secrets(
        &mut self,
        name: EpochName,
        secrets: EpochSecrets,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) -> Result<(), RotationError> {
        let gossip = secrets.gossip.clone();
        self.rotation.handle_secrets(name, secrets, now, rng)?;
        if self.epochs().live.contains(&name) {
            self.secrets.insert(name, gossip);
        }
        self.sync_epochs();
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
        self.rotation.handle_acknowledgement(peer, message, now)?;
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
        for (peer, slot, event) in self.sas.finish_attempt(attempt, installed) {
            self.rotation.handle_kernel_event(peer, slot, event, now);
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
        if let Some(limit) = self.view.settings.hard_byte_limit {
            self.rotation.lower_byte_limit(limit);
        }
        for (&(peer, slot), &usage) in slots {
            let transmit = self.rotation.transmit(peer).map(|it| it.slot);
            if usage.has_regressed
                && slot.direction == Direction::Out
                && transmit == Some(slot.slot)
            {
                let generation = self.rotation.generation();
                self.renew_keys(ResumeEvidence::SequenceNumber, generation, now, rng);
            } else {
                self.rotation.handle_usage(peer, slot, usage, now);
            }
        }
        self.recompute(now, rng);
    }

    /// Updates the gossip engine's secrets to match the live epochs.
    pub(super) fn sync_epochs(&mut self) {
        let current = self.epochs().current;
        let retained: BTreeSet<_> = self.epochs().live.iter().copied().collect();
        let expired: Vec<_> = self
            .secrets
            .keys()
            .filter(|name| !retained.contains(name))
            .copied()
            .collect();
        for name in expired {
            self.secrets.remove(&name);
            self.gossip.retire_epoch(name);
        }
        for (name, secret) in &self.secrets {
            if *name == current {
                self.gossip.activate_epoch(*name, secret);
            } else {
                self.gossip.accept_epoch(*name, secret);
            }
        }
    }

    fn next_log_view(&mut self) -> rotation::LogView {
        self.revision += 1;
        rotation::LogView {
            epochs: rotation::LogView::roles(self.epochs().current, self.epochs().phase),
            ..epochs::log_view(&self.view, self.revision, &self.topology)
        }
    }

    /// Updates the key rotation with the current epochs and with the peers that share an encrypted
    /// network with this node.
    pub(super) fn sync_rotation_peers(&mut self, now: Instant, rng: &mut impl CryptoRng) {
        let view = self.next_log_view();
        self.rotation.handle_log_view(&view, now, rng);
        self.withdraw_expired_keys(now);
        for member in self.paired.diff(&view.peers).filter_map(|it| it.new) {
            let is_ephemeral = |key: &RecordKey| matches!(key, RecordKey::Ephemeral { .. });
            for body in self.gossip.store().bodies_of(member.node, is_ephemeral) {
                if let RecordBody::Ephemeral(record) = body {
                    let _known = self.rotation.handle_record(member.node, &record, now);
                }
            }
        }
        self.paired = view.peers;
    }

    /// Ends the pairing with each peer whose VTEP a new route has changed. The SAs are bound to the
    /// old VTEP, and their keys cannot be installed again. [`Self::sync_rotation_peers`] then pairs
    /// the nodes with new keys.
    pub(super) fn unpair_rerouted_peers(
        &mut self,
        before: &SharedMap<PeerIndex, TopologyPeer>,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) {
        let mut kept = self.paired.clone();
        for change in before.diff(self.topology.peers()) {
            if let (Some(old), Some(new)) = (change.old, change.new)
                && old.vtep != new.vtep
                && (old.has_route || new.has_route)
            {
                kept.remove(change.key);
            }
        }
        if kept.len() != self.paired.len() {
            let mut view = self.next_log_view();
            view.peers = kept;
            self.rotation.handle_log_view(&view, now, rng);
            self.paired = view.peers;
        }
    }

    /// Executes the key rotation's pending actions, or forwards them to the caller as
    /// [`NodeAction`]s.
    pub(super) fn handle_rotation_actions(&mut self, now: Instant) {
        while let Some(action) = self.rotation.next_action() {
            match action {
                rotation::RotationAction::Alarm(alarm) => {
                    self.actions.push(NodeAction::Alarm(alarm))
                }
                rotation::RotationAction::PullSecrets(name) => {
                    self.actions.push(NodeAction::PullSecrets(name))
                }
                rotation::RotationAction::Publish(record) => {
                    // Ignore a failure: a removed node is not in the member list, so other nodes
                    // would reject its record anyway.
                    if let Ok(actions) = self.gossip.publish(now, RecordBody::Ephemeral(record)) {
                        self.handle_gossip_actions(actions, now);
                    }
                }
                rotation::RotationAction::Apply { peer, sas } => {
                    self.sas.set_desired(peer, sas);
                    self.plan_changed = true;
                }
                rotation::RotationAction::Send { message, .. } => {
                    if let Some(peer) = self.view.peers.get(&message.to) {
                        self.actions.push(NodeAction::Acknowledge {
                            peer: message.to,
                            address: peer.contact.control,
                            message,
                        });
                    }
                }
                rotation::RotationAction::Digest(digest) => {
                    self.actions.push(NodeAction::ReportDigest(digest))
                }
            }
        }
    }

    /// Withdraws this node's ephemeral key records for retired epochs from gossip.
    fn withdraw_expired_keys(&mut self, now: Instant) {
        let live: BTreeSet<_> = self.rotation.records().map(|record| record.epoch).collect();
        let expired: Vec<_> = self
            .gossip
            .store()
            .records_of(self.view.node)
            .filter_map(|signed| match signed.record().content.body() {
                Some(RecordBody::Ephemeral(record)) if !live.contains(&record.epoch) => {
                    Some(record.epoch)
                }
                _ => None,
            })
            .collect();
        for epoch in expired {
            if let Ok(actions) = self.gossip.withdraw(now, RecordKey::Ephemeral { epoch }) {
                self.handle_gossip_actions(actions, now);
            }
        }
    }
}
