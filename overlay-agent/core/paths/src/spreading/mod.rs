//! Lets more CPUs decrypt the traffic of a busy pair, without any setting.
//!
//! The kernel decrypts a packet on the CPU that receives it. The receiving node therefore measures
//! each peer's SA lanes, and takes up to three steps:
//!
//! 1. A busy pair gets all 16 lanes. That is enough if the NIC hashes the SPI, or if
//!    [XDP steers](overlay_dataplane::cpu_steering) the lanes.
//! 2. If one CPU still limits several busy lanes, the pair tries ESP in UDP with one source port per
//!    lane. It keeps UDP only if the rate rises, because UDP costs more CPU time per byte.
//! 3. Lanes that share a receive queue change their ports while another queue is idle.
//!
//! Packets of one lane may be reordered at the moment of each change.

mod assignment;
mod balance;
mod event;
mod load;
mod pair;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use overlay_dataplane::cpu_steering::MIN_DECRYPT_RATE;
use overlay_ebpf::abi::PeerIndex;
use overlay_primitives::time::Instant;

pub use self::{event::SpreadingEvent, load::Counters};
use self::{
    load::{Load, PairLoad},
    pair::{BusyPair, PairSample},
};
use crate::traversal::{PeerRoute, SpreadRequest};

/// The time between two readings of the total while the node decrypts almost nothing.
pub const IDLE_INTERVAL: Duration = Duration::from_secs(5);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// The length of a round in the search for ports. The peer applies new ports well within this time.
const SEARCH_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of peers that get all lanes, which bounds the additional SAs.
const MAX_BUSY_PAIRS: usize = 32;

/// The properties of the receiving host.
#[derive(Debug, Clone, Copy)]
pub struct ReceivingHost {
    /// The number of the NIC's receive queues, if its driver reports it.
    pub queues: Option<usize>,
    /// Whether the `transport` setting allows UDP, and XDP cannot steer the lanes instead.
    pub may_try_udp: bool,
}

/// The result of one sample.
#[derive(Debug, Default)]
pub struct Decisions {
    /// The request of each busy pair, and `None` for each pair that has just become quiet.
    pub requests: BTreeMap<PeerIndex, Option<SpreadRequest>>,
    pub events: Vec<(PeerIndex, SpreadingEvent)>,
}

/// The state machine for all peers of one node.
#[derive(Debug, Default)]
pub struct Spreading {
    previous: Option<(Instant, Counters)>,
    pairs: BTreeMap<PeerIndex, BusyPair>,
}

impl Spreading {
    /// Whether the lanes are worth sampling, given that the node has decrypted `bytes` in `elapsed`.
    pub fn is_worth_sampling(bytes: u64, elapsed: Duration) -> bool {
        bytes as f64 >= MIN_DECRYPT_RATE * elapsed.as_secs_f64()
    }

    pub fn has_busy_pairs(&self) -> bool {
        !self.pairs.is_empty()
    }

    /// Returns the time until the next call of [`Self::update`].
    pub fn interval(&self) -> Duration {
        let is_changing = |it: &BusyPair| it.is_searching() || it.is_in_trial();
        match self.pairs.values().any(is_changing) {
            true => SEARCH_INTERVAL,
            false => SAMPLE_INTERVAL,
        }
    }

    /// Evaluates the traffic since the previous call. `route_of` returns `None` for a node that is
    /// no longer a member.
    pub fn update(
        &mut self,
        now: Instant,
        counters: Counters,
        host: ReceivingHost,
        route_of: impl Fn(PeerIndex) -> Option<PeerRoute>,
    ) -> Decisions {
        let previous = self.previous.take().filter(|(at, _)| *at < now);
        let load = previous.map(|(at, old)| Load::between(&old, &counters, now.since(at)));
        self.previous = Some((now, counters));
        let mut decisions = Decisions::default();
        let Some(load) = load else {
            return decisions;
        };
        let (silent, cpus) = (PairLoad::default(), load.cpus.len());
        for peer in BTreeSet::from_iter(self.pairs.keys().chain(load.pairs.keys()).copied()) {
            let Some(route) = route_of(peer) else {
                self.pairs.remove(&peer);
                continue;
            };
            let sample = PairSample {
                now,
                node: &load,
                pair: load.pairs.get(&peer).unwrap_or(&silent),
                route,
                queues: host.queues.unwrap_or(cpus).min(cpus),
                // The result of a trial must have only one cause.
                may_start_trial: host.may_try_udp
                    && !self.pairs.values().any(BusyPair::is_in_trial),
            };
            self.update_pair(peer, &sample, &mut decisions);
        }
        decisions
    }

    fn update_pair(&mut self, peer: PeerIndex, sample: &PairSample<'_>, decisions: &mut Decisions) {
        let Decisions { requests, events } = decisions;
        if sample.is_busy() && !self.pairs.contains_key(&peer) && self.pairs.len() < MAX_BUSY_PAIRS
        {
            self.pairs.insert(peer, BusyPair::new(sample.now));
            events.push((peer, SpreadingEvent::AllLanes));
        }
        let Some(pair) = self.pairs.get_mut(&peer) else {
            return;
        };
        events.extend(
            pair.update(sample)
                .into_iter()
                .flatten()
                .map(|it| (peer, it)),
        );
        if pair.is_quiet(sample.now) {
            self.pairs.remove(&peer);
            requests.insert(peer, None);
            events.push((peer, SpreadingEvent::UsualLanes));
        } else {
            requests.insert(peer, Some(pair.request()));
        }
    }
}
