//! The errors of the etcd client, and the meaning of etcd's gRPC statuses.

use overlay_primitives::text::visible;

use crate::EtcdError;

/// Maximum number of characters of a server's text that an error includes.
const MAX_QUOTED_CHARS: usize = 300;

// The gRPC status codes that the client distinguishes.
const INVALID_ARGUMENT: u32 = 3;
const PERMISSION_DENIED: u32 = 7;
const OUT_OF_RANGE: u32 = 11;
const UNIMPLEMENTED: u32 = 12;
const UNAUTHENTICATED: u32 = 16;

// etcd uses one status code for several errors, so only the text identifies an error. The texts are
// part of its API (`api/v3rpc/rpctypes/error.go`), except for those of gRPC and Raft.
const NO_SPACE: &str = "database space exceeded";
const LEASE_NOT_FOUND: &str = "requested lease not found";
const TOO_LARGE: [&str; 3] = [
    "request is too large",
    "too many operations in txn request",
    "received message larger than max",
];
const DENIED: [&str; 3] = [
    "etcdserver: permission denied",
    "etcdserver: user name is empty",
    "etcdserver: user name not found",
];
/// The errors that a member returns before the request enters the Raft log.
const NOT_PROPOSED: [&str; 5] = [
    "etcdserver: no leader",
    "etcdserver: not capable",
    "etcdserver: too many requests",
    "etcdserver: rpc not supported for learner",
    "raft proposal dropped",
];

/// The reason why a request to one endpoint failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Failure {
    /// The endpoint certainly did not apply the request.
    NotApplied(String),
    /// The TLS handshake was rejected, so the request was not sent.
    Tls(String),
    /// The request was sent, but no result arrived.
    Interrupted(String),
    /// The request was sent, but the response is not a valid etcd response.
    Malformed(String),
    /// The request refers to a lease that does not exist.
    LeaseNotFound,
    /// Other endpoints would fail in the same way.
    Final(EtcdError),
}

impl Failure {
    /// Interprets a gRPC status other than OK.
    pub(super) fn from_status(code: u32, message: &str) -> Self {
        let is_one_of = |texts: &[&str]| texts.iter().any(|text| message.contains(*text));
        let cause = match message {
            "" => format!("gRPC status {code}"),
            _ => quote(message),
        };
        if message.contains(NO_SPACE) {
            Self::Final(EtcdError::NoSpace)
        } else if message.contains(LEASE_NOT_FOUND) {
            Self::LeaseNotFound
        } else if is_one_of(&TOO_LARGE) {
            Self::Final(EtcdError::TooLarge)
        } else if is_one_of(&NOT_PROPOSED) {
            Self::NotApplied(cause)
        } else if matches!(code, PERMISSION_DENIED | UNAUTHENTICATED) || is_one_of(&DENIED) {
            Self::Final(EtcdError::Denied(cause))
        } else if code == UNIMPLEMENTED {
            Self::Malformed(cause)
        } else if matches!(code, INVALID_ARGUMENT | OUT_OF_RANGE) {
            Self::Final(EtcdError::Protocol(cause))
        } else {
            Self::Interrupted(cause)
        }
    }
}

impl From<Failure> for EtcdError {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::NotApplied(cause) | Failure::Interrupted(cause) => Self::Unavailable(cause),
            Failure::Tls(cause) => Self::Tls(cause),
            Failure::Malformed(cause) => Self::Protocol(cause),
            Failure::LeaseNotFound => Self::Protocol(LEASE_NOT_FOUND.to_owned()),
            Failure::Final(error) => error,
        }
    }
}

/// Truncates and escapes text that a server can influence.
pub(super) fn quote(text: impl std::fmt::Display) -> String {
    let text: String = text.to_string().chars().take(MAX_QUOTED_CHARS).collect();
    visible::escape_line(&text).into_owned()
}
