use futures_util::{future::BoxFuture, stream::BoxStream};
use overlay_core::cluster::identity::Role;

use crate::api::{
    ApiError, Code, Empty,
    calls::{Taker, each_call},
    types::*,
};

/// What a request comes to.
pub type ApiFuture<'a, T> = BoxFuture<'a, Result<T, ApiError>>;

/// What happens, as it happens. It ends where nothing more was asked for.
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
        /// Who does what the API asks for. One that takes longer than [`Limits::answer`](super::Limits) is dropped where
        /// it waits. What a backend has no answer to is refused.
        pub trait Backend: Send + Sync + 'static {
            /// Whether this host takes such calls; else why not.
            fn admits(&self, taker: Taker) -> Result<(), ApiError>;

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
each_call!(backend);

fn unsupported<T: Send + 'static>(name: &str) -> ApiFuture<'static, T> {
    let error = ApiError::new(
        Code::Unsupported,
        format!("this agent does not support the API call {name}"),
        "",
    );
    Box::pin(std::future::ready(Err(error)))
}
