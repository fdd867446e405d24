//! An asynchronous rtnetlink connection, with consistent dumps and descriptive errors.

use std::{
    future, io,
    os::fd::{AsFd as _, AsRawFd as _},
    pin::pin,
};

use futures_util::{Stream, StreamExt as _};
use netlink_sys::{AsyncSocket as _, TokioSocket};
use overlay_primitives::diagnostic::REMEDY;
use rtnetlink::{
    packet_core::{NLM_F_DUMP, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload},
    packet_route::{
        AddressFamily, RouteNetlinkMessage,
        nsid::{NsIdAttribute, NsIdMessage},
        route::{RouteFlags, RouteMessage},
    },
    proto::NetlinkProtoError,
};

use crate::namespaces::netns::Netns;

/// Maximum number of attempts at a dump that concurrent changes keep interrupting.
const DUMP_ATTEMPTS: usize = 10;
/// Maximum number of `EBUSY` responses during one dump. Each follows a datagram of an interrupted
/// attempt, so this allows for hundreds of megabytes.
const MAX_BUSY_REFUSALS: usize = 100_000;

/// An rtnetlink connection. It stays bound to the network namespace in which it was opened,
/// regardless of the thread that uses it.
#[derive(Debug, Clone)]
pub struct Handle(rtnetlink::Handle);

impl Handle {
    /// Opens a connection in the calling thread's namespace. A task on the current tokio runtime
    /// drives it until the last clone of the handle is dropped.
    pub fn open() -> Result<Self, RtnlError> {
        // `rtnetlink::new_connection` would hide the errno of a failure.
        let socket = TokioSocket::new(libc::NETLINK_ROUTE).map_err(RtnlError::Open)?;
        let (connection, handle, _) = rtnetlink::from_socket(socket);
        tokio::spawn(connection);
        Ok(Self(handle))
    }

    pub(super) fn inner(&self) -> &rtnetlink::Handle {
        &self.0
    }

    /// Dumps the objects that `query` requests and passes each through `filter_map`. `object_kind`
    /// names the objects in error messages.
    ///
    /// If objects are added or removed during a dump, the result may be incomplete, and the kernel
    /// sets `NLM_F_DUMP_INTR`. This method then retries. It also skips objects that it cannot
    /// parse, whereas the `rtnetlink` crate's dumps fail in both cases.
    pub(super) async fn dump<T>(
        &self,
        object_kind: &str,
        query: RouteNetlinkMessage,
        mut filter_map: impl FnMut(RouteNetlinkMessage) -> Option<T>,
    ) -> Result<Vec<T>, RtnlError> {
        let action = || format!("list {object_kind}");
        let (mut attempts, mut refusals) = (0, 0);
        while attempts < DUMP_ATTEMPTS && refusals < MAX_BUSY_REFUSALS {
            let mut request = NetlinkMessage::from(query.clone());
            request.header.flags = NLM_F_REQUEST | NLM_F_DUMP;
            let responses = self.0.request(request);
            let responses = responses.map_err(|error| RtnlError::new(action(), error))?;
            let objects = responses.filter(|response| future::ready(!is_unparsable(response)));
            match collect(objects, &mut filter_map).await {
                Err(rtnetlink::Error::IncompleteDump) => attempts += 1,
                // A socket runs one dump at a time, and the connection's task is still reading the
                // rest of an interrupted one. Each refusal arrives after a further part of it.
                Err(rtnetlink::Error::NetlinkError(error)) if error.code == -libc::EBUSY => {
                    refusals += 1
                }
                result => return result.map_err(|error| RtnlError::new(action(), error)),
            }
        }
        Err(RtnlError::DumpInterrupted { action: action() })
    }

    /// Requests one object. Returns `None` if the kernel responds with one of the errnos in `absent`.
    pub(super) async fn get(
        &self,
        query: RouteNetlinkMessage,
        action: impl Fn() -> String,
        absent: &[i32],
    ) -> Result<Option<RouteNetlinkMessage>, RtnlError> {
        let mut request = NetlinkMessage::from(query);
        request.header.flags = NLM_F_REQUEST;
        let responses = self.0.request(request);
        let responses = responses.map_err(|error| RtnlError::new(action(), error))?;
        let objects = collect(responses, Some).await.tolerate(action, absent)?;
        Ok(objects.and_then(|mut objects| objects.pop()))
    }

