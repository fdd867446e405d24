//! Computes how close each host is to saturating its link, its busiest CPU or its queues, and finds
//! the cluster's bottleneck.

use std::time::Duration;

use overlay_dataplane::load::{DeviceCounters, LoadCounters};
use overlay_primitives::{diagnostic::ProblemCode, time::per_second};

use crate::{
    overview::{DeviceLoad, Host, Load},
    status::Problem,
};

/// Utilization at or above which a link or a CPU counts as saturated.
const SATURATION_PERCENT: u8 = 80;
/// Minimum drop rate at which an interface's queues count as overloaded. In addition, at least one
/// in [`MAX_PACKETS_PER_DROP`] packets must be dropped. A few drops are normal, because drivers
/// also count frames of unknown protocols.
const MIN_DROPS_PER_SECOND: u64 = 10;
const MAX_PACKETS_PER_DROP: u64 = 1000;

impl Load {
    pub fn between(before: &LoadCounters, now: &LoadCounters) -> Self {
        let time = now.time.saturating_sub(before.time);
        let cpus = now.soft_interrupts.iter().zip(&before.soft_interrupts);
        let busiest = cpus.map(|(now, before)| now.saturating_sub(*before));
        let busiest = busiest.max().unwrap_or_default();
        let devices = now.devices.iter().filter_map(|(name, now)| {
            Some(device_load(name, before.devices.get(name)?, now, time))
        });
        let mut load = Self {
            device: devices
                .max_by_key(|it| (has_queue_drops(it), it.used_percent, it.packets_per_second)),
            soft_interrupts_percent: percent(busiest.as_micros(), time.as_micros()),
            limit: None,
        };
        load.limit = find_limit(&load);
        load
    }
}

fn find_limit(load: &Load) -> Option<Problem> {
    let device = load.device.as_ref();
    let is_full = |percent: u8| percent >= SATURATION_PERCENT;
    if let Some(device) = device.filter(|it| it.used_percent.is_some_and(is_full)) {
        let (name, used) = (&device.name, device.used_percent?);
        let gigabits = f64::from(device.speed_megabits?) / 1000.0;
        return Some(Problem::of(
            ProblemCode::LINK_SATURATED,
            format!("{name} is using {used}% of its {gigabits} Gbit/s link"),
        ));
    }
    if let Some(device) = device.filter(|device| has_queue_drops(device)) {
        let (name, dropped) = (&device.name, device.dropped_per_second);
        return Some(Problem::of(
            ProblemCode::QUEUE_DROPS,
            format!("the queues of {name} drop {dropped} packets per second"),
        ));
    }
    let percent = load.soft_interrupts_percent;
    is_full(percent).then(|| {
        Problem::of(
            ProblemCode::CPU_SATURATED,
            format!("one CPU spends {percent}% of its time in soft interrupts"),
        )
    })
}

/// Returns a key that is greater for a more saturated host. Queue drops outrank high
/// utilization.
fn saturation(load: &Load) -> (bool, u8) {
    let device = load.device.as_ref();
    let used = device.and_then(|device| device.used_percent).unwrap_or(0);
    let has_drops = device.is_some_and(has_queue_drops);
    (has_drops, used.max(load.soft_interrupts_percent))
}

fn device_load(
    name: &str,
    before: &DeviceCounters,
    now: &DeviceCounters,
    time: Duration,
) -> DeviceLoad {
    let rate = |count: fn(&DeviceCounters) -> u64| {
        per_second(count(now).saturating_sub(count(before)), time)
    };
    let (sent, received) = (rate(|it| it.sent_bytes), rate(|it| it.received_bytes));
    let bits = u128::from(sent.max(received)) * 8;
    DeviceLoad {
        name: name.to_owned(),
        speed_megabits: now.speed_megabits,
        sent_bytes_per_second: sent,
        received_bytes_per_second: received,
        used_percent: (now.speed_megabits).map(|it| percent(bits, u128::from(it) * 1_000_000)),
        packets_per_second: rate(|it| it.packets),
        dropped_per_second: rate(|it| it.dropped),
    }
}

fn has_queue_drops(device: &DeviceLoad) -> bool {
    device.dropped_per_second
        >= MIN_DROPS_PER_SECOND.max(device.packets_per_second / MAX_PACKETS_PER_DROP)
}

fn percent(part: u128, total: u128) -> u8 {
    (part * 100 / total.max(1)).min(100) as u8
}

/// Returns the most saturated host among those that have reached a limit.
pub fn find_bottleneck(hosts: &[Host]) -> Option<&Host> {
    let loads = hosts
        .iter()
        .filter_map(|host| Some((host, &host.report.as_ref()?.load)));
    let limited = loads.filter(|(_, load)| load.limit.is_some());
    limited
        .max_by_key(|(_, load)| saturation(load))
        .map(|(host, _)| host)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the load after half a second with the given counts, on a 1 Gbit/s link.
    fn load(bytes: u64, dropped: u64, soft_millis: u64) -> Load {
        let counters = |time, soft, device| LoadCounters {
            time: Duration::from_millis(time),
            soft_interrupts: vec![Duration::from_secs(9), Duration::from_millis(soft)],
            devices: [("eth0".to_owned(), device)].into(),
        };
        let device = DeviceCounters {
            speed_megabits: Some(1000),
            sent_bytes: bytes / 10,
            received_bytes: bytes,
            packets: bytes / 1000,
            dropped,
        };
        let before = counters(1000, 100, DeviceCounters::default());
        Load::between(&before, &counters(1500, 100 + soft_millis, device))
    }

    #[test]
    fn saturated_link_cpu_or_queue_is_reported_with_its_measurement() {
        let message = |load: Load| load.limit.map(|limit| limit.message).unwrap_or_default();
        assert_eq!(
            message(load(60_000_000, 0, 0)),
            "eth0 is using 96% of its 1 Gbit/s link"
        );
        assert_eq!(
            message(load(1_000_000, 50, 0)),
            "the queues of eth0 drop 100 packets per second"
        );
        assert_eq!(
            message(load(0, 0, 450)),
            "one CPU spends 90% of its time in soft interrupts"
        );
        assert_eq!(message(load(0, 2, 0)), "", "a few drops are normal");
        assert_eq!(message(load(40_000_000, 20, 300)), "");
    }

    #[test]
    fn queue_drops_rank_above_high_utilization() {
        assert!(saturation(&load(1_000_000, 50, 0)) > saturation(&load(60_000_000, 0, 500)));
        assert!(saturation(&load(60_000_000, 0, 0)) > saturation(&load(0, 0, 450)));
    }
}
