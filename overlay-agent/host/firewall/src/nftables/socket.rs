//! A blocking netlink socket for nftables.

use std::{collections::BTreeSet, io, thread, time::Duration};

use libc::NETLINK_NETFILTER;
use netlink_sys::{Socket, SocketAddr};
use overlay_nftables::{
    Batch, Component, Decode, Element, Generation, Malformed, Query, Set, TableId,
};
use overlay_syscalls::netlink::{
    response::{DATAGRAM_BYTES, NLMSG_ERROR, NetlinkError, Response, status},
    wire::messages,
};
use rustix::net::sockopt;

use super::NftablesError;

/// Maximum number of datagrams in a response, which is enough for millions of chains.
const MAX_DATAGRAMS: usize = 32 * 1024;
/// The size in bytes up to which a datagram fits the default send buffer.
const SMALL_DATAGRAM_BYTES: usize = 64 * 1024;
/// Maximum number of attempts at a dump that concurrent changes interrupt.
const MAX_ATTEMPTS: u32 = 20;
/// The pause before each further attempt grows by this duration.
const RETRY_STEP: Duration = Duration::from_millis(1);

/// A socket in the network namespace of the thread that opened it.
///
/// The kernel queues each response during a system call on this socket, so no call waits for a
/// message.
#[derive(Debug)]
pub struct NftablesSocket {
    socket: Socket,
    max_datagrams: usize,
}

impl NftablesSocket {
    pub fn open() -> io::Result<Self> {
        let socket = Socket::new(NETLINK_NETFILTER)?;
        socket.bind_auto()?;
        socket.connect(&SocketAddr::new(0, 0))?;
        socket.set_ext_ack(true)?;
        socket.set_cap_ack(true)?;
        // Every message of a batch can fail. Only the first error matters, and it always fits.
        socket.set_no_enobufs(true)?;
        Ok(Self {
            socket,
            max_datagrams: MAX_DATAGRAMS,
        })
    }

    /// Makes a query fail with `FileTooLarge` if its response has more datagrams than this.
    pub fn with_max_datagrams(self, max_datagrams: usize) -> Self {
        Self {
            max_datagrams,
            ..self
        }
    }

    /// Applies the batch in one transaction.
    pub fn commit(&self, batch: &Batch) -> Result<(), NftablesError> {
        if batch.is_empty() {
            return Ok(());
        }
        self.send(&batch.encode())?;
        let mut buffer = vec![0; DATAGRAM_BYTES];
        let length = self.receive(&mut buffer)?;
        // The kernel reports all errors before it acknowledges the last message.
        let first = messages(&buffer[..length]).next().and_then(Result::ok);
        let first = first
            .filter(|it| it.kind == NLMSG_ERROR)
            .ok_or_else(malformed)?;
        let sequence = first.sequence;
        status(&first)
            .map_err(|error| rejected(batch.action(sequence), batch.components(sequence), error))?;
        match sequence == batch.last_sequence() {
            true => Ok(()),
            false => Err(malformed().into()),
        }
    }

    /// Sends a request. The next request discards the response.
    fn send(&self, datagram: &[u8]) -> io::Result<()> {
        self.discard_responses();
        if datagram.len() > SMALL_DATAGRAM_BYTES {
            // A transaction must be a single datagram. Exceeding `net.core.wmem_max` is not allowed
            // in a user namespace.
            sockopt::set_socket_send_buffer_size_force(&self.socket, datagram.len())
                .or_else(|_| sockopt::set_socket_send_buffer_size(&self.socket, datagram.len()))?;
        }
        self.socket.send(datagram, 0).map(drop)
    }

    pub fn generation(&self) -> Result<Generation, NftablesError> {
        let generation = self.get(&Query::generation())?;
        Ok(generation.ok_or_else(malformed)?)
    }

    /// Returns the requested object, or `None` if it does not exist.
    pub fn get<T: Decode>(&self, query: &Query<T>) -> Result<Option<T>, NftablesError> {
        Ok(self.list(query)?.pop())
    }

    /// Returns the requested objects. A table, chain or set that does not exist has none.
    pub fn list<T: Decode>(&self, query: &Query<T>) -> Result<Vec<T>, NftablesError> {
        self.list_matching(query, |_| true)
    }