    /// Dumps the routes of all tables. A kernel without `family` returns those of all families.
    ///
    /// The result omits the kernel's per-destination cache entries (`RTM_F_CLONED`). Any ICMP error
    /// or redirect can create one, and it looks like a host route that an administrator has added.
    pub(super) async fn dump_routes<T>(
        &self,
        family: AddressFamily,
        mut filter_map: impl FnMut(RouteMessage) -> Option<T>,
    ) -> Result<Vec<T>, RtnlError> {
        let mut request = RouteMessage::default();
        request.header.address_family = family;
        let route = |object| match object {
            RouteNetlinkMessage::NewRoute(route)
                if !route.header.flags.contains(RouteFlags::Cloned) =>
            {
                filter_map(route)
            }
            _ => None,
        };
        self.dump("routes", RouteNetlinkMessage::GetRoute(request), route)
            .await
    }
}

/// Returns the nsid that the namespace of `handle` has assigned to `netns`, if any. Link messages
/// identify a peer device's namespace by this ID.
pub(super) async fn netns_id(handle: &Handle, netns: &Netns) -> Result<Option<i32>, RtnlError> {
    let action = || format!("look up the ID of {netns}");
    let mut message = NsIdMessage::default();
    let descriptor = netns.as_fd().as_raw_fd().unsigned_abs();
    message.attributes.push(NsIdAttribute::Fd(descriptor));
    let query = RouteNetlinkMessage::GetNsId(message);
    let Some(RouteNetlinkMessage::NewNsId(found)) = handle.get(query, action, &[]).await? else {
        return Ok(None);
    };
    Ok(found.attributes.into_iter().find_map(|it| match it {
        // The kernel returns -1 if no nsid is assigned.
        NsIdAttribute::Id(number) => (number >= 0).then_some(number),
        _ => None,
    }))
}

/// One message of the kernel's response, or the reason why it is missing.
type Response = Result<NetlinkMessage<RouteNetlinkMessage>, rtnetlink::Error>;

/// Collects the objects in the responses to one request.
async fn collect<T>(
    responses: impl Stream<Item = Response>,
    mut filter_map: impl FnMut(RouteNetlinkMessage) -> Option<T>,
) -> Result<Vec<T>, rtnetlink::Error> {
    let mut responses = pin!(responses);
    let mut items = Vec::new();
    while let Some(response) = responses.next().await {
        let response = response?;
        match response.payload {
            NetlinkPayload::InnerMessage(object) => items.extend(filter_map(object)),
            NetlinkPayload::Error(error) => return Err(rtnetlink::Error::NetlinkError(error)),
            _ => return Err(rtnetlink::Error::UnexpectedMessage(response)),
        }
    }
    Ok(items)
}

/// Returns whether `response` is an object that cannot be parsed, and logs it if so. Other software
/// can create one, such as a device whose name is not UTF-8, and it must not hide the others.
fn is_unparsable(response: &Response) -> bool {
    match response {
        Err(rtnetlink::Error::NetlinkProtoError(NetlinkProtoError::MalformedMessage {
            header,
            error,
            ..
        })) if i32::from(header.message_type) >= libc::NLMSG_MIN_TYPE => {
            let kind = header.message_type;
            tracing::warn!(%error, kind, "skipping an rtnetlink object that cannot be parsed");
            true
        }
        _ => false,
    }
}

#[derive(Debug, thiserror::Error)]
pub enum RtnlError {
    #[error("cannot open an rtnetlink socket: {0}")]
    Open(#[source] io::Error),
    /// The kernel rejected the request with an errno.
    #[error("cannot {action}: {errno}{}", hint(.errno))]
    Kernel { action: String, errno: io::Error },
    #[error("cannot {action}: {reason}")]
    Protocol { action: String, reason: String },
    #[error(
        "cannot {action}: the list changed during each of {DUMP_ATTEMPTS} attempts to read \
         it{REMEDY}use `ip monitor` to find out what keeps changing"
    )]
    DumpInterrupted { action: String },
    #[error(
        "cannot {action}: other software has a route with the same destination in the routing \
         table {table}{REMEDY}move that route to another table (see `ip route show table {table}`)"
    )]
    ForeignRoute { action: String, table: u32 },
}

