//! Assigns each user-mode Linux guest to one host CPU.
//!
//! A system call in the guest switches between two host processes. If they run on different CPUs,
//! each switch has to wake the other CPU, which adds almost half to a test's CPU time.

use std::sync::{Arc, Mutex, PoisonError, Weak};

use anyhow::{Context as _, Result};
use rustix::thread::{CpuSet, sched_getaffinity, sched_getcpu};

/// The CPUs of this process's guests.
static ASSIGNED: Mutex<Vec<Weak<usize>>> = Mutex::new(Vec::new());

/// The number of a host CPU. The guest counts towards that CPU's load until this value is dropped.
pub type AssignedCpu = Arc<usize>;

/// Returns the permitted CPU that has the fewest guests.
pub fn assign() -> Result<AssignedCpu> {
    let permitted = sched_getaffinity(None).context("failed to read the CPU affinity")?;
    let permitted = (0..CpuSet::MAX_CPU).filter(|cpu| permitted.is_set(*cpu));
    let mut assigned = ASSIGNED.lock().unwrap_or_else(PoisonError::into_inner);
    assigned.retain(|cpu| cpu.strong_count() > 0);
    let used = Vec::from_iter(assigned.iter().filter_map(Weak::upgrade).map(|cpu| *cpu));
    let cpu = Arc::new(least_used(permitted, &used, sched_getcpu()));
    assigned.push(Arc::downgrade(&cpu));
    Ok(cpu)
}

/// A tie goes to the `current` CPU, so that separate xtask processes do not all choose the first.
fn least_used(permitted: impl Iterator<Item = usize>, used: &[usize], current: usize) -> usize {
    let guests = |cpu: &usize| used.iter().filter(|it| *it == cpu).count();
    permitted
        .min_by_key(|cpu| (guests(cpu), *cpu != current))
        .unwrap_or(current)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guests_spread_over_the_permitted_cpus() {
        let mut used = Vec::new();
        for _ in 0..4 {
            used.push(least_used([2, 5, 6].into_iter(), &used, 5));
        }
        assert_eq!(used, [5, 2, 6, 5]);
    }
}
