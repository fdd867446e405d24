//! Converts the errors of the core crates into API errors with the appropriate [`Code`].

use overlay_cluster::{
    key::epochs::EpochError,
    log::tokens::JoinTokenError,
    member_list::MemberListError,
    network::{networks::NetworkError, pool::PoolError},
    replicated::{
        error::LogCommandError,
        row_error::{FloatingError, OwnedSubnetError, RouteError, RowWriteError, ServiceError},
    },
};
use overlay_endpoint::attach::{EndpointError, EndpointNotFound, exposed::ExposureError};

use super::{ApiError, Code};

impl From<&LogCommandError> for ApiError {
    fn from(error: &LogCommandError) -> Self {
        let code = match error {
            LogCommandError::NotInitialised => Code::NotMember,
            LogCommandError::MemberList(error) => member_list_error_code(error),
            LogCommandError::Network(error) => network_error_code(error),
            LogCommandError::Row(RowWriteError::Service(
                ServiceError::Name(_)
                | ServiceError::PortTwice(_)
                | ServiceError::TooManyPorts(_)
                | ServiceError::TooManyPublished(_)
                | ServiceError::PublishedTwice { .. }
                | ServiceError::NotServicePort { .. }
                | ServiceError::PublishedFamily(_)
                | ServiceError::NotUsable { .. },
            ))
            | LogCommandError::Row(RowWriteError::Floating(
                FloatingError::Name(_)
                | FloatingError::NoEndpoints
                | FloatingError::NotUsable { .. },
            ))
            | LogCommandError::Row(RowWriteError::Route(
                RouteError::Name(_)
                | RouteError::DestinationCount
                | RouteError::HostBits(_)
                | RouteError::RouterCount
                | RouteError::RouterTwice(_)
                | RouteError::Address { .. },
            ))
            | LogCommandError::Settings(_)
            | LogCommandError::Token(JoinTokenError::AlreadyExpired { .. })
            | LogCommandError::Epoch(EpochError::Interval { .. } | EpochError::TooSlow { .. }) => {
                Code::BadRequest
            }
            _ => Code::Conflict,
        };
        Self::from_error(code, error)
    }
}

fn member_list_error_code(error: &MemberListError) -> Code {
    match error {
        MemberListError::Unknown(_) => Code::NotFound,
        MemberListError::Contact(_) => Code::BadRequest,
        MemberListError::Evicted { .. } => Code::Forbidden,
        _ => Code::Conflict,
    }
}

fn network_error_code(error: &NetworkError) -> Code {
    match error {
        NetworkError::Unknown(_) => Code::NotFound,
        NetworkError::Subnet(_)
        | NetworkError::Subnets { .. }
        | NetworkError::Growth(_)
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
                | ExposureError::ServicePortTaken { .. }
                | ExposureError::Owned(OwnedSubnetError::Taken { .. }),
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
            | EndpointError::NodeRemoved
            | EndpointError::Reserved { .. }
            | EndpointError::Service { .. }
            | EndpointError::Floating { .. }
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
    use overlay_cluster::{id::NodeId, network::networks::AttachPolicyError};

    use super::*;

    #[test]
    fn core_errors_map_to_api_error_codes_and_remedies() {
        let unknown = MemberListError::Unknown(NodeId::from_bytes([1; 16]));
        let error = ApiError::from(&LogCommandError::MemberList(unknown));
        assert_eq!(error.code, Code::NotFound);
        assert_eq!(error.remedy, "list the nodes with `overlay node ls`");
        let managed = AttachPolicyError::Managed {
            network: "n".parse().unwrap(),
        };
        let error = ApiError::from(&EndpointError::NotAllowed(managed));
        assert_eq!(error.code, Code::Forbidden);
        assert!(error.remedy.contains("--attachable"), "{error}");
        let error = ApiError::from(&LogCommandError::NotInitialised);
        assert_eq!(error.code, Code::NotMember);
    }
}
