//! Holds the problems that the daemon's integrations report for `overlay status`.

use overlay_api::status::Problem;
use overlay_diagnostics::problem_board::ProblemBoard;
use overlay_node_runtime::clock::MonotonicClock;
use overlay_primitives::diagnostic::ProblemCode;
use parking_lot::Mutex;

/// Problems outside the node, such as those of Docker, Kubernetes and the metrics server.
pub struct ReportedProblems {
    board: Mutex<ProblemBoard>,
    clock: MonotonicClock,
}

impl Default for ReportedProblems {
    fn default() -> Self {
        Self {
            board: Mutex::default(),
            clock: MonotonicClock::start(),
        }
    }
}

impl ReportedProblems {
    /// Replaces the problems of the component `source`. Logs each new one that fails the status.
    pub fn set_problem(&self, source: &'static str, problems: impl IntoIterator<Item = Problem>) {
        let problems = problems.into_iter().collect();
        let appeared = self.board.lock().set(source, problems, self.clock.now());
        for problem in appeared.iter().filter(|it| !it.is_reminder()) {
            tracing::warn!("{}: {}", problem.message, problem.remedy);
        }
    }

    /// Records a failed request. Requests with the same message count as one.
    pub fn record_failure(&self, problem: Problem) {
        let key = problem.message.clone();
        self.board
            .lock()
            .record_failure(&key, problem, self.clock.now());
    }

    pub fn end_failures(&self, code: &ProblemCode) {
        self.board.lock().end_failures(code, None);
    }

    pub fn current(&self) -> Vec<Problem> {
        self.board.lock().problems(self.clock.now())
    }
}
