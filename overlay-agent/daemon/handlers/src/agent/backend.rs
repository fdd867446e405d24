//! Connects the local API to the agent: each call runs the method of the same name on its [handler](handlers).

use std::{any::Any, future::Future, sync::Arc};

use futures_util::{FutureExt as _, StreamExt as _};
use overlay_api::{
    ApiError, Empty,
    calls::{Taker, each_call},
    status::DetailedStatus,
    types::*,
};
use overlay_api_server::{ApiFuture, Backend, EventStream};
use overlay_cluster::identity::Role;
use overlay_node_runtime::api_errors as errors;
use tokio::task::JoinError;

use super::{
    Agent,
    cluster::manager_access::{confirm_state_for, require_manager, wait_for_promotion},
    handlers,
};

/// Implements the local API's [`Backend`] by forwarding each call to the [`Agent`].
pub struct AgentBackend(pub Arc<Agent>);

impl AgentBackend {
    /// Runs `call` on Tokio's blocking pool, because building a listing of a large cluster is slow.
    fn run_blocking<T: Send + 'static>(
        &self,
        call: impl FnOnce(&Agent) -> Result<T, ApiError> + Send + 'static,
    ) -> ApiFuture<'_, T> {
        let agent = self.0.clone();
        Box::pin(async move {
            let call: Box<dyn FnOnce() -> _ + Send> = Box::new(move || erase(call(&agent)));
            restore(tokio::task::spawn_blocking(call).await)
        })
    }
}

/// Runs `work` as a separate task, so that it completes even if the client disconnects.
fn spawn_detached<T: Send + 'static>(
    work: impl Future<Output = Result<T, ApiError>> + Send + 'static,
) -> ApiFuture<'static, T> {
    Box::pin(async move { restore(tokio::spawn(work.map(erase).boxed()).await) })
}

/// The result of any call. With one result type, Tokio's task code is compiled once instead of once
/// for each call.
type AnyResult = Result<Box<dyn Any + Send>, ApiError>;

fn erase<T: Send + 'static>(result: Result<T, ApiError>) -> AnyResult {
    Ok(Box::new(result?))
}

fn restore<T: 'static>(joined: Result<AnyResult, JoinError>) -> Result<T, ApiError> {
    let response = joined.map_err(|error| errors::internal(&error))??;
    Ok(*response.downcast().expect("a task returns its call's type"))
}

macro_rules! answer {
    (sync $self:ident $name:ident $answer:ty, $($argument:ident)*) => {
        $self.run_blocking(move |agent| {
            handlers::$name(agent)?.$name($($argument),*).map(<$answer>::from)
        })
    };
    (async $self:ident $name:ident $answer:ty, $($argument:ident)*) => {{
        let agent = $self.0.clone();
        spawn_detached(async move {
            handlers::$name(&agent)?.$name($($argument),*).await.map(<$answer>::from)
        })
    }};
    (query $($rest:tt)*) => {
        answer!(async $($rest)*)
    };
    (stream $self:ident $name:ident $answer:ty, $query:ident) => {
        $self.run_blocking(move |agent| Ok(handlers::$name(agent)?.$name($query)?.boxed()))
    };
}

macro_rules! answers {
    (
        $(
            $(#[$about:meta])*
            $taker:ident $method:ident $path:literal: $kind:tt $name:ident(
                $([$($part:ident: $named:ty),+])? $(?$query:ident: $asked:ident)? $($body:ident: $sent:ident)?
            ) -> $answer:ty $(, $($code:ident)+)?;
        )*
    ) => {
        impl Backend for AgentBackend {
            fn admits(&self, taker: Taker) -> ApiFuture<'_, ()> {
                Box::pin(async move {
                    let node = self.0.current.runtime_for_request();
                    match taker {
                        Taker::Host => Ok(()),
                        Taker::Node => node.await.map(drop),
                        Taker::Manager => {
                            let runtime = node.await?.0;
                            wait_for_promotion(&runtime).await;
                            require_manager(&runtime).map(drop)
                        }
                    }
                })
            }

            fn stale_reason(&self) -> Option<&'static str> {
                Some(self.0.current.runtime().ok()?.stale_reason()?.text())
            }

            $(fn $name(
                &self
                $(, $($part: $named),+)? $(, $query: $asked)? $(, $body: $sent)?
            ) -> ApiFuture<'_, $answer> {
                let confirmed = confirm_state_for(&self.0.current, Taker::$taker, stringify!($name));
                Box::pin(async move {
                    confirmed.await?;
                    answer!($kind self $name $answer, $($($part)+)? $($query)? $($body)?).await
                })
            })*
        }
    };
}
each_call!(answers, DetailedStatus);
