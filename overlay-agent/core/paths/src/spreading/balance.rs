//! Searches for the UDP source ports with which a pair's busy lanes use all receive queues.
//!
//! The NIC's hash function is unknown, so each round gives the surplus lanes their next port and
//! measures where they arrive.

use std::collections::BTreeMap;

use overlay_ebpf::abi::LanePorts;

use super::load::{LaneLoad, PairLoad, Receiver};

/// With eight lanes and eight queues, a search takes eleven rounds on average.
const MAX_ROUNDS: u32 = 30;
/// A search ends after this many rounds in which no lane has moved. The NIC then ignores the ports,
/// or the peer runs release 0.6.
const MAX_ROUNDS_WITHOUT_EFFECT: u32 = 6;

/// The ports that a pair's lanes use, and the last ones that they have tried. Each search continues
/// after those, so that it does not repeat a search that has failed.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct PortChoice {
    pub current: LanePorts,
    tried: LanePorts,
}

#[derive(Debug, Default)]
pub(super) struct PortSearch {
    rounds: u32,
    rounds_without_effect: u32,
    /// Whether the previous sample had no surplus lane.
    was_balanced: bool,
    receivers: BTreeMap<usize, Receiver>,
    /// The ports with which the busiest receiver had the smallest share, and that share.
    best: Option<(LanePorts, f64)>,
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
        let groups = load.groups();
        let share = groups.first().map_or(0.0, |lanes| load.share_of(lanes));
        let surplus = surplus_lanes(&groups, queues);
        // A sample omits a lane that waits for a retransmission, so a second sample must agree.
        let was_balanced = std::mem::replace(&mut self.was_balanced, surplus.is_empty());
        if surplus.is_empty() {
            return was_balanced.then_some(share);
        }
        let best = self.best.filter(|(_, best)| *best <= share);
        let best = *self.best.insert(best.unwrap_or((ports.current, share)));
        let mut has_moved = false;
        for it in &load.lanes {
            has_moved |= self.receivers.insert(it.lane, it.receiver) != Some(it.receiver);
        }
        self.rounds += 1;
        self.rounds_without_effect = match has_moved {
            true => 0,
            false => self.rounds_without_effect + 1,
        };
        if self.rounds > MAX_ROUNDS || self.rounds_without_effect >= MAX_ROUNDS_WITHOUT_EFFECT {
            ports.current = best.0;
            return Some(best.1);
        }
        for lane in surplus {
            ports.tried.changes[lane] = ports.tried.changes[lane].wrapping_add(1);
            ports.current.changes[lane] = ports.tried.changes[lane];
        }
        None
    }
}

/// Returns the lanes that should move. Each receiver keeps its busiest lanes.
fn surplus_lanes(groups: &[Vec<LaneLoad>], queues: usize) -> Vec<usize> {
    let lanes: usize = groups.iter().map(Vec::len).sum();
    let fair_count = lanes.div_ceil(queues.max(1));
    let surplus = groups
        .iter()
        .flat_map(|group| group.iter().skip(fair_count));
    let mut surplus = Vec::from_iter(surplus.map(|it| it.lane));
    if surplus.is_empty() && groups.len() < queues {
        let shared = groups.iter().find(|group| group.len() > 1);
        surplus.extend(shared.and_then(|group| group.last()).map(|it| it.lane));
    }
    surplus
}
