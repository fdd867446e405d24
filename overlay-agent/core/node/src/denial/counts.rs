//! Turns readings of the BPF map `policy_denials` into increments, and keeps the map from filling.

use std::{collections::BTreeMap, time::Duration};

use overlay_ebpf::abi::{PolicyDenialKey, ReportTable};

/// An entry is removed once its count has not changed for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Above this number of entries, every entry is removed after it has been read.
const HIGH_WATER_MARK: usize = PolicyDenialKey::CAPACITY / 2;

/// The entries of the map at the previous reading.
#[derive(Debug, Default)]
pub struct DenialCounts {
    entries: BTreeMap<PolicyDenialKey, KnownCount>,
}

#[derive(Debug, Clone, Copy)]
struct KnownCount {
    count: u64,
    changed: Duration,
}

/// The denials between two readings.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Increments {
    pub counts: Vec<(PolicyDenialKey, u64)>,
    /// Whether the map was so full that the BPF programs may not have recorded some denials.
    pub was_full: bool,
}

impl DenialCounts {
    /// Starts from the entries that the map has when the agent starts. The previous agent process
    /// may have reported their counts already. `now` is a monotonic time.
    pub fn with_baseline(reading: BTreeMap<PolicyDenialKey, u64>, now: Duration) -> Self {
        let known = |(key, count)| {
            (
                key,
                KnownCount {
                    count,
                    changed: now,
                },
            )
        };
        Self {
            entries: reading.into_iter().map(known).collect(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Iterates over the recent denials, which are still in the map.
    pub fn keys(&self) -> impl Iterator<Item = &PolicyDenialKey> {
        self.entries.keys()
    }

    /// Compares `reading` with the previous one. `take` must remove an entry from the map and return
    /// its final count, or return `None` if it cannot.
    pub fn update(
        &mut self,
        reading: BTreeMap<PolicyDenialKey, u64>,
        now: Duration,
        mut take: impl FnMut(&PolicyDenialKey) -> Option<u64>,
    ) -> Increments {
        let mut increments = Increments {
            counts: Vec::new(),
            was_full: ReportTable::Denials.is_short(reading.len()),
        };
        let is_filling = reading.len() > HIGH_WATER_MARK;
        let previous = std::mem::take(&mut self.entries);
        for (key, count) in reading {
            // A count decreases if the data plane has been loaded again.
            let known = previous.get(&key).filter(|it| it.count <= count);
            let unchanged = known.filter(|it| it.count == count);
            let changed = unchanged.map_or(now, |it| it.changed);
            let is_expired = is_filling || now.saturating_sub(changed) >= IDLE_TIMEOUT;
            let taken = if is_expired { take(&key) } else { None };
            if taken.is_none() {
                self.entries.insert(key, KnownCount { count, changed });
            }
            let before = known.map_or(0, |it| it.count);
            let increment = taken.unwrap_or(count).saturating_sub(before);
            if increment > 0 {
                increments.counts.push((key, increment));
            }
        }
        increments
    }
}

#[cfg(test)]
mod tests {
    use super::{super::testing::map_key, *};

    type Map = BTreeMap<PolicyDenialKey, u64>;

    fn poll(counts: &mut DenialCounts, map: &mut Map, seconds: u64) -> Increments {
        let now = Duration::from_secs(seconds);
        counts.update(map.clone(), now, |key| map.remove(key))
    }

    #[test]
    fn denials_from_before_the_agent_started_are_not_counted_again() {
        let mut map = Map::from([(map_key(1), 100), (map_key(2), 7)]);
        let mut counts = DenialCounts::with_baseline(map.clone(), Duration::ZERO);
        map.extend([(map_key(1), 103), (map_key(3), 1)]);
        let expected = [(map_key(1), 3), (map_key(3), 1)];
        assert_eq!(poll(&mut counts, &mut map, 1).counts, expected);
        assert_eq!(poll(&mut counts, &mut map, 2), Increments::default());
        // The data plane was loaded again.
        map = Map::from([(map_key(1), 2)]);
        assert_eq!(poll(&mut counts, &mut map, 3).counts, [(map_key(1), 2)]);
    }

    #[test]
    fn idle_entry_is_removed_without_losing_a_concurrent_denial() {
        let mut map = Map::from([(map_key(1), 5), (map_key(2), 5)]);
        let mut counts = DenialCounts::with_baseline(map.clone(), Duration::ZERO);
        map.insert(map_key(2), 6);
        poll(&mut counts, &mut map, 29);
        let take_after_denial = |key: &PolicyDenialKey| map.remove(key).map(|count| count + 1);
        let reading = Map::from([(map_key(1), 5), (map_key(2), 6)]);
        let increments = counts.update(reading, IDLE_TIMEOUT, take_after_denial);
        assert_eq!(increments.counts, [(map_key(1), 1)]);
        assert!(map.keys().eq([&map_key(2)]));
        map.insert(map_key(1), 9);
        assert_eq!(poll(&mut counts, &mut map, 31).counts, [(map_key(1), 9)]);
        poll(&mut counts, &mut map, 61);
        assert!(map.is_empty() && counts.is_empty());
    }

    #[test]
    fn entry_that_cannot_be_removed_is_counted_once() {
        let reading = Map::from([(map_key(1), 5)]);
        let mut counts = DenialCounts::with_baseline(reading.clone(), Duration::ZERO);
        for _ in 0..2 {
            let increments = counts.update(reading.clone(), IDLE_TIMEOUT, |_| None);
            assert_eq!(increments, Increments::default());
        }
    }

    #[test]
    fn full_map_is_reported_and_emptied() {
        let ports = 0..PolicyDenialKey::CAPACITY as u16;
        let mut map: Map = ports.map(|port| (map_key(port), 1)).collect();
        let mut counts = DenialCounts::default();
        let increments = poll(&mut counts, &mut map, 1);
        assert_eq!(increments.counts.len(), PolicyDenialKey::CAPACITY);
        assert!(increments.was_full && map.is_empty() && counts.is_empty());
    }
}
