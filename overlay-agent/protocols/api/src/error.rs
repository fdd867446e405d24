//! The error response of the local API, and its error codes.

use std::fmt;

use overlay_primitives::diagnostic::{Message, REMEDY};
use serde::{Deserialize, Serialize};

/// Machine-readable category of an API error. Each code maps to one HTTP status.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Code {
    /// 400: the request is malformed or has invalid values.
    BadRequest,
    /// 403: the caller may not use the API, or a policy forbids it.
    Forbidden,
    /// 404: the network, node, endpoint or URL path does not exist.
    NotFound,
    /// 405: the path does not support this HTTP method.
    MethodNotAllowed,
    /// 408: the client did not send the request in time.
    RequestTimeout,
    /// 409: the request conflicts with the current state, for example because a name is taken,
    /// subnets overlap, or endpoints are still attached.
    Conflict,
    /// 413: the request body exceeds the size limit.
    TooLarge,
    /// 429: the API has too many open connections.
    Busy,
    /// 409: this node is not part of a cluster.
    NotMember,
    /// 409: the operation requires a manager, and this node is a worker.
    NotManager,
    /// 423: this manager's stored state is locked by autolock.
    Locked,
    /// 500: the operation failed on this host.
    Internal,
    /// 501: this release does not support the operation.
    Unsupported,
    /// 503: no manager is reachable, or the managers have no quorum.
    NoQuorum,
    /// 503: the agent is starting or stopping.
    Unavailable,
    /// 504: the operation timed out. It may still take effect.
    Timeout,
    /// A code that a newer release introduced.
    #[serde(other)]
    Unknown,
}

impl Code {
    pub const ALL: [Self; 17] = [
        Self::BadRequest,
        Self::Forbidden,
        Self::NotFound,
        Self::MethodNotAllowed,
        Self::RequestTimeout,
        Self::Conflict,
        Self::TooLarge,
        Self::Busy,
        Self::NotMember,
        Self::NotManager,
        Self::Locked,
        Self::Internal,
        Self::Unsupported,
        Self::NoQuorum,
        Self::Unavailable,
        Self::Timeout,
        Self::Unknown,
    ];

    /// Returns the HTTP status for this code (RFC 9110 section 15; 423 is from RFC 4918, 429 from
    /// RFC 6585).
    pub const fn status(self) -> u16 {
        match self {
            Self::BadRequest => 400,
            Self::Forbidden => 403,
            Self::NotFound => 404,
            Self::MethodNotAllowed => 405,
            Self::RequestTimeout => 408,
            Self::Conflict | Self::NotMember | Self::NotManager => 409,
            Self::TooLarge => 413,
            Self::Locked => 423,
            Self::Busy => 429,
            Self::Internal | Self::Unknown => 500,
            Self::Unsupported => 501,
            Self::NoQuorum | Self::Unavailable => 503,
            Self::Timeout => 504,
        }
    }

    /// Returns whether the request itself is invalid, regardless of the state of the agent and the
    /// cluster.
    pub const fn is_input(self) -> bool {
        matches!(
            self,
            Self::BadRequest | Self::TooLarge | Self::MethodNotAllowed
        )
    }
}

/// The body of an API error response. It never contains secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiError {
    pub code: Code,
    /// Describes what failed and which object was affected.
    pub message: String,
    /// Advice for the operator. Empty if the message needs none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub remedy: String,
}

impl ApiError {
    pub fn new(code: Code, message: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self {
            code,
            message: message.into(),
            remedy: remedy.into(),
        }
    }

    /// Converts any error. If its text contains the separator [`REMEDY`], the part after the
    /// separator becomes the remedy.
    pub fn from_error(code: Code, error: &impl fmt::Display) -> Self {
        let message = Message::from_display(error);
        Self::new(code, message.description(), message.remedy())
    }

    pub fn bad_request(error: &impl fmt::Display) -> Self {
        Self::from_error(Code::BadRequest, error)
    }

    pub fn conflict(error: &impl fmt::Display) -> Self {
        Self::from_error(Code::Conflict, error)
    }

    pub fn not_found(error: &impl fmt::Display) -> Self {
        Self::from_error(Code::NotFound, error)
    }

    /// Returns the error for a node that is not part of a cluster.
    pub fn not_member() -> Self {
        Self::new(
            Code::NotMember,
            "this node is not part of a cluster",
            "create a cluster with `overlay init`, or join one with `overlay join`",
        )
    }

    /// Returns the error for a manager whose state an operator must unlock first.
    pub fn locked() -> Self {
        Self::new(
            Code::Locked,
            "the manager state on this node is locked",
            "unlock it with `overlay unlock`",
        )
    }

    /// Returns the error for a manager-only operation that was requested on a worker.
    pub fn not_manager() -> Self {
        Self::new(
            Code::NotManager,
            "this node is not a manager",
            "run the command on a manager, or run `overlay node promote` on a manager to promote \
             this node",
        )
    }

    pub fn unavailable(message: impl Into<String>) -> Self {
        Self::new(Code::Unavailable, message, "try again in a moment")
    }
}

impl fmt::Display for ApiError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        if self.remedy.is_empty() {
            Ok(())
        } else {
            write!(f, "{REMEDY}{}", self.remedy)
        }
    }
}

impl std::error::Error for ApiError {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_text_is_split_only_at_the_remedy_separator() {
        let error = ApiError::conflict(&format_args!("subnet a: taken{REMEDY}Choose: b or c"));
        assert_eq!(
            error,
            ApiError::new(Code::Conflict, "subnet a: taken", "Choose: b or c")
        );
        assert_eq!(error.to_string(), "subnet a: taken: Choose: b or c");
        assert_eq!(ApiError::conflict(&error), error);

        let cause = "cannot connect: connection refused; remedy: none";
        assert_eq!(
            ApiError::conflict(&cause),
            ApiError::new(Code::Conflict, cause, "")
        );
    }

    #[test]
    fn code_names_are_stable_and_unknown_codes_parse() {
        for (code, word) in [
            (Code::NotFound, "not_found"),
            (Code::NoQuorum, "no_quorum"),
            (Code::NotMember, "not_member"),
        ] {
            assert_eq!(serde_json::to_value(code).unwrap(), word);
        }
        let error: ApiError =
            serde_json::from_str(r#"{"code":"of_next_year","message":"m","more":1}"#).unwrap();
        assert_eq!(error, ApiError::new(Code::Unknown, "m", ""));
        for code in Code::ALL {
            assert!((400..600).contains(&code.status()), "{code:?}");
        }
    }
}
