//! Tracks the key slots of one peer, each of which holds one set of IPsec SAs. There are never more
//! than four slots per direction.

use overlay_cluster::id::{EpochName, Generation};
use overlay_ebpf::abi::{Epoch, Slot};
use overlay_primitives::{secret::KeyMaterial, time::Instant};

use super::{
    acknowledgement::Acknowledgement,
    sa::{Direction, SlotKey},
};

/// The installation state of a slot's SAs.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum SlotProgress {
    /// The keys, indexed by lane, have been derived but not yet passed to the data plane.
    New(Vec<KeyMaterial>),
    /// The keys have been passed to the data plane, and no copy remains here.
    Installing,
    /// The kernel has installed the SAs.
    Ready,
    /// The slot has been released. Its number can be reused once the data plane reports that the
    /// SAs were removed.
    Removing,
    /// The slot was released before its keys were passed to the data plane, so no removal will be
    /// reported.
    Cancelled,
}

/// The state of one slot, which holds one SA per lane in one direction.
#[derive(Debug)]
pub(crate) struct SlotState {
    pub key: SlotKey,
    pub epoch: Epoch,
    /// The full name of the key slot's epoch. `None` if a previous agent left the slot's SAs in the
    /// kernel.
    pub name: Option<EpochName>,
    pub lanes: u8,
    pub sender_generation: Generation,
    pub receiver_generation: Generation,
    /// The session number that the receiving node assigned to these SAs, or 0 if a previous agent
    /// left them in the kernel.
    pub session: u64,
    /// The creation order among the peer's key slots. A larger value means a newer slot.
    pub order: u64,
    pub progress: SlotProgress,
    /// The time at which the keys were derived, or at which this agent adopted the SAs.
    pub created: Instant,
    /// The time at which the key slot was created, installed or selected for transmitting,
    /// whichever happened last.
    pub since: Instant,
    /// The time since which the key slot has carried no packets, as far as this node knows. `None`
    /// while it may be in use.
    pub idle_since: Option<Instant>,
    /// The time at which the key slot becomes overdue. `None` while its epoch is known to be live.
    pub overdue_at: Option<Instant>,
    /// Whether the key slot has outlived its epoch beyond `overdue_at`.
    pub is_overdue: bool,
    /// Whether the pair must replace these SAs. They carry traffic until the new SAs are ready.
    pub needs_replacement: bool,
}

impl SlotState {
    pub fn is_released(&self) -> bool {
        matches!(
            self.progress,
            SlotProgress::Removing | SlotProgress::Cancelled
        )
    }

    /// Marks the slot for removal. Keys that have not been passed to the data plane are dropped.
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

    pub fn may_be_in_use(&self) -> bool {
        self.is_ready() && self.idle_since.is_none()
    }
}

/// The inbound and outbound key slots of one peer. The list has no spare capacity, because a peer
/// needs only two slots between rotations.
#[derive(Debug, Default)]
pub(crate) struct Slots(Vec<SlotState>);

impl Slots {
    /// Maximum number of key slots per direction, including those that are being removed.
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

    /// Deletes a released slot after the data plane has removed its SAs. Returns `false` if no such
    /// released slot exists.
    pub fn confirm_removal(&mut self, key: SlotKey) -> bool {
        let before = self.0.len();
        self.0
            .retain(|state| state.key != key || !state.is_released());
        self.0.shrink_to_fit();
        self.0.len() < before
    }

    /// Returns whether there is room for another key slot in `direction`.
    ///
    /// If the limit is reached and no removal is pending, releases the oldest slot that is not
    /// `needed`. The result stays `false` until that slot has been removed.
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

    /// Deletes the slots that were released before their keys were passed to the data plane.
    pub fn drop_cancelled(&mut self) {
        self.0
            .retain(|state| state.progress != SlotProgress::Cancelled);
    }

    pub fn push(&mut self, state: SlotState) {
        debug_assert!(self.get(state.key).is_none(), "the slot is free");
        self.0.reserve_exact(1);
        self.0.push(state);
    }

    /// Returns the newest key slot in `direction` that has not been released and satisfies
    /// `predicate`.
    pub fn newest(
        &self,
        direction: Direction,
        predicate: impl Fn(&SlotState) -> bool,
    ) -> Option<&SlotState> {
        self.in_direction(direction)
            .filter(|state| !state.is_released() && predicate(state))
            .max_by_key(|state| state.order)
    }

    /// Returns the next key slot number after `last` that neither node is using. Slot numbers wrap
    /// around.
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
            created: Instant::default(),
            since: Instant::default(),
            idle_since: None,
            overdue_at: None,
            is_overdue: false,
            needs_replacement: false,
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
    fn key_slot_table_has_no_spare_capacity() {
        let mut slots = Slots::default();
        (0..3).for_each(|slot| slots.push(state(Direction::In, slot)));
        assert_eq!(slots.0.capacity(), 3);
        slots.0[0].release();
        let key = slots.0[0].key;
        assert!(slots.confirm_removal(key));
        assert_eq!(slots.0.capacity(), 2);
    }

    #[test]
    fn full_key_slot_table_releases_only_the_oldest_unneeded_slot() {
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
