//! Spreads user-mode Linux guests over the host's CPUs. Each guest is pinned to one CPU, so the
//! host's scheduler cannot move it to an idle one.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fs;

use rustix::process::Pid;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use super::cpu_time::CpuMeter;

/// Moves the guests of `workers` according to the CPU time that they used since the last call.
pub fn balance(meter: &CpuMeter, workers: impl Iterator<Item = usize>) {
    let mut guests = Vec::from_iter(workers.map(|id| (meter.take_recent_ticks(id), id)));
    guests.sort_by_key(|it| Reverse(*it));
    let mut loads = Loads::new(permitted_cpus(None));
    for (ticks, worker) in guests {
        let threads = Vec::from_iter(meter.processes(worker).into_iter().flat_map(threads));
        let current = permitted_cpus(threads.last().copied()).next();
        let mut set = CpuSet::new();
        set.set(loads.place(ticks, current.unwrap_or(0)));
        for thread in threads {
            let _already_gone = sched_setaffinity(Some(thread), &set);
        }
    }
}

/// Returns the CPUs on which `thread`, or else the calling thread, may run.
fn permitted_cpus(thread: Option<Pid>) -> impl Iterator<Item = usize> {
    let set = sched_getaffinity(thread).unwrap_or_default();
    (0..CpuSet::MAX_CPU).filter(move |cpu| set.is_set(*cpu))
}

fn threads(process: u32) -> impl Iterator<Item = Pid> {
    let entries = fs::read_dir(format!("/proc/{process}/task"));
    let entries = entries.into_iter().flatten().flatten();
    entries.filter_map(|it| Pid::from_raw(it.file_name().to_str()?.parse().ok()?))
}

/// The load that has been placed on each CPU, in clock ticks.
struct Loads(BTreeMap<usize, u64>);

impl Loads {
    fn new(cpus: impl IntoIterator<Item = usize>) -> Self {
        Self(cpus.into_iter().map(|cpu| (cpu, 0)).collect())
    }

    /// Adds a guest to the least loaded CPU, and returns that CPU. A tie goes to the guest's
    /// `current` CPU, so that separate xtask processes do not all choose the first.
    fn place(&mut self, ticks: u64, current: usize) -> usize {
        let best = self
            .0
            .iter()
            .min_by_key(|(cpu, load)| (**load, **cpu != current));
        let cpu = best.map_or(current, |(cpu, _)| *cpu);
        // The extra tick spreads idle guests too.
        *self.0.entry(cpu).or_default() += ticks + 1;
        cpu
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_guest_gets_a_cpu_of_its_own() {
        let mut loads = Loads::new([2, 5]);
        assert_eq!(
            [100, 40, 30, 0].map(|ticks| loads.place(ticks, 5)),
            [5, 2, 2, 2]
        );
    }

    #[test]
    fn guest_moves_only_if_it_shares_its_cpu() {
        let mut loads = Loads::new(0..8);
        assert_eq!([6, 3, 6].map(|current| loads.place(0, current)), [6, 3, 0]);
    }
}
