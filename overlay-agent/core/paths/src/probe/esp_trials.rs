//! Schedules the probes that test native ESP to the peers that have fallen back to UDP.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use overlay_ebpf::abi::PeerIndex;
use overlay_primitives::time::Instant;

const TRIAL_INTERVAL: Duration = Duration::from_secs(10);

/// A probe result on an encrypted path, which can change the peer's transport.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EspEvent {
    /// A probe in the peer's current transport was lost, as the last of `misses` in a row.
    Missed {
        misses: u32,
    },
    /// A probe in native ESP got a reply, although the peer's traffic uses UDP.
    TrialAnswered,
    TrialLost,
}

/// When each peer's next trial is due.
#[derive(Debug, Default)]
pub(super) struct EspTrials(BTreeMap<PeerIndex, Instant>);

impl EspTrials {
    pub fn set_peers(&mut self, now: Instant, peers: &BTreeSet<PeerIndex>) {
        self.0.retain(|peer, _| peers.contains(peer));
        for peer in peers {
            self.0.entry(*peer).or_insert(now + TRIAL_INTERVAL);
        }
    }

    /// Returns the peer whose trial is most overdue. With one trial per tick, their traffic does not
    /// grow with the cluster.
    pub fn take_due(&mut self, now: Instant) -> Option<PeerIndex> {
        let (peer, at) = self.0.iter_mut().min_by_key(|(_, at)| **at)?;
        (*at <= now).then(|| {
            *at = now + TRIAL_INTERVAL;
            *peer
        })
    }
}
