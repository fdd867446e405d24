//! A netlink socket for batched requests and dumps. It zeroizes its buffers and never includes a
//! request in an error, because XFRM messages contain keys.

use std::{fmt, io, slice};

use netlink_sys::{AsyncSocket as _, AsyncSocketExt as _, SocketAddr, TokioSocket};
use overlay_syscalls::netlink::{
    response::{NLMSG_ERROR, NetlinkError, Next, Response, status},
    wire::{Message, Request, messages},
};
use zeroize::{Zeroize as _, Zeroizing};

use super::{XfrmError, malformed};

/// Size of the buffer for one datagram. The kernel sends at most 32 KiB per datagram
/// (`netlink_dump` in net/netlink/af_netlink.c).
const RECEIVE_LEN: usize = 64 * 1024;
/// Maximum number of requests per system call. Each response uses about 1 KiB of the socket's
/// receive buffer, whose default size is 208 KiB.
pub(crate) const MAX_BATCH_REQUESTS: usize = 64;
/// Maximum number of bytes per system call, well below the default send buffer size.
const MAX_BATCH_BYTES: usize = 64 * 1024;
/// Maximum number of attempts at a dump that concurrent changes keep interrupting.
pub(crate) const DUMP_ATTEMPTS: usize = 8;

const NLM_F_ACK: u16 = libc::NLM_F_ACK as u16;
const NLM_F_DUMP: u16 = libc::NLM_F_DUMP as u16;

pub(crate) struct NetlinkSocket {
    socket: TokioSocket,
    /// The netlink port ID, which the kernel copies into the notifications that a request causes.
    pub(super) port: u32,
    sequence: u32,
}

impl fmt::Debug for NetlinkSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("NetlinkSocket")
    }
}

/// An error from one netlink request: a rejection by the kernel, or a socket or parsing error.
pub(crate) enum NetlinkRequestError {
    Kernel(NetlinkError),
    Other(XfrmError),
}

impl NetlinkRequestError {
    pub(super) fn into_error(self, action: impl FnOnce() -> String) -> XfrmError {
        match self {
            Self::Kernel(NetlinkError { source, message }) => XfrmError::Kernel {
                action: action(),
                errno: source,
                message,
            },
            Self::Other(error) => error,
        }
    }
}

impl From<NetlinkError> for NetlinkRequestError {
    fn from(error: NetlinkError) -> Self {
        match error.raw_os_error() {
            Some(_) => Self::Kernel(error),
            None => Self::Other(malformed("a netlink message", error)),
        }
    }
}

impl From<XfrmError> for NetlinkRequestError {
    fn from(error: XfrmError) -> Self {
        Self::Other(error)
    }
}

impl NetlinkSocket {
    /// Opens a socket for a netlink family, such as `NETLINK_XFRM`.
    pub(crate) fn open(family: i32) -> io::Result<Self> {
        let socket = TokioSocket::new(family)?;
        let port = socket.socket_ref().bind_auto()?.port_number();
        socket.socket_ref().connect(&SocketAddr::new(0, 0))?;
        // Without `NETLINK_CAP_ACK`, an error response would echo the whole request, including the
        // key.
        socket.socket_ref().set_cap_ack(true)?;
        socket.socket_ref().set_ext_ack(true)?;
        Ok(Self {
            socket,
            port,
            sequence: 0,
        })
    }

    /// Opens a socket whose requests go to `peer`, which acts as the kernel in a test.
    #[cfg(test)]
    pub(crate) fn connected_to(peer: &netlink_sys::Socket) -> io::Result<Self> {
        let own = Self::open(libc::NETLINK_USERSOCK)?;
        own.socket.socket_ref().connect(&peer.bind_auto()?)?;
        peer.connect(&SocketAddr::new(own.port, 0))?;
        Ok(own)
    }

