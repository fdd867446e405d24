//! Stores the increments of one host's counters for an hour, in bounded memory.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, VecDeque},
    mem,
    sync::Arc,
    time::Duration,
};

use overlay_api::history::{
    ContainerHistory, FailureKey, FailureKind, HISTORY_SECONDS, HistoryPoint,
};
use overlay_dataplane::dropped::is_routine;
use overlay_ebpf::abi::DropReason;
use overlay_node::denial::denying_direction;

use super::{HistoryReport, HistoryRequest, Period, ReportedFailure};

/// Maximum number of containers in one sample. The host's totals include all containers.
pub const MAX_CONTAINERS: usize = 32;
/// Maximum number of failures of each kind in one sample.
pub const MAX_FAILURES: usize = 8;
/// Maximum number of different denials, and of different drops, that wait for the next sample.
const MAX_PENDING: usize = 256;

const FAILED_TEXT: &str = "TCP connections were refused or got no response";

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct EndpointName {
    pub network: String,
    pub name: String,
}

/// The cumulative counters of a host.
#[derive(Debug, Clone, Default)]
pub struct Reading {
    pub endpoints: Vec<EndpointReading>,
    /// `None` if the counters could not be read.
    pub drops: Option<BTreeMap<DropReason, u64>>,
}

#[derive(Debug, Clone)]
pub struct EndpointReading {
    pub name: EndpointName,
    /// The index of the host-side device. A new device starts counting at zero.
    pub device: u32,
    pub sent_bytes: u64,
    pub received_bytes: u64,
    /// The inode of the network namespace and its count of failed TCP connection attempts. The
    /// endpoints of one container share both.
    pub failed: Option<(u64, u64)>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Counts {
    sent: u64,
    received: u64,
    dropped: u64,
    denied: u64,
    failed: u64,
}

impl Counts {
    const fn add(&mut self, more: &Self) {
        self.sent += more.sent;
        self.received += more.received;
        self.dropped += more.dropped;
        self.denied += more.denied;
        self.failed += more.failed;
    }

    fn to_point(self, length: Duration) -> HistoryPoint {
        let rate = |bytes| overlay_primitives::time::per_second(bytes, length);
        HistoryPoint {
            sent_bytes_per_second: rate(self.sent),
            received_bytes_per_second: rate(self.received),
            dropped: self.dropped,
            denied: self.denied,
            failed: self.failed,
        }
    }
}

/// The increments between two readings. Samples share their names, which mostly repeat.
#[derive(Debug)]
struct Sample {
    end: Duration,
    length: Duration,
    total: Counts,
    containers: Box<[(Arc<EndpointName>, Counts)]>,
    failures: Box<[(Arc<FailureKey>, u64)]>,
    omits_failures: bool,
}

/// The counters at the previous reading.
#[derive(Debug, Default)]
struct Baseline {
    time: Duration,
    devices: BTreeMap<u32, (u64, u64)>,
    failed: BTreeMap<u64, u64>,
    drops: Option<BTreeMap<DropReason, u64>>,
}

/// The events since the previous reading.
#[derive(Debug, Default)]
struct Pending {
    denials: BTreeMap<FailureKey, u64>,
    denied: BTreeMap<EndpointName, u64>,
    sampled_drops: BTreeMap<(DropReason, FailureKey), u64>,
    overflowed: bool,
}

/// One host's history. All times are on one monotonic clock.
#[derive(Debug, Default)]
pub struct HistoryLog {
    baseline: Option<Baseline>,
    pending: Pending,
    samples: VecDeque<Sample>,
    names: BTreeSet<Arc<EndpointName>>,
    keys: BTreeSet<Arc<FailureKey>>,
}

impl HistoryLog {
    /// Notes a denial by the policies of the local `endpoint`.
    pub fn add_denial(&mut self, key: FailureKey, endpoint: Option<EndpointName>, count: u64) {
        let pending = &mut self.pending;
        if let Some(endpoint) = endpoint.filter(|_| key.kind == FailureKind::Denied) {
            add_bounded(&mut pending.denied, endpoint, count);
        }
        pending.overflowed |= !add_bounded(&mut pending.denials, key, count);
    }

    /// Notes that `packets` of the sampled drops had these details.
    pub fn add_sampled_drop(&mut self, reason: DropReason, key: FailureKey, packets: u64) {
        let pending = &mut self.pending;
        pending.overflowed |= !add_bounded(&mut pending.sampled_drops, (reason, key), packets);
    }

    /// Notes that some denials or drops never reached this log.
    pub const fn note_omission(&mut self) {
        self.pending.overflowed = true;
    }

