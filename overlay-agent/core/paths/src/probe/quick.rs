//! High-frequency probes for live monitoring. A few paths are probed several times per second, so
//! that an outage is visible immediately.
//!
//! The results are only displayed. The [`Prober`](super::Prober) is deliberately slower, because
//! its results affect DNS and services.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use overlay_primitives::time::Instant;

use super::PathId;

/// The time between two calls of [`QuickProber::advance`].
pub const TICK_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum number of requested paths that are probed. Up to this many additional paths continue to
/// be probed because they have stopped replying.
pub const MAX_PATHS: usize = 16;
/// A path counts as unreachable after more than this many ticks without any reply. Late replies
/// count, so a path with high latency stays reachable.
const MAX_UNANSWERED: usize = 4;
/// The number of recent probes over which the loss rate is calculated.
const LOSS_WINDOW: usize = 25;

#[derive(Debug, Default)]
pub struct QuickProber {
    paths: BTreeMap<PathId, PathHistory>,
    sequence: u16,
}

#[derive(Debug, Default)]
struct PathHistory {
    sent: VecDeque<SentProbe>,
    /// The number of probes sent since the last reply was received.
    unanswered: usize,
}

#[derive(Debug, Clone, Copy)]
struct SentProbe {
    sequence: u16,
    at: Instant,
    latency: Option<Duration>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QuickReport {
    pub is_unreachable: bool,
    /// The packet loss in percent. While the path is reachable, the probes sent after the last
    /// successful one are excluded, because their replies may still arrive.
    pub loss: u8,
    /// The median round-trip time of the recent probes.
    pub latency: Option<Duration>,
}

impl QuickProber {
    /// Returns the paths to probe in this tick, each with its sequence number.
    ///
    /// The first [`MAX_PATHS`] of `requested` are probed. A path that is awaiting a reply also
    /// continues to be probed while it is anywhere in `requested`, because a broken path carries no
    /// traffic and so drops down that list.
    pub fn advance(&mut self, now: Instant, requested: &[PathId]) -> Vec<(PathId, u16)> {
        let first = &requested[..requested.len().min(MAX_PATHS)];
        let mut remaining = MAX_PATHS;
        self.paths.retain(|path, history| {
            let waits = history.unanswered > 0;
            let is_kept =
                !first.contains(path) && remaining > 0 && waits && requested.contains(path);
            remaining -= usize::from(is_kept);
            is_kept || first.contains(path)
        });
        for path in first {
            self.paths.entry(*path).or_default();
        }
        self.sequence = self.sequence.wrapping_add(1);
        let sequence = self.sequence;
        for PathHistory { sent, unanswered } in self.paths.values_mut() {
            *unanswered += 1;
            if sent.len() == LOSS_WINDOW {
                sent.pop_front();
            }
            sent.push_back(SentProbe {
                sequence,
                at: now,
                latency: None,
            });
        }
        self.paths.keys().map(|path| (*path, sequence)).collect()
    }

    pub fn handle_reply(&mut self, now: Instant, path: PathId, sequence: u16) {
        if let Some(history) = self.paths.get_mut(&path)
            && let Some(sent) = history
                .sent
                .iter_mut()
                .find(|sent| sent.sequence == sequence)
        {
            history.unanswered = 0;
            sent.latency.get_or_insert(now.since(sent.at));
        }
    }

    /// Returns the results for a path, or `None` if the path is not being probed or has no results
    /// yet.
    pub fn report(&self, path: PathId) -> Option<QuickReport> {
        let PathHistory { sent, unanswered } = self.paths.get(&path)?;
        let waiting = sent.iter().rev().take_while(|sent| sent.latency.is_none());
        let waiting = waiting.count();
        let mut latencies: Vec<_> = sent.iter().filter_map(|sent| sent.latency).collect();
        latencies.sort_unstable();
        let is_unreachable = *unanswered > MAX_UNANSWERED;
        let sample_count = sent.len() - if is_unreachable { 0 } else { waiting };
        Some(QuickReport {
            is_unreachable,
            loss: ((sample_count - latencies.len()) * 100).checked_div(sample_count)? as u8,
            latency: latencies.get(latencies.len() / 2).copied(),
        })
    }
}

#[cfg(test)]
mod tests {
    use overlay_ebpf::abi::PeerIndex;

    use super::*;
    use crate::probe::PathKind;

    fn path(peer: u32) -> PathId {
        PathId {
            peer: PeerIndex::new(peer).unwrap(),
            kind: PathKind::Plain,
        }
    }

    #[test]
    fn path_with_two_second_latency_is_not_unreachable() {
        let (mut probes, mut now) = (QuickProber::default(), Instant::default());
        for _ in 0..40 {
            now = now + TICK_INTERVAL;
            let sequence = probes.advance(now, &[path(1)])[0].1;
            probes.handle_reply(now, path(1), sequence.wrapping_sub(10));
        }
        let report = probes.report(path(1)).unwrap();
        assert_eq!(
            (report.is_unreachable, report.loss, report.latency),
            (false, 0, Some(10 * TICK_INTERVAL))
        );
    }

    #[test]
    fn outage_shows_within_a_second_even_if_other_paths_get_busier() {
        let (mut probes, mut now) = (QuickProber::default(), Instant::default());
        let mut requested: Vec<_> = (1..=100).map(path).collect();
        let mut tick = |probes: &mut QuickProber, requested: &[PathId], is_cut: bool| {
            now = now + TICK_INTERVAL;
            let sent = probes.advance(now, requested);
            for (to, sequence) in &sent {
                if !is_cut || *to != path(1) {
                    probes.handle_reply(now + Duration::from_millis(3), *to, *sequence);
                }
            }
            sent.len()
        };
        assert_eq!(tick(&mut probes, &requested, false), MAX_PATHS);
        assert_eq!(probes.report(path(100)), None);
        tick(&mut probes, &requested, true);
        requested.reverse();
        for _ in 0..MAX_UNANSWERED {
            let report = probes.report(path(1)).unwrap();
            assert_eq!((report.is_unreachable, report.loss), (false, 0));
            assert_eq!(tick(&mut probes, &requested, true), MAX_PATHS + 1);
        }
        assert!(probes.report(path(1)).unwrap().is_unreachable);
        assert!(TICK_INTERVAL * (MAX_UNANSWERED as u32 + 1) <= Duration::from_secs(1));

        tick(&mut probes, &requested, false);
        let healed = QuickReport {
            is_unreachable: false,
            loss: 71,
            latency: Some(Duration::from_millis(3)),
        };
        assert_eq!(probes.report(path(1)), Some(healed));
        assert_eq!(tick(&mut probes, &requested, false), MAX_PATHS);
    }
}