    /// Sends the requests in batches, and returns one result per request, in order.
    pub(crate) async fn transact(
        &mut self,
        mut requests: Vec<Request>,
    ) -> Vec<Result<(), NetlinkRequestError>> {
        let mut responses = Vec::with_capacity(requests.len());
        let mut rest = requests.as_mut_slice();
        while !rest.is_empty() {
            let mut bytes = 0;
            let count = rest
                .iter()
                .take(MAX_BATCH_REQUESTS)
                .take_while(|request| {
                    bytes += request.encoded_len();
                    bytes <= MAX_BATCH_BYTES
                })
                .count()
                .max(1);
            let (batch, later) = rest.split_at_mut(count);
            responses.extend(self.transact_batch(batch).await);
            rest = later;
        }
        responses
    }

    async fn transact_batch(
        &mut self,
        batch: &mut [Request],
    ) -> Vec<Result<(), NetlinkRequestError>> {
        let mut responses: Vec<Option<Result<(), NetlinkRequestError>>> =
            batch.iter().map(|_| None).collect();
        let mut exchanged = self.exchange(batch, &mut responses).await;
        if exchanged.as_ref().is_err_and(is_overrun) {
            exchanged = self.retry_unacknowledged(batch, &mut responses).await;
        }
        if let Err(error) = exchanged {
            let kind = error.kind();
            let mut error = Some(error);
            for response in &mut responses {
                if response.is_none() {
                    let error = error.take().unwrap_or_else(|| kind.into());
                    *response = Some(Err(XfrmError::Socket(error).into()));
                }
            }
        }
        responses.into_iter().flatten().collect()
    }

    /// Resends the unacknowledged requests one at a time, so that each response fits into the
    /// receive buffer. The kernel may already have executed them. Repeating is safe, because the
    /// object then already exists as desired or is already deleted.
    async fn retry_unacknowledged(
        &mut self,
        batch: &mut [Request],
        responses: &mut [Option<Result<(), NetlinkRequestError>>],
    ) -> io::Result<()> {
        for (request, response) in batch.iter_mut().zip(responses) {
            if response.is_none() {
                self.exchange(slice::from_mut(request), slice::from_mut(response))
                    .await?;
            }
        }
        Ok(())
    }

    /// Sends the batch in one system call, and stores each ACK at its request's index in
    /// `responses`.
    async fn exchange(
        &mut self,
        batch: &mut [Request],
        responses: &mut [Option<Result<(), NetlinkRequestError>>],
    ) -> io::Result<()> {
        let first = self.sequence.wrapping_add(1);
        let total = batch.iter().map(Request::encoded_len).sum();
        let mut bytes = Zeroizing::new(Vec::with_capacity(total));
        for request in batch.iter_mut() {
            self.sequence = self.sequence.wrapping_add(1);
            bytes.extend_from_slice(request.bytes_with_sequence(self.sequence));
        }
        self.send(&bytes).await?;
        let mut buffer = ZeroizingBuffer::new();
        let mut lost = None;
        while responses.iter().any(Option::is_none) {
            let received = match &lost {
                None => self.receive(&mut buffer).await,
                // After an overrun, only drain the queue. The kernel responded during the send
                // call, so no more responses will arrive.
                Some(_) => self.try_receive(&mut buffer),
            };
            let datagram = match received {
                Ok(datagram) => datagram,
                Err(error) if is_overrun(&error) => {
                    lost = Some(error);
                    continue;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    return Err(lost.unwrap_or(error));
                }
                Err(error) => return Err(error),
            };
            for message in messages(datagram) {
                let message = message.map_err(|it| io::Error::other(XfrmError::from(it)))?;
                let Some(response) =
                    responses.get_mut(message.sequence.wrapping_sub(first) as usize)
                else {
                    // Ignore the response to an earlier, cancelled request.
                    continue;
                };
                if message.kind == NLMSG_ERROR {
                    *response = Some(status(&message).map_err(Into::into));
                }
            }
        }
        Ok(())
    }

