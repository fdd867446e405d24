//! Searches for the UDP source ports with which a pair's busy lanes use all receive queues.
//!
//! The NIC's hash function is unknown, so the search records where each lane arrives with each port.
//! Lanes that compete for too few queues try their next ports, until the records allow an even
//! [assignment](super::assignment).
//!
//! A busy peer or a full queue delays the effect of a new port, and a sample then shows the receiver of
//! an earlier port. Two different records for one port reveal that. The search then starts again, and
//! skips more samples after each change.

use std::collections::{BTreeMap, BTreeSet};

use overlay_ebpf::abi::LanePorts;

use super::{
    assignment::{Assignment, Choices},
    load::{PairLoad, Receiver},
};

/// With eight lanes and eight queues, a search takes six rounds on average.
const MAX_ROUNDS: u32 = 30;
/// A search ends after this many rounds in which no lane has moved. The NIC then ignores the ports,
/// or the peer runs release 0.6.
const MAX_ROUNDS_WITHOUT_EFFECT: u32 = 6;
/// The number of consecutive samples that must confirm the result. A sample omits a lane that waits for
/// a retransmission, and the peer may apply a port late.
const CONFIRMATIONS: u32 = 3;
/// Maximum number of samples that are skipped after a change of ports.
const MAX_SKIPPED_SAMPLES: u32 = 4;

/// The ports that a pair's lanes use, and the last ones that they have tried. Each search continues
/// after those, so that it does not repeat a search that has failed.
#[derive(Debug, Default)]
pub(super) struct PortChoice {
    pub current: LanePorts,
    tried: LanePorts,
    /// The lanes for which a search has chosen a port.
    assigned: BTreeSet<usize>,
}

impl PortChoice {
    /// Whether a search has ended, and `load` has a lane that was idle during all searches.
    pub fn misses_a_lane_of(&self, load: &PairLoad) -> bool {
        let mut lanes = load.lanes.iter();
        !self.assigned.is_empty() && lanes.any(|it| !self.assigned.contains(&it.lane))
    }
}

#[derive(Debug, Default)]
pub(super) struct PortSearch {
    rounds: u32,
    rounds_without_effect: u32,
    confirmations: u32,
    /// The number of samples to skip after each change of ports, and how many of them remain.
    skipped_per_change: u32,
    left_to_skip: u32,
    /// The records of every lane that has been busy during the search.
    choices: Choices,
    /// The latest receiver and rate of those lanes.
    latest: BTreeMap<usize, (Receiver, f64)>,
}

impl PortSearch {
    /// Evaluates a round that has used `ports`, and sets the ports for the next round. When the search
    /// is over, returns the share of the busiest receiver.
    pub fn advance(
        &mut self,
        load: &PairLoad,
        queues: usize,
        ports: &mut PortChoice,
    ) -> Option<f64> {
        if self.left_to_skip > 0 {
            self.left_to_skip -= 1;
            return None;
        }
        let measured = ports.current;
        if self.skipped_per_change < MAX_SKIPPED_SAMPLES && self.is_contradicted(load, measured) {
            let skipped = self.skipped_per_change + 1;
            *self = Self {
                skipped_per_change: skipped,
                left_to_skip: skipped,
                ..Self::default()
            };
            return None;
        }
        self.record(load, measured);
        let assignment = Assignment::find(&self.choices, queues);
        for (&lane, &(port, _)) in &assignment.chosen {
            ports.current.changes[lane] = port;
        }
        let is_confirmed = assignment.competing.is_empty() && ports.current == measured;
        self.confirmations = if is_confirmed {
            self.confirmations + 1
        } else {
            0
        };
        if self.confirmations == CONFIRMATIONS
            || self.rounds > MAX_ROUNDS
            || self.rounds_without_effect >= MAX_ROUNDS_WITHOUT_EFFECT
        {
            ports.assigned.extend(assignment.chosen.keys());
            return Some(self.busiest_share(&assignment));
        }
        for lane in assignment.competing {
            ports.tried.changes[lane] = ports.tried.changes[lane].wrapping_add(1);
            ports.current.changes[lane] = ports.tried.changes[lane];
        }
        if ports.current != measured {
            self.left_to_skip = self.skipped_per_change;
        }
        None
    }

    /// Whether a lane arrives at another receiver than the one that is recorded for its port.
    fn is_contradicted(&self, load: &PairLoad, ports: LanePorts) -> bool {
        load.lanes.iter().any(|it| {
            let mut known = self.choices.get(&it.lane).into_iter().flatten();
            known.any(|&(port, receiver)| port == ports.changes[it.lane] && receiver != it.receiver)
        })
    }

    fn record(&mut self, load: &PairLoad, ports: LanePorts) {
        let mut has_moved = false;
        for it in &load.lanes {
            let before = self.latest.insert(it.lane, (it.receiver, it.rate));
            has_moved |= before.is_none_or(|(receiver, _)| receiver != it.receiver);
            let (port, choices) = (
                ports.changes[it.lane],
                self.choices.entry(it.lane).or_default(),
            );
            match choices.iter_mut().find(|known| known.0 == port) {
                Some(known) => known.1 = it.receiver,
                None => choices.push((port, it.receiver)),
            }
        }
        self.rounds += 1;
        self.rounds_without_effect = match has_moved {
            true => 0,
            false => self.rounds_without_effect + 1,
        };
    }

    fn busiest_share(&self, assignment: &Assignment) -> f64 {
        let mut rates = BTreeMap::<Receiver, f64>::new();
        for (lane, (_, receiver)) in &assignment.chosen {
            *rates.entry(*receiver).or_default() += self.latest[lane].1;
        }
        let total: f64 = rates.values().sum();
        rates.values().map(|rate| rate / total).fold(0.0, f64::max)
    }
}
