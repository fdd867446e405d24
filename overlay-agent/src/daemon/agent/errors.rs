//! Translates errors of the agent's parts into errors of the API.

use overlay_core::{
    control::member::{CommandProposalError, MemberRequestError},
    node,
    replicated::error::LogCommandError,
};

use crate::{
    api::{ApiError, Code},
    daemon::{
        listeners::ListenError,
        node::{AttachError, StartError, UpstreamError},
    },
};

/// The error of a host that is a node which the agent could not start.
pub fn start_failed(reason: &str) -> ApiError {
    ApiError::new(
        Code::Unavailable,
        format!("this node failed to start: {reason}"),
        "fix the cause and restart the agent, or leave the cluster with `overlay leave --force`",
    )
}

pub fn restarting(reason: &str) -> ApiError {
    ApiError::unavailable(format!("this node is restarting: {reason}"))
}

pub fn from_start(error: &StartError) -> ApiError {
    let code = match error {
        StartError::Raft(crate::daemon::managers::RaftManagerError::Rejected(rejection)) => {
            return from_proposal(rejection);
        }
        _ => Code::Internal,
    };
    ApiError::from_error(code, error)
}

/// The error of a host at which other nodes cannot reach the agent.
pub fn from_listen(error: &ListenError) -> ApiError {
    ApiError::from_error(Code::Conflict, error)
}

/// The error of a command that was not put in the log.
pub fn from_proposal(rejection: &CommandProposalError) -> ApiError {
    let code = match rejection {
        CommandProposalError::Denied(_) => return from_denied(rejection),
        CommandProposalError::Log(error) => rejection_code(error),
        CommandProposalError::NotLeader { .. } | CommandProposalError::NoLeader(_) => {
            Code::NoQuorum
        }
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

/// The error of a request that the managers did not carry out.
pub fn from_upstream(error: &UpstreamError) -> ApiError {
    match error {
        UpstreamError::Rejected(rejection) => match &**rejection {
            MemberRequestError::Proposal(rejection) => from_proposal(rejection),
            rejection => ApiError::conflict(rejection),
        },
        UpstreamError::Removed(_) => ApiError::from_error(Code::NotMember, error),
        UpstreamError::NoManager
        | UpstreamError::ManagerNotRunning
        | UpstreamError::Unreachable(_) => {
            let mut rejection = ApiError::from_error(Code::NoQuorum, error);
            rejection
                .remedy
                .push_str("; existing traffic is not affected");
            rejection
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

/// The error of a failure on this host.
pub fn internal(error: &impl std::fmt::Display) -> ApiError {
    ApiError::from_error(Code::Internal, error)
}

pub fn attach_error(error: &AttachError) -> ApiError {
    let code = match error {
        AttachError::Machine(node::NodeAttachError::Endpoint(error)) => return error.into(),
        AttachError::Lease { error, reason } => {
            let mut response = from_upstream(error);
            response.message = format!(
                "{reason}; failed to lease an address block from the managers: {}",
                response.message
            );
            return response;
        }
        AttachError::Stopped => Code::Unavailable,
        AttachError::Timeout { .. } => Code::Timeout,
        // An interface or a route of the container is in the way.
        AttachError::Kernel { .. } => Code::Conflict,
        _ => Code::Internal,
    };
    ApiError::from_error(code, error)
}

#[cfg(test)]
mod tests {
    use overlay_core::network::networks::NetworkError;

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
    fn no_manager_advice_appears_only_in_remedy() {
        let error = from_upstream(&UpstreamError::NoManager);
        assert_eq!(error.code, Code::NoQuorum);
        assert_eq!(error.message, "this node does not know of any manager");
        assert_eq!(
            error.remedy,
            "join the cluster again; existing traffic is not affected"
        );
    }
}
