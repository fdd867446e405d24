//! Derives the load of each CPU, pair and SA lane from two readings of the kernel's counters.

use std::{collections::BTreeMap, time::Duration};

use overlay_dataplane::cpu_steering::{BUSY_THRESHOLD, MIN_DECRYPT_RATE};
use overlay_ebpf::abi::{LANES, LaneStats, PeerIndex};

/// A lane counts as busy if it carries at least this fraction of the busiest lane's bytes.
const MIN_LANE_SHARE: f64 = 0.1;
/// A CPU can take more traffic if it spends less than this fraction of its time in softirqs.
const SPARE_THRESHOLD: f64 = 0.5;

/// One reading of the kernel's cumulative counters.
#[derive(Debug, Clone, Default)]
pub struct Counters {
    /// The time that each online CPU has spent in softirqs.
    pub softirq_times: BTreeMap<usize, Duration>,
    /// The entries of the map `lane_stats`, each with one value per possible CPU.
    pub lanes: Vec<Vec<LaneStats>>,
}

/// Where the packets of a lane are decrypted. The CPU matters besides the queue, because receive
/// packet steering (RPS) spreads one queue across CPUs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Receiver {
    pub cpu: usize,
    pub queue: u16,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct LaneLoad {
    pub lane: usize,
    /// Bytes per second.
    pub rate: f64,
    pub receiver: Receiver,
}

/// The traffic from one peer.
#[derive(Debug, Clone, Default)]
pub(super) struct PairLoad {
    /// Bytes per second.
    pub rate: f64,
    /// The busy lanes, starting with the busiest.
    pub lanes: Vec<LaneLoad>,
}

impl PairLoad {
    /// Returns the load of one entry of `lane_stats`, and the sender with which the busiest CPU has
    /// labelled it.
    fn between(old: &[LaneStats], new: &[LaneStats], seconds: f64) -> Option<(PeerIndex, Self)> {
        let lane_load = |lane: usize| {
            let bytes = |cpu: &usize| new[*cpu].bytes[lane].saturating_sub(old[*cpu].bytes[lane]);
            let cpus = 0..new.len().min(old.len());
            let cpu = cpus.clone().max_by_key(bytes)?;
            let queue = new[cpu].queues[lane];
            Some(LaneLoad {
                lane,
                rate: cpus.map(|cpu| bytes(&cpu) as f64).sum::<f64>() / seconds,
                receiver: Receiver { cpu, queue },
            })
        };
        let mut lanes = Vec::from_iter((0..LANES).filter_map(lane_load));
        lanes.sort_by(|a, b| b.rate.total_cmp(&a.rate));
        let rate = lanes.iter().map(|it| it.rate).sum();
        let busiest = lanes.first().copied().filter(|it| it.rate > 0.0)?;
        lanes.retain(|it| it.rate >= MIN_LANE_SHARE * busiest.rate);
        let sender = PeerIndex::new(new[busiest.receiver.cpu].sender).ok()?;
        Some((sender, Self { rate, lanes }))
    }

    /// Returns the busy lanes of each receiver, starting with the busiest receiver and lane.
    pub fn groups(&self) -> Vec<Vec<LaneLoad>> {
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for lane in &self.lanes {
            groups.entry(lane.receiver).or_default().push(*lane);
        }
        let mut groups = Vec::from_iter(groups.into_values());
        groups.sort_by(|a, b| self.share_of(b).total_cmp(&self.share_of(a)));
        groups
    }

    /// Returns the fraction of the pair's bytes that `lanes` carry.
    pub fn share_of(&self, lanes: &[LaneLoad]) -> f64 {
        lanes.iter().map(|it| it.rate).sum::<f64>() / self.rate
    }
}

/// A saturated CPU that decrypts several busy lanes of one pair, while another CPU has time to spare.
#[derive(Debug, Clone, Copy)]
pub(super) struct Bottleneck {
    pub cpu: usize,
    /// The fraction of the pair's bytes that those lanes carry.
    pub share: f64,
}

#[derive(Debug)]
pub(super) struct Load {
    pub elapsed: Duration,
    /// The fraction of its time that each CPU has spent in softirqs.
    pub cpus: BTreeMap<usize, f64>,
    pub pairs: BTreeMap<PeerIndex, PairLoad>,
}

impl Load {
    /// `elapsed` must not be zero.
    pub fn between(old: &Counters, new: &Counters, elapsed: Duration) -> Self {
        let busy = |(cpu, time): (&usize, &Duration)| {
            let spent = time.saturating_sub(*old.softirq_times.get(cpu)?);
            Some((*cpu, spent.div_duration_f64(elapsed)))
        };
        let entries = old.lanes.iter().zip(&new.lanes);
        Self {
            elapsed,
            cpus: new.softirq_times.iter().filter_map(busy).collect(),
            pairs: entries
                .filter_map(|(old, new)| PairLoad::between(old, new, elapsed.as_secs_f64()))
                .collect(),
        }
    }

    /// Returns the bytes per second of all pairs.
    pub fn total_rate(&self) -> f64 {
        self.pairs.values().map(|it| it.rate).sum()
    }

    pub fn bottleneck_of(&self, pair: &PairLoad) -> Option<Bottleneck> {
        let has_spare_cpu = self.cpus.values().any(|busy| *busy < SPARE_THRESHOLD);
        if !has_spare_cpu || pair.rate < MIN_DECRYPT_RATE {
            return None;
        }
        pair.groups().iter().find_map(|lanes| {
            let cpu = lanes.get(1)?.receiver.cpu;
            let share = pair.share_of(lanes);
            (*self.cpus.get(&cpu)? >= BUSY_THRESHOLD).then_some(Bottleneck { cpu, share })
        })
    }
}
