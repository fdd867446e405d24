//! Accepts API connections, authorizes their callers, and enforces connection limits and timeouts.

use std::{convert::Infallible, pin::pin, sync::Arc, time::Duration};

use axum::{
    Router,
    body::Body,
    extract::Request,
    http::Method,
    response::{IntoResponse as _, Response},
};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use overlay_api::{ApiError, Code, calls::CALLS};
use overlay_server_sockets::{
    caller::{AccessPolicy, PeerCredentials},
    socket::Socket,
};
use tokio::{
    net::UnixStream,
    sync::{OwnedSemaphorePermit, Semaphore, watch},
    task::JoinSet,
    time::{sleep, timeout},
};
use tower_service::Service as _;

use super::{
    ApiLimits, Backend,
    body::ErrorResponse,
    connection::{ConnectionContext, wait_for_stop},
    routes::{self, RouterState},
};

/// Maximum number of rejected clients that are sent an error response concurrently. Further
/// rejected connections are closed without a response.
const MAX_CONCURRENT_REJECTIONS: usize = 32;

/// Maximum time for a rejected client to send its request and read the error response.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(2);

/// Serves the local API on a Unix socket, with one request per connection.
pub struct ApiServer {
    router: Router,
    access: AccessPolicy,
    limits: ApiLimits,
    root_permits: Arc<Semaphore>,
    user_permits: Arc<Semaphore>,
    queue_permits: Arc<Semaphore>,
    rejection_permits: Arc<Semaphore>,
}

impl ApiServer {
    pub fn new(backend: Arc<dyn Backend>, access: AccessPolicy, limits: ApiLimits) -> Arc<Self> {
        let event_permits = Arc::new(Semaphore::new(limits.event_streams));
        Arc::new(Self {
            router: routes::router(RouterState {
                backend,
                limits,
                event_permits,
            }),
            access,
            limits,
            root_permits: Arc::new(Semaphore::new(limits.root_connections)),
            user_permits: Arc::new(Semaphore::new(limits.user_connections)),
            queue_permits: Arc::new(Semaphore::new(limits.queued_connections)),
            rejection_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_REJECTIONS)),
        })
    }

    /// Serves connections until `stop` becomes true or its sender is dropped. Then removes the
    /// socket, and gives requests in progress up to [`ApiLimits::shutdown_grace`] to complete.
    pub async fn serve(self: Arc<Self>, socket: Socket, stop: watch::Receiver<bool>) {
        let mut connections = JoinSet::new();
        let mut stopping = pin!(wait_for_stop(stop.clone()));
        loop {
            tokio::select! {
                biased;
                () = &mut stopping => break,
                Some(_) = connections.join_next() => {}
                accepted = socket.listener.accept() => match accepted {
                    Ok((stream, _)) => self.clone().accept(&mut connections, stream, &stop),
                    Err(error) => {
                        // The usual cause is a lack of file descriptors. Pause so that other
                        // connections can close.
                        tracing::warn!(%error, "failed to accept an API connection");
                        sleep(Duration::from_millis(100)).await;
                    }
                }
            }
        }
        drop(socket);
        let all_finished = async { while connections.join_next().await.is_some() {} };
        if timeout(self.limits.shutdown_grace, all_finished)
            .await
            .is_err()
        {
            tracing::warn!("aborting API requests that are still in progress at shutdown");
        }
        connections.shutdown().await;
    }

    fn accept(
        self: Arc<Self>,
        connections: &mut JoinSet<()>,
        stream: UnixStream,
        stop: &watch::Receiver<bool>,
    ) {
        let admitted = self.authorize(&stream).and_then(|caller| {
            let queue_permit = self.queue_permits.clone().try_acquire_owned();
            Ok((caller, queue_permit.map_err(|_| busy_error())?))
        });
        match admitted {
            Ok((caller, queue_permit)) => {
                let stop = stop.clone();
                connections.spawn(async move {
                    let permit = self.acquire_permit(&caller).await;
                    drop(queue_permit);
                    match permit {
                        Ok(permit) => self.serve_connection(stream, caller, permit, stop).await,
                        Err(error) => self.reject(stream, error).await,
                    }
                });
            }
            Err(error) => {
                connections.spawn(self.reject(stream, error));
            }
        }
    }

    fn authorize(&self, stream: &UnixStream) -> Result<PeerCredentials, ApiError> {
        let caller = PeerCredentials::from_stream(stream).map_err(|error| {
            ApiError::new(
                Code::Forbidden,
                format!("failed to get the caller's credentials from the kernel: {error}"),
                "",
            )
        })?;
        self.access.check(&caller)?;
        Ok(caller)
    }

    /// Waits for a connection permit from root's pool or from the pool for all other users. Fails
    /// with [`Code::Busy`] after the queue timeout.
    async fn acquire_permit(
        &self,
        caller: &PeerCredentials,
    ) -> Result<OwnedSemaphorePermit, ApiError> {
        let permits = if caller.uid == 0 {
            &self.root_permits
        } else {
            &self.user_permits
        };
        let free = timeout(self.limits.queue_timeout, permits.clone().acquire_owned());
        free.await.ok().and_then(Result::ok).ok_or_else(busy_error)
    }

    /// Sends `error` to a rejected client. Only closes the connection if
    /// [`MAX_CONCURRENT_REJECTIONS`] has been reached.
    async fn reject(self: Arc<Self>, stream: UnixStream, error: ApiError) {
        tracing::warn!(%error, "rejected an API client");
        if let Ok(_permit) = self.rejection_permits.try_acquire() {
            send_rejection(stream, error).await;
        }
    }

    async fn serve_connection(
        self: Arc<Self>,
        stream: UnixStream,
        caller: PeerCredentials,
        permit: OwnedSemaphorePermit,
        stop: watch::Receiver<bool>,
    ) {
        let connection = Arc::new(ConnectionContext::new(stop.clone()));
        let service = service_fn(|request: hyper::Request<Incoming>| {
            let router = self.router.clone();
            let (connection, caller, limits) = (connection.clone(), caller.clone(), self.limits);
            async move {
                let mut request: Request = request.map(Body::new);
                request.extensions_mut().insert(connection);
                request.extensions_mut().insert(limits);
                Ok::<Response, Infallible>(route(router, request, &caller).await)
            }
        });
        let limits = &self.limits;
        let max_duration = limits.header_timeout
            + limits.body_timeout
            + limits.handler_timeout
            + limits.write_timeout;
        let serving = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(limits.header_timeout)
            .keep_alive(false)
            .max_buf_size(64 * 1024)
            .serve_connection(TokioIo::new(stream), service);
        let mut serving = pin!(serving);
        let mut stopping = pin!(wait_for_stop(stop));
        let (mut is_stopping, mut is_overdue) = (false, false);
        let mut deadline = pin!(sleep(max_duration));
        loop {
            tokio::select! {
                result = &mut serving => {
                    if let Err(error) = result {
                        tracing::debug!(%error, uid = caller.uid, "an API connection failed");
                    }
                    break;
                }
                () = &mut stopping, if !is_stopping => {
                    is_stopping = true;
                    serving.as_mut().graceful_shutdown();
                }
                () = &mut deadline, if !is_overdue => {
                    is_overdue = true;
                    if !connection.is_streaming() {
                        tracing::debug!(uid = caller.uid, "an API connection timed out");
                        break;
                    }
                }
            }
        }
        drop(permit);
    }
}

