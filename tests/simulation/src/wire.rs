//! Simulates the traffic between hosts: gossip datagrams and anti-entropy connections.

use std::{net::SocketAddr, time::Duration};

use overlay_cluster::id::NodeId;
use rand::RngExt as _;

use crate::{
    conditions::seconds,
    simulation::{Event, Simulation, SyncExchange},
};

/// Bytes that one side sends to open a mutual-TLS connection, including its certificate, its
/// signature and TCP overhead.
pub(crate) const HANDSHAKE_BYTES: u64 = 2500;
/// Time after which a connection attempt to an unreachable peer fails.
const CONNECT_TIMEOUT: Duration = seconds(3);
/// Maximum number of sent datagrams that are stored for later replay.
const REPLAY_BUFFER_CAPACITY: usize = 10_000;

impl Simulation {
    /// Sends a datagram, subject to loss, duplication and replay. Tests can also use this to inject
    /// forged datagrams.
    pub fn transmit(&mut self, from: SocketAddr, to: SocketAddr, bytes: Vec<u8>) {
        if self.conditions.replayed > 0.0 {
            if self.replay_buffer.len() == REPLAY_BUFFER_CAPACITY {
                self.replay_buffer.pop_front();
            }
            self.replay_buffer.push_back((from, to, bytes.clone()));
            if self.chance(self.conditions.replayed) {
                let old = self.rng.random_range(0..self.replay_buffer.len());
                let (from, to, bytes) = self.replay_buffer[old].clone();
                self.deliver(from, to, bytes);
            }
        }
        if self.chance(self.conditions.loss) {
            return;
        }
        if self.chance(self.conditions.duplicated) {
            self.deliver(from, to, bytes.clone());
        }
        self.deliver(from, to, bytes);
    }

    pub(crate) fn deliver(&mut self, from: SocketAddr, to: SocketAddr, bytes: Vec<u8>) {
        let delay = self.conditions.sample_delay(&mut self.rng);
        self.schedule(delay, Event::Datagram { from, to, bytes });
    }

    pub(crate) fn start_sync(&mut self, initiator: usize, peer: NodeId) {
        let Some(responder) = self.host_by_id(&peer) else {
            return;
        };
        let host = &mut self.hosts[initiator];
        let Some(machine) = &mut host.machine else {
            return;
        };
        let (sync, bytes) = machine.start_sync(peer);
        host.traffic.sync_bytes += HANDSHAKE_BYTES + bytes.len() as u64;
        let exchange = Box::new(SyncExchange {
            initiator,
            generation: host.generation,
            responder,
            sync,
        });
        if self.can_reach(initiator, responder) && self.hosts[responder].machine.is_some() {
            self.hosts[responder].traffic.sync_bytes += HANDSHAKE_BYTES;
        }
        // The TCP and TLS handshakes take two round trips.
        let opened = 4 * self.conditions.sample_delay(&mut self.rng);
        let delay = opened + self.conditions.sample_tcp_delay(bytes.len(), &mut self.rng);
        self.schedule(delay, Event::SyncRequest { exchange, bytes });
    }

    pub(crate) fn handle_sync_request(&mut self, exchange: Box<SyncExchange>, bytes: &[u8]) {
        let (initiator, responder) = (exchange.initiator, exchange.responder);
        let (now, id) = (self.now, self.hosts[initiator].id);
        let reachable = self.can_reach(initiator, responder);
        let host = &mut self.hosts[responder];
        let Some(machine) = host.machine.as_mut().filter(|_| reachable) else {
            let bytes = None;
            return self.schedule(CONNECT_TIMEOUT, Event::SyncResponse { exchange, bytes });
        };
        let reply = machine.respond_to_sync(id, bytes, now, &mut self.rng).ok();
        let length = reply.as_ref().map_or(0, Vec::len);
        host.traffic.sync_bytes += length as u64;
        self.process_actions(responder);
        let delay = self.conditions.sample_tcp_delay(length, &mut self.rng);
        let bytes = reply;
        self.schedule(delay, Event::SyncResponse { exchange, bytes });
    }

    pub(crate) fn continue_sync(&mut self, mut exchange: SyncExchange, bytes: Option<Vec<u8>>) {
        let (now, initiator) = (self.now, exchange.initiator);
        let host = &mut self.hosts[initiator];
        let generation = host.generation;
        let Some(machine) = host
            .machine
            .as_mut()
            .filter(|_| generation == exchange.generation)
        else {
            return;
        };
        let peer = exchange.sync.peer();
        let next = bytes.and_then(|bytes| {
            let next = machine.continue_sync(&mut exchange.sync, &bytes, now, &mut self.rng);
            next.ok()
        });
        match next {
            Some(Some(bytes)) => {
                host.traffic.sync_bytes += bytes.len() as u64;
                let delay = self.conditions.sample_tcp_delay(bytes.len(), &mut self.rng);
                let exchange = Box::new(exchange);
                self.schedule(delay, Event::SyncRequest { exchange, bytes });
            }
            Some(None) => machine.finish_sync(peer, Some(exchange.sync), now, &mut self.rng),
            None => machine.finish_sync(peer, None, now, &mut self.rng),
        }
        self.process_actions(initiator);
    }
}