    /// Stores the increments since the previous reading. The first reading is only a baseline.
    pub fn record(&mut self, reading: Reading, now: Duration) {
        let endpoints = reading.endpoints.iter();
        let devices = (endpoints.clone()).map(|it| (it.device, (it.sent_bytes, it.received_bytes)));
        let next = Baseline {
            time: now,
            devices: devices.collect(),
            failed: endpoints.filter_map(|it| it.failed).collect(),
            drops: reading.drops.clone(),
        };
        if let Some(before) = self.baseline.replace(next) {
            let sample = self.build_sample(reading, before, now);
            self.samples.push_back(sample);
        }
        let max_age = Duration::from_secs(HISTORY_SECONDS.into());
        self.samples
            .retain(|it| now.saturating_sub(it.end) < max_age);
        self.names.retain(|it| Arc::strong_count(it) > 1);
        self.keys.retain(|it| Arc::strong_count(it) > 1);
    }

    fn build_sample(&mut self, reading: Reading, mut before: Baseline, now: Duration) -> Sample {
        let pending = mem::take(&mut self.pending);
        let (mut total, mut containers) = (Counts::default(), Vec::new());
        let mut failures = Vec::from_iter(pending.denials);
        for endpoint in reading.endpoints {
            let mut counts = endpoint_increments(&endpoint, &mut before);
            total.add(&counts);
            counts.denied = pending.denied.get(&endpoint.name).copied().unwrap_or(0);
            if counts.failed > 0 {
                let key = FailureKey {
                    network: Some(endpoint.name.network.clone()),
                    source: Some(endpoint.name.name.clone()),
                    protocol: Some("tcp".into()),
                    ..FailureKey::new(FailureKind::Failed, FAILED_TEXT)
                };
                failures.push((key, counts.failed));
            }
            if counts != Counts::default() {
                containers.push((endpoint.name, counts));
            }
        }
        if let Some((drops, earlier)) = reading.drops.zip(before.drops) {
            for (reason, count) in drops {
                let count = increment(earlier.get(&reason).copied().unwrap_or(0), count);
                if denying_direction(reason).is_some() {
                    total.denied += count;
                } else if count > 0 && !is_routine(reason) {
                    total.dropped += count;
                    failures.extend(attribute_drops(reason, count, &pending.sampled_drops));
                }
            }
        }

        containers
            .sort_by_key(|(_, it)| Reverse((it.denied + it.failed > 0, it.sent + it.received)));
        containers.truncate(MAX_CONTAINERS);
        // The limit applies per kind of failure, so that many denials cannot displace other failures.
        failures.sort_by_key(|(key, count)| (key.kind, Reverse(*count)));
        let kinds = failures.chunk_by(|a, b| a.0.kind == b.0.kind);
        let kept = kinds.flat_map(|kind| kind.iter().take(MAX_FAILURES));
        let kept: Box<[_]> =
            (kept.map(|(key, count)| (intern(&mut self.keys, key), *count))).collect();
        let containers = containers.iter();
        Sample {
            end: now,
            length: now.saturating_sub(before.time),
            total,
            containers: (containers.map(|(name, it)| (intern(&mut self.names, name), *it)))
                .collect(),
            omits_failures: pending.overflowed || kept.len() < failures.len(),
            failures: kept,
        }
    }

    /// Summarizes the requested period. `shows_network` selects the networks whose containers and
    /// failures the report may name. It gets an empty name for addresses in an unknown network.
    pub fn report(
        &self,
        request: &HistoryRequest,
        shows_network: impl Fn(&str) -> bool,
        now: Duration,
    ) -> HistoryReport {
        let period = Period::new(request.seconds);
        let only = request.endpoint.as_deref();
        let newest = self.samples.back().map_or(now, |it| it.end);
        let mut intervals = vec![(Counts::default(), Duration::ZERO); period.points];
        let mut containers = BTreeMap::<&EndpointName, Counts>::new();
        let mut failures = BTreeMap::<&FailureKey, (u64, Duration)>::new();
        let mut omits_failures = false;
        for sample in &self.samples {
            let Some(position) = period.position(newest.saturating_sub(sample.end)) else {
                continue;
            };
            let (counts, length) = &mut intervals[position];
            *length += sample.length;
            if only.is_none() {
                counts.add(&sample.total);
            }
            for (name, own) in &sample.containers {
                if shows_network(&name.network) && only.is_none_or(|it| it == name.name) {
                    containers.entry(name).or_default().add(own);
                    if only.is_some() {
                        counts.add(own);
                    }
                }
            }
            for (key, count) in &sample.failures {
                let is_anonymous = key.network.is_none() && key.source.is_none();
                if (is_anonymous || shows_network(key.network.as_deref().unwrap_or_default()))
                    && only.is_none_or(|it| key.has_source(it) || key.has_destination(it))
                {
                    let entry = failures.entry(key).or_default();
                    *entry = (entry.0 + count, sample.end);
                }
            }
            omits_failures |= sample.omits_failures;
        }

        let (mut total, mut covered) = (Counts::default(), Duration::ZERO);
        for (counts, length) in &intervals {
            total.add(counts);
            covered += *length;
        }
        let seconds = |time: Duration| time.as_secs_f64().round() as u32;
        let mut failures = Vec::from_iter(failures);
        failures.sort_by_key(|(_, (count, end))| Reverse((*end, *count)));
        omits_failures |= failures.len() > request.max_items;
        let failures = failures.into_iter().take(request.max_items);
        let failures = failures.map(|(key, (count, end))| ReportedFailure {
            key: key.clone(),
            count,
            age_seconds: seconds(now.saturating_sub(end)),
        });
        let points = intervals.into_iter();
        let points =
            points.map(|(counts, length)| (!length.is_zero()).then(|| counts.to_point(length)));
        HistoryReport {
            points: points.collect(),
            covered_seconds: seconds(covered),
            total: total.to_point(covered),
            containers: busiest(containers, request.max_items),
            failures: failures.collect(),
            omits_failures,
        }
    }

