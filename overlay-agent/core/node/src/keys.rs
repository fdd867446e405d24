//! Connects the key rotation to the cluster view, gossip and the SAs in the kernel.

mod later_epochs;
mod sealed_secrets;
pub(crate) mod shared_secrets;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use ed25519_dalek::SigningKey;
use overlay_cluster::{
    id::{EpochName, NodeId},
    key::schedule::EpochSecrets,
};
use overlay_ebpf::abi::PeerIndex;
use overlay_gossip::record::{RecordBody, RecordKey};
use overlay_key_rotation::{self as rotation, Rotation, RotationError, sas::SaTracker};
use overlay_primitives::{secret::Secret, shared_map::SharedMap, time::Instant};
use rand::CryptoRng;

use self::shared_secrets::RelayedEpochs;
use super::{
    NodeAction,
    plan::{epochs, topology::TopologyPeer},
};
use crate::{plan::PeerTopology, resume::ResumeEvidence, shared::SharedState};

/// The key rotation, with its secrets and its SAs.
pub struct Keys {
    pub(crate) rotation: Rotation,
    pub(crate) sas: SaTracker,
    /// The gossip secrets that this node has fetched for the live epochs.
    pub(crate) secrets: BTreeMap<EpochName, Secret>,
    /// The epochs that a member has relayed, for as long as they supersede those in the view.
    pub(crate) relayed_epochs: Option<RelayedEpochs>,
    /// The members that have most recently announced a later epoch than this node's, oldest first.
    members_ahead: VecDeque<(NodeId, EpochName)>,
    /// The key for which other members seal their secrets.
    node_key: SigningKey,
    /// The peers that the key rotation already knows. When a peer is added, its ephemeral key
    /// records are replayed from the gossip store, because they may have arrived earlier.
    paired: SharedMap<PeerIndex, rotation::RotationMember>,
    /// A counter that numbers the cluster views that are passed to the key rotation.
    revision: u64,
    /// The latest proven resume that affected encrypted traffic.
    exposure: Option<(Instant, ResumeEvidence)>,
}

impl Keys {
    pub(crate) fn new(rotation: Rotation, node_key: SigningKey) -> Self {
        Self {
            rotation,
            sas: SaTracker::default(),
            secrets: BTreeMap::new(),
            relayed_epochs: None,
            members_ahead: VecDeque::new(),
            node_key,
            paired: SharedMap::new(),
            revision: 0,
            exposure: None,
        }
    }

    pub const fn rotation(&self) -> &Rotation {
        &self.rotation
    }

    /// Returns when and how this node last found that its encrypted traffic may have reused nonces.
    pub const fn last_nonce_exposure(&self) -> Option<(Instant, ResumeEvidence)> {
        self.exposure
    }

    /// Stops using the outbound SAs if `evidence` proves that this host has resumed from a snapshot.
    pub(crate) fn on_resume(&mut self, evidence: ResumeEvidence, now: Instant) {
        if evidence == ResumeEvidence::ClockStep {
            return;
        }
        if self.rotation.peers().any(|(_, sends, _)| sends.is_some()) {
            self.exposure = Some((now, evidence));
        }
        self.rotation.release_outbound_sas(now);
    }

    pub(crate) fn handle_secrets(
        &mut self,
        shared: &mut SharedState,
        name: EpochName,
        secrets: EpochSecrets,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) -> Result<(), RotationError> {
        let gossip = secrets.gossip.clone();
        self.rotation.handle_secrets(name, secrets, now, rng)?;
        if self.epochs(&shared.view).live.contains(&name) {
            self.secrets.insert(name, gossip);
        }
        self.sync_epochs(shared);
        Ok(())
    }

    /// Updates the gossip engine's secrets to match the live epochs.
    pub(crate) fn sync_epochs(&mut self, shared: &mut SharedState) {
        let current = self.epochs(&shared.view).current;
        let retained: BTreeSet<_> = self.epochs(&shared.view).live.iter().copied().collect();
        let expired: Vec<_> = self
            .secrets
            .keys()
            .filter(|name| !retained.contains(name))
            .copied()
            .collect();
        for name in expired {
            self.secrets.remove(&name);
            shared.gossip.retire_epoch(name);
        }
        for (name, secret) in &self.secrets {
            if *name == current {
                shared.gossip.activate_epoch(*name, secret);
            } else {
                shared.gossip.accept_epoch(*name, secret);
            }
        }
    }

    fn next_log_view(
        &mut self,
        shared: &SharedState,
        topology: &PeerTopology,
    ) -> rotation::LogView {
        self.revision += 1;
        rotation::LogView {
            epochs: rotation::LogView::roles(
                self.epochs(&shared.view).current,
                self.epochs(&shared.view).phase,
            ),
            ..epochs::log_view(&shared.view, self.revision, topology)
        }
    }

