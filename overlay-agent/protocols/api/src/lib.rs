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

/// Defines an enum whose variants each have one string, used both in JSON and by the `name()`
/// method.
macro_rules! string_enum {
    ($(#[$of:meta])* pub enum $name:ident {
        $($(#[$about:meta])* $variant:ident = $word:literal,)*
    }) => {
        $(#[$of])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
        pub enum $name {
            $($(#[$about])* #[serde(rename = $word)] $variant,)*
        }

        impl $name {
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $word,)*
                }
            }
        }
    };
}

pub mod address;
mod body;
pub mod calls;
pub mod client;
pub mod cluster;
#[cfg(test)]
mod codes_tests;
pub mod connectivity;
mod deprecated;
pub mod diagnostics;
#[cfg(test)]
#[path = "../../../../tests/src/docs.rs"]
mod docs;
pub mod dry_run;
pub mod endpoint;
pub mod error;
mod error_mapping;
pub mod event;
pub mod floating;
pub mod flow;
mod flow_filters;
pub mod history;
pub mod host;
pub mod keys;
#[doc(hidden)]
pub mod load;
pub mod network;
pub mod network_change;
pub mod network_options;
pub mod node;
mod node_state;
pub mod orchestrator;
pub mod overview;
pub mod path;
mod plugin;
pub mod policy;
pub mod route;
pub mod routing;
pub mod secret;
pub mod service;
pub mod status;
pub mod throughput;
pub mod time;
pub mod trace;

/// Re-exports all request and response types in one flat namespace.
pub mod types {
    pub use super::plugin::{PluginAnswer, PluginCall};
    pub use super::{
        address::*, cluster::*, connectivity::*, diagnostics::*, dry_run::*, endpoint::*, event::*,
        floating::*, flow::*, history::*, host::*, keys::*, network::*, network_change::*, node::*,
        orchestrator::*, overview::*, policy::*, route::*, routing::*, service::*, status::*,
        throughput::*, trace::*,
    };
}

pub use body::parse;
pub use error::{ApiError, Code};
pub use overlay_primitives::diagnostic::{EventCode, ProblemCode, REMEDY, Subject, SubjectKind};
pub use secret::SecretText;
pub use time::Time;

/// The JSON object `{}`, used for requests without parameters and responses without content.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Empty {}

impl From<()> for Empty {
    fn from((): ()) -> Self {
        Self {}
    }
}

/// File name of the API socket in the run directory.
pub const SOCKET_NAME: &str = "agent.sock";

/// The Unix group whose members may use the API, in addition to root.
pub const GROUP: &str = "overlay";

/// The default port on which an agent accepts connections from other nodes.
pub use overlay_cluster::DEFAULT_PORT;

/// The response header that gives the reason why the response may come from outdated cluster state.
pub const STALE_HEADER: &str = "overlay-stale";
