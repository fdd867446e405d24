//! An HTTP client for the agent's local API.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::{Method, Request, Response, StatusCode, body::Incoming, client::conn::http1, header};
use hyper_util::rt::TokioIo;
use serde::{Serialize, de::DeserializeOwned};
use tokio::{net::UnixStream, task::JoinHandle, time::timeout};
use zeroize::Zeroizing;

use super::{ApiError, Code, Empty, GROUP, STALE_HEADER, calls::each_call, path, types::*};

/// An error from a request to the agent.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The socket does not exist, or no process is listening on it.
    #[error(
        "the agent is not running (cannot connect to {}): start it with `systemctl start \
         overlay-agent` or `overlay-agent run --config FILE`",
        .0.display()
    )]
    NotRunning(PathBuf),
    /// The socket's permissions deny access to this user.
    #[error(
        "this user is not allowed to access the agent at {}: run the command as root or as a \
         member of the group `{GROUP}`",
        .0.display()
    )]
    Denied(PathBuf),
    /// Connecting to the socket failed for another reason.
    #[error("cannot connect to the agent at {}: {source}", path.display())]
    Connect { path: PathBuf, source: io::Error },
    /// The HTTP connection failed, because the agent exited or another program owns the socket.
    #[error(
        "lost the connection to the agent: {0}; check the agent's log (`journalctl -u \
         overlay-agent`)"
    )]
    Broken(#[from] hyper::Error),
    /// The agent did not respond within the client's timeout.
    #[error("the agent did not respond within {} seconds: check the agent's log (`journalctl -u \
         overlay-agent`)", .0.as_secs())]
    Silent(Duration),
    /// The response cannot be decoded, for example because it comes from another program or
    /// release. Also returned if the request cannot be encoded.
    #[error(
        "cannot read the agent's response ({0}): use an `overlay` binary from the same release \
         as the agent"
    )]
    Answer(String),
    /// The agent responded with an error.
    #[error(transparent)]
    Refused(#[from] ApiError),
}

impl ClientError {
    /// Returns whether the request itself is invalid, regardless of the state of the agent and the
    /// cluster.
    pub fn is_input(&self) -> bool {
        matches!(self, Self::Refused(error) if error.code.is_input())
    }

    pub fn code(&self) -> Option<Code> {
        match self {
            Self::Refused(error) => Some(error.code),
            _ => None,
        }
    }
}

type Result<T> = std::result::Result<T, ClientError>;

/// Longer than the agent's own timeouts, because the agent's error is more informative than a
/// client-side timeout.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(200);
/// Maximum size of a response body. The largest response is a backup.
const MAX_RESPONSE_BYTES: usize = 256 * 1024 * 1024;

/// A client for the agent on this host. It opens a new connection for each request.
#[derive(Debug, Clone)]
pub struct ApiClient {
    socket: PathBuf,
    timeout: Duration,
    stale_reason: Arc<OnceLock<String>>,
}

impl ApiClient {
    pub fn new(socket: impl Into<PathBuf>) -> Self {
        Self {
            socket: socket.into(),
            timeout: DEFAULT_TIMEOUT,
            stale_reason: Arc::default(),
        }
    }

    /// Returns a copy of this client with the given request timeout.
    pub fn within(&self, timeout: Duration) -> Self {
        Self {
            timeout,
            ..self.clone()
        }
    }

    /// Returns why a response to this client or to one of its copies may have come from outdated
    /// cluster state, or `None` if none did.
    pub fn stale_reason(&self) -> Option<&str> {
        self.stale_reason.get().map(String::as_str)
    }

    pub fn socket(&self) -> &Path {
        &self.socket
    }

    async fn stream(&self, method: Method, path: &str) -> Result<Events> {
        let (response, connection) = self.send_request(method, path, Bytes::new()).await?;
        if response.status() != StatusCode::OK {
            return Err(error_from_response(response).await);
        }
        Ok(Events {
            body: response.into_body(),
            line: Vec::new(),
            _connection: connection,
        })
    }

    async fn exchange<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<T> {
        let exchange = async {
            let (response, _connection) = self.send_request(method, path, body).await?;
            if let Some(reason) = response.headers().get(STALE_HEADER) {
                let text = || String::from_utf8_lossy(reason.as_bytes()).into_owned();
                self.stale_reason.get_or_init(text);
            }
            if !response.status().is_success() {
                return Err(error_from_response(response).await);
            }
            let bytes = read_body(response.into_body()).await?;
            serde_json::from_slice(&bytes).map_err(|error| ClientError::Answer(error.to_string()))
        };
        timeout(self.timeout, exchange)
            .await
            .map_err(|_| ClientError::Silent(self.timeout))?
    }

    async fn send_request(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<(Response<Incoming>, ConnectionTask)> {
        let stream = UnixStream::connect(&self.socket)
            .await
            .map_err(|source| self.connect_error(source))?;
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        let connection = ConnectionTask(tokio::spawn(async move {
            // Connection errors also surface through the response future, so they can be ignored
            // here.
            let _ = connection.await;
        }));
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(header::HOST, "localhost")
            .header(header::CONTENT_TYPE, "application/json")
            .body(Full::new(body))
            .map_err(|error| {
                ClientError::Answer(format!("failed to build the request: {error}"))
            })?;
        Ok((sender.send_request(request).await?, connection))
    }

    fn connect_error(&self, source: io::Error) -> ClientError {
        let path = self.socket.clone();
        match source.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused => {
                ClientError::NotRunning(path)
            }
            io::ErrorKind::PermissionDenied => ClientError::Denied(path),
            _ => ClientError::Connect { path, source },
        }
    }
}

macro_rules! body {
    () => {
        Bytes::new()
    };
    ($request:ident) => {
        json($request)?
    };
}

macro_rules! method {
    (stream
        $(#[$about:meta])* $method:ident $path:literal $name:ident(?$query:ident: $asked:ident)
        -> $answer:ty
    ) => {
        $(#[$about])*
        pub async fn $name(&self, $query: $asked) -> Result<Events> {
            self.stream(Method::$method, &with_query($path, &$query)?).await
        }
    };
    ($kind:tt
        $(#[$about:meta])* $method:ident $path:literal $name:ident(
            $([$($part:ident)+])? $(?$query:ident: $asked:ident)? $($body:ident: $sent:ident)?
        ) -> $answer:ty
    ) => {
        $(#[$about])*
        pub async fn $name(
            &self
            $(, $($part: impl std::fmt::Display),+)? $(, $query: &$asked)? $(, $body: &$sent)?
        ) -> Result<$answer> {
            let path = path::fill($path, &[$($(&$part.to_string()),+)?]);
            $(let path = with_query(&path, $query)?;)?
            self.exchange(Method::$method, &path, body!($($body)?)).await
        }
    };
}

macro_rules! methods {
    ($(
        $(#[$about:meta])*
        $taker:ident $method:ident $path:literal: $kind:tt $name:ident(
            $([$($part:ident: $named:ty),+])? $(?$query:ident: $asked:ident)? $($body:ident: $sent:ident)?
        ) -> $answer:ty $(, $($code:ident)+)?;
    )*) => {
        impl ApiClient {
            $(method! {
                $kind $(#[$about])* $method $path $name(
                    $([$($part)+])? $(?$query: $asked)? $($body: $sent)?
                ) -> $answer
            })*
        }
    };
}
each_call!(methods);

impl ApiClient {
    /// Like [`Self::status`], with the fields that were added after release 0.5.
    pub async fn detailed_status(&self) -> Result<super::status::DetailedStatus> {
        self.exchange(Method::GET, "/v1/status", Bytes::new()).await
    }
}

fn json(request: &impl Serialize) -> Result<Bytes> {
    let body = serde_json::to_vec(request)
        .map_err(|error| ClientError::Answer(format!("failed to build the request: {error}")))?;
    // Zeroize the body on drop, because a request may contain a secret.
    Ok(Bytes::from_owner(Zeroizing::new(body)))
}

/// The task that drives an HTTP connection. It is aborted on drop.
struct ConnectionTask(JoinHandle<()>);

impl std::ops::Drop for ConnectionTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// A stream of events from the agent.
pub struct Events {
    body: Incoming,
    /// Received bytes that have not been parsed into an event yet.
    line: Vec<u8>,
    _connection: ConnectionTask,
}

impl Events {
    /// Waits for the next event. Returns `None` when the stream has ended.
    pub async fn next(&mut self) -> Result<Option<Event>> {
        loop {
            if let Some(end) = self.line.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.line.drain(..=end).collect();
                return serde_json::from_slice(&line)
                    .map(Some)
                    .map_err(|error| ClientError::Answer(error.to_string()));
            }
            if self.line.len() > MAX_EVENT_LINE_BYTES {
                return Err(ClientError::Answer("a line exceeds the size limit".into()));
            }
            match self.body.frame().await {
                None => return Ok(None),
                Some(frame) => {
                    if let Ok(data) = frame?.into_data() {
                        self.line.extend_from_slice(&data);
                    }
                }
            }
        }
    }
}

const MAX_EVENT_LINE_BYTES: usize = 1024 * 1024;

fn with_query(path: &str, query: &impl Serialize) -> Result<String> {
    let query = serde_urlencoded::to_string(query)
        .map_err(|error| ClientError::Answer(format!("failed to build the request: {error}")))?;
    Ok(format!("{path}?{query}"))
}

async fn error_from_response(response: Response<Incoming>) -> ClientError {
    let status = response.status();
    match read_body(response.into_body()).await {
        Ok(bytes) => match serde_json::from_slice::<ApiError>(&bytes) {
            Ok(error) => ClientError::Refused(error),
            Err(_) => ClientError::Answer(format!("HTTP status {status}")),
        },
        Err(error) => error,
    }
}

/// Reads a response body into a buffer that is zeroized on drop, because responses may contain
/// tokens and keys.
async fn read_body(mut body: Incoming) -> Result<Zeroizing<Vec<u8>>> {
    let mut bytes = Zeroizing::new(Vec::new());
    while let Some(frame) = body.frame().await {
        if let Ok(data) = frame?.into_data() {
            if bytes.len() + data.len() > MAX_RESPONSE_BYTES {
                return Err(ClientError::Answer(
                    "the response exceeds the size limit".into(),
                ));
            }
            bytes.extend_from_slice(&data);
        }
    }
    Ok(bytes)
}
