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
use tokio::{
    net::UnixStream,
    sync::{OwnedSemaphorePermit, Semaphore, watch},
    task::JoinSet,
    time::{sleep, timeout},
};
use tower_service::Service as _;

use super::{
    Access, ApiLimits, Backend, Caller, Socket,
    body::Refusal,
    connection::{Connection, stopped},
    routes::{self, Handler},
};
use crate::api::{ApiError, Code, calls::CALLS};

/// Callers that are told at the same time why they are refused; more are cut without a word.
const REFUSED: usize = 32;

/// For a caller that is refused to ask and to be told.
const REFUSAL: Duration = Duration::from_secs(2);

/// The server of the local API.
pub struct ApiServer {
    router: Router,
    access: Access,
    limits: ApiLimits,
    root: Arc<Semaphore>,
    others: Arc<Semaphore>,
    waiting: Arc<Semaphore>,
    refused: Arc<Semaphore>,
}

impl ApiServer {
    pub fn new(backend: Arc<dyn Backend>, access: Access, limits: ApiLimits) -> Arc<Self> {
        let events = Arc::new(Semaphore::new(limits.events));
        Arc::new(Self {
            router: routes::router(Handler {
                backend,
                limits,
                events,
            }),
            access,
            limits,
            root: Arc::new(Semaphore::new(limits.root)),
            others: Arc::new(Semaphore::new(limits.others)),
            waiting: Arc::new(Semaphore::new(limits.waiting)),
            refused: Arc::new(Semaphore::new(REFUSED)),
        })
    }

    /// Serves until `stop` is true or its sender gone; then no connection is accepted any more, and
    /// requests under way are answered within [`Limits::grace`]. The socket is removed at the end.
    pub async fn serve(self: Arc<Self>, socket: Socket, stop: watch::Receiver<bool>) {
        let mut connections = JoinSet::new();
        let mut stopping = pin!(stopped(stop.clone()));
        loop {
            tokio::select! {
                biased;
                () = &mut stopping => break,
                Some(_) = connections.join_next() => {}
                accepted = socket.listener.accept() => match accepted {
                    Ok((stream, _)) => self.clone().accept(&mut connections, stream, &stop),
                    Err(error) => {
                        // No more files: connections that end give some back.
                        tracing::warn!(%error, "failed to accept an API connection");
                        sleep(Duration::from_millis(100)).await;
                    }
                }
            }
        }
        drop(socket);
        let all_ended = async { while connections.join_next().await.is_some() {} };
        if timeout(self.limits.grace, all_ended).await.is_err() {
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
        let admitted = self.admit(&stream).and_then(|caller| {
            let waits = self.waiting.clone().try_acquire_owned();
            Ok((caller, waits.map_err(|_| busy())?))
        });
        match admitted {
            Ok((caller, waits)) => {
                let stop = stop.clone();
                connections.spawn(async move {
                    let place = self.place(&caller).await;
                    drop(waits);
                    match place {
                        Ok(place) => self.talk(stream, caller, place, stop).await,
                        Err(error) => self.refuse(stream, error).await,
                    }
                });
            }
            Err(error) => {
                connections.spawn(self.refuse(stream, error));
            }
        }
    }

    fn admit(&self, stream: &UnixStream) -> Result<Caller, ApiError> {
        let caller = Caller::of(stream).map_err(|error| {
            ApiError::new(
                Code::Forbidden,
                format!("failed to get the caller's credentials from the kernel: {error}"),
                "",
            )
        })?;
        self.access.check(&caller)?;
        Ok(caller)
    }

    /// A place among those of root, or of all others. Many calls at once take their turns.
    async fn place(&self, caller: &Caller) -> Result<OwnedSemaphorePermit, ApiError> {
        let places = if caller.uid == 0 {
            &self.root
        } else {
            &self.others
        };
        let free = timeout(self.limits.wait, places.clone().acquire_owned());
        free.await.ok().and_then(Result::ok).ok_or_else(busy)
    }

    /// Tells a caller why, unless too many are being told.
    async fn refuse(self: Arc<Self>, stream: UnixStream, error: ApiError) {
        tracing::warn!(%error, "rejected an API client");
        if let Ok(_place) = self.refused.try_acquire() {
            refuse(stream, error).await;
        }
    }

    async fn talk(
        self: Arc<Self>,
        stream: UnixStream,
        caller: Caller,
        place: OwnedSemaphorePermit,
        stop: watch::Receiver<bool>,
    ) {
        let connection = Arc::new(Connection::new(stop.clone()));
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
        let longest = limits.head + limits.body + limits.answer + limits.take;
        let talk = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(limits.head)
            .keep_alive(false)
            .max_buf_size(64 * 1024)
            .serve_connection(TokioIo::new(stream), service);
        let mut talk = pin!(talk);
        let mut stopping = pin!(stopped(stop));
        let (mut stops, mut late) = (false, false);
        let mut deadline = pin!(sleep(longest));
        loop {
            tokio::select! {
                ended = &mut talk => {
                    if let Err(error) = ended {
                        tracing::debug!(%error, uid = caller.uid, "an API connection failed");
                    }
                    break;
                }
                () = &mut stopping, if !stops => {
                    stops = true;
                    talk.as_mut().graceful_shutdown();
                }
                () = &mut deadline, if !late => {
                    late = true;
                    if !connection.has_no_end() {
                        tracing::debug!(uid = caller.uid, "an API connection timed out");
                        break;
                    }
                }
            }
        }
        drop(place);
    }
}

/// Calls the route, and says in the log what was changed and by whom. Endpoints come and go with every container, and
/// a question about flows changes nothing.
async fn route(mut router: Router, request: Request, caller: &Caller) -> Response {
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

/// Whether a request is for a call that the list of calls marks as a query. Such a call has no variable in its path.
fn is_query(method: &Method, path: &str) -> bool {
    CALLS
        .iter()
        .any(|call| call.path == path && call.method == method.as_str() && call.is_query())
}

fn busy() -> ApiError {
    ApiError::new(
        Code::Busy,
        "the agent has reached its limit of API connections",
        "close other connections, or try again in a moment",
    )
}

async fn refuse(stream: UnixStream, error: ApiError) {
    let service = service_fn(|_: hyper::Request<Incoming>| {
        let error = error.clone();
        async move { Ok::<Response, Infallible>(Refusal(error).into_response()) }
    });
    let talk = http1::Builder::new()
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), service);
    // Whether it listens is its own affair.
    let _ = timeout(REFUSAL, talk).await;
}
