//! Tracks SAs between the key rotation state machine and the kernel, and turns the results of data
//! plane updates into [`KernelEvent`]s.
//!
//! The state machine emits each key only once, so the key is stored here until the kernel has
//! installed or rejected it. A released slot is tracked until the kernel has none of its SAs. This
//! applies even if the slot was never installed, because the state machine waits for a removal
//! event for every slot that it has emitted.

use std::collections::BTreeMap;

use overlay_ebpf::abi::{Lane, PeerIndex, Slot};
use overlay_primitives::shared_map::{SharedMap, SharedSet};

use crate::{Direction, KernelEvent, Keying, PeerSas, Sa, SlotKey};

/// Identifies an SA that is installed in the kernel.
pub type InstalledSa = (PeerIndex, SlotKey, Lane);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum InstallState {
    /// The keys have been received from the state machine, and the installation result is not known
    /// yet.
    Pending,
    Installed,
    /// An SA failed to install or was lost, and this has been reported to the state machine.
    Broken,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SaTracker {
    desired: SharedMap<PeerIndex, PeerSas>,
    slots: BTreeMap<(PeerIndex, SlotKey), InstallState>,
    /// The peers whose desired or installed SAs have changed since they were last compared. Each has
    /// the number of the first installation attempt that includes its current desired SAs.
    changed: BTreeMap<PeerIndex, u64>,
    /// The SAs that were in the kernel after the latest attempt.
    installed: SharedSet<InstalledSa>,
    attempt: u64,
}

impl SaTracker {
    /// Returns the SAs that the kernel should have for each peer.
    ///
    /// [`Self::finish_attempt`] drops the keys from this map. A caller that keeps a clone must then
    /// replace the clone, so that the keys leave memory.
    pub const fn desired(&self) -> &SharedMap<PeerIndex, PeerSas> {
        &self.desired
    }

    /// Replaces the desired SAs of a peer. Keys that are still waiting to be installed are carried
    /// over.
    pub fn set_desired(&mut self, peer: PeerIndex, mut sas: PeerSas) {
        let before = self.desired.get(&peer).map_or(&[][..], |it| &it.sas);
        for sa in &mut sas.sas {
            let previous = before.iter().find(|old| is_same_sa(old, sa));
            if let (Keying::Adopted, Some(old)) = (&sa.keying, previous) {
                sa.keying = old.keying.clone();
            }
            // An untracked SA without a key was installed by a previous agent run, so it is already
            // in the kernel.
            let state = match sa.keying {
                Keying::Adopted => InstallState::Installed,
                Keying::Keyed(_) => InstallState::Pending,
            };
            self.slots.entry((peer, slot_key(sa))).or_insert(state);
        }
        self.changed.insert(peer, self.attempt + 1);
        self.desired.insert(peer, sas);
    }

    /// Starts an attempt to install the desired SAs, and returns the attempt's number.
    pub const fn start_attempt(&mut self) -> u64 {
        self.attempt += 1;
        self.attempt
    }

    /// Compares the desired SAs with `installed`, which lists all SAs in the kernel after the
    /// attempt, and returns the resulting events.
    ///
    /// Peers whose desired SAs changed after the attempt started are left for the next attempt.
    pub fn finish_attempt(
        &mut self,
        attempt: u64,
        installed: &SharedSet<InstalledSa>,
    ) -> Vec<(PeerIndex, SlotKey, KernelEvent)> {
        for ((peer, ..), _) in self.installed.diff(installed) {
            self.changed.entry(*peer).or_insert(attempt);
        }
        self.installed = installed.clone();
        let mut events = Vec::new();
        for (peer, first_attempt) in std::mem::take(&mut self.changed) {
            if first_attempt > attempt {
                self.changed.insert(peer, first_attempt);
                continue;
            }
            for (slot, state) in self.slots_of(peer).collect::<Vec<_>>() {
                if let Some(event) = self.event(peer, slot, state) {
                    self.record(peer, slot, event);
                    events.push((peer, slot, event));
                }
            }
            if self.slots_of(peer).next().is_none() {
                self.desired.remove(&peer);
            }
        }
        events
    }

    fn slots_of(&self, peer: PeerIndex) -> impl Iterator<Item = (SlotKey, InstallState)> {
        let first = SlotKey {
            direction: Direction::In,
            slot: Slot::new(0),
        };
        let slots = self.slots.range((peer, first)..);
        slots.map_while(move |((of, slot), state)| (*of == peer).then_some((*slot, *state)))
    }

    /// Returns the event that the installed SAs imply for a slot, unless it has been reported.
    fn event(&self, peer: PeerIndex, slot: SlotKey, state: InstallState) -> Option<KernelEvent> {
        let lanes = self.lanes(peer, slot);
        if lanes.is_empty() {
            let mut remaining = self.installed.group((peer, slot), |sa| (sa.0, sa.1));
            return remaining.next().is_none().then_some(KernelEvent::Removed);
        }
        let is_installed = |lane: &Lane| self.installed.contains(&(peer, slot, *lane));
        match (state, lanes.iter().all(is_installed)) {
            (InstallState::Pending, true) => Some(KernelEvent::Installed),
            (InstallState::Pending, false) => Some(KernelEvent::Failed),
            (InstallState::Installed, false) => Some(KernelEvent::Lost),
            (InstallState::Installed, true) | (InstallState::Broken, _) => None,
        }
    }

    fn record(&mut self, peer: PeerIndex, slot: SlotKey, event: KernelEvent) {
        let state = match event {
            KernelEvent::Removed => {
                self.slots.remove(&(peer, slot));
                return;
            }
            KernelEvent::Installed => InstallState::Installed,
            KernelEvent::Failed | KernelEvent::Lost => InstallState::Broken,
        };
        self.slots.insert((peer, slot), state);
        self.drop_keys(peer, slot);
    }

    fn lanes(&self, peer: PeerIndex, slot: SlotKey) -> Vec<Lane> {
        let sas = self.desired.get(&peer).map_or(&[][..], |sas| &sas.sas);
        sas.iter()
            .filter(|sa| slot_key(sa) == slot)
            .map(|sa| sa.lane)
            .collect()
    }

    /// Drops a slot's keys, which are not needed once the kernel has installed or rejected them.
    fn drop_keys(&mut self, peer: PeerIndex, slot: SlotKey) {
        let sas = self.desired.get_mut(&peer).map(|sas| sas.sas.iter_mut());
        for sa in sas.into_iter().flatten() {
            if slot_key(sa) == slot {
                sa.keying = Keying::Adopted;
            }
        }
    }
}

fn slot_key(sa: &Sa) -> SlotKey {
    SlotKey {
        direction: sa.direction,
        slot: sa.slot,
    }
}

fn is_same_sa(a: &Sa, b: &Sa) -> bool {
    (slot_key(a), a.lane, a.epoch) == (slot_key(b), b.lane, b.epoch)
        && (a.sender_generation, a.receiver_generation)
            == (b.sender_generation, b.receiver_generation)
}

#[cfg(test)]
mod tests {
    use overlay_cluster::id::Generation;
    use overlay_ebpf::abi::Epoch;
    use overlay_primitives::secret::KeyMaterial;

    use super::*;

    fn peer() -> PeerIndex {
        PeerIndex::new(2).unwrap()
    }

    fn lane(lane: u8) -> Lane {
        Lane::new(lane).unwrap()
    }

    fn slot(slot: u8) -> SlotKey {
        SlotKey {
            direction: Direction::In,
            slot: Slot::new(slot),
        }
    }

    fn keyed() -> Keying {
        Keying::Keyed(KeyMaterial::new([7; KeyMaterial::LEN]))
    }

    /// Returns desired inbound SAs with two lanes in each of the given slots.
    fn sas(slots: &[(u8, Keying)]) -> PeerSas {
        let sa = |(slot, keying): &(u8, Keying), lane| Sa {
            direction: Direction::In,
            epoch: Epoch::new(1),
            slot: Slot::new(*slot),
            lane,
            sender_generation: Generation(1),
            receiver_generation: Generation(1),
            keying: keying.clone(),
        };
        PeerSas {
            transmit: None,
            sas: slots
                .iter()
                .flat_map(|of| [sa(of, lane(0)), sa(of, lane(1))])
                .collect(),
        }
    }

    fn installed(slots: &[(u8, u8)]) -> SharedSet<InstalledSa> {
        slots
            .iter()
            .map(|&(number, of)| (peer(), slot(number), lane(of)))
            .collect()
    }

    fn keys(sas: &SaTracker) -> usize {
        let all = sas.desired().values().flat_map(|sas| &sas.sas);
        all.filter(|sa| matches!(sa.keying, Keying::Keyed(_)))
            .count()
    }

    #[test]
    fn sa_key_is_kept_in_memory_only_until_the_kernel_has_it() {
        let mut all = SaTracker::default();
        all.set_desired(peer(), sas(&[(1, keyed())]));
        assert_eq!(keys(&all), 2);
        // The state machine emits the SA again without its key, before the installation result is
        // known.
        all.set_desired(peer(), sas(&[(1, Keying::Adopted)]));
        assert_eq!(keys(&all), 2);
        let attempt = all.start_attempt();
        let events = all.finish_attempt(attempt, &installed(&[(1, 0), (1, 1)]));
        assert_eq!(events, [(peer(), slot(1), KernelEvent::Installed)]);
        assert_eq!(keys(&all), 0);
        assert_eq!(
            all.finish_attempt(attempt, &installed(&[(1, 0), (1, 1)])),
            []
        );
    }

    #[test]
    fn key_slot_with_a_missing_sa_lane_is_reported_as_failed_once() {
        let mut all = SaTracker::default();
        all.set_desired(peer(), sas(&[(1, keyed())]));
        let attempt = all.start_attempt();
        let events = all.finish_attempt(attempt, &installed(&[(1, 0)]));
        assert_eq!(events, [(peer(), slot(1), KernelEvent::Failed)]);
        assert_eq!(keys(&all), 0, "a rejected key is not retried");
        assert_eq!(all.finish_attempt(attempt, &installed(&[(1, 0)])), []);
        // The state machine releases the failed key slot.
        all.set_desired(peer(), sas(&[]));
        let attempt = all.start_attempt();
        assert_eq!(
            all.finish_attempt(attempt, &installed(&[(1, 0)])),
            [],
            "an SA is still installed"
        );
        let events = all.finish_attempt(attempt, &installed(&[]));
        assert_eq!(events, [(peer(), slot(1), KernelEvent::Removed)]);
        assert_eq!(
            all,
            SaTracker {
                attempt,
                ..SaTracker::default()
            }
        );
    }

    #[test]
    fn sas_added_during_an_install_attempt_are_left_for_the_next_attempt() {
        let mut all = SaTracker::default();
        let attempt = all.start_attempt();
        all.set_desired(peer(), sas(&[(1, keyed())]));
        assert_eq!(all.finish_attempt(attempt, &installed(&[])), []);
        let attempt = all.start_attempt();
        let events = all.finish_attempt(attempt, &installed(&[]));
        assert_eq!(events, [(peer(), slot(1), KernelEvent::Failed)]);
    }

    #[test]
    fn sa_left_by_a_previous_agent_counts_as_installed_until_lost() {
        let mut all = SaTracker::default();
        all.set_desired(peer(), sas(&[(1, Keying::Adopted)]));
        let attempt = all.start_attempt();
        assert_eq!(
            all.finish_attempt(attempt, &installed(&[(1, 0), (1, 1)])),
            []
        );
        let events = all.finish_attempt(attempt, &installed(&[(1, 1)]));
        assert_eq!(events, [(peer(), slot(1), KernelEvent::Lost)]);
    }

    #[test]
    fn key_slot_withdrawn_before_its_sas_are_installed_is_reported_removed() {
        let mut all = SaTracker::default();
        all.set_desired(peer(), sas(&[(1, keyed())]));
        all.set_desired(peer(), sas(&[]));
        let attempt = all.start_attempt();
        let events = all.finish_attempt(attempt, &installed(&[]));
        assert_eq!(events, [(peer(), slot(1), KernelEvent::Removed)]);
    }
}