    /// Updates the key rotation with the current epochs and with the peers that share an encrypted
    /// network with this node.
    pub(crate) fn sync_peers(
        &mut self,
        shared: &mut SharedState,
        topology: &PeerTopology,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) {
        let view = self.next_log_view(shared, topology);
        self.rotation.handle_log_view(&view, now, rng);
        self.withdraw_expired_keys(shared, now);
        for member in self.paired.diff(&view.peers).filter_map(|it| it.new) {
            let is_ephemeral = |key: &RecordKey| matches!(key, RecordKey::Ephemeral { .. });
            for body in shared.gossip.store().bodies_of(member.node, is_ephemeral) {
                if let RecordBody::Ephemeral(record) = body {
                    let _known = self.rotation.handle_record(member.node, &record, now);
                }
            }
        }
        self.paired = view.peers;
    }

    /// Ends the pairing with each peer whose VTEP a new route has changed. The SAs are bound to the
    /// old VTEP, and their keys cannot be installed again. [`Self::sync_peers`] then pairs
    /// the nodes with new keys.
    pub(crate) fn unpair_rerouted_peers(
        &mut self,
        shared: &SharedState,
        topology: &PeerTopology,
        before: &SharedMap<PeerIndex, TopologyPeer>,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) {
        let mut kept = self.paired.clone();
        for change in before.diff(topology.peers()) {
            if let (Some(old), Some(new)) = (change.old, change.new)
                && old.sa_ends() != new.sa_ends()
                && (old.has_route || new.has_route)
            {
                kept.remove(change.key);
            }
        }
        if kept.len() != self.paired.len() {
            let mut view = self.next_log_view(shared, topology);
            view.peers = kept;
            self.rotation.handle_log_view(&view, now, rng);
            self.paired = view.peers;
        }
    }

    /// Executes the key rotation's pending actions, or forwards them to the caller as
    /// [`NodeAction`]s. Returns whether the desired SAs have changed.
    pub(crate) fn handle_rotation_actions(
        &mut self,
        shared: &mut SharedState,
        actions: &mut Vec<NodeAction>,
        now: Instant,
    ) -> bool {
        let mut has_changed = false;
        while let Some(action) = self.rotation.next_action() {
            match action {
                rotation::RotationAction::Alarm(alarm) => actions.push(NodeAction::Alarm(alarm)),
                rotation::RotationAction::PullSecrets(name) => {
                    actions.push(NodeAction::PullSecrets(name))
                }
                rotation::RotationAction::Publish(record) => {
                    // Ignore a failure: a removed node is not in the member list, so other nodes
                    // would reject its record anyway.
                    let _unpublished = shared.publish(RecordBody::Ephemeral(record), now);
                }
                rotation::RotationAction::Apply { peer, sas } => {
                    self.sas.set_desired(peer, sas);
                    has_changed = true;
                }
                rotation::RotationAction::Send { message, .. } => {
                    if let Some(peer) = shared.view.peers.get(&message.to) {
                        actions.push(NodeAction::Acknowledge {
                            peer: message.to,
                            address: peer.contact.control,
                            message,
                        });
                    }
                }
                rotation::RotationAction::Digest(digest) => {
                    actions.push(NodeAction::ReportDigest(digest))
                }
            }
        }
        has_changed
    }

    /// Withdraws this node's ephemeral key records for retired epochs from gossip.
    fn withdraw_expired_keys(&self, shared: &mut SharedState, now: Instant) {
        let live: BTreeSet<_> = self.rotation.records().map(|record| record.epoch).collect();
        let expired: Vec<_> = shared
            .gossip
            .store()
            .records_of(shared.view.node)
            .filter_map(|signed| match signed.record().content.body() {
                Some(RecordBody::Ephemeral(record)) if !live.contains(&record.epoch) => {
                    Some(record.epoch)
                }
                _ => None,
            })
            .collect();
        for epoch in expired {
            let _unpublished = shared.withdraw(RecordKey::Ephemeral { epoch }, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use overlay_cluster::testing::view;
    use rand::{SeedableRng as _, rngs::StdRng};

    use super::*;
    use crate::testing::{NOW, machine};

    #[test]
    fn secrets_that_do_not_match_their_epoch_stay_missing() {
        let crate::NodeMachine {
            mut keys,
            mut shared,
            ..
        } = machine(view());
        let (current, rng) = (shared.view.epochs.current, &mut StdRng::seed_from_u64(99));
        let other = EpochSecrets::random(rng);
        assert!(
            keys.handle_secrets(&mut shared, current, other, NOW, rng)
                .is_err()
        );
        assert!(keys.missing_secrets().contains(&current));
        assert!(keys.secrets.is_empty());
    }
}
