//! Length-prefixed framing for the control channel. Each frame is a big-endian `u32` length
//! followed by a message (see [`overlay_control::message`]).
//!
//! The first two bytes of a message determine its maximum length. A longer message is rejected
//! before a buffer is allocated. At most [`MAX_PREALLOCATION`] bytes are allocated up front, so a
//! peer cannot exhaust memory just by announcing a large message.

use std::{io, time::Duration};

use overlay_control::message::{self, ControlMessage, HEADER_LEN, MessageError};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    time::{Instant, timeout, timeout_at},
};
use zeroize::Zeroizing;

use super::limits::TransferTimeout;

/// Size of the length prefix in bytes.
pub const LENGTH_PREFIX_LEN: usize = 4;

/// Maximum length of a TLS record's plaintext in bytes (RFC 8446 section 5.1).
const MAX_RECORD_LEN: usize = 1 << 14;

/// Maximum number of bytes allocated for a message before its body arrives. Every message that can
/// contain secrets fits, so no reallocation leaves copies of secrets in freed memory.
pub const MAX_PREALLOCATION: usize = 512 * 1024;

/// Error from sending or receiving a frame. The stream is unusable afterwards.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    #[error("the connection failed: {0}")]
    Io(#[from] io::Error),
    /// The message is malformed or exceeds the size limit for its kind.
    #[error(transparent)]
    Message(#[from] MessageError),
    /// The length prefix is smaller than the message header.
    #[error("the announced message length of {len} bytes is too short")]
    TooShort {
        /// The announced length in bytes.
        len: usize,
    },
    /// The kind of a response does not match the request.
    #[error("the response has the message type {kind}, which does not match the request")]
    UnexpectedKind { kind: u8 },
    /// No message started to arrive within the idle timeout.
    #[error("the peer sent nothing for {0:?}")]
    IdleTimeout(Duration),
    /// The message was not completely sent or received within its [`TransferTimeout`].
    #[error("a message was not transferred within {0:?}")]
    TransferTimeout(Duration),
}

/// Encodes `message`, writes it with its length prefix, and flushes the stream.
pub async fn send<M: ControlMessage>(
    stream: &mut (impl AsyncWrite + Unpin),
    message: &M,
    transfer: TransferTimeout,
) -> Result<(), FrameError> {
    send_encoded::<M>(stream, &message::encode(message)?, transfer).await
}

/// Like [`send`], but for a message of type `M` that is already encoded.
pub async fn send_encoded<M: ControlMessage>(
    stream: &mut (impl AsyncWrite + Unpin),
    body: &[u8],
    transfer: TransferTimeout,
) -> Result<(), FrameError> {
    let len = u32::try_from(body.len()).map_err(|_| MessageError::TooLong {
        what: M::NAME,
        len: body.len(),
        limit: u32::MAX as usize,
    })?;
    let time = transfer.for_len(body.len());
    // Each write becomes a TLS record, a system call and a packet, so the prefix is not sent alone.
    let (first, rest) = body.split_at(body.len().min(MAX_RECORD_LEN - LENGTH_PREFIX_LEN));
    let start = Zeroizing::new([len.to_be_bytes().as_slice(), first].concat());
    timeout(time, async {
        stream.write_all(&start).await?;
        stream.write_all(rest).await?;
        stream.flush().await
    })
    .await
    .map_err(|_| FrameError::TransferTimeout(time))??;
    Ok(())
}

/// Receives the next message, waiting up to `idle` for its first byte. Returns `None` if the peer
/// closed the connection between messages.
///
/// This function is not cancel safe: the stream is unusable if the future is dropped mid-message.
pub async fn receive<M: ControlMessage>(
    stream: &mut (impl AsyncRead + Unpin),
    idle: Duration,
    transfer: TransferTimeout,
) -> Result<Option<M>, FrameError> {
    receive_expected(stream, idle, transfer, |_| true).await
}

/// Like [`receive`], but fails before it reads the body unless `is_expected` accepts the kind byte.
pub async fn receive_expected<M: ControlMessage>(
    stream: &mut (impl AsyncRead + Unpin),
    idle: Duration,
    transfer: TransferTimeout,
    is_expected: impl FnOnce(u8) -> bool,
) -> Result<Option<M>, FrameError> {
    let mut header = [0; LENGTH_PREFIX_LEN];
    let first = timeout(idle, stream.read(&mut header[..1]))
        .await
        .map_err(|_| FrameError::IdleTimeout(idle))?;
    match first {
        Ok(0) => return Ok(None),
        // The peer closed the connection without a TLS `close_notify`. No message had started, so
        // nothing was truncated.
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        Ok(_) => {}
        Err(error) => return Err(error.into()),
    }
    let started = Instant::now();
    let slow = |time| move |_| FrameError::TransferTimeout(time);

    timeout_at(started + transfer.base, stream.read_exact(&mut header[1..]))
        .await
        .map_err(slow(transfer.base))??;
    let len = u32::from_be_bytes(header) as usize;
    if len < HEADER_LEN {
        return Err(FrameError::TooShort { len });
    }
    let mut head = [0; HEADER_LEN];
    timeout_at(started + transfer.base, stream.read_exact(&mut head))
        .await
        .map_err(slow(transfer.base))??;
    let limit = message::max_len::<M>(head)?;
    let [_version, kind] = head;
    if !is_expected(kind) {
        return Err(FrameError::UnexpectedKind { kind });
    }
    if len > limit {
        return Err(MessageError::TooLong {
            what: M::NAME,
            len,
            limit,
        }
        .into());
    }

    let time = transfer.for_len(len);
    let mut body = Zeroizing::new(Vec::with_capacity(len.min(MAX_PREALLOCATION)));
    body.extend_from_slice(&head);
    timeout_at(started + time, read_until_len(stream, &mut body, len))
        .await
        .map_err(slow(time))??;
    Ok(Some(message::decode(&body)?))
}

/// Reads until `body` has `len` bytes.
async fn read_until_len(
    stream: &mut (impl AsyncRead + Unpin),
    body: &mut Vec<u8>,
    len: usize,
) -> io::Result<()> {
    let mut rest = stream.take((len - body.len()) as u64);
    while body.len() < len {
        if rest.read_buf(body).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::{
        pin::Pin,
        task::{Context, Poll},
    };

    use overlay_control::{
        member::{MemberRequest, MemberResponse},
        renew::RenewRequest,
    };
    use tokio::io::duplex;

    use super::*;

    const TRANSFER: TransferTimeout = TransferTimeout {
        base: Duration::from_millis(200),
        min_rate: 1 << 20,
    };

    async fn receive_from_bytes(bytes: &[u8]) -> Result<Option<MemberRequest>, FrameError> {
        let (mut near, mut far) = duplex(1 << 16);
        far.write_all(bytes).await.expect("the buffer has room");
        drop(far);
        receive(&mut near, TRANSFER.base, TRANSFER).await
    }

    #[tokio::test]
    async fn control_messages_round_trip_in_order() {
        let (mut near, mut far) = duplex(64);
        let messages = [
            MemberRequest::PullView { have: None },
            MemberRequest::Sync(vec![7; 100_000]),
        ];
        let sent = messages.clone();
        let sender = tokio::spawn(async move {
            for message in &sent {
                send(&mut far, message, TRANSFER)
                    .await
                    .expect("send succeeds");
            }
        });
        for message in messages {
            let received = receive(&mut near, TRANSFER.base, TRANSFER)
                .await
                .expect("receive succeeds");
            assert_eq!(received, Some(message));
        }
        sender.await.expect("sends");
        let end = receive::<MemberRequest>(&mut near, TRANSFER.base, TRANSFER).await;
        assert!(matches!(end, Ok(None)));
    }

    #[tokio::test]
    async fn invalid_control_frame_length_is_rejected_before_reading_body() {
        // The header announces a renewal request of 64 MiB.
        let error = receive_from_bytes(&[4, 0, 0, 0, 1, 2])
            .await
            .expect_err("too long");
        assert!(
            matches!(
                error,
                FrameError::Message(MessageError::TooLong { limit: 1024, .. })
            ),
            "{error}"
        );
        for len in [0, 1] {
            let error = receive_from_bytes(&[0, 0, 0, len, 1, 2])
                .await
                .expect_err("too short");
            assert!(matches!(error, FrameError::TooShort { .. }), "{error}");
        }
        let error = receive_from_bytes(&[0, 0, 0, 9, 1, 99])
            .await
            .expect_err("unknown message kind");
        assert!(matches!(
            error,
            FrameError::Message(MessageError::UnknownKind { kind: 99, .. })
        ));
    }

    #[tokio::test]
    async fn truncated_control_message_is_an_error() {
        let error = receive_from_bytes(&[0, 0, 0, 9, 1, 5, 7])
            .await
            .expect_err("truncated message");
        assert!(matches!(error, FrameError::Io(_)), "{error}");
        let error = receive_from_bytes(&[0, 0])
            .await
            .expect_err("truncated message");
        assert!(matches!(error, FrameError::Io(_)), "{error}");
        assert!(matches!(receive_from_bytes(&[]).await, Ok(None)));
    }

    #[tokio::test(start_paused = true)]
    async fn slowly_sent_control_message_times_out() {
        let (mut near, mut far) = duplex(64);
        let slow = tokio::spawn(async move {
            for byte in [0, 0, 0, 200, 1, 5].into_iter().chain([0; 300]) {
                tokio::time::sleep(TRANSFER.base / 4).await;
                if far.write_all(&[byte]).await.is_err() {
                    break;
                }
            }
        });
        let started = Instant::now();
        let received = receive::<MemberRequest>(&mut near, TRANSFER.base * 50, TRANSFER).await;
        assert!(matches!(received, Err(FrameError::TransferTimeout(_))));
        // Receiving the whole trickled message would take longer than this bound.
        assert!(started.elapsed() < TRANSFER.base * 50);
        slow.abort();
    }

    #[tokio::test(start_paused = true)]
    async fn idle_receive_and_blocked_send_time_out_on_control_channel() {
        let (mut near, _far) = duplex(64);
        let received = receive::<MemberResponse>(&mut near, TRANSFER.base, TRANSFER).await;
        assert!(matches!(received, Err(FrameError::IdleTimeout(_))));
        let message = MemberRequest::Sync(vec![7; 100_000]);
        let sent = send(&mut near, &message, TRANSFER).await;
        assert!(matches!(sent, Err(FrameError::TransferTimeout(_))));
    }

    #[tokio::test]
    async fn oversized_control_message_is_not_sent() {
        let (mut near, _far) = duplex(64);
        let request = RenewRequest::Renew {
            request: vec![0; 5000],
        };
        let sent = send(&mut near, &request, TRANSFER).await;
        assert!(matches!(
            sent,
            Err(FrameError::Message(MessageError::TooLong { .. }))
        ));
    }

    /// Records the length of each write.
    struct Writes(Vec<usize>);

    impl AsyncWrite for Writes {
        fn poll_write(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            self.0.push(bytes.len());
            Poll::Ready(Ok(bytes.len()))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    #[tokio::test]
    async fn short_control_message_is_sent_with_one_write() {
        let mut writes = Writes(Vec::new());
        let sent = send(&mut writes, &MemberResponse::Accepted, TRANSFER).await;
        sent.expect("send succeeds");
        assert_eq!(writes.0, [LENGTH_PREFIX_LEN + HEADER_LEN]);
    }
}
