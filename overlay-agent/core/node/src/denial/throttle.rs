//! Limits the rate of denial events. The first denial of a pair and port is reported immediately,
//! and its repetitions are summed.

use std::{collections::BTreeMap, time::Duration};

use overlay_ebpf::abi::Quota;

use super::{
    Denial,
    batch::{DenialKey, DeniedPair, take_turns},
};

/// Minimum time between two events for the same pair and port.
const REPEAT_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum number of events for one reading of the map.
const MAX_EVENTS: usize = 10;
/// Maximum number of denials that are waiting for an event or were reported recently.
const MAX_ENTRIES: usize = 512;

#[derive(Debug, Default)]
pub struct DenialThrottle {
    entries: BTreeMap<DenialKey, Entry>,
    omitted: OmittedDenials,
    /// The earliest time of the next report of `omitted`.
    omitted_due: Duration,
}

#[derive(Debug)]
struct Entry {
    denial: Denial,
    unreported: u64,
    /// The earliest time of the next event.
    due: Duration,
}

/// The denials for which no event is emitted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct OmittedDenials {
    pub count: u64,
    /// Whether the BPF map was full. An unknown number of denials is then missing from `count`.
    pub was_map_full: bool,
}

impl DenialThrottle {
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.omitted == OmittedDenials::default()
    }

    /// Records `count` occurrences of a denial. `now` is a monotonic time.
    pub fn add(&mut self, key: DenialKey, denial: Denial, count: u64, now: Duration) {
        if let Some(entry) = self.entries.get_mut(&key) {
            entry.denial = denial;
            entry.unreported += count;
        } else if self.has_room_for(&key.0) {
            let entry = Entry {
                denial,
                unreported: count,
                due: now,
            };
            self.entries.insert(key, entry);
        } else {
            self.omit(count);
        }
    }

    /// Whether both ends of `pair` are within their quota of the entries.
    fn has_room_for(&self, pair: &DeniedPair) -> bool {
        let (ends, mut counts) = (pair.ends(), [0_u64; 2]);
        for (other, _) in self.entries.keys() {
            for (end, count) in ends.iter().zip(&mut counts) {
                *count += u64::from(other.ends().contains(end));
            }
        }
        let held = counts[0].max(counts[1]);
        Quota::admits(held, self.entries.len() as u64, MAX_ENTRIES as u64)
    }

    pub const fn omit(&mut self, count: u64) {
        self.omitted.count += count;
    }

    pub const fn note_full_map(&mut self) {
        self.omitted.was_map_full = true;
    }

    /// Returns the denials to report now, each with its count since its previous event.
    pub fn take_due(&mut self, now: Duration) -> Vec<(Denial, u64)> {
        (self.entries).retain(|_, it| it.unreported > 0 || it.due > now);
        let due = self.entries.iter_mut().filter(|(_, it)| it.due <= now);
        let mut due: Vec<(&DenialKey, &mut Entry)> = due.collect();
        due.sort_by_key(|(_, it)| it.due);
        let due = take_turns(due, |(key, _)| key.0);
        let report = |(_, entry): (&DenialKey, &mut Entry)| {
            entry.due = now + REPEAT_INTERVAL;
            (entry.denial.clone(), std::mem::take(&mut entry.unreported))
        };
        due.into_iter().take(MAX_EVENTS).map(report).collect()
    }

    /// Returns the denials that were omitted since the previous result, if a report is due.
    pub fn take_omitted(&mut self, now: Duration) -> Option<OmittedDenials> {
        if self.omitted == OmittedDenials::default() || now < self.omitted_due {
            return None;
        }
        self.omitted_due = now + REPEAT_INTERVAL;
        Some(std::mem::take(&mut self.omitted))
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::{
            batch::decode_key,
            testing::{denial, map_key},
        },
        *,
    };

    fn key(port: u16) -> DenialKey {
        decode_key(&map_key(port)).unwrap()
    }

    #[test]
    fn first_denial_is_reported_immediately_and_repetitions_are_summed() {
        let (mut throttle, denial) = (DenialThrottle::default(), denial());
        let mut events = Vec::new();
        for second in 0..=90 {
            let now = Duration::from_secs(second);
            if second < 40 {
                throttle.add(key(1), denial.clone(), 2, now);
            }
            events.extend(throttle.take_due(now).iter().map(|it| (second, it.1)));
        }
        assert_eq!(events, [(0, 2), (30, 60), (60, 18)]);
        assert!(throttle.is_empty());
    }

    #[test]
    fn flood_of_denials_has_a_bounded_event_rate_and_loses_no_count() {
        let (mut throttle, denial) = (DenialThrottle::default(), denial());
        let (mut reported, mut omissions) = (0, Vec::new());
        for second in 0..200_u16 {
            let now = Duration::from_secs(second.into());
            for port in (0..100).filter(|_| second < 20) {
                throttle.add(key(100 * second + port), denial.clone(), 1, now);
            }
            let due = throttle.take_due(now);
            assert!(due.len() <= MAX_EVENTS && throttle.entries.len() <= MAX_ENTRIES);
            reported += due.iter().map(|it| it.1).sum::<u64>();
            omissions.extend(throttle.take_omitted(now).map(|it| it.count));
        }
        assert_eq!(omissions.len(), 2);
        assert_eq!(reported + omissions.iter().sum::<u64>(), 2000);
        assert!(throttle.is_empty());
    }

    #[test]
    fn flood_of_denials_does_not_delay_the_event_of_a_neighbour() {
        let (mut throttle, denial) = (DenialThrottle::default(), denial());
        for port in 0..1000 {
            throttle.add(key(port), denial.clone(), 1, Duration::ZERO);
        }
        let (mut neighbour, now) = (key(1), Duration::from_secs(1));
        neighbour.0.local = [10, 0, 1, 9].into();
        neighbour.0.remote = [10, 0, 2, 9].into();
        throttle.add(neighbour, denial, 7, now);
        assert!(throttle.take_due(now).iter().any(|it| it.1 == 7));
    }

    #[test]
    fn full_map_is_reported_even_without_omitted_denials() {
        let mut throttle = DenialThrottle::default();
        assert_eq!(throttle.take_omitted(Duration::ZERO), None);
        throttle.note_full_map();
        let omitted = throttle.take_omitted(Duration::ZERO).unwrap();
        assert!(omitted.was_map_full && omitted.count == 0);
    }
}