/// Dispatches a request and logs it with the caller's identity. Changes are logged at info level.
/// Read-only calls and endpoint calls, which occur for every container, are logged at debug level.
async fn route(mut router: Router, request: Request, caller: &PeerCredentials) -> Response {
    let (method, path) = (request.method().clone(), request.uri().path().to_owned());
    let response = match router.call(request).await {
        Ok(response) => response,
        Err(never) => match never {},
    };
    let status = response.status().as_u16();
    let (uid, pid) = (caller.uid, caller.pid);
    if method == Method::GET || path.starts_with("/v1/endpoints") || is_query(&method, &path) {
        tracing::debug!(%method, path, status, uid, pid, "asked");
    } else {
        tracing::info!(%method, path, status, uid, pid, "asked");
    }
    response
}

/// Returns whether the request matches a call that [`CALLS`] marks as a query. The paths of such
/// calls have no parameters, so they can be compared literally.
fn is_query(method: &Method, path: &str) -> bool {
    CALLS
        .iter()
        .any(|call| call.path == path && call.method == method.as_str() && call.is_query())
}

fn busy_error() -> ApiError {
    ApiError::new(
        Code::Busy,
        "the agent has reached its limit of API connections",
        "close other connections, or try again in a moment",
    )
}

async fn send_rejection(stream: UnixStream, error: ApiError) {
    let service = service_fn(|_: hyper::Request<Incoming>| {
        let error = error.clone();
        async move { Ok::<Response, Infallible>(ErrorResponse(error).into_response()) }
    });
    let serving = http1::Builder::new()
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), service);
    // Ignore failures: the rejected client is not required to read the response.
    let _ = timeout(REJECTION_TIMEOUT, serving).await;
}
