//! Decides when the next task starts. Most tests mainly wait, so the number of concurrent tasks
//! follows the demand for CPUs and the free memory.

use std::time::Duration;

const MAX_TASKS_PER_CPU: usize = 5;

/// Tasks start while fewer threads than this are runnable per CPU. The demand of a test comes in
/// bursts, so an average of one would leave the CPUs idle for much of the time.
const TARGET_LOAD_PER_CPU: f32 = 2.5;

/// No task starts while this many threads are runnable per CPU, unless the run would stall.
const MAX_LOAD_PER_CPU: f32 = 5.0;
/// A further task starts after the CPUs together were idle for this share of the time. The load
/// does not reveal such gaps, because pinned guests queue for one CPU while another is idle.
const MAX_IDLE_CPUS: f32 = 0.08;
/// A task that uses less than this share of a CPU mostly waits.
const WAITING_DEMAND: f32 = 0.1;

/// The time constant of [`Load`].
const LOAD_WINDOW: Duration = Duration::from_secs(4);

/// The memory that a task is assumed to allocate during its [`WARM_UP`].
const TASK_MEMORY_MIB: u64 = 768;
const WARM_UP: Duration = Duration::from_secs(15);

/// The moving average of the number of runnable threads on the machine.
#[derive(Debug, Clone, Copy, Default)]
pub struct Load(f32);

impl Load {
    pub fn observe(&mut self, runnable: f32, elapsed: Duration) {
        self.0 += (runnable - self.0) * elapsed.div_duration_f32(LOAD_WINDOW).min(1.0);
    }

    /// Anticipates a task's start or end, which the average would show only after seconds.
    pub fn shift(&mut self, cpus: f32) {
        self.0 = (self.0 + cpus).max(0.0);
    }
}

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
    /// The value of `--jobs`, which replaces the limits on load and memory.
    pub jobs: Option<usize>,
    pub load: Load,
    /// The average number of idle CPUs in the last measurement, or 0 if a task has started since.
    pub idle_cpus: f32,
    pub available_mib: u64,
}

/// Returns the position of the `pending` task that starts now, if any. `running` has the demand and
/// the age of each running task.
pub fn next(
    machine: &Machine,
    running: &[(Demand, Duration)],
    mut pending: impl Iterator<Item = Demand>,
) -> Option<usize> {
    let first = pending.next()?;
    if running.is_empty() {
        return Some(0);
    }
    if first.is_exclusive || running.iter().any(|(it, _)| it.is_exclusive) {
        return None;
    }
    if let Some(jobs) = machine.jobs {
        return (running.len() < jobs).then_some(0);
    }
    let warming_up = running.iter().filter(|(_, age)| *age < WARM_UP).count() as u64;
    if running.len() >= MAX_TASKS_PER_CPU * machine.cpus
        || machine.available_mib < (warming_up + 2) * TASK_MEMORY_MIB
    {
        return None;
    }
    let waits = |it: &Demand| it.cpus < WAITING_DEMAND && !it.is_exclusive;
    let waiting = running.iter().filter(|(it, _)| waits(it)).count();
    let load = machine.load.0 / machine.cpus as f32;
    // The first condition keeps the run going if other programs load the machine.
    if running.len() - waiting <= machine.cpus || load < TARGET_LOAD_PER_CPU {
        return Some(0);
    }
    if load >= MAX_LOAD_PER_CPU {
        return None;
    }
    if machine.idle_cpus > MAX_IDLE_CPUS {
        return Some(0);
    }
    // Tasks that mostly wait overtake the others. Left to the end, they could not fill the CPUs.
    if waiting >= 2 * machine.cpus {
        return None;
    }
    std::iter::once(first)
        .chain(pending)
        .position(|it| waits(&it))
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUSY: Demand = Demand {
        cpus: 1.0,
        is_exclusive: false,
    };
    const WAITING: Demand = Demand { cpus: 0.02, ..BUSY };
    const EXCLUSIVE: Demand = Demand {
        is_exclusive: true,
        ..WAITING
    };

    fn machine(load: f32) -> Machine {
        Machine {
            cpus: 2,
            jobs: None,
            load: Load(load),
            idle_cpus: 0.0,
            available_mib: 16_000,
        }
    }

    /// Returns how many of the `pending` tasks start before any task ends.
    fn started(mut machine: Machine, pending: &[Demand]) -> usize {
        let (mut running, mut pending) = (Vec::new(), pending.to_vec());
        while let Some(at) = next(&machine, &running, pending.iter().copied()) {
            machine.load.shift(pending[at].cpus);
            running.push((pending.remove(at), Duration::ZERO));
        }
        running.len()
    }

    #[test]
    fn concurrency_follows_the_demand_for_cpus() {
        assert_eq!(started(machine(0.0), &[BUSY; 20]), 5);
        assert_eq!(started(machine(0.0), &[WAITING; 20]), 10);
        assert_eq!(
            started(machine(0.0), &[[BUSY; 20], [WAITING; 20]].concat()),
            9
        );
        assert_eq!(
            started(machine(30.0), &[[BUSY; 20], [WAITING; 20]].concat()),
            3
        );
    }

    #[test]
    fn measured_load_corrects_an_overestimated_demand() {
        let (mut machine, running) = (machine(5.0), [(BUSY, WARM_UP); 5]);
        assert_eq!(next(&machine, &running, [BUSY].into_iter()), None);
        machine.load.observe(0.0, Duration::from_secs(1));
        assert_eq!(next(&machine, &running, [BUSY].into_iter()), Some(0));
    }

    #[test]
    fn idle_cpu_admits_a_task_above_the_target_load_but_not_above_the_maximum() {
        let running = [(BUSY, WARM_UP); 5];
        for (load, idle_cpus, expected) in
            [(6.0, 0.02, None), (6.0, 0.3, Some(0)), (10.0, 0.3, None)]
        {
            let machine = Machine {
                idle_cpus,
                ..machine(load)
            };
            assert_eq!(next(&machine, &running, [BUSY].into_iter()), expected);
        }
    }

    #[test]
    fn low_memory_limits_concurrency_but_never_stops_the_run() {
        for (available_mib, tasks) in [(0, 1), (4000, 4)] {
            assert_eq!(
                started(
                    Machine {
                        available_mib,
                        ..machine(0.0)
                    },
                    &[WAITING; 20]
                ),
                tasks
            );
        }
    }

    #[test]
    fn jobs_option_sets_the_concurrency_and_exclusive_tasks_run_alone() {
        let fixed = Machine {
            jobs: Some(12),
            ..machine(30.0)
        };
        assert_eq!(started(fixed, &[BUSY; 20]), 12);
        for machine in [fixed, machine(0.0)] {
            assert_eq!(started(machine, &[EXCLUSIVE, WAITING]), 1);
            assert_eq!(started(machine, &[WAITING, EXCLUSIVE, WAITING]), 1);
        }
    }
}
