//! Generates the API's HTTP routes from the list in [`calls`](overlay_api::calls).

use std::sync::Arc;

use axum::{
    Extension, Router,
    body::{Body, Bytes},
    extract::{FromRequestParts, State},
    http::{HeaderValue, header, request::Parts},
    response::{IntoResponse as _, Response},
    routing::{MethodFilter, on},
};
use futures_util::StreamExt as _;
use overlay_api::{
    ApiError, Code, STALE_HEADER,
    calls::{Call, Taker, by_name, each_call},
    types::*,
};
use overlay_cluster::identity::Role;
use tokio::{sync::Semaphore, time::timeout};

use super::{
    ApiFuture, ApiLimits, Backend,
    body::{ErrorResponse, Json, NoBody, PathParams, QueryParams, json_response},
    connection::{ConnectionContext, wait_for_stop},
};

/// The state that all route handlers share.
#[derive(Clone)]
pub struct RouterState {
    pub backend: Arc<dyn Backend>,
    pub limits: ApiLimits,
    pub event_permits: Arc<Semaphore>,
}

impl RouterState {
    /// Awaits the result of an API call, subject to the handler timeout, and encodes it as
    /// an HTTP response. Marks a response that the node has read from outdated state.
    async fn respond<T: serde::Serialize>(
        &self,
        call: &Call,
        result: ApiFuture<'_, T>,
    ) -> Response {
        let result = self.run_with_timeout(call, result).await;
        let is_from_local_state = match &result {
            _ if call.taker != Taker::Node => false,
            Ok(_) => call.method == "GET" || call.is_query(),
            Err(error) => error.code == Code::NotFound,
        };
        let mut response = match result {
            Ok(value) => json_response(&value),
            Err(error) => ErrorResponse(error).into_response(),
        };
        if is_from_local_state && let Some(reason) = self.backend.stale_reason() {
            let reason = HeaderValue::from_static(reason);
            response.headers_mut().insert(STALE_HEADER, reason);
        }
        response
    }

    async fn run_with_timeout<T>(
        &self,
        call: &Call,
        result: ApiFuture<'_, T>,
    ) -> Result<T, ApiError> {
        let time = self.limits.handler_timeout;
        let result = timeout(time, result).await.unwrap_or_else(|_| {
            Err(ApiError::new(
                Code::Timeout,
                format!(
                    "the request did not complete within {} seconds",
                    time.as_secs()
                ),
                "the operation may still complete; check `overlay status` before trying again",
            ))
        });
        if let Err(error) = &result
            && !call.may_fail_with(error.code)
        {
            tracing::warn!(call = call.name, code = ?error.code, "an API call returned an error code that is not documented for it");
        }
        result
    }
}

/// Extractor that rejects a call before its body is read if this host lacks the required role.
/// `TAKER` is that role: a [`Taker`] cast to `u8`.
struct RequireRole<const TAKER: u8>;

impl<const TAKER: u8> FromRequestParts<RouterState> for RequireRole<TAKER> {
    type Rejection = ErrorResponse;

    async fn from_request_parts(
        _: &mut Parts,
        handler: &RouterState,
    ) -> Result<Self, ErrorResponse> {
        let taker = [Taker::Host, Taker::Node, Taker::Manager][usize::from(TAKER)];
        handler.backend.admits(taker).await?;
        Ok(Self)
    }
}

macro_rules! body {
    () => { _ };
    ($name:ident) => { Json($name) };
    (;) => { NoBody };
    ($type:ident;) => { Json<$type> };
}

macro_rules! route {
    (stream $method:ident $taker:ident $($rest:tt)*) => {
        on(MethodFilter::$method, events::<{ Taker::$taker as u8 }>)
    };
    ($kind:tt $method:ident $taker:ident $name:ident
        $([$($part:ident: $named:ty),+])? $(?$query:ident: $asked:ident)? $($body:ident: $sent:ident)?
    ) => {
        on(
            MethodFilter::$method,
            async |
                State(handler): State<RouterState>,
                _: RequireRole<{ Taker::$taker as u8 }>
                $(, PathParams(($($part),+)): PathParams<($($named),+)>)?
                $(, QueryParams($query): QueryParams<$asked>)?
                , body!($($body)?): body!($($sent)?;)
            | {
                let found = handler.backend.$name($($($part,)+)? $($query,)? $($body)?);
                handler.respond(&by_name::$name, found).await
            },
        )
    };
}

macro_rules! routes {
    (
        $(
            $(#[$about:meta])*
            $taker:ident $method:ident $path:literal: $kind:tt $name:ident(
                $([$($part:ident: $named:ty),+])? $(?$query:ident: $asked:ident)? $($body:ident: $sent:ident)?
            ) -> $answer:ty $(, $($code:ident)+)?;
        )*
    ) => {
        /// Builds the router, with one route per API call and JSON errors for unknown paths and
        /// methods.
        #[allow(unused_parens, reason = "a path may have one part or several")]
        pub fn router(handler: RouterState) -> Router {
            Router::new()
                $(.route($path, route!(
                    $kind $method $taker $name
                    $([$($part: $named),+])? $(?$query: $asked)? $($body: $sent)?
                )))*
                .fallback(async || {
                    ErrorResponse(ApiError::new(
                        Code::NotFound,
                        "unknown API path",
                        "use an `overlay` command from the same release as the agent",
                    ))
                })
                .method_not_allowed_fallback(async || {
                    ErrorResponse(ApiError::new(
                        Code::MethodNotAllowed,
                        "this API path does not support the HTTP method",
                        "use an `overlay` command from the same release as the agent",
                    ))
                })
                .with_state(handler)
        }
    };
}
each_call!(routes);

/// Streams events as newline-delimited JSON until the events end, the client disconnects or the
/// server stops.
async fn events<const TAKER: u8>(
    State(handler): State<RouterState>,
    _: RequireRole<TAKER>,
    Extension(connection): Extension<Arc<ConnectionContext>>,
    QueryParams(query): QueryParams<EventQuery>,
) -> Response {
    let Ok(permit) = handler.event_permits.clone().try_acquire_owned() else {
        let error = ApiError::new(
            Code::Busy,
            format!(
                "the limit of {} concurrent event streams has been reached",
                handler.limits.event_streams
            ),
            "close one of the other event streams",
        );
        return ErrorResponse(error).into_response();
    };
    let events = match handler
        .run_with_timeout(&by_name::events, handler.backend.events(query))
        .await
    {
        Ok(events) => events,
        Err(error) => return ErrorResponse(error).into_response(),
    };
    connection.mark_streaming();
    let lines = events
        .take_until(wait_for_stop(connection.stop.clone()))
        .map(move |event| {
            let _permit = &permit;
            let mut line = serde_json::to_vec(&event)?;
            line.push(b'\n');
            Ok::<_, serde_json::Error>(Bytes::from(line))
        });
    let kind = HeaderValue::from_static("application/x-ndjson");
    ([(header::CONTENT_TYPE, kind)], Body::from_stream(lines)).into_response()
}
