//! Reports the agent's warnings about keys whose nonces are at risk.

use overlay_core::diagnostic::ProblemCode;

use super::{Check, Verdict, check::problem_check};
use crate::api::status::Problem;

/// Returns a check for each of the agent's `problems` that concerns nonces.
pub fn check_keys(problems: Vec<Problem>) -> impl Iterator<Item = Check> {
    let codes = [ProblemCode::NODE_RESUMED, ProblemCode::SA_NEAR_LIMIT];
    problems
        .into_iter()
        .filter(move |problem| codes.contains(&problem.code))
        .map(|problem| problem_check(Verdict::Warn, "keys", problem.message, problem.remedy))
}
