//! Totals over all peers for the [`RotationDigest`], which are updated one peer at a time.

use std::collections::BTreeMap;

use overlay_cluster::key::digest::{LagReason, RotationDigest};
use overlay_ebpf::abi::{Epoch, PeerIndex};

use super::peer::PeerRotation;

#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// The number of peers that the cluster state lists.
    peers: u32,
    /// The listed peers that are not ready in the target epoch.
    laggards: BTreeMap<PeerIndex, LagReason>,
    /// The number of key slots of each epoch that has any. Overdue slots are omitted, because the
    /// end of a rotation must not wait for an agent that is down.
    slots: BTreeMap<Epoch, usize>,
}

impl Progress {
    /// Counts a peer. `lag` is the reason why the peer is not ready in the target epoch.
    pub fn add(&mut self, peer: &PeerRotation, lag: Option<LagReason>) {
        if peer.is_listed() {
            self.peers += 1;
            self.laggards.extend(lag.map(|lag| (peer.index, lag)));
        }
        for state in peer.slots.iter().filter(|state| !state.is_overdue) {
            *self.slots.entry(state.epoch).or_default() += 1;
        }
    }

    /// Reverts [`Self::add`]. The peer must not have changed since then.
    pub fn remove(&mut self, peer: &PeerRotation) {
        if peer.is_listed() {
            self.peers -= 1;
            self.laggards.remove(&peer.index);
        }
        for state in peer.slots.iter().filter(|state| !state.is_overdue) {
            self.slots
                .entry(state.epoch)
                .and_modify(|count| *count -= 1);
        }
        self.slots.retain(|_, count| *count > 0);
    }

    pub const fn peers(&self) -> u32 {
        self.peers
    }

    pub fn ready(&self) -> u32 {
        self.peers - self.laggards.len() as u32
    }

    /// Returns the peers that are not ready, or none if a digest cannot hold them all.
    pub fn laggards(&self) -> Vec<(PeerIndex, LagReason)> {
        if self.laggards.len() > RotationDigest::MAX_LAGGARDS {
            return Vec::new();
        }
        self.laggards
            .iter()
            .map(|(peer, lag)| (*peer, *lag))
            .collect()
    }

    /// Returns the oldest epoch that has a key slot that is not overdue.
    pub fn oldest_epoch(&self) -> Option<Epoch> {
        self.slots.keys().next().copied()
    }
}
