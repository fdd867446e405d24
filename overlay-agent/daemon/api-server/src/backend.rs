//! The [`Backend`] trait, which separates the HTTP server from the implementation of the API calls.

use futures_util::{future::BoxFuture, stream::BoxStream};
use overlay_api::{
    ApiError, Code, Empty,
    calls::{Taker, each_call},
    status::DetailedStatus,
    types::*,
};
use overlay_cluster::identity::Role;

/// The pending result of an API call.
pub type ApiFuture<'a, T> = BoxFuture<'a, Result<T, ApiError>>;

/// A stream of events. It ends after the stored history unless the request set `follow`.
pub type EventStream = BoxStream<'static, Event>;

macro_rules! backend {
    (
        $(
            $(#[$about:meta])*
            $taker:ident $method:ident $path:literal: $kind:tt $name:ident(
                $([$($part:ident: $named:ty),+])? $(?$query:ident: $asked:ident)? $($body:ident: $sent:ident)?
            ) -> $answer:ty $(, $($code:ident)+)?;
        )*
    ) => {
        /// Implements the API calls, with one method per call.
        ///
        /// The server drops a call's future after
        /// [`handler_timeout`](super::ApiLimits::handler_timeout). Each call's default
        /// implementation fails with [`Code::Unsupported`].
        pub trait Backend: Send + Sync + 'static {
            /// Returns an error unless this host currently has the role that `taker` requires. May wait
            /// for a node that is restarting.
            fn admits(&self, taker: Taker) -> ApiFuture<'_, ()>;

            /// Returns why this node's copy of the cluster state may be outdated, as ASCII text.
            fn stale_reason(&self) -> Option<&'static str>;

            $(
                $(#[$about])*
                fn $name(
                    &self
                    $(, $($part: $named),+)? $(, $query: $asked)? $(, $body: $sent)?
                ) -> ApiFuture<'_, $answer> {
                    $($(let _ = $part;)+)? $(let _ = $query;)? $(let _ = $body;)?
                    unsupported(stringify!($name))
                }
            )*
        }
    };
}
each_call!(backend, DetailedStatus);

fn unsupported<T: Send + 'static>(name: &str) -> ApiFuture<'static, T> {
    let error = ApiError::new(
        Code::Unsupported,
        format!("this agent does not support the API call {name}"),
        "",
    );
    Box::pin(std::future::ready(Err(error)))
}
