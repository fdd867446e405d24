//! The steps with which a manager runs one load of a throughput test, and the arithmetic on their
//! results.

use std::{net::IpAddr, ops::RangeInclusive, time::Duration};

use overlay_api::throughput::{CpuUsage, Measurement, ThroughputLoad};
use overlay_primitives::time::per_second;
use serde::{Deserialize, Serialize};

/// The loads in the order in which they run. Small packets come last, because they overfill queues.
pub const LOADS: [ThroughputLoad; 4] = [
    ThroughputLoad::Latency,
    ThroughputLoad::OneStream,
    ThroughputLoad::ManyStreams,
    ThroughputLoad::SmallPackets,
];
pub const LOAD_MILLISECONDS: RangeInclusive<u32> = 100..=10_000;
pub const MANY_STREAMS: usize = 8;
const SATURATED_PERCENT: u8 = 90;

pub type LoadToken = [u8; 16];

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LoadStep {
    /// Requests the [`ThroughputPath`](overlay_api::throughput::ThroughputPath) to the named node.
    Path(String),
    /// Starts the receiver. The response is its [`LoadPorts`].
    Listen(LoadPlan),
    /// Sends the load. The response is the sender's [`LoadSample`].
    Send(LoadPlan, LoadPorts),
    /// Stops the receiver. The response is its [`LoadSample`].
    Collect,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadPlan {
    pub load: ThroughputLoad,
    /// Whether the load runs between the hosts, instead of between the temporary endpoints.
    pub is_bare: bool,
    pub receiver: IpAddr,
    pub milliseconds: u32,
    /// Starts each connection and each datagram. The receiver ignores all other traffic.
    pub sender_token: LoadToken,
    /// The receiver's response on each connection. The sender sends no load without this token, so
    /// a node that advertises another host's address cannot direct the load at that host.
    pub receiver_token: LoadToken,
}

impl LoadPlan {
    pub fn duration(&self) -> Duration {
        Duration::from_millis(self.milliseconds.min(*LOAD_MILLISECONDS.end()).into())
    }

    pub fn connections(&self) -> usize {
        match self.load {
            ThroughputLoad::ManyStreams => MANY_STREAMS,
            _ => 1,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadPorts {
    pub tcp: u16,
    pub udp: u16,
}

/// One node's counts during a load.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadSample {
    /// Bytes of streams, small packets, or round trips.
    pub count: u64,
    pub elapsed: Duration,
    pub cpus: CpuUsage,
}

/// Summarizes two readings of each CPU's idle time, which are `elapsed` apart.
pub fn cpu_usage(before: &[Duration], after: &[Duration], elapsed: Duration) -> CpuUsage {
    let busy = Vec::from_iter(before.iter().zip(after).map(|(before, after)| {
        let busy = elapsed.saturating_sub(after.saturating_sub(*before));
        u8::try_from(busy.as_micros() * 100 / elapsed.as_micros().max(1)).unwrap_or(100)
    }));
    CpuUsage {
        online: busy.len(),
        saturated: busy.iter().filter(|it| **it >= SATURATED_PERCENT).count(),
        busiest_percent: busy.iter().copied().max().unwrap_or(0),
    }
}

/// Combines the samples of both nodes. Only the traffic that has arrived counts.
pub fn measurement(load: ThroughputLoad, sent: &LoadSample, received: &LoadSample) -> Measurement {
    let value = match load {
        ThroughputLoad::Latency => {
            let mean = received.elapsed.as_micros() / u128::from(received.count.max(1));
            u64::try_from(mean).unwrap_or(u64::MAX)
        }
        _ => per_second(received.count, received.elapsed),
    };
    Measurement {
        load,
        value,
        sender_cpus: sent.cpus,
        receiver_cpus: received.cpus,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn measurement_has_the_receivers_rate_and_the_busy_time_of_each_cpu() {
        let elapsed = Duration::from_secs(2);
        let idle = [1100, 2000, 3010].map(Duration::from_millis);
        let cpus = cpu_usage(&[Duration::from_secs(1); 3], &idle, elapsed);
        assert_eq!(
            (cpus.online, cpus.saturated, cpus.busiest_percent),
            (3, 1, 95)
        );
        let sample = |count| LoadSample {
            count,
            elapsed,
            cpus,
        };
        let value = |load| measurement(load, &sample(9000), &sample(4000)).value;
        assert_eq!(LOADS.map(value), [500, 2000, 2000, 2000]);
    }
}
