//! Decides when the next task starts. Most tests mainly wait, so tasks start until their committed
//! costs add up to the machine's CPUs.

use std::time::Duration;

use super::costs::median_ratio;

const MAX_TASKS_PER_CPU: usize = 8;

/// The memory that a task is assumed to allocate during its [`WARM_UP`].
const TASK_MEMORY_MIB: u64 = 768;
const WARM_UP: Duration = Duration::from_secs(15);

/// The CPU demand of a task.
#[derive(Debug, Clone, Copy)]
pub struct Demand {
    /// The average number of CPUs in use.
    pub cpus: f32,
    /// Whether no other task may run at the same time.
    pub is_exclusive: bool,
}

#[derive(Debug, Clone, Copy)]
pub struct Machine {
    pub cpus: usize,
    /// The value of `--jobs`, which replaces the limits on CPUs and memory.
    pub jobs: Option<usize>,
    pub available_mib: u64,
    /// The result of [`slowdown`].
    pub slowdown: f32,
}

impl Machine {
    /// Returns the CPUs that a task uses here. A slowdown extends its computing, but not its waits.
    fn cpus_for(&self, Demand { cpus, .. }: Demand) -> f32 {
        cpus * self.slowdown / (1.0 + (self.slowdown - 1.0) * cpus.min(1.0))
    }
}

/// Returns how much slower this machine is, from the ratios of the finished tasks' CPU times to their
/// committed costs. The result is at least 1, because more tasks would make tests miss their deadlines.
pub fn slowdown(cpu_ratios: &[f32]) -> f32 {
    const MIN_TASKS: usize = 3;
    median_ratio(cpu_ratios.to_vec(), MIN_TASKS).max(1.0)
}

/// Returns the position of the first `pending` task that starts now, if any. `running` has the demand
/// and the age of each running task. No task overtakes an exclusive one.
pub fn next(
    machine: &Machine,
    running: &[(Demand, Duration)],
    pending: impl Iterator<Item = Demand>,
) -> Option<usize> {
    let mut pending = pending.take_while(|it| running.is_empty() || !it.is_exclusive);
    pending.position(|it| admits(machine, running, it))
}

fn admits(machine: &Machine, running: &[(Demand, Duration)], next: Demand) -> bool {
    if running.is_empty() {
        return true;
    }
    if running.iter().any(|(it, _)| it.is_exclusive) {
        return false;
    }
    if let Some(jobs) = machine.jobs {
        return running.len() < jobs;
    }
    let warming_up = running.iter().filter(|(_, age)| *age < WARM_UP).count() as u64;
    let used: f32 = running.iter().map(|(it, _)| machine.cpus_for(*it)).sum();
    running.len() < MAX_TASKS_PER_CPU * machine.cpus
        && machine.available_mib >= (warming_up + 2) * TASK_MEMORY_MIB
        // A task starts if that brings the sum closer to the number of CPUs.
        && used + machine.cpus_for(next) / 2.0 <= machine.cpus as f32
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUSY: Demand = Demand {
        cpus: 1.0,
        is_exclusive: false,
    };
    const EXCLUSIVE: Demand = Demand {
        is_exclusive: true,
        ..BUSY
    };
    const MACHINE: Machine = Machine {
        cpus: 2,
        jobs: None,
        available_mib: 64_000,
        slowdown: 1.0,
    };

    /// Returns how many of the `pending` tasks start before any task ends.
    fn started(machine: Machine, pending: &[Demand]) -> usize {
        let (mut running, mut pending) = (Vec::new(), pending.to_vec());
        while let Some(at) = next(&machine, &running, pending.iter().copied()) {
            running.push((pending.remove(at), Duration::ZERO));
        }
        running.len()
    }

    #[test]
    fn concurrency_follows_the_demand_for_cpus() {
        for (cpus, tasks) in [(3.0, 1), (1.0, 2), (0.25, 8), (0.01, 16)] {
            assert_eq!(
                started(MACHINE, &[Demand { cpus, ..BUSY }; 20]),
                tasks,
                "{cpus}"
            );
        }
    }

    #[test]
    fn slow_machine_runs_fewer_waiting_tasks_and_as_many_busy_ones() {
        let started = |ratios: &[f32], cpus| {
            let slowdown = slowdown(ratios);
            started(
                Machine {
                    slowdown,
                    ..MACHINE
                },
                &[Demand { cpus, ..BUSY }; 20],
            )
        };
        assert_eq!(started(&[9.0, 0.5, 2.0], 0.25), 5);
        assert_eq!(started(&[9.0, 0.5, 2.0], 1.0), 2);
        // Neither too few results nor a faster machine change the number.
        assert_eq!(started(&[9.0, 9.0], 0.25), 8);
        assert_eq!(started(&[0.5, 9.0, 0.5], 0.25), 8);
    }

    #[test]
    fn waiting_task_overtakes_a_busy_one_that_does_not_fit() {
        let demands = [1.0, 0.7, 1.0, 0.1].map(|cpus| Demand { cpus, ..BUSY });
        assert_eq!(started(MACHINE, &demands), 3);
    }

    #[test]
    fn low_memory_limits_concurrency_but_never_stops_the_run() {
        for (available_mib, tasks) in [(0, 1), (4000, 4)] {
            let machine = Machine {
                available_mib,
                ..MACHINE
            };
            assert_eq!(started(machine, &[Demand { cpus: 0.0, ..BUSY }; 20]), tasks);
        }
    }

    #[test]
    fn jobs_option_sets_the_concurrency_and_exclusive_tasks_run_alone() {
        let fixed = Machine {
            jobs: Some(12),
            ..MACHINE
        };
        assert_eq!(started(fixed, &[BUSY; 20]), 12);
        for machine in [fixed, MACHINE] {
            assert_eq!(started(machine, &[EXCLUSIVE, BUSY]), 1);
            assert_eq!(started(machine, &[BUSY, EXCLUSIVE, BUSY]), 1);
        }
    }
}
