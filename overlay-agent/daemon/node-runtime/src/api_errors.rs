//! Converts the runtime's errors to API errors.

use overlay_api::{ApiError, Code};
use overlay_cluster::replicated::error::LogCommandError;
use overlay_control::member::{CommandProposalError, MemberRequestError};
use overlay_node as node;
use overlay_primitives::diagnostic::{Message, ProblemCode};

use crate::{AttachError, StartError, UpstreamError, gossip::listeners::ListenError};

/// Converts `error` to an API error whose remedy is the error's own, if any, followed by `advice`.
pub fn with_advice(code: Code, error: &impl std::fmt::Display, advice: &str) -> ApiError {
    ApiError::from_error(code, &Message::from_display(error).and_remedy(advice))
}

/// Builds the API error for calls that need the node after the node has failed to start.
pub fn start_failed(reason: &Message) -> ApiError {
    with_advice(
        Code::Unavailable,
        &format_args!("this node failed to start: {reason}"),
        ProblemCode::AGENT_START_FAILED.kind().remedy,
    )
}

pub fn restarting(reason: &str) -> ApiError {
    ApiError::unavailable(format!("this node is restarting: {reason}"))
}

pub fn from_start(error: &StartError) -> ApiError {
    let code = match error {
        StartError::Raft(overlay_managers::ClusterManagerError::Rejected(rejection)) => {
            return from_proposal(rejection);
        }
        _ => Code::Internal,
    };
    ApiError::from_error(code, error)
}

/// Converts a failure to bind the control or gossip socket to an API error.
pub fn from_listen(error: &ListenError) -> ApiError {
    ApiError::from_error(Code::Conflict, error)
}

/// Converts the failure of a Raft proposal to an API error.
pub fn from_proposal(rejection: &CommandProposalError) -> ApiError {
    let code = match rejection {
        CommandProposalError::Denied(_) => return from_denied(rejection),
        CommandProposalError::Log(error) => rejection_code(error),
        CommandProposalError::NotLeader { .. }
        | CommandProposalError::NoLeader(_)
        | CommandProposalError::Store(_) => Code::NoQuorum,
        CommandProposalError::OutcomeUnknown(_) => Code::Timeout,
        CommandProposalError::Majority(_) => Code::Conflict,
    };
    ApiError::from_error(code, rejection)
}

fn from_denied(rejection: &CommandProposalError) -> ApiError {
    ApiError::from_error(Code::NotManager, rejection)
}

fn rejection_code(error: &LogCommandError) -> Code {
    match error {
        LogCommandError::NotInitialised => Code::Unavailable,
        error if ApiError::from(error).code.is_input() => Code::BadRequest,
        _ => Code::Conflict,
    }
}

/// Converts the failure of a request to the managers to an API error.
pub fn from_upstream(error: &UpstreamError) -> ApiError {
    match error {
        UpstreamError::Rejected(rejection) => match &**rejection {
            MemberRequestError::Proposal(rejection) => from_proposal(rejection),
            rejection => ApiError::conflict(rejection),
        },
        UpstreamError::Removed(_) => ApiError::from_error(Code::NotMember, error),
        UpstreamError::NoManager
        | UpstreamError::ManagerNotRunning
        | UpstreamError::NoQuorum
        | UpstreamError::Unreachable(_) => {
            with_advice(Code::NoQuorum, error, "existing traffic is not affected")
        }
        UpstreamError::Undecided(_) => ApiError::from_error(Code::Timeout, error),
        UpstreamError::Unexpected | UpstreamError::Secrets(_) | UpstreamError::Update(_) => {
            ApiError::from_error(Code::Internal, error)
        }
    }
}

impl From<UpstreamError> for ApiError {
    fn from(error: UpstreamError) -> Self {
        from_upstream(&error)
    }
}

/// Wraps a local failure in an API error with [`Code::Internal`].
pub fn internal(error: &impl std::fmt::Display) -> ApiError {
    ApiError::from_error(Code::Internal, error)
}

pub fn attach_error(error: &AttachError) -> ApiError {
    let code = match error {
        AttachError::Machine(node::NodeAttachError::Endpoint(error)) => return error.into(),
        AttachError::Lease { error, reason } => {
            let mut response = from_upstream(error);
            // The remedy of `reason` is the lease that has just failed.
            response.message = format!(
                "{}; failed to lease an address block from the managers: {}",
                Message::from_display(reason).description(),
                response.message
            );
            return response;
        }
        AttachError::Stopped => Code::Unavailable,
        AttachError::Timeout { .. } => Code::Timeout,
        // An existing interface or route in the container conflicts with the endpoint.
        AttachError::Kernel { .. } => Code::Conflict,
        _ => Code::Internal,
    };
    ApiError::from_error(code, error)
}

#[cfg(test)]
mod tests {
    use overlay_cluster::network::networks::NetworkError;

    use super::*;

    #[test]
    fn invalid_command_is_bad_request_and_full_cluster_is_conflict() {
        let code =
            |error: NetworkError| from_proposal(&CommandProposalError::Log(error.into())).code;
        assert_eq!(
            code(NetworkError::TooManyRules { given: 99 }),
            Code::BadRequest
        );
        assert_eq!(code(NetworkError::Full { limit: 9 }), Code::Conflict);
    }

    #[test]
    fn remedy_of_a_failed_start_includes_the_remedy_of_its_cause() {
        let cause = Message::from("cannot write: disk full");
        let plain = start_failed(&cause);
        assert_eq!(
            plain.message,
            "this node failed to start: cannot write: disk full"
        );
        assert!(plain.remedy.starts_with("the agent starts"), "{plain:?}");

        let advised = start_failed(&cause.with_remedy("free some space"));
        assert_eq!(advised.message, plain.message);
        assert_eq!(advised.remedy, format!("free some space; {}", plain.remedy));
    }

    #[test]
    fn error_for_missing_manager_separates_message_from_remedy() {
        let error = from_upstream(&UpstreamError::NoManager);
        assert_eq!(error.code, Code::NoQuorum);
        assert_eq!(error.message, "this node does not know of any manager");
        assert_eq!(
            error.remedy,
            "join the cluster again; existing traffic is not affected"
        );
    }
}