    /// Sends a request for a single object and parses the response.
    pub(super) async fn get<T>(
        &mut self,
        request: Request,
        parse: impl FnOnce(&[u8]) -> Result<T, XfrmError>,
    ) -> Result<T, NetlinkRequestError> {
        let (mut parse, mut object) = (Some(parse), None);
        self.request(request, |message| {
            object = parse.take().map(|parse| parse(message.body)).transpose()?;
            Ok(Next::End)
        })
        .await?;
        Ok(object.ok_or_else(|| malformed("a response", "it contains no object"))?)
    }

    /// Dumps all objects with the request type `kind`, and collects the values that `parse`
    /// returns. Retries if a concurrent change interrupts the dump.
    pub(super) async fn dump<T>(
        &mut self,
        kind: u16,
        mut parse: impl FnMut(&[u8]) -> Result<Option<T>, XfrmError>,
    ) -> Result<Vec<T>, XfrmError> {
        for _ in 0..DUMP_ATTEMPTS {
            let request = Request::without_body(kind, NLM_F_DUMP);
            let (items, response) = self.dump_once(request, &mut parse).await?;
            if !response.is_interrupted {
                return Ok(items);
            }
        }
        Err(XfrmError::DumpInterrupted)
    }

    pub(crate) async fn dump_once<T>(
        &mut self,
        request: Request,
        parse: &mut impl FnMut(&[u8]) -> Result<Option<T>, XfrmError>,
    ) -> Result<(Vec<T>, Response), XfrmError> {
        let mut items = Vec::new();
        let response = self.request(request, |message| {
            items.extend(parse(message.body)?);
            Ok(Next::Message)
        });
        let response = response
            .await
            .map_err(|error| error.into_error(|| "list XFRM objects".to_owned()))?;
        Ok((items, response))
    }

    /// Sends a request, and calls `visit` with each message of the response that carries data.
    async fn request(
        &mut self,
        mut request: Request,
        mut visit: impl FnMut(&Message<'_>) -> Result<Next, NetlinkRequestError>,
    ) -> Result<Response, NetlinkRequestError> {
        self.sequence = self.sequence.wrapping_add(1);
        let mut response = Response::new(self.sequence);
        let bytes = request.bytes_with_sequence(self.sequence);
        self.send(bytes).await.map_err(XfrmError::Socket)?;
        let mut buffer = ZeroizingBuffer::new();
        while !response.is_complete {
            let datagram = self.receive(&mut buffer).await.map_err(XfrmError::Socket)?;
            response.read(datagram, &mut visit)?;
        }
        Ok(response)
    }

    async fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        // A datagram socket sends everything or nothing.
        self.socket.send(bytes).await.map(|_| ())
    }

    async fn receive<'a>(&mut self, buffer: &'a mut ZeroizingBuffer) -> io::Result<&'a [u8]> {
        let length = self.socket.recv(buffer.reset()).await?;
        buffer.datagram(length)
    }

    /// Receives a datagram that is already queued, or fails with `WouldBlock`.
    fn try_receive<'a>(&mut self, buffer: &'a mut ZeroizingBuffer) -> io::Result<&'a [u8]> {
        let length = self
            .socket
            .socket_ref()
            .recv(buffer.reset(), libc::MSG_DONTWAIT)?;
        buffer.datagram(length)
    }
}

/// Returns whether a response was lost because the receive buffer was full or the kernel was out of
/// memory.
fn is_overrun(error: &io::Error) -> bool {
    error.raw_os_error() == Some(libc::ENOBUFS)
}

/// A buffer for one datagram, which is zeroized before reuse and on drop because SA messages
/// contain keys.
///
/// For speed, only the used part is zeroized, in 64-bit words. Most datagrams are 36-byte ACKs.
struct ZeroizingBuffer {
    words: Vec<u64>,
    used: usize,
}

impl ZeroizingBuffer {
    fn new() -> Self {
        Self {
            words: vec![0; RECEIVE_LEN / size_of::<u64>()],
            used: 0,
        }
    }

    fn erase(&mut self) {
        self.words[..self.used.div_ceil(size_of::<u64>())].zeroize();
        self.used = 0;
    }

