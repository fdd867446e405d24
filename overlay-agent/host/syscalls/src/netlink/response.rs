//! Reads the response to one netlink request, for both blocking and asynchronous sockets.

use std::{fmt, io};

use netlink_sys::Socket;

use super::wire::{HEADER_LEN, Message, attribute, messages, u32_at};

const NLMSG_DONE: u16 = libc::NLMSG_DONE as u16;
pub const NLMSG_ERROR: u16 = libc::NLMSG_ERROR as u16;
const NLM_F_DUMP_INTR: u16 = 0x10;
pub const NLM_F_CAPPED: u16 = 0x100;
pub const NLM_F_ACK_TLVS: u16 = 0x200;
/// The kernel fills at most this many bytes per datagram of a dump (net/netlink/af_netlink.c).
pub const DATAGRAM_BYTES: usize = 32 * 1024;

/// A failed netlink request.
#[derive(Debug)]
pub struct NetlinkError {
    pub source: io::Error,
    /// The kernel's error message from the extended ACK (`NLMSGERR_ATTR_MSG`).
    pub message: Option<String>,
}

impl NetlinkError {
    /// Returns the errno, if the kernel reported one.
    pub fn raw_os_error(&self) -> Option<i32> {
        self.source.raw_os_error()
    }

    pub fn truncated() -> Self {
        Self::from(io::Error::new(
            io::ErrorKind::InvalidData,
            "truncated netlink message",
        ))
    }
}

impl From<io::Error> for NetlinkError {
    fn from(source: io::Error) -> Self {
        Self {
            source,
            message: None,
        }
    }
}

impl From<NetlinkError> for io::Error {
    fn from(error: NetlinkError) -> Self {
        match error.message {
            None => error.source,
            Some(_) => Self::new(error.source.kind(), error.to_string()),
        }
    }
}

impl fmt::Display for NetlinkError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.source)?;
        match &self.message {
            Some(message) => write!(f, " ({message})"),
            None => Ok(()),
        }
    }
}

impl std::error::Error for NetlinkError {}

/// The extended ACK attribute that holds the kernel's error message.
pub const NLMSGERR_ATTR_MSG: u16 = 1;

/// Whether a response continues after a message that carries data.
#[derive(PartialEq, Eq)]
pub enum Next {
    Message,
    End,
}

/// The progress of one response, which may span many datagrams.
pub struct Response {
    sequence: u32,
    /// Whether the last message has been read. That message may have been an error.
    pub is_complete: bool,
    /// Whether a concurrent change interrupted the dump, which may therefore lack objects.
    pub is_interrupted: bool,
}

impl Response {
    pub const fn new(sequence: u32) -> Self {
        Self {
            sequence,
            is_complete: false,
            is_interrupted: false,
        }
    }

