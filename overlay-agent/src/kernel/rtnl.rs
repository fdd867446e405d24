//! One rtnetlink connection, and its errors in words.

use std::{
    io,
    os::fd::{AsFd as _, AsRawFd as _},
    pin::pin,
};

use futures_util::StreamExt as _;
use overlay_core::diagnostic::REMEDY;
use rtnetlink::{
    packet_core::{NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload},
    packet_route::{
        RouteNetlinkMessage,
        nsid::{NsidAttribute, NsidMessage},
    },
};

use super::netns::Netns;

/// How often a list that changes while it is read is read again.
const DUMP_ATTEMPTS: usize = 10;

/// A connection to the network namespace in which it was opened.
///
/// It stays with that namespace wherever its requests are made from.
#[derive(Debug, Clone)]
pub struct Handle(rtnetlink::Handle);

impl Handle {
    /// Opens a connection in the calling thread's namespace, served by the current tokio runtime
    /// until the last clone of the handle is dropped.
    pub fn open() -> Result<Self, RtnlError> {
        let (mut connection, handle, _) = rtnetlink::new_connection().map_err(RtnlError::Open)?;
        // The last message of a dump may be the one that says that it is incomplete.
        connection.set_forward_done(true);
        tokio::spawn(connection);
        Ok(Self(handle))
    }

    pub(super) fn inner(&self) -> &rtnetlink::Handle {
        &self.0
    }

    /// What `keep` makes of every object that `question` asks for. `what` names them in errors.
    ///
    /// The kernel says when objects have come or gone while it listed them, because then others may be missing: the list
    /// is read again. The dumps of the crate `rtnetlink` take such a list for whole.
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
}

/// The number that a namespace has in another one, where devices name that of their other end by it.
pub(super) async fn netns_id(handle: &Handle, netns: &Netns) -> Result<Option<i32>, RtnlError> {
    let action = || format!("look up the ID of {netns}");
    let mut message = NsidMessage::default();
    let descriptor = netns.as_fd().as_raw_fd().unsigned_abs();
    message.attributes.push(NsidAttribute::Fd(descriptor));
    let mut request = NetlinkMessage::from(RouteNetlinkMessage::GetNsId(message));
    request.header.flags = NLM_F_REQUEST;
    let responses = handle.0.clone().request(request);
    let mut responses = pin!(responses.map_err(|error| RtnlError::new(action(), error))?);
    let mut collector = DumpCollector::default();
    while let Some(response) = responses.next().await {
        let number = |object| match object {
            RouteNetlinkMessage::NewNsId(message) => {
                message.attributes.into_iter().find_map(|it| match it {
                    // Without a number it is -1.
                    NsidAttribute::Id(number) => (number >= 0).then_some(number),
                    _ => None,
                })
            }
            _ => None,
        };
        let added = collector.push(response, number);
        added.map_err(|error| RtnlError::new(action(), error))?;
    }
    Ok(collector.items.pop())
}

/// The answers to one request for a list.
struct DumpCollector<T> {
    items: Vec<T>,
    interrupted: bool,
    /// Negative where the kernel could not list all.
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

    /// `None` if objects may be missing.
    fn finish(self) -> Option<Vec<T>> {
        (!self.interrupted).then_some(self.items)
    }
}

#[derive(Debug, thiserror::Error)]
pub enum RtnlError {
    #[error("cannot open an rtnetlink socket: {0}")]
    Open(#[source] io::Error),
    /// The kernel answered with an error number.
    #[error("cannot {action}: {errno}{}", hint(.errno))]
    Kernel { action: String, errno: io::Error },
    #[error("cannot {action}: {reason}")]
    Protocol { action: String, reason: String },
    #[error(
        "cannot {action}: the list changed during each of {DUMP_ATTEMPTS} attempts to read \
         it{REMEDY}use `ip monitor` to find out what keeps changing"
    )]
    DumpInterrupted { action: String },
}

impl RtnlError {
    /// The error number, if it was the kernel that refused.
    pub fn errno(&self) -> Option<i32> {
        match self {
            Self::Open(errno) | Self::Kernel { errno, .. } => errno.raw_os_error(),
            Self::Protocol { .. } | Self::DumpInterrupted { .. } => None,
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

/// What the operator can do about the error numbers that have one usual cause.
fn hint(errno: &io::Error) -> &'static str {
    match errno.raw_os_error() {
        Some(libc::EPERM | libc::EACCES) => {
            " (this requires root, or CAP_NET_ADMIN in this network namespace)"
        }
        Some(libc::EOPNOTSUPP) => " (the kernel lacks this feature or its module)",
        _ => "",
    }
}

/// A result in which one error number is no error.
pub(super) trait Tolerate<T> {
    /// `Ok(None)` where the kernel answered one of `errnos`.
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
    fn dump_with_any_interrupted_message_is_discarded() {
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
