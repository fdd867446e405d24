//! Measures the rate of UDP datagrams with `sendmmsg` and `recvmmsg`.
//!
//! One thread alternates between sending a batch and receiving it. A batch fits every queue on the
//! path, of which the smallest is a veth's ring of 256 packets. A lost datagram is therefore an
//! error.

use std::{io, net::UdpSocket, os::fd::AsRawFd as _, ptr, time::Instant};

use anyhow::{Context as _, Result, ensure};
use rustix::net::sockopt;

use super::{BatchedLoad, LoadPath, Measurement, STALL_TIMEOUT, packets::socket_pair};
use overlay_tests::lab::set_option;

/// The largest UDP payload that fits an encrypted network with ESP in UDP over IPv6 (MTU 1388).
pub(super) const LARGE_PAYLOAD: usize = 1360;
const BATCHES_PER_ROUND: usize = 30;
const DATAGRAMS_PER_BATCH: usize = 128;
const GSO_SEGMENT_BYTES: u16 = 1200;
const GSO_SEGMENTS_PER_SEND: usize = 50;
const GSO_SENDS_PER_BATCH: usize = 4;
/// Upper limit of a message that GRO has merged.
const MAX_GRO_BYTES: usize = 1 << 16;
const SOCKET_BUFFER_BYTES: usize = 4 << 20;

/// One flow of UDP datagrams from the client to the server.
pub(super) struct UdpLoad {
    sender: UdpSocket,
    receiver: UdpSocket,
    outgoing: Messages,
    /// One message for each datagram of a batch.
    incoming: Messages,
    receive_flags: libc::c_int,
}

impl UdpLoad {
    /// Prepares datagrams with a payload of `size` bytes.
    pub(super) fn open(path: &LoadPath<'_>, size: usize) -> Result<Self> {
        let (sender, receiver) = socket_pair(path)?;
        sockopt::set_socket_send_buffer_size_force(&sender, SOCKET_BUFFER_BYTES)?;
        sockopt::set_socket_recv_buffer_size_force(&receiver, SOCKET_BUFFER_BYTES)?;
        sender.set_write_timeout(Some(STALL_TIMEOUT))?;
        receiver.set_read_timeout(Some(STALL_TIMEOUT))?;
        Ok(Self {
            sender,
            receiver,
            outgoing: Messages::new(DATAGRAMS_PER_BATCH, size),
            incoming: Messages::new(DATAGRAMS_PER_BATCH, size),
            receive_flags: 0,
        })
    }

    /// Prepares large messages that the kernel splits into datagrams, and may merge again.
    pub(super) fn open_gso(path: &LoadPath<'_>) -> Result<Self> {
        let size = usize::from(GSO_SEGMENT_BYTES);
        let load = Self {
            outgoing: Messages::new(GSO_SENDS_PER_BATCH, GSO_SEGMENTS_PER_SEND * size),
            incoming: Messages::new(GSO_SENDS_PER_BATCH * GSO_SEGMENTS_PER_SEND, MAX_GRO_BYTES),
            // The number of messages after GRO is unknown, so a call cannot wait for all of them.
            receive_flags: libc::MSG_WAITFORONE,
            ..Self::open(path, size)?
        };
        let segment = libc::c_int::from(GSO_SEGMENT_BYTES);
        set_option(&load.sender, libc::SOL_UDP, libc::UDP_SEGMENT, segment)
            .context("failed to enable UDP_SEGMENT")?;
        set_option(&load.receiver, libc::SOL_UDP, libc::UDP_GRO, 1)
            .context("failed to enable UDP_GRO")?;
        Ok(load)
    }
}

impl BatchedLoad for UdpLoad {
    fn run_round(&mut self) -> Result<Measurement> {
        let batch = self.outgoing.headers.len();
        let batch_bytes = batch * self.outgoing.buffer.len();
        let mut messages = 0;
        let started = Instant::now();
        for _ in 0..BATCHES_PER_ROUND {
            let sent = self
                .outgoing
                .send(&self.sender)
                .context("failed to send datagrams")?;
            ensure!(
                sent == batch,
                "the kernel accepted only {sent} of {batch} messages"
            );
            let mut bytes = 0;
            while bytes < batch_bytes {
                let received = self.incoming.receive(&self.receiver, self.receive_flags);
                let count = received.with_context(|| {
                    format!("datagrams were lost: {bytes} of {batch_bytes} bytes arrived")
                })?;
                for header in &self.incoming.headers[..count] {
                    bytes += header.msg_len as usize;
                }
                messages += count;
            }
            ensure!(
                bytes == batch_bytes,
                "{bytes} bytes arrived, but only {batch_bytes} were sent"
            );
        }
        let seconds = started.elapsed().as_secs_f64();
        let datagrams = (BATCHES_PER_ROUND * self.incoming.headers.len()) as f64;
        let uses_gro = self.receive_flags == libc::MSG_WAITFORONE;
        let merged = uses_gro.then_some(("gro_segments", datagrams / messages as f64));
        Ok(Measurement {
            value: datagrams / seconds,
            details: merged.into_iter().collect(),
        })
    }
}

/// The headers for `sendmmsg` or `recvmmsg`. All messages share one buffer.
pub(super) struct Messages {
    headers: Vec<libc::mmsghdr>,
    /// The one `iovec` to which every header points. It points to `buffer`.
    _iovec: Vec<libc::iovec>,
    buffer: Vec<u8>,
}

impl Messages {
    pub(super) fn new(count: usize, size: usize) -> Self {
        let mut buffer = vec![1_u8; size];
        let mut iovec = vec![libc::iovec {
            iov_base: buffer.as_mut_ptr().cast(),
            iov_len: size,
        }];
        // SAFETY: `mmsghdr` consists of integers and raw pointers, for which zero is valid.
        let mut header: libc::mmsghdr = unsafe { std::mem::zeroed() };
        header.msg_hdr.msg_iov = iovec.as_mut_ptr();
        header.msg_hdr.msg_iovlen = 1;
        Self {
            headers: vec![header; count],
            _iovec: iovec,
            buffer,
        }
    }

    /// Returns the number of messages sent.
    pub(super) fn send(&mut self, socket: &UdpSocket) -> io::Result<usize> {
        let count = self.headers.len() as libc::c_uint;
        // SAFETY: there are `count` headers. They point to heap memory that `self` owns and never
        // reallocates.
        let sent =
            unsafe { libc::sendmmsg(socket.as_raw_fd(), self.headers.as_mut_ptr(), count, 0) };
        usize::try_from(sent).map_err(|_| io::Error::last_os_error())
    }

    /// Returns the number of messages received. Their headers contain their lengths.
    fn receive(&mut self, socket: &UdpSocket, flags: libc::c_int) -> io::Result<usize> {
        let (fd, count) = (socket.as_raw_fd(), self.headers.len() as libc::c_uint);
        let headers = self.headers.as_mut_ptr();
        // SAFETY: there are `count` headers. They point to heap memory that `self` owns and never
        // reallocates, and nothing else borrows it. The timeout may be null.
        let received = unsafe { libc::recvmmsg(fd, headers, count, flags, ptr::null_mut()) };
        usize::try_from(received).map_err(|_| io::Error::last_os_error())
    }
}
