//! The task that sends and receives gossip datagrams and runs the state machine's timers.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use overlay_node::RouteInput;
use overlay_paths::traversal::{message::is_route_probe, relayed_address};
use overlay_transport::control::quic::is_quic;
use tokio::{
    net::UdpSocket,
    task::yield_now,
    time::{Instant, sleep_until, timeout},
};

use super::{outbox::Outbox, quic_socket::QuicInbox, sockets::GossipSockets};
use crate::{machine::SharedMachine, stop_signal::StopSignal};

/// Maximum number of datagrams handled in a row before the task yields and checks its timers.
const MAX_RECEIVE_BURST: usize = 64;
/// Minimum interval between two runs of the state machine's timers.
const MIN_TICK_INTERVAL: Duration = Duration::from_millis(1);
/// Size of the buffer for one received datagram, in bytes. It exceeds the largest gossip datagram.
const RECV_BUFFER_LEN: usize = 2048;

/// Feeds received datagrams and timer expirations to the state machine, and drains the outbox.
pub(crate) struct GossipLoop {
    pub machine: Arc<SharedMachine>,
    pub outbox: Arc<Outbox>,
    pub quic: QuicInbox,
    pub stop: StopSignal,
}

impl GossipLoop {
    /// Exchanges datagrams and runs the timers until the node stops. Then it closes the sockets.
    pub(crate) async fn run_gossip(self: Arc<Self>, sockets: Arc<GossipSockets>) {
        tokio::select! {
            biased;
            () = self.stop.stopped() => {}
            () = self.exchange_datagrams(&sockets) => {}
        }
        // Flush the outbox, which holds the datagrams that announce this node's shutdown.
        let _timed_out = timeout(Duration::from_secs(1), self.outbox.send_queued(&sockets)).await;
    }

    async fn exchange_datagrams(&self, sockets: &GossipSockets) {
        let mut bytes = [0; RECV_BUFFER_LEN];
        let mut next_tick = Instant::now();
        while !self.stop.is_stopped() {
            self.machine.abort_dropped_syncs();
            let deadline = self
                .machine
                .clock
                .to_tokio(self.machine.read(|machine| machine.deadline()));
            // Enforce a minimum interval, so that other tasks can run even if timers are constantly
            // due.
            let deadline = deadline.max(next_tick);
            // Check the timers before sleeping, because a flood of datagrams would interrupt every
            // sleep.
            if deadline <= Instant::now() {
                self.machine
                    .update(|machine, now, rng| machine.advance(now, rng));
                next_tick = Instant::now() + MIN_TICK_INTERVAL;
                continue;
            }
            tokio::select! {
                biased;
                () = sleep_until(deadline) => {}
                () = self.machine.deadline_changed.notified() => {}
                () = self.outbox.send_queued(sockets) => {}
                received = sockets.receive(&mut bytes) => {
                    // Ignore receive errors: they report that an earlier outgoing datagram was
                    // undeliverable.
                    if let Ok((socket, first)) = received
                        && self.receive_burst(sockets, socket, first, &mut bytes) == MAX_RECEIVE_BURST
                    {
                        yield_now().await;
                    }
                }
            }
        }
    }

    /// Handles the datagram in `bytes`, whose length and source are `first`, and then any datagrams
    /// queued in the socket. Returns the number handled, which is at most [`MAX_RECEIVE_BURST`].
    fn receive_burst(
        &self,
        sockets: &GossipSockets,
        socket: &UdpSocket,
        first: (usize, SocketAddr),
        bytes: &mut [u8],
    ) -> usize {
        self.machine.update(|machine, now, rng| {
            let (mut len, mut from) = first;
            for handled in 1..=MAX_RECEIVE_BURST {
                let source = SocketAddr::new(from.ip().to_canonical(), from.port());
                let datagram = &bytes[..len];
                let delivery = machine.reachability().open_delivery(source, datagram);
                // QUIC gets only the datagrams from addresses at which a peer has authenticated.
                if is_quic(datagram) && machine.reachability().is_routed_address(source) {
                    let _dropped_if_full = self.quic.try_send((source, datagram.to_vec()));
                } else if let Some(delivery) = delivery.filter(|it| is_quic(it.payload)) {
                    let source = relayed_address(delivery.sender);
                    let _dropped_if_full = self.quic.try_send((source, delivery.payload.to_vec()));
                } else if is_route_probe(datagram) {
                    let probe = RouteInput::Probe {
                        from: source,
                        avoids_uplink: sockets.avoids_uplink(source),
                        bytes: datagram,
                    };
                    machine.update_routes(probe, now, rng);
                } else {
                    machine.handle_datagram(source, datagram, now, rng);
                }
                if handled < MAX_RECEIVE_BURST {
                    match socket.try_recv_from(bytes) {
                        Ok(next) => (len, from) = next,
                        Err(_) => return handled,
                    }
                }
            }
            MAX_RECEIVE_BURST
        })
    }
}
