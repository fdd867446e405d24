//! Synchronous netlink queries, for threads that have entered a container's network namespace.

use std::io;

use netlink_sys::{Socket, SocketAddr};

use super::{
    response::{DATAGRAM_BYTES, Response},
    wire::Request,
};

pub const DUMP: u16 = libc::NLM_F_DUMP as u16;

/// Maximum number of datagrams in a response. A container controls the size of its tables, and must
/// not be able to stall the agent.
pub const MAX_DATAGRAMS: usize = 32;

/// A netlink socket in the network namespace of the thread that opened it.
#[derive(Debug)]
pub struct QuerySocket {
    pub socket: Socket,
    protocol: i32,
    buffer: Vec<u8>,
    /// Whether the socket may still hold a part of the previous response.
    is_unfinished: bool,
}

impl QuerySocket {
    pub fn open(protocol: i32) -> io::Result<Self> {
        Ok(Self {
            socket: Socket::new(protocol)?,
            protocol,
            buffer: vec![0; DATAGRAM_BYTES],
            is_unfinished: false,
        })
    }

    /// Sends a request, and calls `visit` with the body of each message of the response. The kernel
    /// produces the response within the system calls, so this never waits.
    ///
    /// An oversized response fails with `FileTooLarge`. The next query then replaces the socket, so
    /// the thread must still be in the same namespace.
    pub fn query(&mut self, mut request: Request, mut visit: impl FnMut(&[u8])) -> io::Result<()> {
        if std::mem::replace(&mut self.is_unfinished, true) {
            // Only closing the socket cancels a dump.
            self.socket = Socket::new(self.protocol)?;
        }
        let kernel = SocketAddr::new(0, 0);
        self.socket
            .send_to(request.bytes_with_sequence(0), &kernel, 0)?;
        let mut response = Response::new(0);
        let result = response.receive(&self.socket, &mut self.buffer, MAX_DATAGRAMS, |body| {
            visit(body);
            Ok(())
        });
        self.is_unfinished = !response.is_complete;
        Ok(result?)
    }
}
