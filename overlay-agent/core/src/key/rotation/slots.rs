//! The slots of one peer: at most four in each direction, whatever happens.

use overlay_ebpf::abi::{Epoch, Slot};

use crate::{
    cluster::id::{EpochName, Generation},
    secret::KeyMaterial,
    time::Instant,
};

use super::{
    acknowledgement::Acknowledgement,
    sa::{Direction, SlotKey},
};

/// The progress of the SAs of a slot.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum SlotProgress {
    /// The keys by lane, which the executor has not received.
    New(Vec<KeyMaterial>),
    /// The executor has the keys, and no copy is left here.
    Installing,
    /// The kernel has installed the SAs.
    Ready,
    /// The slot is not desired any more. Its number is free once the executor has removed the SAs.
    Removing,
    /// The slot was dropped before the executor received it, so no removal will be reported.
    Cancelled,
}

/// The SAs of one slot and direction.
#[derive(Debug)]
pub(crate) struct SlotState {
    pub key: SlotKey,
    pub epoch: Epoch,
    /// The name of the epoch; `None` for an adopted slot.
    pub name: Option<EpochName>,
    pub lanes: u8,
    pub sender_generation: Generation,
    pub receiver_generation: Generation,
    /// The number that the receiver gave to the staging; 0 for an adopted slot.
    pub session: u64,
    /// Age among the slots of this peer and direction: larger is newer.
    pub order: u64,
    pub progress: SlotProgress,
    /// When the slot was made or began to carry the traffic.
    pub since: Instant,
    /// Since when no packet is sent in the slot, as far as this node knows.
    pub idle_since: Option<Instant>,
    /// When the slot ends although the sender has not reported it as idle.
    pub expires: Option<Instant>,
}

impl SlotState {
    pub fn is_released(&self) -> bool {
        matches!(
            self.progress,
            SlotProgress::Removing | SlotProgress::Cancelled
        )
    }

    /// Ends the use of the slot, and drops keys that the executor has not received.
    pub fn release(&mut self) {
        self.progress = match self.progress {
            SlotProgress::New(_) | SlotProgress::Cancelled => SlotProgress::Cancelled,
            SlotProgress::Installing | SlotProgress::Ready | SlotProgress::Removing => {
                SlotProgress::Removing
            }
        };
    }

    pub fn is_ready(&self) -> bool {
        self.progress == SlotProgress::Ready
    }
}

/// All slots of a peer.
#[derive(Debug, Default)]
pub(crate) struct Slots(Vec<SlotState>);

impl Slots {
    /// Most slots of one direction, including those that are being removed.
    pub const MAX: usize = Acknowledgement::MAX_SLOTS;

    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &SlotState> {
        self.0.iter()
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut SlotState> {
        self.0.iter_mut()
    }

    pub fn in_direction(&self, direction: Direction) -> impl Iterator<Item = &SlotState> {
        self.0
            .iter()
            .filter(move |state| state.key.direction == direction)
    }

    pub fn in_direction_mut(
        &mut self,
        direction: Direction,
    ) -> impl Iterator<Item = &mut SlotState> {
        self.0
            .iter_mut()
            .filter(move |state| state.key.direction == direction)
    }

    pub fn get(&self, key: SlotKey) -> Option<&SlotState> {
        self.0.iter().find(|state| state.key == key)
    }

    pub fn get_mut(&mut self, key: SlotKey) -> Option<&mut SlotState> {
        self.0.iter_mut().find(|state| state.key == key)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Forgets a slot that the executor has removed, unless the slot is still desired. Returns
    /// whether it did.
    pub fn confirm_removal(&mut self, key: SlotKey) -> bool {
        let before = self.0.len();
        self.0
            .retain(|state| state.key != key || !state.is_released());
        self.0.len() < before
    }

    /// Makes room for one more slot of a direction. If there is none, the oldest slot that is not
    /// `needed` begins to be removed, and the result is `false` until it is gone.
    pub fn make_room(&mut self, direction: Direction, needed: impl Fn(&SlotState) -> bool) -> bool {
        if self.in_direction(direction).count() < Self::MAX {
            return true;
        }
        if self
            .in_direction(direction)
            .all(|state| !state.is_released())
            && let Some(oldest) = self
                .in_direction_mut(direction)
                .filter(|state| !needed(state))
                .min_by_key(|state| state.order)
        {
            oldest.release();
        }
        false
    }

    /// Forgets slots that were dropped before the executor received them.
    pub fn drop_cancelled(&mut self) {
        self.0
            .retain(|state| state.progress != SlotProgress::Cancelled);
    }

    pub fn push(&mut self, state: SlotState) {
        debug_assert!(self.get(state.key).is_none(), "the slot is free");
        self.0.push(state);
    }

    /// The newest slot of a direction that is in use and satisfies `fits`.
    pub fn newest(
        &self,
        direction: Direction,
        predicate: impl Fn(&SlotState) -> bool,
    ) -> Option<&SlotState> {
        self.in_direction(direction)
            .filter(|state| !state.is_released() && predicate(state))
            .max_by_key(|state| state.order)
    }

    /// The next slot number after `last` that neither node still uses.
    pub fn next_free_inbound(&self, last: Slot, peer_slots: &[Slot]) -> Slot {
        let taken = |slot: Slot| {
            peer_slots.contains(&slot)
                || self
                    .in_direction(Direction::In)
                    .any(|state| state.key.slot == slot)
        };
        let mut slot = last;
        loop {
            slot = Slot::new(slot.get().wrapping_add(1));
            if !taken(slot) {
                return slot;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(direction: Direction, slot: u8) -> SlotState {
        SlotState {
            key: SlotKey {
                direction,
                slot: Slot::new(slot),
            },
            epoch: Epoch::new(1),
            name: None,
            lanes: 1,
            sender_generation: Generation(1),
            receiver_generation: Generation(1),
            session: 0,
            order: u64::from(slot),
            progress: SlotProgress::Ready,
            since: Instant::default(),
            idle_since: None,
            expires: None,
        }
    }

    #[test]
    fn slot_numbers_in_use_on_either_node_are_skipped() {
        let mut slots = Slots::default();
        slots.push(state(Direction::In, 0));
        slots.push(state(Direction::Out, 2));
        let peer_slots = [Slot::new(1)];
        assert_eq!(
            slots.next_free_inbound(Slot::new(255), &peer_slots),
            Slot::new(2)
        );
    }

    #[test]
    fn make_room_releases_only_the_oldest_unneeded_slot() {
        let mut slots = Slots::default();
        (0..4).for_each(|slot| slots.push(state(Direction::In, slot)));
        let needed = |state: &SlotState| state.key.slot == Slot::new(0);
        assert!(!slots.make_room(Direction::In, needed));
        assert!(!slots.make_room(Direction::In, needed), "one at a time");
        let released: Vec<_> = slots
            .iter()
            .filter(|state| state.is_released())
            .map(|state| state.key)
            .collect();
        assert_eq!(released.len(), 1);
        assert_eq!(released[0].slot, Slot::new(1));
        assert!(slots.confirm_removal(released[0]));
        assert!(slots.make_room(Direction::In, needed));
        assert!(slots.make_room(Direction::Out, needed));
    }
}
