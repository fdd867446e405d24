//! The calls that a node makes to its peers over their own connections: acknowledgements and
//! anti-entropy.
//!
//! Calls wait in a short queue for each peer. A few workers serve one peer after the other, so that
//! a thousand peers do not need a thousand connections at a time. A peer that cannot be reached
//! gets no calls for a while; the protocols repeat what is lost.

use std::{
    collections::{BTreeMap, VecDeque},
    net::SocketAddr,
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use overlay_core::{cluster::id::NodeId, key::rotation::Acknowledgement};
use tokio::sync::Notify;

use super::clock::Backoff;
use crate::daemon::control::client::ControlConnection;

/// How many calls may wait for one peer. Another one replaces the oldest.
const WAITING: usize = 8;
/// How many connections are kept for the next call, and for how long. Both are small because a peer
/// accepts few connections, too.
const KEPT: usize = 64;
const KEPT_FOR: Duration = Duration::from_secs(10);
/// The pauses between attempts to reach a peer.
const PAUSE: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(15));

/// A call to a peer.
#[derive(Debug, PartialEq, Eq)]
pub enum Call {
    Acknowledge(Acknowledgement),
    Sync,
}

/// The calls to one peer, which a worker makes.
pub struct Turn {
    pub peer: NodeId,
    pub address: SocketAddr,
    pub calls: VecDeque<Call>,
    /// A connection that was used a moment ago.
    pub connection: Option<ControlConnection>,
}

#[derive(Default)]
pub struct Calls {
    state: Mutex<State>,
    ready: Notify,
}

#[derive(Default)]
struct State {
    peers: BTreeMap<NodeId, PeerCalls>,
    /// The peers with calls that no worker has taken.
    ready: VecDeque<NodeId>,
    kept: BTreeMap<NodeId, (ControlConnection, Instant)>,
}

struct PeerCalls {
    address: SocketAddr,
    calls: VecDeque<Call>,
    /// Whether a worker is serving this peer.
    busy: bool,
    pause: Backoff,
    not_before: Option<Instant>,
}

impl Calls {
    /// Queues a call. Returns a call that will not be made: the oldest if the queue was full, or
    /// this one while the peer gets no calls.
    pub fn push(&self, peer: NodeId, address: SocketAddr, call: Call) -> Option<Call> {
        let mut state = self.state();
        let known = state.peers.entry(peer).or_insert_with(|| PeerCalls {
            address,
            calls: VecDeque::new(),
            busy: false,
            pause: PAUSE,
            not_before: None,
        });
        known.address = address;
        if known.not_before.is_some_and(|until| Instant::now() < until) {
            return Some(call);
        }
        if known.calls.contains(&call) {
            return None;
        }
        known.calls.push_back(call);
        let dropped = (known.calls.len() > WAITING)
            .then(|| known.calls.pop_front())
            .flatten();
        if !known.busy && known.calls.len() == 1 {
            state.ready.push_back(peer);
            self.ready.notify_one();
        }
        dropped
    }

    /// The next peer with calls, for a worker.
    pub async fn next(&self) -> Turn {
        loop {
            if let Some(turn) = self.take() {
                return turn;
            }
            self.ready.notified().await;
        }
    }

    fn take(&self) -> Option<Turn> {
        let mut state = self.state();
        state
            .kept
            .retain(|_, (_, since)| since.elapsed() < KEPT_FOR);
        let peer = state.ready.pop_front()?;
        // Several notifications may have left only one permit.
        if !state.ready.is_empty() {
            self.ready.notify_one();
        }
        let connection = state.kept.remove(&peer).map(|(connection, _)| connection);
        let known = state.peers.get_mut(&peer)?;
        known.busy = true;
        Some(Turn {
            peer,
            address: known.address,
            calls: std::mem::take(&mut known.calls),
            connection,
        })
    }

    /// Ends the service of a peer. `reached` is false if the peer could not be reached; then the
    /// calls that were queued meanwhile are returned and will not be made.
    pub fn done(
        &self,
        peer: NodeId,
        connection: Option<ControlConnection>,
        reached: bool,
    ) -> Vec<Call> {
        let mut state = self.state();
        if let Some(connection) = connection.filter(ControlConnection::is_usable)
            && state.kept.len() < KEPT
        {
            state.kept.insert(peer, (connection, Instant::now()));
        }
        let Some(known) = state.peers.get_mut(&peer) else {
            return Vec::new();
        };
        known.busy = false;
        if reached {
            known.pause.succeeded();
            known.not_before = None;
        } else {
            let pause = known.pause.failed();
            known.not_before = Some(Instant::now() + pause);
            return known.calls.drain(..).collect();
        }
        if !known.calls.is_empty() {
            state.ready.push_back(peer);
            self.ready.notify_one();
        }
        Vec::new()
    }

    /// Forgets nodes that have left the cluster, and closes connections that were not used for a
    /// while.
    pub fn tidy(&self, is_member: impl Fn(&NodeId) -> bool) {
        let mut state = self.state();
        state
            .kept
            .retain(|peer, (_, since)| is_member(peer) && since.elapsed() < KEPT_FOR);
        state
            .peers
            .retain(|peer, known| is_member(peer) || known.busy || !known.calls.is_empty());
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(number: u8) -> NodeId {
        NodeId::from_bytes([number; 16])
    }

    fn address(number: u8) -> SocketAddr {
        ([192, 0, 2, number], 7946).into()
    }

    #[test]
    fn each_peer_has_its_turn_once_and_comes_again_with_what_came_meanwhile() {
        let calls = Calls::default();
        for number in [1, 2, 1] {
            assert_eq!(calls.push(peer(number), address(number), Call::Sync), None);
        }
        let first = calls.take().unwrap();
        assert_eq!((first.peer, first.calls.len()), (peer(1), 1), "asked once");
        assert_eq!(calls.take().unwrap().peer, peer(2));
        assert_eq!(calls.push(peer(1), address(1), Call::Sync), None);
        assert!(calls.take().is_none(), "a worker has it");
        assert_eq!(calls.done(peer(1), None, true), []);
        assert_eq!(calls.take().unwrap().peer, peer(1));
    }

    #[test]
    fn a_peer_that_cannot_be_reached_is_left_alone_for_a_while() {
        let calls = Calls::default();
        calls.push(peer(1), address(1), Call::Sync);
        calls.take().unwrap();
        calls.push(peer(1), address(1), Call::Sync);
        assert_eq!(calls.done(peer(1), None, false), [Call::Sync]);
        assert_eq!(
            calls.push(peer(1), address(1), Call::Sync),
            Some(Call::Sync)
        );
        assert!(calls.take().is_none());
        std::thread::sleep(Duration::from_millis(260));
        assert_eq!(calls.push(peer(1), address(1), Call::Sync), None);
        assert!(calls.take().is_some());
    }

    #[test]
    fn who_is_no_member_is_forgotten() {
        let calls = Calls::default();
        calls.push(peer(1), address(1), Call::Sync);
        calls.take().unwrap();
        calls.done(peer(1), None, true);
        calls.tidy(|_| false);
        assert!(calls.state().peers.is_empty());
    }
}
