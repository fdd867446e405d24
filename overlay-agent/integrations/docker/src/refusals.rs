//! Reports the refused calls whose errors Docker only logs.

use overlay_api::{ApiError, status::Problem};
use overlay_primitives::diagnostic::ProblemCode;

use super::Scope;
use crate::protocol::DriverRequest;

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

/// Describes the failure of the call with the URL path `path`.
pub fn problem(path: &str, error: &ApiError) -> Problem {
    let call = path.trim_start_matches('/');
    let message = format!("Docker's request {call} was refused: {}", error.message);
    Problem::of(ProblemCode::DOCKER_REQUEST_REFUSED, message).with_remedy(&error.remedy)
}
