//! Request and response types of the agent's local JSON API.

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
pub mod cluster;
pub mod connectivity;
mod deprecated;
pub mod diagnostics;
pub mod endpoint;
pub mod error;
mod error_mapping;
pub mod event;
pub mod floating;
pub mod flow;
mod flow_filters;
pub mod history;
pub mod keys;
pub mod network;
pub mod network_options;
pub mod node;
mod node_state;
pub mod overview;
mod plugin;
pub mod policy;
pub mod route;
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
        address::*, cluster::*, connectivity::*, diagnostics::*, endpoint::*, event::*,
        floating::*, flow::*, history::*, keys::*, network::*, node::*, overview::*, policy::*,
        route::*, service::*, status::*, throughput::*, trace::*,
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
