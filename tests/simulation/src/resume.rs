//! Memory snapshots of simulated hosts.

use overlay_node::RESUME_CHECK_INTERVAL;

use crate::Simulation;

impl Simulation {
    /// Runs for `checks` intervals, in each of which every agent checks for a resume. Other runs
    /// omit this check, because its signatures would take most of their time.
    pub fn run_resume_checks(&mut self, checks: u32) {
        for _ in 0..checks {
            for number in 0..self.hosts.len() {
                let wall = self.clock();
                if let Some(machine) = &mut self.hosts[number].machine {
                    machine.check_for_resume(wall, self.now, &mut self.rng);
                }
                self.process_actions(number);
            }
            self.run(RESUME_CHECK_INTERVAL);
        }
    }

    /// Replaces a host's agent, kernel and disk with those in `snapshot`. That simulation must have
    /// had the same seed and inputs as this one, up to an earlier time.
    pub fn resume_from(&mut self, number: usize, mut snapshot: Self) {
        let mut host = snapshot.hosts.swap_remove(number);
        assert!(host.applying_plan.is_none(), "the host must be idle");
        (host.next_wakeup, host.pulling) = (None, false);
        host.healthy_since = self.now;
        self.hosts[number] = host;
        self.process_actions(number);
    }

    /// Restarts the kernel update of an agent that has raised its generation, because the events of
    /// the old generation are discarded.
    pub(crate) fn adopt_generation(&mut self, number: usize) {
        let host = &mut self.hosts[number];
        host.pending_plan = host.pending_plan.take().or(host.applying_plan.take());
        self.apply_next(number);
    }
}
