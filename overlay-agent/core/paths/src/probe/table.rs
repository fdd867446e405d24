//! Stores the state of all paths, with indexes that let a tick find its work without visiting them.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeBounds,
};

use overlay_primitives::time::Instant;

use super::{
    PathId, TICK_TOLERANCE,
    mtu::MtuPriority,
    path::{PathState, Urgency},
};

#[derive(Debug, Default)]
pub struct PathTable {
    states: BTreeMap<PathId, PathState>,
    /// When each path's next small probe is due.
    small_probes: BTreeMap<Urgency, BTreeSet<(Instant, PathId)>>,
    /// When each path's next round of MTU probes is due.
    mtu_rounds: BTreeMap<MtuPriority, BTreeSet<(Instant, PathId)>>,
    faulty: BTreeSet<PathId>,
    failed_backends: BTreeSet<PathId>,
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

    pub fn is_open(&self, id: PathId) -> bool {
        self.states.get(&id).is_some_and(|it| it.is_open)
    }

    /// Like [`Self::update`], but first adds an unknown path as closed.
    pub fn upsert(&mut self, now: Instant, id: PathId, change: impl FnOnce(&mut PathState)) {
        (self.states.entry(id)).or_insert_with(|| PathState::closed(now));
        self.update(id, change);
    }

    /// Changes the state of a path, and removes the path if it is closed and has no health check.
    /// Returns `None` if the path is unknown.
    pub fn update<T>(&mut self, id: PathId, change: impl FnOnce(&mut PathState) -> T) -> Option<T> {
        let state = self.states.get_mut(&id)?;
        let old = *state;
        let result = change(state);
        let new = *state;
        self.set_indexed(id, &old, false);
        if new.is_open || new.backend.is_some() {
            self.set_indexed(id, &new, true);
        } else {
            self.states.remove(&id);
        }
        Some(result)
    }

    fn set_indexed(&mut self, id: PathId, state: &PathState, is_indexed: bool) {
        let queue = self.small_probes.entry(state.urgency()).or_default();
        set_member(queue, (state.next_probe_at, id), is_indexed);
        if let Some((priority, at)) = state.next_mtu_round() {
            let queue = self.mtu_rounds.entry(priority).or_default();
            set_member(queue, (at, id), is_indexed);
        }
        if state.is_faulty() {
            set_member(&mut self.faulty, id, is_indexed);
        }
        if state.backend.is_some_and(|check| check.has_failed()) {
            set_member(&mut self.failed_backends, id, is_indexed);
        }
    }

    /// Returns the most urgent path in `queues` whose small probe is due. Within a queue, the path
    /// that has waited longest comes first.
    pub fn due_small_probe(
        &self,
        now: Instant,
        queues: impl RangeBounds<Urgency>,
    ) -> Option<(Urgency, PathId)> {
        self.small_probes
            .range(queues)
            .find_map(|(urgency, queue)| {
                let (at, id) = *queue.first()?;
                (at <= now + TICK_TOLERANCE).then_some((*urgency, id))
            })
    }

    /// Returns the path in `queue` that has waited longest for its round of MTU probes, with the
    /// sizes of that round.
    pub fn due_mtu_round(&self, now: Instant, queue: MtuPriority) -> Option<(PathId, Vec<u32>)> {
        let (at, id) = *self.mtu_rounds.get(&queue)?.first()?;
        let state = self.states.get(&id)?;
        (at <= now + TICK_TOLERANCE).then(|| (id, state.mtu_search.sizes()))
    }

    /// Iterates over the paths that are unreachable or have a reduced MTU.
    pub fn faulty(&self) -> impl Iterator<Item = (PathId, &PathState)> {
        let ids = self.faulty.iter();
        ids.filter_map(|id| Some((*id, self.states.get(id)?)))
    }

    pub const fn failed_backends(&self) -> &BTreeSet<PathId> {
        &self.failed_backends
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use overlay_dataplane::testing::index;

    use super::*;
    use crate::probe::{PathKind, SMALL_PROBE_SIZE, mtu::MtuSearch};

    #[test]
    fn indexes_follow_a_path_from_its_creation_to_its_removal() {
        let at = |seconds| Instant::from_start(Duration::from_secs(seconds));
        let id = PathId {
            peer: index(2),
            kind: PathKind::Plain,
        };
        let mut table = PathTable::default();
        table.upsert(at(0), id, |path| {
            path.open(at(0));
            path.mtu_search = MtuSearch::new(at(0), 1450, None);
        });
        assert_eq!(table.due_small_probe(at(0), ..), None);
        assert_eq!(table.due_small_probe(at(3), ..), Some((Urgency::New, id)));

        table.update(id, |path| {
            path.on_reply(at(3), at(3), SMALL_PROBE_SIZE, false)
        });
        assert_eq!(table.due_small_probe(at(3), ..), None);
        let round = table.due_mtu_round(at(3), MtuPriority::New);
        assert_eq!(round, Some((id, vec![1450])));

        for sent in (13..28).step_by(3) {
            table.update(id, |path| {
                path.on_timeout(at(40), at(sent), SMALL_PROBE_SIZE)
            });
        }
        assert_eq!(table.due_mtu_round(at(40), MtuPriority::New), None);
        assert_eq!(table.faulty().count(), 1);

        table.update(id, |path| path.close(at(40)));
        assert_eq!(table.due_small_probe(at(40), ..), None);
        assert!(table.faulty.is_empty() && table.states.is_empty());
    }
}
