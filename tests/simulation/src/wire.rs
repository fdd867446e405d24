//! What goes between hosts: datagrams, and connections for anti-entropy.

use std::{net::SocketAddr, time::Duration};

use overlay_core::cluster::id::NodeId;
use rand::RngExt as _;

use crate::{
    weather::seconds,
    world::{Event, Exchange, World},
};

/// What each side sends to open a mutual-TLS connection: certificate, signature, TCP's own packets.
const HANDSHAKE: u64 = 2500;
/// How long a call waits for a peer that does not answer.
const UNREACHABLE: Duration = seconds(3);
/// Datagrams kept for replay.
const RECORDED: usize = 10_000;

impl World {
    /// Puts a datagram on the wire, whoever made it.
    pub fn transmit(&mut self, from: SocketAddr, to: SocketAddr, bytes: Vec<u8>) {
        if self.weather.replayed > 0.0 {
            if self.recorded.len() == RECORDED {
                self.recorded.pop_front();
            }
            self.recorded.push_back((from, to, bytes.clone()));
            if self.chance(self.weather.replayed) {
                let old = self.rng.random_range(0..self.recorded.len());
                let (from, to, bytes) = self.recorded[old].clone();
                self.deliver(from, to, bytes);
            }
        }
        if self.chance(self.weather.loss) {
            return;
        }
        if self.chance(self.weather.duplicated) {
            self.deliver(from, to, bytes.clone());
        }
        self.deliver(from, to, bytes);
    }

    pub(crate) fn deliver(&mut self, from: SocketAddr, to: SocketAddr, bytes: Vec<u8>) {
        let delay = self.weather.delay(&mut self.rng);
        self.push(delay, Event::Datagram { from, to, bytes });
    }

    pub(crate) fn begin_sync(&mut self, asking: usize, peer: NodeId) {
        let Some(answering) = self.number_of(&peer) else {
            return;
        };
        let host = &mut self.hosts[asking];
        let Some(member) = &mut host.member else {
            return;
        };
        let (sync, bytes) = member.start_sync(peer);
        host.traffic.sync_bytes += HANDSHAKE + bytes.len() as u64;
        let exchange = Box::new(Exchange {
            asking,
            generation: host.generation,
            answering,
            sync,
        });
        // Two round trips open TCP and TLS.
        let opened = 4 * self.weather.delay(&mut self.rng);
        let delay = opened + self.weather.carry(bytes.len(), &mut self.rng);
        self.push(delay, Event::Question { exchange, bytes });
    }

    pub(crate) fn answer_sync(&mut self, exchange: Box<Exchange>, bytes: &[u8]) {
        let (asking, answering) = (exchange.asking, exchange.answering);
        let (now, id) = (self.now, self.hosts[asking].id);
        let reached = self.reach(asking, answering);
        let host = &mut self.hosts[answering];
        let Some(member) = host.member.as_mut().filter(|_| reached) else {
            let bytes = None;
            return self.push(UNREACHABLE, Event::Answer { exchange, bytes });
        };
        let reply = member.respond_to_sync(id, bytes, now, &mut self.rng).ok();
        let length = reply.as_ref().map_or(0, Vec::len);
        host.traffic.sync_bytes += length as u64;
        self.act(answering);
        let delay = self.weather.carry(length, &mut self.rng);
        let bytes = reply;
        self.push(delay, Event::Answer { exchange, bytes });
    }

    pub(crate) fn continue_sync(&mut self, mut exchange: Exchange, bytes: Option<Vec<u8>>) {
        let (now, asking) = (self.now, exchange.asking);
        let host = &mut self.hosts[asking];
        let generation = host.generation;
        let Some(member) = host
            .member
            .as_mut()
            .filter(|_| generation == exchange.generation)
        else {
            return;
        };
        let peer = exchange.sync.peer();
        let next = bytes.and_then(|bytes| {
            let next = member.continue_sync(&mut exchange.sync, &bytes, now, &mut self.rng);
            next.ok()
        });
        match next {
            Some(Some(bytes)) => {
                host.traffic.sync_bytes += bytes.len() as u64;
                let delay = self.weather.carry(bytes.len(), &mut self.rng);
                let exchange = Box::new(exchange);
                self.push(delay, Event::Question { exchange, bytes });
            }
            Some(None) => member.finish_sync(peer, Some(exchange.sync), now, &mut self.rng),
            None => member.finish_sync(peer, None, now, &mut self.rng),
        }
        self.act(asking);
    }
}
