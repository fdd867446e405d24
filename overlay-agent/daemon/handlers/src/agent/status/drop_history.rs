//! Computes the number of packets dropped in the last hour.
//!
//! The drop counters accumulate for as long as the host runs, so their totals do not show whether
//! the host is currently healthy.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use overlay_api::status::Drop;
use overlay_ebpf::abi::DropReason;
use tokio::time::Instant;

/// A drop counts as recent if it occurred within this period.
pub(crate) const RECENT_WINDOW: Duration = Duration::from_secs(3600);
/// Minimum interval between two stored samples of the drop counters.
pub const DROP_SAMPLE_INTERVAL: Duration = Duration::from_secs(300);

/// Numbers of dropped packets, keyed by drop reason and direction.
type Counts = BTreeMap<(String, String), u64>;

#[derive(Debug, Default)]
pub struct DropHistory {
    samples: VecDeque<(Instant, Counts)>,
}

impl DropHistory {
    /// Stores a sample of `drops` if one is due, and sets each entry's `lately` field to its count
    /// for the last hour. Drops from before the first sample never count as recent.
    pub fn record(&mut self, drops: &mut [Drop], now: Instant) {
        let last = self.samples.back();
        if last.is_none_or(|(at, _)| now - *at >= DROP_SAMPLE_INTERVAL) {
            let counts = drops.iter().map(|drop| (key(drop), drop.packets));
            self.samples.push_back((now, counts.collect()));
        }
        while self.samples.len() > 1 && now - self.samples[1].0 >= RECENT_WINDOW {
            self.samples.pop_front();
        }
        self.fill_recent_counts(drops);
    }

    /// Sets each entry's `lately` field without storing a sample. Use this when `drops` may be
    /// incomplete.
    pub fn fill_recent_counts(&self, drops: &mut [Drop]) {
        let before = self.samples.front().map(|(_, counts)| counts);
        for drop in drops {
            let before = before.map_or(Some(&drop.packets), |counts| counts.get(&key(drop)));
            // A counter restarts at zero when the BPF programs are reloaded.
            let before = before.filter(|before| **before <= drop.packets);
            drop.lately = Some(drop.packets - before.unwrap_or(&0));
        }
    }
}

/// Returns the number of packets that were dropped for `reason` in the last hour.
pub(crate) fn recent_packets(drops: &[Drop], reason: DropReason) -> u64 {
    let matching = drops.iter().filter(|drop| drop.reason == reason.name());
    matching.filter_map(|drop| drop.lately).sum()
}

fn key(drop: &Drop) -> (String, String) {
    (drop.reason.clone(), drop.direction.clone())
}

#[cfg(test)]
mod tests {
    use overlay_api::status::Layer;

    use super::*;

    #[test]
    fn recent_drop_count_covers_only_the_last_hour() {
        let mut history = DropHistory::default();
        let start = Instant::now();
        let mut recent = |minutes: u64, packets| {
            let mut drops = [Drop {
                layer: Layer::Program,
                reason: "NoRoute".into(),
                direction: "FromEndpoint".into(),
                packets,
                lately: None,
                bytes: None,
                text: String::new(),
            }];
            let now = start + Duration::from_secs(60 * minutes);
            history.record(&mut drops, now);
            drops[0].lately.unwrap()
        };
        assert_eq!(
            recent(0, 1000),
            0,
            "drops before the first sample are not recent"
        );
        assert_eq!(recent(1, 1002), 2);
        assert_eq!(recent(30, 1005), 5);
        assert_eq!(recent(59, 1005), 5);
        assert_eq!(recent(91, 1005), 0);
        assert_eq!(recent(92, 3), 3, "the BPF programs were reloaded");
    }
}
