//! Probes for somebody who watches: a few paths are asked several times a second, so that a cut shows at once.
//!
//! Nothing acts upon what they find. The [`Prober`](super::Prober) is slower, because its verdicts change names and services.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use super::PathId;
use crate::time::Instant;

/// The time between two calls of [`QuickProber::advance`].
pub const TICK_INTERVAL: Duration = Duration::from_millis(200);
/// Paths that are probed, and as many more that have become silent meanwhile.
pub const MAX_PATHS: usize = 16;
/// A path is silent when no answer has come for so many ticks. One that is only slow has late answers.
const MAX_UNANSWERED: usize = 4;
/// Probes that the loss is of.
const LOSS_WINDOW: usize = 25;

#[derive(Debug, Default)]
pub struct QuickProber {
    paths: BTreeMap<PathId, PathHistory>,
    sequence: u16,
}

#[derive(Debug, Default)]
struct PathHistory {
    sent: VecDeque<SentProbe>,
    /// Probes that were sent since an answer last came.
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
    /// Of the probes before the last one that was answered, in percent.
    pub loss: u8,
    /// The median.
    pub latency: Option<Duration>,
}

impl QuickProber {
    /// The sequence number to send over each path: the first of `wanted`, and those that wait for an answer and are still
    /// among them, because a path that is cut carries no traffic.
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

    /// `None` if the path is not probed, or only since a moment.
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
