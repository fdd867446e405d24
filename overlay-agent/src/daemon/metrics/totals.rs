//! Totals that never go down, although what is counted comes and goes.

use std::collections::BTreeMap;

use super::readings::Traffic;

/// Totals of groups `G`, each of parts `P` with counters of their own.
///
/// What a part counted before the first reading is left out: after a restart of the agent all totals begin at 0, which
/// Prometheus understands, and not somewhere below the last value, which it would take for as much new traffic.
#[derive(Debug)]
pub struct MonotonicTotals<P, G> {
    /// What each part had counted at the last reading.
    parts: BTreeMap<P, Traffic>,
    groups: BTreeMap<G, Traffic>,
    has_baseline: bool,
}

impl<P, G> Default for MonotonicTotals<P, G> {
    fn default() -> Self {
        Self {
            parts: BTreeMap::new(),
            groups: BTreeMap::new(),
            has_baseline: false,
        }
    }
}

impl<P: Ord, G: Ord> MonotonicTotals<P, G> {
    /// Takes what all parts that there are have counted by now; `None` for one that could not be read.
    pub fn update(&mut self, parts: impl IntoIterator<Item = (P, G, Option<Traffic>)>) {
        let mut read = BTreeMap::new();
        for (part, group, now) in parts {
            let total = self.groups.entry(group).or_default();
            let before = self.parts.get(&part).copied();
            let Some(now) = now else {
                read.extend(before.map(|before| (part, before)));
                continue;
            };
            let before = match before {
                None if self.has_baseline => Traffic::default(),
                None => now,
                Some(before) => before,
            };
            *total = total.saturating_add(now.since(before));
            read.insert(part, now);
        }
        self.parts = read;
        self.has_baseline = true;
    }

    pub fn get(&self, group: &G) -> Traffic {
        self.groups.get(group).copied().unwrap_or_default()
    }

    /// Forgets the other groups.
    pub fn retain(&mut self, keep: impl Fn(&G) -> bool) {
        self.groups.retain(|group, _| keep(group));
    }
}

impl Traffic {
    fn zip_with(self, other: Self, each: impl Fn(u64, u64) -> u64) -> Self {
        Self {
            sent_packets: each(self.sent_packets, other.sent_packets),
            sent_bytes: each(self.sent_bytes, other.sent_bytes),
            received_packets: each(self.received_packets, other.received_packets),
            received_bytes: each(self.received_bytes, other.received_bytes),
        }
    }

    pub fn saturating_add(self, other: Self) -> Self {
        self.zip_with(other, u64::saturating_add)
    }

    /// A counter that is lower than before has begun anew.
    fn since(self, before: Self) -> Self {
        self.zip_with(before, |now, before| now.checked_sub(before).unwrap_or(now))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn sent(bytes: u64) -> Option<Traffic> {
        Some(Traffic {
            sent_bytes: bytes,
            ..Traffic::default()
        })
    }

    #[test]
    fn total_starts_at_first_reading_and_survives_counter_resets() {
        let mut totals = MonotonicTotals::default();
        totals.update([("a", "blue", sent(1000))]);
        assert_eq!(totals.get(&"blue").sent_bytes, 0);
        totals.update([("a", "blue", sent(1010)), ("b", "blue", sent(5))]);
        assert_eq!(totals.get(&"blue").sent_bytes, 15);
        totals.update([("b", "blue", sent(6))]);
        assert_eq!(totals.get(&"blue").sent_bytes, 16);
        // It could not be read, and then has what it carried meanwhile.
        totals.update([("b", "blue", None)]);
        totals.update([("b", "blue", sent(8))]);
        assert_eq!(totals.get(&"blue").sent_bytes, 18);
        // The device was made anew.
        totals.update([("b", "blue", sent(1))]);
        assert_eq!(totals.get(&"blue").sent_bytes, 19);
        totals.retain(|network| *network != "blue");
        assert_eq!(totals.get(&"blue"), Traffic::default());
    }

    proptest! {
        #[test]
        fn totals_never_decrease(readings in prop::collection::vec(
            prop::collection::btree_map(0..6_u8, prop::option::of(0..1000_u64), 0..6),
            0..20,
        )) {
            let mut totals = MonotonicTotals::default();
            let mut before = [0; 2];
            for reading in readings {
                let parts = reading.into_iter();
                totals.update(parts.map(|(part, bytes)| (part, part % 2, bytes.and_then(sent))));
                for (group, before) in (0..).zip(&mut before) {
                    let now = totals.get(&group).sent_bytes;
                    prop_assert!(now >= *before);
                    *before = now;
                }
            }
        }
    }
}