    /// Like [`Self::list`], but keeps only some objects in memory.
    pub fn list_matching<T: Decode>(
        &self,
        query: &Query<T>,
        keep: impl Fn(&T) -> bool,
    ) -> Result<Vec<T>, NftablesError> {
        retry(|| self.list_once(query, &keep, false))
    }

    /// Like [`Self::list`], for the rules, sets or elements of one table. The kernel resumes such a
    /// dump at a position within that table, so changes to other tables cannot disturb it. The
    /// caller must tolerate an inconsistent result if the table itself changes.
    pub fn list_despite_changes<T: Decode>(
        &self,
        query: &Query<T>,
    ) -> Result<Vec<T>, NftablesError> {
        self.list_once(query, |_| true, true)
    }

    /// Returns a set with its elements, or `None` if it does not exist.
    pub fn set(&self, table: &TableId, name: &str) -> Result<Option<Set>, NftablesError> {
        let Some(set) = self.get(&Query::set(table, name))? else {
            return Ok(None);
        };
        let elements = self.elements(table, name)?;
        Ok(Some(Set { elements, ..set }))
    }

    pub fn elements(&self, table: &TableId, set: &str) -> Result<BTreeSet<Element>, NftablesError> {
        retry(|| {
            let messages = self.list_despite_changes(&Query::elements(table, set))?;
            let count: usize = messages.iter().map(|it| it.0.len()).sum();
            let elements: BTreeSet<_> = messages.into_iter().flat_map(|it| it.0).collect();
            // The kernel resizes a hash table in the background. A dump during that time repeats
            // some elements, and may skip as many others.
            match elements.len() == count {
                true => Ok(elements),
                false => Err(NftablesError::Interrupted),
            }
        })
    }

    fn list_once<T: Decode>(
        &self,
        query: &Query<T>,
        keep: impl Fn(&T) -> bool,
        ignores_changes: bool,
    ) -> Result<Vec<T>, NftablesError> {
        let mut objects = Vec::new();
        let collect = |object| objects.extend(Some(object).filter(&keep));
        match self.visit(query, collect)? || ignores_changes {
            true => Ok(objects),
            false => Err(NftablesError::Interrupted),
        }
    }

    /// Calls `visit` with each requested object. Returns `false` if the ruleset changed meanwhile,
    /// so that objects may have been skipped or repeated.
    pub fn visit<T: Decode>(
        &self,
        query: &Query<T>,
        mut visit: impl FnMut(T),
    ) -> Result<bool, NftablesError> {
        self.send(query.as_bytes())?;
        let mut buffer = vec![0; DATAGRAM_BYTES];
        let (mut response, mut has_objects) = (Response::new(0), false);
        let result = response.receive(&self.socket, &mut buffer, self.max_datagrams, |body| {
            has_objects = true;
            visit(T::decode_body(body).ok_or_else(malformed)?);
            Ok(())
        });
        match result {
            Ok(()) => Ok(!response.is_interrupted),
            // After the first objects, this means that their table has just been deleted.
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => {
                Ok(!response.is_interrupted && !has_objects)
            }
            Err(error) if response.is_complete => {
                Err(rejected("list the ruleset", Vec::new(), error))
            }
            Err(error) => Err(error.source.into()),
        }
    }

    fn receive(&self, buffer: &mut [u8]) -> io::Result<usize> {
        self.socket.recv(buffer, libc::MSG_DONTWAIT)
    }

    /// Discards the rest of the previous response. The kernel starts no dump before the previous one
    /// has ended.
    fn discard_responses(&self) {
        let mut buffer = [0; 64];
        for _ in 0..MAX_DATAGRAMS {
            if self.receive(&mut buffer).is_err() {
                break;
            }
        }
    }
}

/// Repeats `read` while concurrent changes interrupt it.
fn retry<T>(mut read: impl FnMut() -> Result<T, NftablesError>) -> Result<T, NftablesError> {
    for attempt in 1..MAX_ATTEMPTS {
        match read() {
            Err(NftablesError::Interrupted) => thread::sleep(RETRY_STEP * attempt),
            result => return result,
        }
    }
    read()
}

fn rejected(action: &str, components: Vec<Component>, error: NetlinkError) -> NftablesError {
    let Some(errno) = error.raw_os_error() else {
        return error.source.into();
    };
    let action = match error.message {
        Some(reason) => format!("{action} ({reason})"),
        None => action.to_owned(),
    };
    NftablesError::Rejected {
        action,
        components,
        errno,
    }
}

fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, Malformed)
}
