//! The queue of outgoing gossip datagrams.

use std::{
    collections::{BTreeMap, VecDeque},
    net::{IpAddr, SocketAddr},
    sync::{
        Weak,
        atomic::{AtomicU64, Ordering},
    },
};

use overlay_paths::traversal::{
    OutgoingProbe, RelayedRoute, StoredRoutes, is_stand_in, relayed_address,
};
use overlay_syscalls::{socket_drops, udp_source};
use parking_lot::Mutex;
use tokio::{net::UdpSocket, sync::Notify};

use super::sockets::GossipSockets;
use crate::stop_signal::StopSignal;

/// Maximum number of datagrams queued while the socket's send buffer is full. A further datagram
/// evicts the oldest one.
const OUTBOX_CAPACITY: usize = 1024;

/// Sends datagrams without blocking, and queues them while the socket's send buffer is full.
pub(crate) struct Outbox {
    /// The gossip task owns the sockets. A request that outlives the node must not keep its port.
    sockets: Weak<GossipSockets>,
    stop: StopSignal,
    queue: Mutex<VecDeque<(SocketAddr, Vec<u8>)>>,
    /// The relayed routes, by the addresses under which QUIC knows their peers.
    relayed: Mutex<BTreeMap<SocketAddr, RelayedRoute>>,
    outbox_ready: Notify,
    /// The number of datagrams that were dropped because of a send error or a full queue.
    unsent: AtomicU64,
}

impl Outbox {
    pub fn new(sockets: Weak<GossipSockets>, stop: StopSignal) -> Self {
        Self {
            sockets,
            stop,
            queue: Mutex::default(),
            relayed: Mutex::default(),
            outbox_ready: Notify::default(),
            unsent: AtomicU64::default(),
        }
    }

    pub(crate) fn set_relayed_routes(&self, routes: &StoredRoutes) {
        let relayed = routes.relayed.iter();
        *self.relayed.lock() = relayed
            .map(|(node, route)| (relayed_address(*node), *route))
            .collect();
    }

    /// Sends a datagram of QUIC, whose destination may stand for a relayed peer.
    pub(crate) fn send_quic(&self, to: SocketAddr, bytes: &[u8]) {
        let relayed = self.relayed.lock().get(&to).copied();
        match relayed {
            Some(route) => self.send_datagram(route.address, route.wrap(bytes)),
            None if is_stand_in(to.ip()) => {}
            None => self.send_datagram(to, bytes.to_vec()),
        }
    }

    /// Sends a datagram immediately, or queues it if the socket's send buffer is full.
    pub(crate) fn send_datagram(&self, to: SocketAddr, bytes: Vec<u8>) {
        let Some(sockets) = self.sockets.upgrade() else {
            return;
        };
        let (bound, socket) = sockets.select(sockets.uplink_for(to), to);
        let mut queue = self.queue.lock();
        if queue.is_empty() && self.try_send(socket, destination(bound, to), &bytes) {
            return;
        }
        if queue.len() == OUTBOX_CAPACITY {
            queue.pop_front();
            self.unsent.fetch_add(1, Ordering::Relaxed);
        }
        queue.push_back((to, bytes));
        self.outbox_ready.notify_one();
    }

    /// Returns the address from which the host must send `probe`.
    pub(crate) fn source_of(&self, probe: &OutgoingProbe) -> IpAddr {
        let uplink = self
            .sockets
            .upgrade()
            .and_then(|it| it.uplink_for(probe.to));
        uplink.unwrap_or(probe.from)
    }

    /// Sends a route probe, which must have the same source address as the node's ESP packets. A
    /// failure is not counted, because many candidate addresses are expected to be unreachable.
    pub(crate) fn send_probe(&self, probe: &OutgoingProbe) {
        let Some(sockets) = self.sockets.upgrade() else {
            return;
        };
        let from = self.source_of(probe);
        let (bound, socket) = sockets.select(Some(from), probe.to);
        let to = destination(bound, probe.to);
        if !bound.is_unspecified() && bound != from {
            // The host's address has changed. Peers would mistake the new one for a NAT address.
            return;
        }
        if let Err(error) = udp_source::send_from(socket, from, to, probe.hop_limit, &probe.bytes) {
            tracing::debug!(%to, %error, "failed to send a route probe");
        }
    }

    /// Sends queued datagrams as the socket becomes writable. Returns when the socket fails, or
    /// when the node has stopped and the queue is empty.
    pub(crate) async fn send_queued(&self, sockets: &GossipSockets) {
        loop {
            let Some((to, bytes)) = self.queue.lock().front().cloned() else {
                if self.stop.is_stopped() {
                    return;
                }
                self.outbox_ready.notified().await;
                continue;
            };
            let (bound, socket) = sockets.select(sockets.uplink_for(to), to);
            if socket.writable().await.is_err() {
                return;
            }
            if self.try_send(socket, destination(bound, to), &bytes) {
                self.queue.lock().pop_front();
            }
        }
    }

    /// Sends a datagram, or counts it as unsent. Returns `false` if it must wait for buffer space.
    fn try_send(&self, socket: &UdpSocket, to: SocketAddr, bytes: &[u8]) -> bool {
        match socket.try_send_to(bytes, to) {
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => return false,
            Err(error) => {
                tracing::debug!(%to, %error, "failed to send a gossip datagram");
                self.unsent.fetch_add(1, Ordering::Relaxed);
            }
            Ok(_) => {}
        }
        true
    }

    /// Returns the number of datagrams that were dropped because of a send error or a full queue.
    pub fn unsent(&self) -> u64 {
        self.unsent.load(Ordering::Relaxed)
    }

    /// Returns the number of incoming datagrams that the kernel dropped because the socket's buffer was full.
    pub fn overflowed(&self) -> u64 {
        let Some(sockets) = self.sockets.upgrade() else {
            return 0;
        };
        // Every supported kernel provides this counter.
        let drops = sockets.iter().filter_map(|it| socket_drops::read(it).ok());
        drops.map(u64::from).sum()
    }
}

/// Converts an IPv4 destination to an IPv4-mapped IPv6 address if the socket is bound to IPv6.
fn destination(bound: IpAddr, to: SocketAddr) -> SocketAddr {
    match (to, bound) {
        (SocketAddr::V4(v4), IpAddr::V6(_)) => {
            SocketAddr::new(v4.ip().to_ipv6_mapped().into(), v4.port())
        }
        _ => to,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn queued_datagram_whose_send_fails_is_counted() {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let own = socket.local_addr().unwrap();
        let sockets = GossipSockets::new(socket, Vec::new(), None);
        let outbox = Outbox::new(Weak::new(), StopSignal::new());
        // The first datagram is too long for UDP.
        let datagrams = [(own, vec![0; 70_000]), (own, vec![0])];
        outbox.queue.lock().extend(datagrams);
        outbox.stop.trigger();
        outbox.send_queued(&sockets).await;
        assert_eq!(outbox.unsent(), 1);
    }
}
