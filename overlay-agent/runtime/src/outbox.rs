//! The queue of outgoing gossip datagrams.

use std::{
    collections::VecDeque,
    net::SocketAddr,
    sync::{
        Weak,
        atomic::{AtomicU64, Ordering},
    },
};

use overlay_kernel::{socket_drops, udp_source};
use overlay_paths::traversal::OutgoingProbe;
use parking_lot::Mutex;
use tokio::{net::UdpSocket, sync::Notify};

use super::stop_signal::StopSignal;

/// Maximum number of datagrams queued while the socket's send buffer is full. A further datagram
/// evicts the oldest one.
const OUTBOX_CAPACITY: usize = 1024;

/// Sends datagrams without blocking, and queues them while the socket's send buffer is full.
pub(super) struct Outbox {
    /// The gossip task owns the socket. A request that outlives the node must not keep its port.
    socket: Weak<UdpSocket>,
    stop: StopSignal,
    queue: Mutex<VecDeque<(SocketAddr, Vec<u8>)>>,
    outbox_ready: Notify,
    /// The number of datagrams that were dropped because of a send error or a full queue.
    unsent: AtomicU64,
}

impl Outbox {
    pub fn new(socket: Weak<UdpSocket>, stop: StopSignal) -> Self {
        Self {
            socket,
            stop,
            queue: Mutex::default(),
            outbox_ready: Notify::default(),
            unsent: AtomicU64::default(),
        }
    }

    /// Sends a datagram immediately, or queues it if the socket's send buffer is full.
    pub(super) fn send_datagram(&self, to: SocketAddr, bytes: Vec<u8>) {
        let Some(socket) = self.socket.upgrade() else {
            return;
        };
        let to = destination(&socket, to);
        let mut queue = self.queue.lock();
        if queue.is_empty() {
            match socket.try_send_to(&bytes, to) {
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {}
                Err(error) => {
                    tracing::debug!(%to, %error, "failed to send a gossip datagram");
                    self.unsent.fetch_add(1, Ordering::Relaxed);
                    return;
                }
                Ok(_) => return,
            }
        }
        if queue.len() == OUTBOX_CAPACITY {
            queue.pop_front();
            self.unsent.fetch_add(1, Ordering::Relaxed);
        }
        queue.push_back((to, bytes));
        self.outbox_ready.notify_one();
    }

    /// Sends a route probe, which must have the same source address as the node's ESP packets. A
    /// failure is not counted, because many candidate addresses are expected to be unreachable.
    pub(super) fn send_probe(&self, probe: &OutgoingProbe) {
        let Some(socket) = self.socket.upgrade() else {
            return;
        };
        let to = destination(&socket, probe.to);
        let sent = match socket.local_addr() {
            Ok(bound) if bound.ip().is_unspecified() => {
                udp_source::send_from(&*socket, probe.from, to, &probe.bytes)
            }
            // The host's address has changed. Peers would mistake the new one for a NAT address.
            Ok(bound) if bound.ip() != probe.from => return,
            _ => {
                let flags = rustix::net::SendFlags::DONTWAIT;
                let sent = rustix::net::sendto(&*socket, &probe.bytes, flags, &to);
                sent.map(drop).map_err(Into::into)
            }
        };
        if let Err(error) = sent {
            tracing::debug!(%to, %error, "failed to send a route probe");
        }
    }

    /// Sends queued datagrams as the socket becomes writable. Returns when the socket fails, or
    /// when the node has stopped and the queue is empty.
    pub(super) async fn send_queued(&self, socket: &UdpSocket) {
        loop {
            let Some((to, bytes)) = self.queue.lock().front().cloned() else {
                if self.stop.is_stopped() {
                    return;
                }
                self.outbox_ready.notified().await;
                continue;
            };
            if socket.writable().await.is_err() {
                return;
            }
            let sent = socket.try_send_to(&bytes, to);
            if !matches!(&sent, Err(error) if error.kind() == std::io::ErrorKind::WouldBlock) {
                self.queue.lock().pop_front();
            }
        }
    }

    /// Returns the number of datagrams that were dropped because of a send error or a full queue.
    pub fn unsent(&self) -> u64 {
        self.unsent.load(Ordering::Relaxed)
    }

    /// Returns the number of incoming datagrams that the kernel dropped because the socket's buffer was full.
    pub fn overflowed(&self) -> u64 {
        // Every supported kernel provides this counter.
        let drops = self
            .socket
            .upgrade()
            .and_then(|it| socket_drops::read(&*it).ok());
        drops.map_or(0, u64::from)
    }
}

/// Converts an IPv4 destination to an IPv4-mapped IPv6 address if the socket is an IPv6 socket.
fn destination(socket: &UdpSocket, to: SocketAddr) -> SocketAddr {
    match (to, socket.local_addr()) {
        (SocketAddr::V4(v4), Ok(SocketAddr::V6(_))) => {
            SocketAddr::new(v4.ip().to_ipv6_mapped().into(), v4.port())
        }
        _ => to,
    }
}
