//! Holds the problems that the daemon's integrations report for `overlay status`.

use std::collections::BTreeMap;

use overlay_api::status::Problem;
use parking_lot::Mutex;

/// Problems outside the node, such as those of Docker, Kubernetes and the metrics server.
#[derive(Default)]
pub struct ReportedProblems {
    /// The current problems with this host's container engine. These are not logged.
    pub engine_problems: Mutex<Vec<Problem>>,
    /// All other current problems, keyed by the component that reported each one.
    external_problems: Mutex<BTreeMap<&'static str, Problem>>,
}

impl ReportedProblems {
    /// Sets the problem that the status shows for `source`, or clears it if `problem` is `None`.
    /// Logs a warning if the problem is new.
    pub fn set_problem(&self, source: &'static str, problem: Option<Problem>) {
        let mut reported = self.external_problems.lock();
        let Some(problem) = problem else {
            reported.remove(source);
            return;
        };
        if !reported.values().any(|known| *known == problem) {
            tracing::warn!("{}: {}", problem.message, problem.remedy);
        }
        reported.insert(source, problem);
    }

    /// Returns the problems from [`Self::set_problem`], sorted by message and without duplicates.
    pub fn external_problems(&self) -> Vec<Problem> {
        let reported = self.external_problems.lock();
        let mut all: Vec<_> = reported.values().cloned().collect();
        all.sort_by(|a, b| a.message.cmp(&b.message));
        all.dedup();
        all
    }
}
