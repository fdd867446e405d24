//! Stores the state of all paths, with indexes that let a tick find its work without visiting them.

use std::collections::{BTreeMap, BTreeSet};

use overlay_primitives::time::Instant;

use super::{
    PathId,
    path::{PathState, TICK_TOLERANCE, Urgency},
};

#[derive(Debug, Default)]
pub struct PathTable {
    states: BTreeMap<PathId, PathState>,
    /// When each path's next small probe is due.
    small_probes: BTreeMap<Urgency, BTreeSet<(Instant, PathId)>>,
    /// The time and size of each path's next MTU probe, keyed by whether the probe can wait.
    mtu_probes: BTreeMap<bool, BTreeSet<(Instant, u32, PathId)>>,
    faulty: BTreeSet<PathId>,
}

fn set_member<T: Ord>(set: &mut BTreeSet<T>, item: T, is_member: bool) {
    if is_member {
        set.insert(item);
    } else {
        set.remove(&item);
    }
}

impl PathTable {
    pub const fn states(&self) -> &BTreeMap<PathId, PathState> {
        &self.states
    }

    /// Adds a path, unless the table already has it.
    pub fn add(&mut self, id: PathId, state: PathState) {
        let state = *self.states.entry(id).or_insert(state);
        self.set_indexed(id, &state, true);
    }

    pub fn remove(&mut self, id: PathId) {
        if let Some(state) = self.states.remove(&id) {
            self.set_indexed(id, &state, false);
        }
    }

    /// Changes the state of a path. Does nothing if the path is unknown.
    pub fn update(&mut self, id: PathId, change: impl FnOnce(&mut PathState)) {
        let Some(state) = self.states.get_mut(&id) else {
            return;
        };
        let old = *state;
        change(state);
        let new = *state;
        self.set_indexed(id, &old, false);
        self.set_indexed(id, &new, true);
    }

    fn set_indexed(&mut self, id: PathId, state: &PathState, is_indexed: bool) {
        let queue = self.small_probes.entry(state.urgency()).or_default();
        set_member(queue, (state.next_probe_at(), id), is_indexed);
        if let Some((can_wait, at, size)) = state.next_mtu_probe() {
            let queue = self.mtu_probes.entry(can_wait).or_default();
            set_member(queue, (at, size, id), is_indexed);
        }
        if state.is_faulty() {
            set_member(&mut self.faulty, id, is_indexed);
        }
    }

    /// Returns the most urgent path whose small probe is due.
    pub fn due_small_probe(&self, now: Instant) -> Option<(Urgency, PathId)> {
        self.small_probes.iter().find_map(|(urgency, queue)| {
            let (at, id) = *queue.first()?;
            (at <= now + TICK_TOLERANCE).then_some((*urgency, id))
        })
    }

    /// Returns the path and the size of the most urgent MTU probe that is due.
    pub fn due_mtu_probe(&self, now: Instant) -> Option<(PathId, u32)> {
        self.mtu_probes.values().find_map(|queue| {
            let (at, size, id) = *queue.first()?;
            (at <= now + TICK_TOLERANCE).then_some((id, size))
        })
    }

    /// Iterates over the paths that are unreachable or have a reduced MTU.
    pub fn faulty(&self) -> impl Iterator<Item = (PathId, &PathState)> {
        let ids = self.faulty.iter();
        ids.filter_map(|id| Some((*id, self.states.get(id)?)))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use overlay_dataplane::testing::index;

    use super::*;
    use crate::probe::{PathKind, SMALL_PROBE_SIZE};

    #[test]
    fn indexes_follow_a_path_from_its_creation_to_its_removal() {
        let at = |seconds| Instant::from_start(Duration::from_secs(seconds));
        let id = PathId {
            peer: index(2),
            kind: PathKind::Plain,
        };
        let mut table = PathTable::default();
        table.add(id, PathState::new(at(0), 1450));
        assert_eq!(table.due_small_probe(at(0)), None);
        assert_eq!(table.due_small_probe(at(3)), Some((Urgency::New, id)));

        table.update(id, |path| path.mark_reachable(at(3)));
        assert_eq!(table.due_small_probe(at(3)), None);
        assert_eq!(table.due_mtu_probe(at(3)), Some((id, 1450)));

        for _ in 0..5 {
            table.update(id, |path| path.on_timeout(at(40), at(13), SMALL_PROBE_SIZE));
        }
        assert_eq!(table.due_mtu_probe(at(40)), None);
        assert_eq!(table.faulty().count(), 1);

        table.remove(id);
        assert_eq!(table.due_small_probe(at(40)), None);
        assert!(table.faulty.is_empty());
    }
}
