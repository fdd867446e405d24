//! Probes for somebody who watches: a few paths are asked several times a second, so that a cut shows at once.
//!
//! Nothing acts upon what they find. The [`Prober`](super::Prober) is slower, because its verdicts change names and services.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use super::PathId;
use crate::time::Instant;

/// The time between two calls of [`QuickProbes::advance`].
pub const TICK: Duration = Duration::from_millis(200);
/// Paths that are probed, and as many more that have become silent meanwhile.
pub const PATHS: usize = 16;
/// A path is silent when no answer has come for so many ticks. One that is only slow has late answers.
const MISSES: usize = 4;
/// Probes that the loss is of.
const HISTORY: usize = 25;

#[derive(Debug, Default)]
pub struct QuickProbes {
    paths: BTreeMap<PathId, Probed>,
    sequence: u16,
}

#[derive(Debug, Default)]
struct Probed {
    sent: VecDeque<Sent>,
    /// Probes that were sent since an answer last came.
    unanswered: usize,
}

#[derive(Debug, Clone, Copy)]
struct Sent {
    sequence: u16,
    at: Instant,
    latency: Option<Duration>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QuickReport {
    pub is_silent: bool,
    /// Of the probes before the last one that was answered, in percent.
    pub loss: u8,
    /// The median.
    pub latency: Option<Duration>,
}

impl QuickProbes {
    /// The sequence number to send over each path: the first of `wanted`, and those that wait for an answer and are still
    /// among them, because a path that is cut carries no traffic.
    pub fn advance(&mut self, now: Instant, wanted: &[PathId]) -> Vec<(PathId, u16)> {
        let first = &wanted[..wanted.len().min(PATHS)];
        let mut room = PATHS;
        self.paths.retain(|path, probed| {
            let waits = probed.unanswered > 0;
            let is_kept = !first.contains(path) && room > 0 && waits && wanted.contains(path);
            room -= usize::from(is_kept);
            is_kept || first.contains(path)
        });
        for path in first {
            self.paths.entry(*path).or_default();
        }
        self.sequence = self.sequence.wrapping_add(1);
        let sequence = self.sequence;
        for Probed { sent, unanswered } in self.paths.values_mut() {
            *unanswered += 1;
            if sent.len() == HISTORY {
                sent.pop_front();
            }
            sent.push_back(Sent {
                sequence,
                at: now,
                latency: None,
            });
        }
        self.paths.keys().map(|path| (*path, sequence)).collect()
    }

    pub fn answered(&mut self, now: Instant, path: PathId, sequence: u16) {
        if let Some(probed) = self.paths.get_mut(&path)
            && let Some(sent) = probed
                .sent
                .iter_mut()
                .find(|sent| sent.sequence == sequence)
        {
            probed.unanswered = 0;
            sent.latency.get_or_insert(now.since(sent.at));
        }
    }

    /// `None` if the path is not probed, or only since a moment.
    pub fn report(&self, path: PathId) -> Option<QuickReport> {
        let Probed { sent, unanswered } = self.paths.get(&path)?;
        let waiting = sent.iter().rev().take_while(|sent| sent.latency.is_none());
        let waiting = waiting.count();
        let mut latencies: Vec<_> = sent.iter().filter_map(|sent| sent.latency).collect();
        latencies.sort_unstable();
        let is_silent = *unanswered > MISSES;
        let settled = sent.len() - if is_silent { 0 } else { waiting };
        Some(QuickReport {
            is_silent,
            loss: ((settled - latencies.len()) * 100).checked_div(settled)? as u8,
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
    fn a_path_whose_answers_take_two_seconds_is_slow_and_not_silent() {
        let (mut probes, mut now) = (QuickProbes::default(), Instant::default());
        for _ in 0..40 {
            now = now + TICK;
            let sequence = probes.advance(now, &[path(1)])[0].1;
            probes.answered(now, path(1), sequence.wrapping_sub(10));
        }
        let report = probes.report(path(1)).unwrap();
        assert_eq!(
            (report.is_silent, report.loss, report.latency),
            (false, 0, Some(10 * TICK))
        );
    }

    #[test]
    fn a_cut_shows_within_a_second_also_when_other_paths_become_busier() {
        let (mut probes, mut now) = (QuickProbes::default(), Instant::default());
        let mut wanted: Vec<_> = (1..=100).map(path).collect();
        let mut tick = |probes: &mut QuickProbes, wanted: &[PathId], is_cut: bool| {
            now = now + TICK;
            let sent = probes.advance(now, wanted);
            for (to, sequence) in &sent {
                if !is_cut || *to != path(1) {
                    probes.answered(now + Duration::from_millis(3), *to, *sequence);
                }
            }
            sent.len()
        };
        assert_eq!(tick(&mut probes, &wanted, false), PATHS);
        assert_eq!(probes.report(path(100)), None);
        tick(&mut probes, &wanted, true);
        wanted.reverse();
        for _ in 0..MISSES {
            let report = probes.report(path(1)).unwrap();
            assert_eq!((report.is_silent, report.loss), (false, 0));
            assert_eq!(tick(&mut probes, &wanted, true), PATHS + 1);
        }
        assert!(probes.report(path(1)).unwrap().is_silent);
        assert!(TICK * (MISSES as u32 + 1) <= Duration::from_secs(1));

        tick(&mut probes, &wanted, false);
        let healed = QuickReport {
            is_silent: false,
            loss: 71,
            latency: Some(Duration::from_millis(3)),
        };
        assert_eq!(probes.report(path(1)), Some(healed));
        assert_eq!(tick(&mut probes, &wanted, false), PATHS);
    }
}
