//! An asynchronous rtnetlink connection, with consistent dumps and descriptive errors.

use std::{
    io,
    os::fd::{AsFd as _, AsRawFd as _},
    pin::pin,
};

use futures_util::StreamExt as _;
use overlay_primitives::diagnostic::REMEDY;
use rtnetlink::{
    packet_core::{NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload},
    packet_route::{
        AddressFamily, RouteNetlinkMessage,
        nsid::{NsidAttribute, NsidMessage},
        route::{RouteFlags, RouteMessage},
    },
};

use crate::namespaces::netns::Netns;

/// Maximum number of attempts at a dump that concurrent changes keep interrupting.
const DUMP_ATTEMPTS: usize = 10;

/// An rtnetlink connection. It stays bound to the network namespace in which it was opened,
/// regardless of the thread that uses it.
#[derive(Debug, Clone)]
pub struct Handle(rtnetlink::Handle);

impl Handle {
    /// Opens a connection in the calling thread's namespace. A task on the current tokio runtime
    /// drives it until the last clone of the handle is dropped.
    pub fn open() -> Result<Self, RtnlError> {
        let (mut connection, handle, _) = rtnetlink::new_connection().map_err(RtnlError::Open)?;
        // Forward `NLMSG_DONE`, because it may be the only message with the `NLM_F_DUMP_INTR` flag.
        connection.set_forward_done(true);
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
    /// sets `NLM_F_DUMP_INTR`. This method then retries, whereas the `rtnetlink` crate's dumps
    /// ignore the flag.
    pub(super) async fn dump<T>(
        &self,
        object_kind: &str,
        query: RouteNetlinkMessage,
        mut filter_map: impl FnMut(RouteNetlinkMessage) -> Option<T>,
    ) -> Result<Vec<T>, RtnlError> {
        let action = || format!("list {object_kind}");
        for _ in 0..DUMP_ATTEMPTS {
            let mut request = NetlinkMessage::from(query.clone());
            request.header.flags = NLM_F_REQUEST | NLM_F_DUMP;
            let responses = self.0.clone().request(request);
            let mut responses = pin!(responses.map_err(|error| RtnlError::new(action(), error))?);
            let mut collector = DumpCollector::default();
            while let Some(response) = responses.next().await {
                collector
                    .push(response, &mut filter_map)
                    .map_err(|error| RtnlError::new(action(), error))?;
            }
            if collector.errno != 0 {
                return Err(RtnlError::Kernel {
                    action: action(),
                    errno: io::Error::from_raw_os_error(-collector.errno),
                });
            }
            if let Some(items) = collector.finish() {
                return Ok(items);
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
        let responses = self.0.clone().request(request);
        let mut responses = pin!(responses.map_err(|error| RtnlError::new(action(), error))?);
        let mut collector = DumpCollector::default();
        while let Some(response) = responses.next().await {
            collector.push(response, Some).tolerate(&action, absent)?;
        }
        Ok(collector.items.pop())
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
    let mut message = NsidMessage::default();
    let descriptor = netns.as_fd().as_raw_fd().unsigned_abs();
    message.attributes.push(NsidAttribute::Fd(descriptor));
    let query = RouteNetlinkMessage::GetNsId(message);
    let Some(RouteNetlinkMessage::NewNsId(found)) = handle.get(query, action, &[]).await? else {
        return Ok(None);
    };
    Ok(found.attributes.into_iter().find_map(|it| match it {
        // The kernel returns -1 if no nsid is assigned.
        NsidAttribute::Id(number) => (number >= 0).then_some(number),
        _ => None,
    }))
}

/// Collects the responses to one dump request.
struct DumpCollector<T> {
    items: Vec<T>,
    interrupted: bool,
    /// The status from `NLMSG_DONE`: 0, or a negative errno if the dump failed.
    errno: i32,
}

impl<T> Default for DumpCollector<T> {
    fn default() -> Self {
        Self {
            items: Vec::new(),
            interrupted: false,
            errno: 0,
        }
    }
}

impl<T> DumpCollector<T> {
    fn push(
        &mut self,
        response: NetlinkMessage<RouteNetlinkMessage>,
        filter_map: impl FnOnce(RouteNetlinkMessage) -> Option<T>,
    ) -> Result<(), rtnetlink::Error> {
        self.interrupted |= response.header.flags & NLM_F_DUMP_INTR != 0;
        match response.payload {
            NetlinkPayload::InnerMessage(object) => self.items.extend(filter_map(object)),
            NetlinkPayload::Done(done) => self.errno = done.code,
            NetlinkPayload::Error(error) => return Err(rtnetlink::Error::NetlinkError(error)),
            _ => return Err(rtnetlink::Error::UnexpectedMessage(response)),
        }
        Ok(())
    }

    /// Returns the collected items, or `None` if the dump was interrupted and may be incomplete.
    fn finish(self) -> Option<Vec<T>> {
        (!self.interrupted).then_some(self.items)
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
                errno: io::Error::from_raw_os_error(-message.raw_code()),
            },
            rtnetlink::Error::UnexpectedMessage(message) => Self::Protocol {
                action,
                reason: match message.payload {
                    NetlinkPayload::Overrun(_) => {
                        "the kernel's response was lost (netlink buffer overrun)".to_owned()
                    }
                    _ => format!(
                        "unexpected netlink response of type {}",
                        message.header.message_type
                    ),
                },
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
            Err(rtnetlink::Error::NetlinkError(message))
                if errnos.contains(&-message.raw_code()) =>
            {
                Ok(None)
            }
            Err(error) => Err(RtnlError::new(action(), error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use rtnetlink::packet_core::DoneMessage;

    use super::*;

    type Response = NetlinkMessage<RouteNetlinkMessage>;

    fn collected_len(responses: impl IntoIterator<Item = Response>) -> Option<usize> {
        let mut collector = DumpCollector::default();
        for response in responses {
            collector.push(response, Some).unwrap();
        }
        collector.finish().map(|found| found.len())
    }

    #[test]
    fn netlink_dump_with_any_interrupted_message_is_discarded() {
        let link = || Response::from(RouteNetlinkMessage::NewLink(Default::default()));
        let done = || {
            let mut done = link();
            done.payload = NetlinkPayload::Done(DoneMessage::default());
            done
        };
        let interrupted = |mut response: Response| {
            response.header.flags |= NLM_F_DUMP_INTR;
            response
        };
        assert_eq!(collected_len([link(), link(), done()]), Some(2));
        assert_eq!(collected_len([link(), interrupted(link()), done()]), None);
        assert_eq!(collected_len([link(), link(), interrupted(done())]), None);
    }
}
