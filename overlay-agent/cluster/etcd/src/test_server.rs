//! A scripted gRPC server on the loopback interface.

use std::sync::Arc;

use bytes::Bytes;
use h2::{RecvStream, server::SendResponse};
use http::{HeaderMap, Request, Response};
use overlay_cluster::replicated::store::EtcdLocation;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpListener,
    task::{JoinHandle, JoinSet},
};
use tokio_rustls::TlsAcceptor;

use crate::grpc::{self, GrpcDecoder};

/// What the server does with one request.
#[derive(Clone, Copy)]
pub(super) enum Reply {
    /// Sends one message and the status OK.
    Message(&'static [u8]),
    /// Sends messages and keeps the stream open.
    Stream(&'static [&'static [u8]]),
    /// Sends bytes without framing, and the status OK.
    Raw(&'static [u8]),
    /// Sends a status code and its percent-encoded text.
    Status(u32, &'static str),
    NotFound,
    Reset(h2::Reason),
    Silence,
}

#[derive(Default)]
struct State {
    replies: Vec<Reply>,
    requests: Vec<(String, Vec<u8>)>,
    connections: usize,
}

pub(super) struct TestServer {
    pub(super) url: String,
    state: Arc<Mutex<State>>,
    task: JoinHandle<()>,
}

impl TestServer {
    /// Serves one request with each reply, and further requests with the last reply.
    pub(super) async fn start(replies: &[Reply]) -> Self {
        Self::start_with(None, replies).await
    }

    pub(super) async fn start_with(tls: Option<TlsAcceptor>, replies: &[Reply]) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let scheme = if tls.is_some() { "https" } else { "http" };
        let url = format!("{scheme}://{}", listener.local_addr().unwrap());
        let state = Arc::new(Mutex::new(State {
            replies: replies.to_vec(),
            ..State::default()
        }));
        let shared = state.clone();
        let task = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                shared.lock().connections += 1;
                if let Some(tls) = &tls {
                    let Ok(stream) = tls.accept(stream).await else {
                        continue;
                    };
                    connections.spawn(serve(stream, shared.clone()));
                } else {
                    connections.spawn(serve(stream, shared.clone()));
                }
            }
        });
        Self { url, state, task }
    }

    /// Returns the path and the message of each request so far.
    pub(super) fn requests(&self) -> Vec<(String, Vec<u8>)> {
        self.state.lock().requests.clone()
    }

    pub(super) fn connections(&self) -> usize {
        self.state.lock().connections
    }
}

impl Drop for TestServer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

pub(super) fn location(urls: &[&String]) -> EtcdLocation {
    EtcdLocation {
        endpoints: urls.iter().copied().cloned().collect(),
        prefix: "/ignored/".to_owned(),
        ca_file: None,
        cert_file: None,
        key_file: None,
    }
}

async fn serve(stream: impl AsyncRead + AsyncWrite + Unpin, state: Arc<Mutex<State>>) {
    let Ok(mut connection) = h2::server::handshake(stream).await else {
        return;
    };
    let mut calls = JoinSet::new();
    while let Some(Ok((request, response))) = connection.accept().await {
        calls.spawn(respond(request, response, state.clone()));
    }
}

async fn respond(
    mut request: Request<RecvStream>,
    mut response: SendResponse<Bytes>,
    state: Arc<Mutex<State>>,
) {
    assert_eq!(request.headers()["hasleader"], "true");
    let mut decoder = GrpcDecoder::new(usize::MAX);
    let message = loop {
        let body = request.body_mut();
        let chunk = body.data().await.unwrap().unwrap();
        body.flow_control().release_capacity(chunk.len()).unwrap();
        decoder.push(&chunk);
        if let Some(message) = decoder.next_message().unwrap() {
            break message;
        }
    };
    let reply = {
        let mut state = state.lock();
        let reply = state.replies[state.requests.len().min(state.replies.len() - 1)];
        state
            .requests
            .push((request.uri().path().to_owned(), message));
        reply
    };
    let head = Response::builder().header("content-type", "application/grpc");
    let body: Vec<u8> = match reply {
        Reply::Message(message) => grpc::encode(message).unwrap(),
        Reply::Stream(messages) => messages
            .iter()
            .flat_map(|it| grpc::encode(it).unwrap())
            .collect(),
        Reply::Raw(bytes) => bytes.to_vec(),
        Reply::Status(code, text) => {
            let head = head
                .header("grpc-status", code)
                .header("grpc-message", text);
            response
                .send_response(head.body(()).unwrap(), true)
                .unwrap();
            return;
        }
        Reply::NotFound => {
            let head = Response::builder().status(404).body(()).unwrap();
            response.send_response(head, true).unwrap();
            return;
        }
        Reply::Reset(reason) => {
            response.send_reset(reason);
            return;
        }
        Reply::Silence => std::future::pending().await,
    };
    let mut stream = response
        .send_response(head.body(()).unwrap(), false)
        .unwrap();
    stream.send_data(body.into(), false).unwrap();
    if matches!(reply, Reply::Stream(_)) {
        std::future::pending::<()>().await;
    }
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", http::HeaderValue::from_static("0"));
    stream.send_trailers(trailers).unwrap();
}