    fn reset(&mut self) -> &mut [u8] {
        self.erase();
        bytemuck::cast_slice_mut(&mut self.words)
    }

    /// Returns the received datagram, given the length that the receive call returned.
    fn datagram(&mut self, length: usize) -> io::Result<&[u8]> {
        self.used = length;
        if self.used == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(&bytemuck::cast_slice(&self.words)[..self.used])
    }
}

impl Drop for ZeroizingBuffer {
    fn drop(&mut self) {
        self.erase();
    }
}

pub(crate) const ACKNOWLEDGE: u16 = NLM_F_ACK;

#[cfg(test)]
mod tests {
    use libc::NETLINK_XFRM;
    use overlay_dataplane::objects::PolicyKey;
    use overlay_syscalls::netlink::{
        response::{NLM_F_ACK_TLVS, NLM_F_CAPPED, NLMSGERR_ATTR_MSG},
        wire,
    };

    use super::{super::policies, *};
    use crate::testing::in_namespace;

    #[test]
    fn receive_buffer_is_zeroized_before_reuse() {
        let mut buffer = ZeroizingBuffer::new();
        buffer.reset()[..9].fill(0x5a);
        assert_eq!(buffer.datagram(9).unwrap(), [0x5a; 9]);
        assert!(buffer.reset().iter().all(|byte| *byte == 0));
        assert!(buffer.datagram(0).is_err());
    }

    #[test]
    fn requests_are_retried_after_receive_buffer_overrun() {
        in_namespace(async {
            let mut socket = NetlinkSocket::open(NETLINK_XFRM).unwrap();
            // Shrink the receive buffer to the minimum, which holds only a few responses.
            socket.socket.socket_ref().set_rx_buf_sz(1).unwrap();
            let key = |mark| PolicyKey {
                source: "192.0.2.1".parse().unwrap(),
                destination: None,
                udp_port: Some(4789),
                mark,
                mark_mask: u32::MAX,
            };
            let requests = (0..100).map(|mark| policies::get_request(&key(mark)));
            let responses = socket.transact(requests.collect()).await;
            assert_eq!(responses.len(), 100);
            for response in responses {
                let Err(NetlinkRequestError::Kernel(errno)) = response else {
                    panic!("looking up a missing policy must fail");
                };
                assert_eq!(errno.raw_os_error(), Some(libc::ENOENT));
            }
        });
    }

    #[test]
    fn xfrm_error_includes_kernel_message_but_not_the_request_bytes() {
        let mut body = (-libc::EINVAL).to_ne_bytes().to_vec();
        body.extend([0xab; wire::HEADER_LEN]);
        body.extend(15u16.to_ne_bytes());
        body.extend(NLMSGERR_ATTR_MSG.to_ne_bytes());
        body.extend(b"Bad mode!!\0\0");
        let message = Message {
            kind: NLMSG_ERROR,
            flags: NLM_F_CAPPED | NLM_F_ACK_TLVS,
            sequence: 1,
            body: &body,
        };
        let Err(error) = status(&message).map_err(NetlinkRequestError::from) else {
            panic!("expected a kernel error");
        };
        let text = error.into_error(|| "install SA x".to_owned()).to_string();
        assert!(text.contains("install SA x"), "{text}");
        assert!(text.contains("(Bad mode!!)"), "{text}");
        assert!(!text.contains("171") && !text.contains("ab"), "{text}");
    }

    #[test]
    fn echoed_request_is_not_parsed_as_extended_ack() {
        let mut body = (-libc::EINVAL).to_ne_bytes().to_vec();
        body.extend([0; wire::HEADER_LEN]);
        body.extend(8u16.to_ne_bytes());
        body.extend(NLMSGERR_ATTR_MSG.to_ne_bytes());
        body.extend(b"key\0");
        let message = Message {
            kind: NLMSG_ERROR,
            flags: NLM_F_ACK_TLVS,
            sequence: 1,
            body: &body,
        };
        assert_eq!(status(&message).unwrap_err().message, None);
    }
}
