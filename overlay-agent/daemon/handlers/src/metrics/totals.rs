//! Sums counters into totals that never decrease, even when individual counters are reset or
//! removed.

use std::collections::BTreeMap;

use super::readings::Traffic;

/// Traffic totals per group `G` (such as a network), summed over parts `P` (such as interfaces)
/// that each have their own counters.
///
/// Traffic counted before the first reading is excluded, so all totals restart at 0 when the agent
/// restarts. Prometheus handles that as a counter reset. If a total restarted somewhere below its
/// last value, Prometheus would count that whole value as new traffic.
#[derive(Debug)]
pub struct MonotonicTotals<P, G> {
    /// Each part's counters at the previous reading.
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
    /// Adds each part's increase since the previous call to its group's total. `parts` must list
    /// every existing part, with `None` if its counters could not be read.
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

    /// Removes the totals of the groups for which `keep` returns `false`.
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

    /// Returns the increase since `before`. A counter that has decreased is assumed to have
    /// restarted at 0.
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
    fn traffic_total_starts_at_first_reading_and_survives_counter_resets() {
        let mut totals = MonotonicTotals::default();
        totals.update([("a", "blue", sent(1000))]);
        assert_eq!(totals.get(&"blue").sent_bytes, 0);
        totals.update([("a", "blue", sent(1010)), ("b", "blue", sent(5))]);
        assert_eq!(totals.get(&"blue").sent_bytes, 15);
        totals.update([("b", "blue", sent(6))]);
        assert_eq!(totals.get(&"blue").sent_bytes, 16);
        // After a failed read, the next reading accounts for the traffic in between.
        totals.update([("b", "blue", None)]);
        totals.update([("b", "blue", sent(8))]);
        assert_eq!(totals.get(&"blue").sent_bytes, 18);
        // The interface was recreated, which reset its counter.
        totals.update([("b", "blue", sent(1))]);
        assert_eq!(totals.get(&"blue").sent_bytes, 19);
        totals.retain(|network| *network != "blue");
        assert_eq!(totals.get(&"blue"), Traffic::default());
    }

    proptest! {
        #[test]
        fn traffic_totals_never_decrease(readings in prop::collection::vec(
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