    /// Returns the number of samples, names and failures in memory.
    #[cfg(test)]
    pub(super) fn sizes(&self) -> (usize, usize, usize) {
        (self.samples.len(), self.names.len(), self.keys.len())
    }
}

/// Returns an endpoint's traffic and failed connections since `before`. It advances the count of
/// the endpoint's namespace in `before`, so that a container's failures count once.
fn endpoint_increments(endpoint: &EndpointReading, before: &mut Baseline) -> Counts {
    let (sent, received) = before
        .devices
        .get(&endpoint.device)
        .copied()
        .unwrap_or_default();
    let sent = increment(sent, endpoint.sent_bytes);
    // Without traffic on this interface, the attempts went elsewhere, such as to localhost.
    let failed = endpoint
        .failed
        .filter(|_| sent > 0)
        .map(|(netns, count)| increment(before.failed.insert(netns, count).unwrap_or(0), count));
    Counts {
        sent,
        received: increment(received, endpoint.received_bytes),
        failed: failed.unwrap_or(0),
        ..Counts::default()
    }
}

/// Returns the growth of a counter. A counter that has decreased was restarted at zero.
fn increment(before: u64, now: u64) -> u64 {
    now.checked_sub(before).unwrap_or(now)
}

/// Divides the `count` drops of one reason among the sampled packets with that reason.
fn attribute_drops(
    reason: DropReason,
    count: u64,
    sampled: &BTreeMap<(DropReason, FailureKey), u64>,
) -> Vec<(FailureKey, u64)> {
    let sampled = sampled.iter().filter(|((it, _), _)| *it == reason);
    let sum: u64 = sampled.clone().map(|(_, packets)| packets).sum();
    if sum == 0 {
        return vec![(FailureKey::new(FailureKind::Dropped, reason.text()), count)];
    }
    let share = |packets: u64| count.saturating_mul(packets).div_ceil(sum);
    (sampled.map(|((_, key), packets)| (key.clone(), share(*packets)))).collect()
}

fn busiest(containers: BTreeMap<&EndpointName, Counts>, limit: usize) -> Vec<ContainerHistory> {
    let mut containers = Vec::from_iter(containers);
    containers.sort_by_key(|(_, it)| Reverse(it.sent + it.received));
    let describe = |(name, counts): (&EndpointName, Counts)| ContainerHistory {
        name: name.name.clone(),
        network: name.network.clone(),
        node: String::new(),
        sent_bytes: counts.sent,
        received_bytes: counts.received,
        denied: counts.denied,
        failed: counts.failed,
    };
    containers.into_iter().take(limit).map(describe).collect()
}

/// Adds `count` to the entry of `key`. Returns `false` if the map has no room for a new key.
fn add_bounded<K: Ord>(map: &mut BTreeMap<K, u64>, key: K, count: u64) -> bool {
    let fits = map.len() < MAX_PENDING || map.contains_key(&key);
    if fits {
        *map.entry(key).or_default() += count;
    }
    fits
}

fn intern<T: Ord + Clone>(shared: &mut BTreeSet<Arc<T>>, value: &T) -> Arc<T> {
    shared.get(value).cloned().unwrap_or_else(|| {
        let new = Arc::new(value.clone());
        shared.insert(new.clone());
        new
    })
}
