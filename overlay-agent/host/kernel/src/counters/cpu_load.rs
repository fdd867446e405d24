//! Samples each CPU's load, to decide whether ESP is steered across CPUs, and for throughput tests.

use std::{collections::BTreeMap, fs, time::Duration};

use overlay_dataplane::{
    cpu_steering::{CpuLoad, CpuSteering},
    steering_state::SteeringState,
};
use procfs_core::{CpuTime, ExplicitSystemInfo, FromReadSI as _, KernelStats};

use crate::{bpf, host::Host};

/// Samples the CPU load and returns the updated steering state. If sampling fails, steering is
/// disabled.
pub(crate) fn update_steering(host: &mut Host, is_possible: bool) -> SteeringState {
    try_update_steering(host, is_possible).unwrap_or_else(|error| {
        tracing::debug!(%error, "failed to read the CPU state; ESP is not steered across CPUs");
        SteeringState::default()
    })
}

fn try_update_steering(host: &mut Host, is_possible: bool) -> anyhow::Result<SteeringState> {
    let Some(maps) = host.programs.pinned().map(bpf::PinnedBpf::maps) else {
        return Ok(SteeringState::default());
    };
    let decrypted = maps.cpus.decrypted_per_cpu()?;
    let mut loads = Vec::new();
    for (cpu, softirq_time) in softirq_times_by_cpu()? {
        // Fill the positions of offline CPUs with zero load.
        loads.resize(cpu, CpuLoad::default());
        let decrypted = decrypted.get(loads.len()).copied().unwrap_or_default();
        loads.push(CpuLoad {
            softirq_time,
            decrypted,
        });
    }
    let is_on = maps
        .config
        .get()?
        .is_some_and(|config| config.processors > 0);
    let steering = host.cpu_steering.get_or_insert(CpuSteering::new(is_on));
    Ok(steering.update(bpf::monotonic_now(), loads, is_possible))
}

/// Returns [`softirq_times`], keyed by the number of the CPU.
pub fn softirq_times_by_cpu() -> anyhow::Result<BTreeMap<usize, Duration>> {
    let online = aya::util::online_cpus().map_err(|(_, error)| error)?;
    let online = online.into_iter().map(|cpu| cpu as usize);
    Ok(online.zip(softirq_times()?).collect())
}

/// Returns the time that each online CPU has spent in softirqs, from `/proc/stat`.
pub(crate) fn softirq_times() -> anyhow::Result<Vec<Duration>> {
    let times = cpu_times()?;
    let times = times.iter().map(CpuTime::softirq_duration);
    Ok(times.map(Option::unwrap_or_default).collect())
}

/// Returns the time that each online CPU has been idle or has waited for I/O, from `/proc/stat`.
pub fn idle_times() -> anyhow::Result<Vec<Duration>> {
    let idle = |it: &CpuTime| it.idle_duration() + it.iowait_duration().unwrap_or_default();
    Ok(cpu_times()?.iter().map(idle).collect())
}

fn cpu_times() -> anyhow::Result<Vec<CpuTime>> {
    let system = ExplicitSystemInfo {
        boot_time_secs: 0,
        ticks_per_second: rustix::param::clock_ticks_per_second(),
        page_size: rustix::param::page_size() as u64,
        is_little_endian: cfg!(target_endian = "little"),
    };
    let stats = KernelStats::from_read(fs::File::open("/proc/stat")?, &system)?;
    Ok(stats.cpu_time)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn softirq_time_is_read_for_each_online_cpu() {
        let times = softirq_times().unwrap();
        assert_eq!(times.len(), aya::util::online_cpus().unwrap().len());
        assert!(times.iter().all(|time| *time < bpf::monotonic_now()));
    }
}
