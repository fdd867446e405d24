//! Refusals of the cluster core, as errors of the API.

use overlay_core::{
    cluster::{log::tokens::JoinTokenError, member_list::MemberListError},
    endpoint::attach::{EndpointError, EndpointNotFound, exposed::ExposureError},
    key::epochs::EpochError,
    network::{networks::NetworkError, pool::PoolError},
    replicated::{
        refusal::CommandRefusal,
        row_error::{OwnedRefusal, RowRefusal, ServiceRefusal},
    },
};

use super::{ApiError, Code};

impl From<&CommandRefusal> for ApiError {
    fn from(refusal: &CommandRefusal) -> Self {
        let code = match refusal {
            CommandRefusal::NotInitialised => Code::NotMember,
            CommandRefusal::Roster(refusal) => of_roster(refusal),
            CommandRefusal::Network(refusal) => of_network(refusal),
            CommandRefusal::Row(RowRefusal::Service(
                ServiceRefusal::Name(_)
                | ServiceRefusal::PortTwice(_)
                | ServiceRefusal::TooManyPorts(_)
                | ServiceRefusal::NotUsable { .. },
            ))
            | CommandRefusal::Settings(_)
            | CommandRefusal::Token(JoinTokenError::AlreadyExpired { .. })
            | CommandRefusal::Epoch(EpochError::Interval { .. } | EpochError::TooSlow { .. }) => {
                Code::BadRequest
            }
            _ => Code::Conflict,
        };
        Self::from_error(code, refusal)
    }
}

fn of_roster(refusal: &MemberListError) -> Code {
    match refusal {
        MemberListError::Unknown(_) => Code::NotFound,
        MemberListError::Contact(_) => Code::BadRequest,
        MemberListError::Evicted { .. } => Code::Forbidden,
        _ => Code::Conflict,
    }
}

fn of_network(refusal: &NetworkError) -> Code {
    match refusal {
        NetworkError::Unknown(_) => Code::NotFound,
        NetworkError::Subnet(_)
        | NetworkError::Subnets { .. }
        | NetworkError::Mtu(_)
        | NetworkError::TooManyRules { .. } => Code::BadRequest,
        NetworkError::Attach(_) => Code::Forbidden,
        _ => Code::Conflict,
    }
}

impl From<&EndpointError> for ApiError {
    fn from(error: &EndpointError) -> Self {
        let code = match error {
            EndpointError::UnknownNetwork(_) => Code::NotFound,
            EndpointError::NotAllowed(_) => Code::Forbidden,
            EndpointError::Exposed(
                ExposureError::NoGateway(_)
                | ExposureError::PortTaken { .. }
                | ExposureError::Owned(OwnedRefusal::Taken { .. }),
            ) => Code::Conflict,
            EndpointError::InvalidName(_)
            | EndpointError::Exposed(_)
            | EndpointError::BadMac(_)
            | EndpointError::Family { .. }
            | EndpointError::NoFamily(_)
            | EndpointError::TooMany(_)
            | EndpointError::Address(PoolError::Outside { .. } | PoolError::NotUsable { .. })
            | EndpointError::Invalid(_) => Code::BadRequest,
            EndpointError::Drained
            | EndpointError::Reserved { .. }
            | EndpointError::Service { .. }
            | EndpointError::NameTaken { .. }
            | EndpointError::AlreadyAttached { .. }
            | EndpointError::MacTaken { .. }
            | EndpointError::Address(_)
            | EndpointError::LeaseNeeded { .. } => Code::Conflict,
        };
        Self::from_error(code, error)
    }
}

impl From<&EndpointNotFound> for ApiError {
    fn from(error: &EndpointNotFound) -> Self {
        Self::not_found(error)
    }
}

#[cfg(test)]
mod tests {
    use overlay_core::{cluster::id::NodeId, network::networks::AttachPolicyError};

    use super::*;

    #[test]
    fn refusals_keep_their_words_and_get_a_code() {
        let unknown = MemberListError::Unknown(NodeId::from_bytes([1; 16]));
        let error = ApiError::from(&CommandRefusal::Roster(unknown));
        assert_eq!(error.code, Code::NotFound);
        assert_eq!(error.remedy, "list the nodes with `overlay node ls`");
        let managed = AttachPolicyError::Managed {
            network: "n".parse().unwrap(),
        };
        let error = ApiError::from(&EndpointError::NotAllowed(managed));
        assert_eq!(error.code, Code::Forbidden);
        assert!(error.remedy.contains("--attachable"), "{error}");
        let error = ApiError::from(&CommandRefusal::NotInitialised);
        assert_eq!(error.code, Code::NotMember);
    }
}
