//! Holds problems between their detection and the status, and applies the times in their table.
//!
//! A *condition* lasts until its source withdraws it. A *failure* is one request or packet that has
//! failed, and only a [streak](FailureStreak) of them is a problem.

use std::collections::BTreeMap;

use overlay_api::status::Problem;
use overlay_primitives::{
    diagnostic::{FailureStreak, ProblemCode},
    time::Instant,
};

/// Maximum number of streaks with one code. The one with the oldest failure is evicted first.
const MAX_STREAKS_PER_CODE: usize = 8;

#[derive(Debug, Default)]
pub struct ProblemBoard {
    conditions: BTreeMap<&'static str, Vec<Condition>>,
    /// The streaks, in the order of their latest failures.
    failures: Vec<Failure>,
}

#[derive(Debug)]
struct Condition {
    problem: Problem,
    since: Instant,
    is_announced: bool,
}

impl Condition {
    fn is_due(&self, now: Instant) -> bool {
        now.since(self.since) >= self.problem.code.kind().delay
    }
}

#[derive(Debug)]
struct Failure {
    key: String,
    problem: Problem,
    streak: FailureStreak,
}

impl ProblemBoard {
    /// Replaces the conditions of `source`. Returns those that are due and have not been returned before.
    pub fn set(
        &mut self,
        source: &'static str,
        problems: Vec<Problem>,
        now: Instant,
    ) -> Vec<Problem> {
        let (mut conditions, mut appeared) = (Vec::new(), Vec::new());
        for problem in problems {
            let mut own = self.conditions.get(source).into_iter().flatten();
            let since = own.find(|it| it.problem.is_same(&problem));
            let mut all = self.conditions.values().flatten();
            let mut condition = Condition {
                since: since.map_or(now, |it| it.since),
                is_announced: all.any(|it| it.is_announced && it.problem == problem),
                problem,
            };
            if condition.is_due(now) && !std::mem::replace(&mut condition.is_announced, true) {
                appeared.push(condition.problem.clone());
            }
            conditions.push(condition);
        }
        self.conditions.insert(source, conditions);
        appeared
    }

    /// Records a failure of the request that the problem's code and `key` identify.
    pub fn record_failure(&mut self, key: &str, problem: Problem, now: Instant) {
        let code = &problem.code;
        let earlier =
            (self.failures.iter()).position(|it| it.problem.code == *code && it.key == key);
        let earlier = earlier.map(|index| self.failures.remove(index).streak);
        let mut same_code =
            (0..self.failures.len()).filter(|it| self.failures[*it].problem.code == *code);
        if let Some(oldest) = same_code.next()
            && same_code.count() + 1 >= MAX_STREAKS_PER_CODE
        {
            self.failures.remove(oldest);
        }
        self.failures.push(Failure {
            key: key.to_owned(),
            streak: FailureStreak::extend(earlier, code, now),
            problem,
        });
    }

    /// Ends the streak of `code` with this key, or all of its streaks.
    pub fn end_failures(&mut self, code: &ProblemCode, key: Option<&str>) {
        (self.failures)
            .retain(|it| it.problem.code != *code || key.is_some_and(|key| it.key != key));
    }

    /// Returns the problems that are due, sorted by message and without duplicates.
    pub fn problems(&self, now: Instant) -> Vec<Problem> {
        let conditions = self
            .conditions
            .values()
            .flatten()
            .filter(|it| it.is_due(now));
        let failures =
            (self.failures.iter()).filter(|it| it.streak.is_problem(&it.problem.code, now));
        let conditions = conditions.map(|it| it.problem.clone());
        let mut all = Vec::from_iter(conditions.chain(failures.map(|it| it.problem.clone())));
        all.sort_by(|a, b| a.message.cmp(&b.message));
        all.dedup();
        all
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant::from_start(Duration::from_secs(seconds))
    }

    #[test]
    fn condition_appears_once_after_its_delay_although_its_message_changes() {
        let problem = |text| vec![Problem::of(ProblemCode::DOCKER_SWARM_SYNC_FAILED, text)];
        let mut board = ProblemBoard::default();
        assert_eq!(board.set("sync", problem("first"), at(0)), []);
        assert_eq!(board.problems(at(9)), []);
        assert_eq!(
            board.set("sync", problem("second"), at(10)),
            problem("second")
        );
        assert_eq!(board.set("sync", problem("second"), at(11)), []);
        assert_eq!(board.problems(at(11)), problem("second"));
        board.set("sync", Vec::new(), at(12));
        board.set("sync", problem("second"), at(13));
        assert_eq!(board.problems(at(20)), []);
    }

    #[test]
    fn success_ends_only_the_streak_of_its_request() {
        let (code, mut board) = (
            ProblemCode::NETWORK_ADDRESSES_EXHAUSTED,
            ProblemBoard::default(),
        );
        let problem = |network| Problem::of(code.clone(), network);
        for second in [0, 5, 10] {
            assert_eq!(board.problems(at(second)), []);
            for network in ["blue", "red"] {
                board.record_failure(network, problem(network), at(second));
            }
        }
        assert_eq!(board.problems(at(10)), [problem("blue"), problem("red")]);
        board.end_failures(&code, Some("blue"));
        assert_eq!(board.problems(at(10)), [problem("red")]);
        board.end_failures(&code, None);
        assert_eq!(board.problems(at(10)), []);
    }

    #[test]
    fn failures_are_deduplicated_and_bounded_and_expire() {
        let mut board = ProblemBoard::default();
        for number in [0, 0].into_iter().chain(1..=MAX_STREAKS_PER_CODE) {
            let problem = Problem::of(ProblemCode::DOCKER_REQUEST_REFUSED, number);
            board.record_failure(&number.to_string(), problem, at(0));
        }
        let problems = board.problems(at(599));
        assert_eq!(
            (problems.len(), &*problems[0].message),
            (MAX_STREAKS_PER_CODE, "1")
        );
        assert_eq!(board.problems(at(600)), []);
    }
}
