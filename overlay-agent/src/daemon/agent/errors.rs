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
pub fn broken(why: &str) -> ApiError {
    ApiError::new(
        Code::Unavailable,
        format!("this node failed to start: {why}"),
        "fix the cause and restart the agent, or leave the cluster with `overlay leave --force`",
    )
}

pub fn restarting(why: &str) -> ApiError {
    ApiError::unavailable(format!("this node is restarting: {why}"))
}

pub fn run(error: &StartError) -> ApiError {
    let code = match error {
        StartError::Managers(crate::daemon::managers::ManagersError::Refused(refused)) => {
            return propose(refused);
        }
        _ => Code::Internal,
    };
    ApiError::from_error(code, error)
}

/// The error of a host at which other nodes cannot reach the agent.
pub fn listen(error: &ListenError) -> ApiError {
    ApiError::from_error(Code::Conflict, error)
}

/// The error of a command that was not put in the log.
pub fn propose(refused: &CommandProposalError) -> ApiError {
    let code = match refused {
        CommandProposalError::Denied(_) => return denied(refused),
        CommandProposalError::Log(refusal) => log(refusal),
        CommandProposalError::NotLeader { .. } | CommandProposalError::NoLeader(_) => {
            Code::NoQuorum
        }
        CommandProposalError::OutcomeUnknown(_) => Code::Timeout,
        CommandProposalError::Majority(_) => Code::Conflict,
    };
    ApiError::from_error(code, refused)
}

fn denied(refused: &CommandProposalError) -> ApiError {
    ApiError::from_error(Code::NotManager, refused)
}

fn log(refusal: &LogCommandError) -> Code {
    match refusal {
        LogCommandError::NotInitialised => Code::Unavailable,
        refusal if ApiError::from(refusal).code.is_input() => Code::BadRequest,
        _ => Code::Conflict,
    }
}

/// The error of a request that the managers did not carry out.
pub fn upstream(error: &UpstreamError) -> ApiError {
    match error {
        UpstreamError::Refused(refused) => match &**refused {
            MemberRequestError::Proposal(refused) => propose(refused),
            refused => ApiError::conflict(refused),
        },
        UpstreamError::Removed(_) => ApiError::from_error(Code::NotMember, error),
        UpstreamError::NoManager | UpstreamError::NotOpen | UpstreamError::Unreachable(_) => {
            let mut refused = ApiError::from_error(Code::NoQuorum, error);
            refused
                .remedy
                .push_str("; existing traffic is not affected");
            refused
        }
        UpstreamError::Undecided(_) => ApiError::from_error(Code::Timeout, error),
        UpstreamError::Unexpected | UpstreamError::Secrets(_) | UpstreamError::Update(_) => {
            ApiError::from_error(Code::Internal, error)
        }
    }
}

impl From<UpstreamError> for ApiError {
    fn from(error: UpstreamError) -> Self {
        upstream(&error)
    }
}

/// The error of a failure on this host.
pub fn host(error: &impl std::fmt::Display) -> ApiError {
    ApiError::from_error(Code::Internal, error)
}

pub fn attach_error(error: &AttachError) -> ApiError {
    let code = match error {
        AttachError::Member(node::NodeAttachError::Endpoint(error)) => return error.into(),
        AttachError::Lease { error, reason } => {
            let mut answer = upstream(error);
            answer.message = format!(
                "{reason}; failed to lease an address block from the managers: {}",
                answer.message
            );
            return answer;
        }
        AttachError::Stopped => Code::Unavailable,
        AttachError::Slow { .. } => Code::Timeout,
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
    fn what_no_cluster_would_take_is_a_bad_request() {
        let code = |refusal: NetworkError| propose(&CommandProposalError::Log(refusal.into())).code;
        assert_eq!(
            code(NetworkError::TooManyRules { given: 99 }),
            Code::BadRequest
        );
        assert_eq!(code(NetworkError::Full { limit: 9 }), Code::Conflict);
    }

    #[test]
    fn the_advice_about_a_missing_manager_is_only_in_the_remedy() {
        let error = upstream(&UpstreamError::NoManager);
        assert_eq!(error.code, Code::NoQuorum);
        assert_eq!(error.message, "this node does not know of any manager");
        assert_eq!(
            error.remedy,
            "join the cluster again; existing traffic is not affected"
        );
    }
}
