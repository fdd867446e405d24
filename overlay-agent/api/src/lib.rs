//! The agent's local API: JSON over HTTP/1.1 on a Unix socket. The `overlay` command, the CNI
//! plugin and the Docker driver use it.
//!
//! All paths start with `/v1`. Field names are stable: a release may add fields but never removes
//! any. The agent rejects a request with an unknown field, so that no part of a request is silently
//! ignored. A response may contain fields that the client does not know. Times are RFC 3339 strings
//! in UTC, durations are in seconds, and subnets and addresses are strings.
//!
//! [`calls`] lists all calls. Every error is an [`ApiError`], which has a machine-readable code and
//! a human-readable message and remedy.

pub mod calls;
pub mod client;
#[cfg(test)]
mod codes_tests;
#[cfg(test)]
#[path = "../../../tests/src/docs.rs"]
mod docs;
pub mod path;

pub use overlay_protocols::api::*;

/// File name of the API socket in the run directory.
pub const SOCKET_NAME: &str = "agent.sock";

/// The Unix group whose members may use the API, in addition to root.
pub const GROUP: &str = "overlay";

/// The default port on which an agent accepts connections from other nodes.
pub use overlay_cluster::DEFAULT_PORT;

/// The response header that gives the reason why the response may come from outdated cluster state.
pub const STALE_HEADER: &str = "overlay-stale";
