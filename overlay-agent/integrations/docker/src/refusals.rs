//! Remembers the refused calls whose errors Docker only logs, so that the status can report them.

use std::{collections::VecDeque, time::Duration};

use overlay_api::{
    ApiError,
    status::{Problem, Severity},
};
use overlay_primitives::diagnostic::ProblemCode;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Scope;
use crate::protocol::DriverRequest;

/// How long the status reports a refused call.
const RETENTION: Duration = Duration::from_secs(600);
/// Maximum number of different refusals in the status. The oldest one is evicted first.
const MAX_REFUSALS: usize = 8;

/// Returns whether Docker hides the error of this call from the user.
pub fn is_hidden(call: &DriverRequest, scope: Scope) -> bool {
    match call {
        DriverRequest::DeleteNetwork(_)
        | DriverRequest::Leave(_)
        | DriverRequest::ReleaseAddress(_) => true,
        // The leader of a swarm sends these calls after the user's command has returned.
        DriverRequest::RequestPool(_) | DriverRequest::RequestAddress(_) => scope == Scope::Swarm,
        _ => false,
    }
}

#[derive(Debug, Default)]
pub struct Refusals(Mutex<VecDeque<(Problem, Instant)>>);

impl Refusals {
    /// Records that the call with the URL path `path` failed.
    pub fn record(&self, path: &str, error: &ApiError, now: Instant) {
        let call = path.trim_start_matches('/');
        let problem = Problem {
            severity: Severity::Warning,
            code: ProblemCode::DOCKER_REQUEST_REFUSED,
            subjects: Vec::new(),
            message: format!("Docker's request {call} was refused: {}", error.message),
            remedy: error.remedy.clone(),
        };
        let mut all = self.0.lock();
        all.retain(|(known, _)| *known != problem);
        if all.len() == MAX_REFUSALS {
            all.pop_front();
        }
        all.push_back((problem, now));
    }

    pub fn problems(&self, now: Instant) -> Vec<Problem> {
        let mut all = self.0.lock();
        all.retain(|(_, at)| now.duration_since(*at) < RETENTION);
        all.iter().map(|(problem, _)| problem.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_are_deduplicated_and_bounded_and_expire() {
        let (refusals, now) = (Refusals::default(), Instant::now());
        let record = |number: usize| {
            let error = ApiError::conflict(&format_args!("reason {number}"));
            refusals.record("/IpamDriver.RequestPool", &error, now);
        };
        record(0);
        record(0);
        assert_eq!(refusals.problems(now).len(), 1);
        (1..=MAX_REFUSALS).for_each(record);
        let problems = refusals.problems(now);
        assert_eq!(problems.len(), MAX_REFUSALS);
        let oldest = "Docker's request IpamDriver.RequestPool was refused: reason 1";
        assert_eq!(problems[0].message, oldest);
        assert_eq!(refusals.problems(now + RETENTION), []);
    }
}
