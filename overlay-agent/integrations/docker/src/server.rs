//! HTTP server for Docker's plugin calls on the driver's Unix socket.
//!
//! If a connection is lost, Docker retries the call without its body. The server therefore never
//! closes a connection before responding, and leaves it to Docker to close idle connections.

use std::{convert::Infallible, sync::Arc, time::Duration};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::{Request, Response, body::Incoming, header, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::{
    net::{UnixListener, UnixStream},
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use super::{
    Driver, Scope,
    refusals::{self, is_hidden},
};
use crate::protocol::{DriverRequest, MEDIA_TYPE, response};

/// Time allowed for handling a call. Docker receives an error response if the call takes longer.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(9);
/// Time allowed for creating a Swarm network, which may have to wait for the tasks of a removed
/// stack. It is below the 30 seconds for which Docker waits for the managed plugin.
const SWARM_NETWORK_TIMEOUT: Duration = Duration::from_secs(28);
/// Time allowed for reading a request body.
const BODY_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a request body. The largest requests list every TCP and UDP port as published.
const MAX_BODY_BYTES: usize = 24 * 1024 * 1024;

/// Serves connections until `stop` becomes true, then lets in-flight calls finish.
pub async fn serve(driver: Arc<Driver>, listener: &UnixListener, mut stop: watch::Receiver<bool>) {
    let mut connections = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            _ = stop.wait_for(|stop| *stop) => break,
            Some(_) = connections.join_next() => continue,
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((stream, _)) => {
                connections.spawn(serve_connection(driver.clone(), stream, stop.clone()));
            }
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection from the Docker daemon");
                sleep(Duration::from_millis(100)).await;
            }
        }
    }
    let all_finished = async { while connections.join_next().await.is_some() {} };
    let _timed_out = timeout(RESPONSE_TIMEOUT, all_finished).await;
}

async fn serve_connection(driver: Arc<Driver>, stream: UnixStream, stop: watch::Receiver<bool>) {
    let service = service_fn(|request| respond(driver.clone(), request));
    let connection = http1::Builder::new().serve_connection(TokioIo::new(stream), service);
    let mut connection = std::pin::pin!(connection);
    let result = tokio::select! {
        result = connection.as_mut() => result,
        () = wait_for_stop(stop) => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = result {
        tracing::debug!(%error, "a connection from the Docker daemon failed");
    }
}

/// Completes when shutdown is requested.
async fn wait_for_stop(mut stop: watch::Receiver<bool>) {
    // An error means that the sender was dropped, which also counts as a shutdown request.
    let _ended = stop.wait_for(|stop| *stop).await;
}

async fn respond(
    driver: Arc<Driver>,
    request: Request<Incoming>,
) -> Result<Response<Full<Bytes>>, Infallible> {
    let path = request.uri().path().to_owned();
    let started = Instant::now();
    let content = Limited::new(request.into_body(), MAX_BODY_BYTES).collect();
    let body = match timeout(BODY_TIMEOUT, content).await {
        Ok(Ok(content)) => dispatch(driver, &path, &content.to_bytes()).await,
        Ok(Err(error)) => response::error(&format!("failed to read the request: {error}")),
        Err(_) => response::error(&"timed out reading the request: try again"),
    };
    match body.get("Err") {
        Some(error) => tracing::warn!(%path, %error, "a request from the Docker daemon failed"),
        None => {
            tracing::debug!(%path, took = ?started.elapsed(), "handled a request from the Docker daemon")
        }
    }
    let mut response = Response::new(Full::new(Bytes::from(body.to_string())));
    response.headers_mut().insert(
        header::CONTENT_TYPE,
        header::HeaderValue::from_static(MEDIA_TYPE),
    );
    Ok(response)
}

/// Parses and handles one call. The handler runs in its own task, so that it completes even if
/// Docker disconnects or the call times out.
async fn dispatch(driver: Arc<Driver>, path: &str, content: &[u8]) -> Value {
    let call = match DriverRequest::parse(path, content) {
        Ok(call) => call,
        Err(error) => return response::error(&error),
    };
    let mut task = tokio::spawn(driver.clone().handle_call(call.clone()));
    let limit = match call {
        DriverRequest::CreateNetwork(_) if driver.scope == Scope::Swarm => SWARM_NETWORK_TIMEOUT,
        _ => RESPONSE_TIMEOUT,
    };
    match timeout(limit, &mut task).await {
        Ok(Ok(Ok(response))) => response,
        Ok(Ok(Err(error))) => {
            // Without a running node, every call fails, and the status already says why.
            if is_hidden(&call, driver.scope) && driver.agent.membership().is_some() {
                driver
                    .agent
                    .problems
                    .record_failure(refusals::problem(path, &error));
                driver.wake.notify_one();
            }
            response::error(&error)
        }
        Ok(Err(error)) => response::error(&error),
        Err(_) => {
            // Docker sees this call as failed, so roll it back if it succeeds later.
            tokio::spawn(async move {
                if let Ok(Ok(response)) = task.await {
                    driver.roll_back(call, &response).await;
                }
            });
            response::error(&format!(
                "the overlay agent did not complete the request within {} seconds: check \
                 `overlay status`, and try again",
                limit.as_secs()
            ))
        }
    }
}
