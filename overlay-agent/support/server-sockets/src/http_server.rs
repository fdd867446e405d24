//! A small HTTP server for TCP ports. Timeouts and a connection limit prevent slow or numerous
//! clients from starving other clients.

use std::{collections::VecDeque, convert::Infallible, time::Duration};

use bytes::Bytes;
use http_body_util::Full;
use hyper::{
    Request, Response, StatusCode, body::Incoming, header, server::conn::http1, service::service_fn,
};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpListener,
    task::{AbortHandle, JoinSet},
    time::{sleep, timeout},
};

/// Maximum number of concurrent connections. At the limit, a new connection evicts the oldest one.
/// Requests are short, so the oldest connection is probably being held open by its client.
pub const MAX_CONNECTIONS: usize = 32;
/// How long a client may take to send its request headers.
pub const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum lifetime of a connection, including the response.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);

pub type HttpResponse = Response<Full<Bytes>>;

/// Serves one request per connection until `stop` completes, then aborts the remaining connections.
pub async fn serve<F>(
    listener: TcpListener,
    stop: impl Future,
    handler: impl Fn(Request<Incoming>) -> F + Clone + Send + 'static,
) where
    F: Future<Output = HttpResponse> + Send + 'static,
{
    let mut connections = JoinSet::new();
    let mut abort_handles: VecDeque<AbortHandle> = VecDeque::new();
    tokio::pin!(stop);
    loop {
        let accepted = tokio::select! {
            _ = &mut stop => break,
            Some(_) = connections.join_next() => {
                abort_handles.retain(|connection| !connection.is_finished());
                continue;
            }
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((stream, _)) => {
                if abort_handles.len() >= MAX_CONNECTIONS
                    && let Some(oldest) = abort_handles.pop_front()
                {
                    oldest.abort();
                }
                abort_handles
                    .push_back(connections.spawn(serve_connection(stream, handler.clone())));
            }
            Err(error) => {
                tracing::warn!(%error, "failed to accept an HTTP connection");
                sleep(Duration::from_millis(100)).await;
            }
        }
    }
    connections.shutdown().await;
}

/// Serves one request.
pub async fn serve_connection<F: Future<Output = HttpResponse>>(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    answer: impl Fn(Request<Incoming>) -> F,
) {
    let service = service_fn(move |request| {
        let answer = answer(request);
        async { Ok::<_, Infallible>(answer.await) }
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_READ_TIMEOUT)
        .keep_alive(false)
        .max_buf_size(16 * 1024)
        .serve_connection(TokioIo::new(stream), service);
    match timeout(CONNECTION_TIMEOUT, connection).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::debug!(%error, "HTTP request failed"),
        Err(_) => tracing::debug!("HTTP request timed out"),
    }
}

/// Builds a response with a plain-text error message.
pub fn error_response(status: StatusCode, message: impl Into<Bytes>) -> HttpResponse {
    response(status, "text/plain; charset=utf-8", message)
}

/// Builds the 405 response for any method other than GET.
pub fn method_not_allowed() -> HttpResponse {
    let mut response = error_response(
        StatusCode::METHOD_NOT_ALLOWED,
        "method not allowed: use GET\n",
    );
    let allowed = header::HeaderValue::from_static("GET");
    response.headers_mut().insert(header::ALLOW, allowed);
    response
}

pub fn response(
    status: StatusCode,
    media_type: &'static str,
    body: impl Into<Bytes>,
) -> HttpResponse {
    let mut response = Response::new(Full::new(body.into()));
    *response.status_mut() = status;
    let media_type = header::HeaderValue::from_static(media_type);
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, media_type);
    response
}
