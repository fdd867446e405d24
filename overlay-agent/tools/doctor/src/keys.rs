//! Reports the agent's warnings about keys whose nonces are at risk.

use overlay_api::status::Problem;
use overlay_primitives::diagnostic::ProblemCode;

use super::{Check, check::warning_check};

/// Returns a check for each of the agent's `problems` that concerns nonces.
pub fn check_keys(problems: Vec<Problem>) -> impl Iterator<Item = Check> {
    let codes = [ProblemCode::NODE_RESUMED, ProblemCode::SA_NEAR_LIMIT];
    problems
        .into_iter()
        .filter(move |problem| codes.contains(&problem.code))
        .map(|problem| warning_check("keys", problem.message, problem.remedy))
}
