//! One gRPC call on an HTTP/2 stream.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use h2::{Reason, RecvStream, SendStream};
use http::{HeaderMap, StatusCode};
use percent_encoding::percent_decode;
use prost::Message;
use tokio::time::{Instant, timeout_at};

use super::{
    connection::Connection,
    error::{Failure, quote},
};
use crate::{
    EtcdError,
    grpc::{self, GrpcDecoder, GrpcFrameError},
};

/// Time limit for a call with a small request and a small response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Each byte of the request and of the response extends the time limit by this much, which is about
/// 2 s per MiB.
const TIMEOUT_PER_BYTE: Duration = Duration::from_micros(2);
const MAX_RESPONSE_BYTES: usize = 32 << 20;
const CONTENT_TYPE: &str = "application/grpc";

/// An encoded request. Clones share the body.
#[derive(Clone)]
pub(super) struct Request {
    /// The service and the method, such as `KV/Range`.
    method: &'static str,
    body: Bytes,
}

impl Request {
    pub(super) fn new(method: &'static str, message: &impl Message) -> Result<Self, Failure> {
        let body = grpc::encode(&message.encode_to_vec())
            .map_err(frame_failure)?
            .into();
        Ok(Self { method, body })
    }
}

/// Sends `request` and returns its only response.
pub(super) async fn unary<Response: Message + Default>(
    connection: Arc<Connection>,
    request: Request,
) -> Result<Response, Failure> {
    let mut call = Call::start(&connection, request, true).await?;
    let response = call.next::<Response>().await?;
    // Reading to the end checks the status, and avoids a stream reset.
    match (response, call.next::<()>().await?) {
        (Some(response), None) => Ok(response),
        _ => Err(malformed("the response does not have exactly one message")),
    }
}

/// A call whose response headers have arrived. Dropping it cancels the call.
pub(super) struct Call {
    _requests: SendStream<Bytes>,
    responses: RecvStream,
    decoder: GrpcDecoder,
    deadline: Option<Instant>,
}

impl Call {
    /// Sends `request`. With `end_of_stream`, the server learns that no other request follows.
    pub(super) async fn start(
        connection: &Connection,
        request: Request,
        end_of_stream: bool,
    ) -> Result<Self, Failure> {
        let Request { method, body } = request;
        let deadline = Instant::now() + REQUEST_TIMEOUT + transfer_time(body.len());
        let head = http::Request::post(format!("{}/etcdserverpb.{method}", connection.url))
            .header("content-type", CONTENT_TYPE)
            .header("te", "trailers")
            // A member without a leader then rejects the call at once, and also ends watches.
            .header("hasleader", "true")
            .body(())
            .map_err(not_sent)?;
        let ready = timeout_at(deadline, connection.sender.clone().ready()).await;
        let mut sender = ready.map_err(not_sent)?.map_err(not_sent)?;
        let (response, mut requests) = sender.send_request(head, false).map_err(not_sent)?;
        // This fails only if the stream has already ended, and then the response has the reason.
        let _ = requests.send_data(body, end_of_stream);
        let response = within(Some(deadline), response).await?;
        let (head, responses) = response.map_err(stream_failure)?.into_parts();
        // A call that fails at once has its status in the headers, and no trailers.
        if head.headers.contains_key("grpc-status") {
            check_status(&head.headers)?;
        }
        let content_type = head.headers.get("content-type");
        let is_grpc =
            content_type.is_some_and(|it| it.as_bytes().starts_with(CONTENT_TYPE.as_bytes()));
        if head.status != StatusCode::OK || !is_grpc {
            let status = head.status.as_u16();
            let cause = format!("the response is not gRPC (HTTP status {status})");
            return Err(Failure::Malformed(cause));
        }
        Ok(Self {
            _requests: requests,
            responses,
            decoder: GrpcDecoder::new(MAX_RESPONSE_BYTES),
            deadline: Some(deadline),
        })
    }

    /// Lets [`Self::next`] wait indefinitely.
    pub(super) fn remove_deadline(&mut self) {
        self.deadline = None;
    }

    /// Returns the next response, or `None` if the call has ended with the status OK.
    pub(super) async fn next<Response: Message + Default>(
        &mut self,
    ) -> Result<Option<Response>, Failure> {
        loop {
            if let Some(message) = self.decoder.next_message().map_err(frame_failure)? {
                return Response::decode(message.as_slice())
                    .map(Some)
                    .map_err(malformed);
            }
            let Some(chunk) = within(self.deadline, self.responses.data()).await? else {
                break;
            };
            let chunk = chunk.map_err(stream_failure)?;
            let window = self.responses.flow_control();
            window
                .release_capacity(chunk.len())
                .map_err(stream_failure)?;
            self.decoder.push(&chunk);
            self.deadline = self.deadline.map(|it| it + transfer_time(chunk.len()));
        }
        let trailers = within(self.deadline, self.responses.trailers()).await?;
        check_status(&trailers.map_err(stream_failure)?.unwrap_or_default())?;
        if self.decoder.is_empty() {
            Ok(None)
        } else {
            Err(malformed("the response is truncated"))
        }
    }
}

fn transfer_time(bytes: usize) -> Duration {
    TIMEOUT_PER_BYTE * u32::try_from(bytes).unwrap_or(u32::MAX)
}

async fn within<F: Future>(deadline: Option<Instant>, future: F) -> Result<F::Output, Failure> {
    let Some(deadline) = deadline else {
        return Ok(future.await);
    };
    let output = timeout_at(deadline, future).await;
    output.map_err(|_| Failure::Interrupted("the request timed out".to_owned()))
}

fn check_status(headers: &HeaderMap) -> Result<(), Failure> {
    let code = headers.get("grpc-status");
    match code.and_then(|code| code.to_str().ok()?.parse::<u32>().ok()) {
        None => Err(malformed("the response has no gRPC status")),
        Some(0) => Ok(()),
        Some(code) => {
            let message = headers.get("grpc-message").map(|it| it.as_bytes());
            let message = percent_decode(message.unwrap_or_default()).decode_utf8_lossy();
            Err(Failure::from_status(code, &message))
        }
    }
}

fn not_sent(cause: impl std::fmt::Display) -> Failure {
    Failure::NotApplied(quote(cause))
}

fn malformed(cause: impl std::fmt::Display) -> Failure {
    Failure::Malformed(quote(cause))
}

fn frame_failure(error: GrpcFrameError) -> Failure {
    match error {
        GrpcFrameError::TooLarge => Failure::Final(EtcdError::TooLarge),
        GrpcFrameError::Compressed => malformed(error),
    }
}

fn stream_failure(error: h2::Error) -> Failure {
    // A server refuses only streams that it has not processed (RFC 9113, section 8.7).
    if error.is_reset() && error.is_remote() && error.reason() == Some(Reason::REFUSED_STREAM) {
        not_sent(error)
    } else {
        Failure::Interrupted(quote(error))
    }
}
