//! The datagrams of gossip, in and out.

use std::{
    net::SocketAddr,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tokio::{
    task::yield_now,
    time::{Instant, sleep_until, timeout},
};

use super::{LOG, Node};

/// How many datagrams may wait for room in the socket.
const UNSENT: usize = 1024;
/// How many datagrams are read before the task does anything else.
const BURST: usize = 64;
/// The shortest time between two looks at what is due.
const TURN: Duration = Duration::from_millis(1);
/// The size of the receive buffer in bytes, which is more than any datagram of gossip has.
const DATAGRAM: usize = 2048;

impl Node {
    /// Receives datagrams and serves the timers, until the node stops.
    pub(super) async fn gossip(self: Arc<Self>) {
        tokio::select! {
            biased;
            () = self.stopped() => {}
            () = self.exchange_datagrams() => {}
        }
        // These datagrams announce that this node stops.
        let _late = timeout(Duration::from_secs(1), self.send_queued()).await;
    }

    async fn exchange_datagrams(&self) {
        let mut bytes = [0; DATAGRAM];
        let mut next_turn = Instant::now();
        while !self.is_stopped() {
            self.end_unsynced();
            let deadline = self.clock.at(self.look(|member| member.deadline()));
            // Other tasks run in between even if the deadline has passed.
            let deadline = deadline.max(next_turn);
            // The timers are checked here because a flood of datagrams interrupts every sleep.
            if deadline <= Instant::now() {
                self.with(|member, now, rng| member.advance(now, rng));
                next_turn = Instant::now() + TURN;
                continue;
            }
            tokio::select! {
                biased;
                () = sleep_until(deadline) => {}
                () = self.changed.notified() => {}
                () = self.send_queued() => {}
                received = self.socket.recv_from(&mut bytes) => {
                    // An error belongs to an earlier datagram that reached nobody.
                    if let Ok(first) = received
                        && self.receive_burst(first, &mut bytes) == BURST
                    {
                        yield_now().await;
                    }
                }
            }
        }
    }

    /// Handles the datagram in `bytes`, whose length and source are `first`, and then those that wait in the socket.
    /// Returns how many datagrams it handled, at most [`BURST`].
    fn receive_burst(&self, first: (usize, SocketAddr), bytes: &mut [u8]) -> usize {
        self.with(|member, now, rng| {
            let (mut len, mut from) = first;
            for handled in 1..=BURST {
                let source = SocketAddr::new(from.ip().to_canonical(), from.port());
                member.datagram(source, &bytes[..len], now, rng);
                if handled < BURST {
                    match self.socket.try_recv_from(bytes) {
                        Ok(next) => (len, from) = next,
                        Err(_) => return handled,
                    }
                }
            }
            BURST
        })
    }

    /// Sends a datagram at once, or queues it until the socket has room.
    pub(super) fn send(&self, to: SocketAddr, bytes: Vec<u8>) {
        let to = self.destination(to);
        let mut state = self.state();
        if state.outbox.is_empty() {
            match self.socket.try_send_to(&bytes, to) {
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {}
                Err(error) => {
                    tracing::debug!(target: LOG, %to, %error, "failed to send a gossip datagram");
                    self.unsent.fetch_add(1, Ordering::Relaxed);
                    return;
                }
                Ok(_) => return,
            }
        }
        if state.outbox.len() == UNSENT {
            state.outbox.pop_front();
            self.unsent.fetch_add(1, Ordering::Relaxed);
        }
        state.outbox.push_back((to, bytes));
        self.send_wanted.notify_one();
    }

    /// The address as the socket needs it: one for both families takes IPv4 addresses mapped to
    /// IPv6.
    fn destination(&self, to: SocketAddr) -> SocketAddr {
        match (to, self.socket.local_addr()) {
            (SocketAddr::V4(v4), Ok(SocketAddr::V6(_))) => {
                SocketAddr::new(v4.ip().to_ipv6_mapped().into(), v4.port())
            }
            _ => to,
        }
    }

    /// Sends the queued datagrams for as long as the node runs. Returns once they are sent if it has stopped, or if the
    /// socket fails.
    async fn send_queued(&self) {
        loop {
            let Some((to, bytes)) = self.state().outbox.front().cloned() else {
                if self.is_stopped() {
                    return;
                }
                self.send_wanted.notified().await;
                continue;
            };
            if self.socket.writable().await.is_err() {
                return;
            }
            let sent = self.socket.try_send_to(&bytes, to);
            if !matches!(&sent, Err(error) if error.kind() == std::io::ErrorKind::WouldBlock) {
                self.state().outbox.pop_front();
            }
        }
    }
}