impl RtnlError {
    /// Returns the errno, if the error came from the kernel.
    pub fn errno(&self) -> Option<i32> {
        match self {
            Self::Open(errno) | Self::Kernel { errno, .. } => errno.raw_os_error(),
            Self::Protocol { .. } | Self::DumpInterrupted { .. } | Self::ForeignRoute { .. } => {
                None
            }
        }
    }

    pub(super) fn new(action: impl Into<String>, error: rtnetlink::Error) -> Self {
        let action = action.into();
        match error {
            rtnetlink::Error::NetlinkError(message) => Self::Kernel {
                action,
                errno: io::Error::from_raw_os_error(-message.code),
            },
            rtnetlink::Error::UnexpectedMessage(message) => Self::Protocol {
                action,
                reason: format!(
                    "unexpected netlink response of type {}",
                    message.header.message_type
                ),
            },
            other => Self::Protocol {
                action,
                reason: other.to_string(),
            },
        }
    }
}

/// Returns a hint for the operator if the errno has one typical cause.
fn hint(errno: &io::Error) -> &'static str {
    match errno.raw_os_error() {
        Some(libc::EPERM | libc::EACCES) => {
            " (this requires root, or CAP_NET_ADMIN in this network namespace)"
        }
        Some(libc::EOPNOTSUPP) => {
            " (the kernel lacks this feature or its module, see `overlay doctor`)"
        }
        _ => "",
    }
}

/// Extension trait for treating selected errnos of an rtnetlink request as success.
pub(super) trait Tolerate<T> {
    /// Returns `Ok(None)` if the request failed with one of `errnos`. `action` describes the
    /// request in other errors.
    fn tolerate(
        self,
        action: impl FnOnce() -> String,
        errnos: &[i32],
    ) -> Result<Option<T>, RtnlError>;
}