    /// Calls `visit` with each message of the response that carries data. Skips the responses to
    /// earlier, cancelled requests. Fails if the kernel reports an error.
    pub fn read<E: From<NetlinkError>>(
        &mut self,
        datagram: &[u8],
        mut visit: impl FnMut(&Message<'_>) -> Result<Next, E>,
    ) -> Result<(), E> {
        for message in messages(datagram) {
            let message = message.map_err(|_| NetlinkError::truncated())?;
            if message.sequence != self.sequence {
                continue;
            }
            self.is_interrupted |= message.flags & NLM_F_DUMP_INTR != 0;
            if matches!(message.kind, NLMSG_DONE | NLMSG_ERROR) {
                self.is_complete = true;
                return Ok(status(&message)?);
            }
            if visit(&message)? == Next::End {
                self.is_complete = true;
                break;
            }
        }
        Ok(())
    }

    /// Reads the whole response to a query from a blocking socket, and calls `visit` with the body of
    /// each object. The kernel produces the response within the system calls, so this never waits.
    ///
    /// Fails with `FileTooLarge` if the response has more than `max_datagrams` datagrams.
    pub fn receive(
        &mut self,
        socket: &Socket,
        buffer: &mut [u8],
        max_datagrams: usize,
        mut visit: impl FnMut(&[u8]) -> io::Result<()>,
    ) -> Result<(), NetlinkError> {
        for _ in 0..max_datagrams {
            let length = socket.recv(buffer, libc::MSG_DONTWAIT)?;
            self.read(&buffer[..length], |message| {
                visit(message.body)?;
                Ok::<_, NetlinkError>(match message.flags & libc::NLM_F_MULTI as u16 {
                    0 => Next::End,
                    _ => Next::Message,
                })
            })?;
            if self.is_complete {
                return Ok(());
            }
        }
        Err(io::Error::from(io::ErrorKind::FileTooLarge).into())
    }
}

/// Converts the status in an `NLMSG_ERROR` or `NLMSG_DONE` message into a `Result`.
pub fn status(message: &Message<'_>) -> Result<(), NetlinkError> {
    let code = match u32_at(message.body, 0) {
        Some(code) => code.cast_signed(),
        // The status of `NLMSG_DONE` is optional.
        None if message.kind == NLMSG_DONE => 0,
        None => return Err(NetlinkError::truncated()),
    };
    if code >= 0 {
        return Ok(());
    }
    // `NLMSG_ERROR` quotes the request before the attributes. Unless the quote is capped to the
    // header, it may contain a key, which must not be mistaken for a message.
    let extended = match message.kind {
        NLMSG_DONE => message.body.get(4..),
        _ if message.flags & NLM_F_CAPPED != 0 => message.body.get(4 + HEADER_LEN..),
        _ => None,
    };
    let extended = extended.filter(|_| message.flags & NLM_F_ACK_TLVS != 0);
    Err(NetlinkError {
        source: io::Error::from_raw_os_error(code.saturating_neg()),
        message: attribute(extended, NLMSGERR_ATTR_MSG).map(|it| {
            String::from_utf8_lossy(it)
                .trim_end_matches('\0')
                .to_owned()
        }),
    })
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;
    use crate::netlink::wire::{Request, append_attribute};

    const DATA: u16 = 20;

    fn message(kind: u16, flags: u16, sequence: u32, body: &[u8]) -> Vec<u8> {
        Request::with_body(kind, flags, body)
            .bytes_with_sequence(sequence)
            .to_vec()
    }

    /// Reads a datagram as the response to request 7, and returns the bodies of its messages.
    fn read(datagram: &[u8]) -> (Response, Result<Vec<Vec<u8>>, NetlinkError>) {
        let (mut response, mut bodies) = (Response::new(7), Vec::new());
        let result = response.read(datagram, |it| {
            bodies.push(it.body.to_vec());
            Ok(Next::Message)
        });
        (response, result.map(|()| bodies))
    }

    #[test]
    fn failed_request_or_dump_returns_the_errno_and_the_kernels_message() {
        let request = message(DATA, 0, 7, b"body");
        for (kind, flags, quoted) in [
            (NLMSG_ERROR, NLM_F_CAPPED, &request[..HEADER_LEN]),
            (NLMSG_DONE, 0, &[][..]),
        ] {
            let mut body = [&(-libc::EINVAL).to_ne_bytes()[..], quoted].concat();
            append_attribute(&mut body, NLMSGERR_ATTR_MSG, &[b"no such kind\0"]);
            let (response, result) = read(&message(kind, flags | NLM_F_ACK_TLVS, 7, &body));
            let error = result.unwrap_err();
            assert!(response.is_complete);
            assert_eq!(error.raw_os_error(), Some(libc::EINVAL));
            assert!(error.to_string().ends_with("(no such kind)"), "{error}");
        }
    }

    #[test]
    fn interrupted_dump_keeps_its_objects_and_skips_other_responses() {
        let datagram = [
            message(NLMSG_DONE, 0, 6, &[0; 4]),
            message(DATA, 0, 7, b"mine"),
            message(NLMSG_DONE, NLM_F_DUMP_INTR, 7, &[]),
        ];
        assert!(!read(&datagram[..2].concat()).0.is_complete);
        let (response, bodies) = read(&datagram.concat());
        assert!(response.is_complete && response.is_interrupted);
        assert_eq!(bodies.unwrap(), [b"mine"]);
    }

    proptest! {
        #[test]
        fn final_message_with_any_content_completes_the_response(
            kind in NLMSG_ERROR..=NLMSG_DONE,
            flags: u16,
            body in vec(any::<u8>(), 0..64),
        ) {
            prop_assert!(read(&message(kind, flags, 7, &body)).0.is_complete);
        }
    }
}
