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
        what: &str,
        question: RouteNetlinkMessage,
        mut keep: impl FnMut(RouteNetlinkMessage) -> Option<T>,
    ) -> Result<Vec<T>, RtnlError> {
        let action = || format!("list {what}");
        for _ in 0..DUMP_ATTEMPTS {
            let mut request = NetlinkMessage::from(question.clone());
            request.header.flags = NLM_F_REQUEST | NLM_F_DUMP;
            let answers = self.0.clone().request(request);
            let mut answers = pin!(answers.map_err(|error| RtnlError::new(action(), error))?);
            let mut list = List::default();
            while let Some(answer) = answers.next().await {
                list.add(answer, &mut keep)
                    .map_err(|error| RtnlError::new(action(), error))?;
            }
            if list.errno != 0 {
                return Err(RtnlError::Refused {
                    action: action(),
                    errno: io::Error::from_raw_os_error(-list.errno),
                });
            }
            if let Some(whole) = list.whole() {
                return Ok(whole);
            }
        }
        Err(RtnlError::Unstable { action: action() })
    }
}

/// The number that a namespace has in another one, where devices name that of their other end by it.
pub(super) async fn number(handle: &Handle, netns: &Netns) -> Result<Option<i32>, RtnlError> {
    let action = || format!("look up the ID of {netns}");
    let mut message = NsidMessage::default();
    let descriptor = netns.as_fd().as_raw_fd().unsigned_abs();
    message.attributes.push(NsidAttribute::Fd(descriptor));
    let mut request = NetlinkMessage::from(RouteNetlinkMessage::GetNsId(message));
    request.header.flags = NLM_F_REQUEST;
    let answers = handle.0.clone().request(request);
    let mut answers = pin!(answers.map_err(|error| RtnlError::new(action(), error))?);
    let mut found = List::default();
    while let Some(answer) = answers.next().await {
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
        let added = found.add(answer, number);
        added.map_err(|error| RtnlError::new(action(), error))?;
    }
    Ok(found.found.pop())
}

/// The answers to one request for a list.
struct List<T> {
    found: Vec<T>,
    interrupted: bool,
    /// Negative where the kernel could not list all.
    errno: i32,
}

impl<T> Default for List<T> {
    fn default() -> Self {
        Self {
            found: Vec::new(),
            interrupted: false,
            errno: 0,
        }
    }
}

impl<T> List<T> {
    fn add(
        &mut self,
        answer: NetlinkMessage<RouteNetlinkMessage>,
        keep: impl FnOnce(RouteNetlinkMessage) -> Option<T>,
    ) -> Result<(), rtnetlink::Error> {
        self.interrupted |= answer.header.flags & NLM_F_DUMP_INTR != 0;
        match answer.payload {
            NetlinkPayload::InnerMessage(object) => self.found.extend(keep(object)),
            NetlinkPayload::Done(done) => self.errno = done.code,
            NetlinkPayload::Error(error) => return Err(rtnetlink::Error::NetlinkError(error)),
            _ => return Err(rtnetlink::Error::UnexpectedMessage(answer)),
        }
        Ok(())
    }

    /// `None` if objects may be missing.
    fn whole(self) -> Option<Vec<T>> {
        (!self.interrupted).then_some(self.found)
    }
}

#[derive(Debug, thiserror::Error)]
pub enum RtnlError {
    #[error("cannot open an rtnetlink socket: {0}")]
    Open(#[source] io::Error),
    /// The kernel answered with an error number.
    #[error("cannot {action}: {errno}{}", hint(.errno))]
    Refused { action: String, errno: io::Error },
    #[error("cannot {action}: {reason}")]
    Protocol { action: String, reason: String },
    #[error(
        "cannot {action}: the list changed during each of {DUMP_ATTEMPTS} attempts to read \
         it{REMEDY}use `ip monitor` to find out what keeps changing"
    )]
    Unstable { action: String },
}

impl RtnlError {
    /// The error number, if it was the kernel that refused.
    pub fn errno(&self) -> Option<i32> {
        match self {
            Self::Open(errno) | Self::Refused { errno, .. } => errno.raw_os_error(),
            Self::Protocol { .. } | Self::Unstable { .. } => None,
        }
    }

    pub(super) fn new(action: impl Into<String>, error: rtnetlink::Error) -> Self {
        let action = action.into();
        match error {
            rtnetlink::Error::NetlinkError(message) => Self::Refused {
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

    type Answer = NetlinkMessage<RouteNetlinkMessage>;

    fn listed(answers: impl IntoIterator<Item = Answer>) -> Option<usize> {
        let mut list = List::default();
        for answer in answers {
            list.add(answer, Some).unwrap();
        }
        list.whole().map(|found| found.len())
    }

    #[test]
    fn a_list_that_any_of_its_messages_calls_interrupted_is_not_whole() {
        let link = || Answer::from(RouteNetlinkMessage::NewLink(Default::default()));
        let done = || {
            let mut done = link();
            done.payload = NetlinkPayload::Done(DoneMessage::default());
            done
        };
        let interrupted = |mut answer: Answer| {
            answer.header.flags |= NLM_F_DUMP_INTR;
            answer
        };
        assert_eq!(listed([link(), link(), done()]), Some(2));
        assert_eq!(listed([link(), interrupted(link()), done()]), None);
        assert_eq!(listed([link(), link(), interrupted(done())]), None);
    }
}