impl<T> Tolerate<T> for Result<T, rtnetlink::Error> {
    fn tolerate(
        self,
        action: impl FnOnce() -> String,
        errnos: &[i32],
    ) -> Result<Option<T>, RtnlError> {
        match self {
            Ok(value) => Ok(Some(value)),
            Err(rtnetlink::Error::NetlinkError(message)) if errnos.contains(&-message.code) => {
                Ok(None)
            }
            Err(error) => Err(RtnlError::new(action(), error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        collections::VecDeque,
        task::{Context, Poll, Waker},
        time::Duration,
    };

    use netlink_sys::{AsyncSocket, Socket, SocketAddr};
    use overlay_syscalls::netlink::wire::{Request, messages};
    use parking_lot::Mutex;

    use super::*;

    const INTERRUPTED: u16 = libc::NLM_F_DUMP_INTR as u16;
    const MULTIPART: u16 = libc::NLM_F_MULTI as u16;

    /// A kernel that answers each request with the next of its prepared responses.
    struct MockKernel {
        /// Receives only the socket options that the connection sets.
        socket: Socket,
        state: Mutex<MockState>,
    }

    #[derive(Default)]
    struct MockState {
        responses: VecDeque<Vec<Request>>,
        datagrams: VecDeque<Vec<u8>>,
        reader: Option<Waker>,
    }

    impl AsyncSocket for MockKernel {
        fn socket_ref(&self) -> &Socket {
            &self.socket
        }

        fn from_socket(socket: Socket) -> io::Result<Self> {
            let state = Mutex::default();
            Ok(Self { socket, state })
        }

        fn poll_send(&self, _: &mut Context<'_>, request: &[u8]) -> Poll<io::Result<usize>> {
            let sequence = messages(request).next().unwrap().unwrap().sequence;
            let mut state = self.state.lock();
            for mut message in state.responses.pop_front().expect("too many requests") {
                let datagram = message.bytes_with_sequence(sequence).to_vec();
                state.datagrams.push_back(datagram);
            }
            if let Some(reader) = state.reader.take() {
                reader.wake();
            }
            Poll::Ready(Ok(request.len()))
        }

        fn poll_send_to(
            &self,
            context: &mut Context<'_>,
            request: &[u8],
            _: &SocketAddr,
        ) -> Poll<io::Result<usize>> {
            self.poll_send(context, request)
        }

        fn poll_recv(
            &self,
            context: &mut Context<'_>,
            buffer: &mut [u8],
        ) -> Poll<io::Result<usize>> {
            self.poll_recv_from(context, buffer).map_ok(|it| it.0)
        }

        fn poll_recv_from(
            &self,
            context: &mut Context<'_>,
            buffer: &mut [u8],
        ) -> Poll<io::Result<(usize, SocketAddr)>> {
            self.poll_recv_from_full(context)
                .map_ok(|(datagram, from)| {
                    let length = datagram.len().min(buffer.len());
                    buffer[..length].copy_from_slice(&datagram[..length]);
                    (length, from)
                })
        }

        fn poll_recv_from_full(
            &self,
            context: &mut Context<'_>,
        ) -> Poll<io::Result<(Vec<u8>, SocketAddr)>> {
            let mut state = self.state.lock();
            state.reader = Some(context.waker().clone());
            match state.datagrams.pop_front() {
                Some(datagram) => Poll::Ready(Ok((datagram, SocketAddr::new(0, 0)))),
                None => Poll::Pending,
            }
        }
    }

    fn link(flags: u16) -> Request {
        Request::with_body(libc::RTM_NEWLINK, MULTIPART | flags, &[0; 16])
    }

    fn done(flags: u16, code: i32) -> Request {
        Request::with_body(
            libc::NLMSG_DONE as u16,
            MULTIPART | flags,
            &code.to_ne_bytes(),
        )
    }

    /// Dumps the devices of a kernel that gives `responses`, and returns their number.
    async fn count_devices(
        responses: impl IntoIterator<Item = Vec<Request>>,
    ) -> Result<usize, RtnlError> {
        let kernel = MockKernel::new(libc::NETLINK_ROUTE).unwrap();
        kernel.state.lock().responses.extend(responses);
        let (connection, handle, _) = rtnetlink::from_socket(kernel);
        tokio::spawn(connection);
        let handle = Handle(handle);
        let dump = handle.dump(
            "devices",
            RouteNetlinkMessage::GetLink(Default::default()),
            Some,
        );
        let devices = tokio::time::timeout(Duration::from_secs(30), dump).await;
        Ok(devices.expect("the dump did not end")?.len())
    }

    #[tokio::test]
    async fn netlink_dump_with_any_interrupted_message_is_discarded() {
        let complete = || vec![link(0), link(0), link(0), done(0, 0)];
        assert_eq!(count_devices([complete()]).await.unwrap(), 3);
        for interrupted in [
            vec![link(0), link(INTERRUPTED), done(0, 0)],
            vec![link(0), link(0), done(INTERRUPTED, 0)],
        ] {
            assert_eq!(count_devices([interrupted, complete()]).await.unwrap(), 3);
        }
        let always = (0..DUMP_ATTEMPTS).map(|_| vec![done(INTERRUPTED, 0)]);
        let error = count_devices(always).await.unwrap_err();
        assert!(
            matches!(error, RtnlError::DumpInterrupted { .. }),
            "{error}"
        );
    }

    #[tokio::test]
    async fn repeated_dump_waits_for_the_end_of_the_interrupted_one() {
        let body = [&(-libc::EBUSY).to_ne_bytes()[..], &[0; 16]].concat();
        let busy = |_| vec![Request::with_body(libc::NLMSG_ERROR as u16, 0, &body)];
        let mut responses = vec![vec![link(INTERRUPTED)]];
        responses.extend((0..2 * DUMP_ATTEMPTS).map(busy));
        responses.push(vec![link(0), link(0), done(0, 0)]);
        assert_eq!(count_devices(responses).await.unwrap(), 2);
    }

    #[tokio::test]
    async fn unparsable_object_does_not_hide_the_rest_of_a_dump() {
        let unparsable = link(0).attribute(libc::IFLA_MTU, &[&[0]]);
        let response = vec![link(0), unparsable, link(0), done(0, 0)];
        assert_eq!(count_devices([response]).await.unwrap(), 2);
    }

    #[tokio::test]
    async fn failed_dump_returns_its_errno() {
        let response = vec![link(0), done(0, -libc::EMSGSIZE)];
        let error = count_devices([response]).await.unwrap_err();
        assert_eq!(error.errno(), Some(libc::EMSGSIZE));
    }
}
