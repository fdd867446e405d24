//! Queues the key rotation acknowledgements and the gossip anti-entropy exchanges that a node sends
//! over control connections.
//!
//! Each peer has at most one queued call of each kind. A fixed pool of worker tasks serves the
//! peers in turn, so that a thousand peers do not need a thousand concurrent connections. Calls to
//! an unreachable peer are dropped during a backoff period. The protocols retransmit lost calls.
//!
//! A call to a failed host occupies a worker task until the connection attempt times out. Peers
//! whose last call succeeded are therefore served first, or a few hundred failed hosts would delay
//! the key rotation with all other peers by minutes. One worker task is reserved for the remaining
//! peers, so that a busy node still calls a peer that is new or has recovered.

use std::{
    collections::{BTreeMap, VecDeque},
    mem::discriminant,
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use overlay_cluster::id::NodeId;
use overlay_key_rotation::Acknowledgement;
use overlay_transport::control::client::ControlConnection;
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

use crate::clock::Backoff;

/// Maximum number of idle connections that are kept for reuse, each for up to [`IDLE_TIMEOUT`].
/// Both limits are small, because peers also limit the connections that they accept.
const MAX_IDLE_CONNECTIONS: usize = 64;
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Backoff between attempts to connect to an unreachable peer.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(15));

/// A request to send to a peer over a control connection.
#[derive(Debug, PartialEq, Eq)]
pub enum PeerCall {
    Acknowledge(Acknowledgement),
    Sync,
}

/// The queued calls to one peer, handed to a worker task for sending.
pub struct CallBatch {
    pub peer: NodeId,
    pub address: SocketAddr,
    pub calls: VecDeque<PeerCall>,
    /// An idle connection to the peer that the worker task can reuse, if any.
    pub connection: Option<ControlConnection>,
    /// Holds a permit if the peer's address has changed since a call last waited here. Earlier
    /// connections are then dead, but would fail only at their timeout.
    pub moved: Arc<Notify>,
}

#[derive(Default)]
pub struct PeerCallQueue {
    state: Mutex<State>,
    ready: Notify,
}

#[derive(Default)]
struct State {
    peers: BTreeMap<NodeId, PeerCalls>,
    ready: WaitingPeers,
    idle: BTreeMap<NodeId, (ControlConnection, Instant)>,
}

/// The peers that have queued calls and are waiting for a worker task, in arrival order.
#[derive(Default)]
struct WaitingPeers {
    /// The peers whose last call succeeded.
    reached: VecDeque<NodeId>,
    others: VecDeque<NodeId>,
    /// The peer from `others` that the reserved worker task is serving.
    reserved_for: Option<NodeId>,
}

impl WaitingPeers {
    fn push(&mut self, peer: NodeId, was_reached: bool) {
        match was_reached {
            true => self.reached.push_back(peer),
            false => self.others.push_back(peer),
        }
    }

    fn pop(&mut self) -> Option<NodeId> {
        if self.reserved_for.is_none() && !self.others.is_empty() {
            self.reserved_for = self.others.pop_front();
            return self.reserved_for;
        }
        self.reached.pop_front().or_else(|| self.others.pop_front())
    }

    fn is_empty(&self) -> bool {
        self.reached.is_empty() && self.others.is_empty()
    }
}

struct PeerCalls {
    address: SocketAddr,
    calls: VecDeque<PeerCall>,
    /// Whether a worker task is sending calls to this peer.
    busy: bool,
    /// Whether the last batch of calls reached this peer.
    was_reached: bool,
    backoff: Backoff,
    not_before: Option<Instant>,
    /// See [`CallBatch::moved`].
    moved: Arc<Notify>,
}

impl PeerCallQueue {
    /// Queues a call, and returns `false` if the peer is in backoff. The call replaces a queued call of
    /// the same kind, because an acknowledgement repeats everything that earlier ones have reported.
    pub fn push(&self, peer: NodeId, address: SocketAddr, call: PeerCall) -> bool {
        let mut state = self.state.lock();
        let entry = state.peers.entry(peer).or_insert_with(|| PeerCalls {
            address,
            calls: VecDeque::new(),
            busy: false,
            was_reached: false,
            backoff: RETRY_BACKOFF,
            not_before: None,
            moved: Arc::default(),
        });
        if std::mem::replace(&mut entry.address, address) != address {
            entry.moved.notify_one();
        }
        if entry.not_before.is_some_and(|until| Instant::now() < until) {
            return false;
        }
        let kind = discriminant(&call);
        if let Some(queued) = entry
            .calls
            .iter_mut()
            .find(|it| discriminant(&**it) == kind)
        {
            *queued = call;
            return true;
        }
        // A new key epoch queues one call for every peer at once.
        entry.calls.reserve_exact(1);
        entry.calls.push_back(call);
        if !entry.busy && entry.calls.len() == 1 {
            let was_reached = entry.was_reached;
            state.ready.push(peer, was_reached);
            self.ready.notify_one();
        }
        true
    }

    /// Waits for a peer with queued calls, and takes those calls. The worker must call
    /// [`Self::finish_batch`] afterward.
    pub async fn next_batch(&self) -> CallBatch {
        loop {
            if let Some(batch) = self.try_next_batch() {
                return batch;
            }
            self.ready.notified().await;
        }
    }

    fn try_next_batch(&self) -> Option<CallBatch> {
        let mut state = self.state.lock();
        state
            .idle
            .retain(|_, (_, since)| since.elapsed() < IDLE_TIMEOUT);
        let peer = state.ready.pop()?;
        // `Notify` stores at most one permit, so wake another worker if more peers are waiting.
        if !state.ready.is_empty() {
            self.ready.notify_one();
        }
        let connection = state.idle.remove(&peer).map(|(connection, _)| connection);
        let entry = state.peers.get_mut(&peer)?;
        entry.busy = true;
        Some(CallBatch {
            peer,
            address: entry.address,
            calls: std::mem::take(&mut entry.calls),
            connection,
            moved: entry.moved.clone(),
        })
    }

    /// Marks a worker's batch for `peer` as complete, and keeps `connection` for reuse. If
    /// `reached` is false, starts a backoff and returns the calls that were queued in the meantime,
    /// which are dropped.
    pub fn finish_batch(
        &self,
        peer: NodeId,
        connection: Option<ControlConnection>,
        reached: bool,
    ) -> Vec<PeerCall> {
        let mut state = self.state.lock();
        if let Some(connection) = connection.filter(ControlConnection::is_usable)
            && state.idle.len() < MAX_IDLE_CONNECTIONS
        {
            state.idle.insert(peer, (connection, Instant::now()));
        }
        if state.ready.reserved_for == Some(peer) {
            state.ready.reserved_for = None;
        }
        let Some(entry) = state.peers.get_mut(&peer) else {
            return Vec::new();
        };
        entry.busy = false;
        entry.was_reached = reached;
        if reached {
            entry.backoff.reset();
            entry.not_before = None;
        } else {
            let pause = entry.backoff.next_delay();
            entry.not_before = Some(Instant::now() + pause);
            return std::mem::take(&mut entry.calls).into();
        }
        if !entry.calls.is_empty() {
            state.ready.push(peer, true);
            self.ready.notify_one();
        }
        Vec::new()
    }

    /// Ends the backoff of a peer that has contacted this node, and is therefore running.
    pub fn end_backoff(&self, peer: NodeId) {
        if let Some(entry) = self.state.lock().peers.get_mut(&peer) {
            entry.backoff.reset();
            entry.not_before = None;
        }
    }

    /// Makes the current or next call to `peer` use a new connection, because its route has changed.
    pub fn reconnect(&self, peer: NodeId) {
        if let Some(entry) = self.state.lock().peers.get(&peer) {
            entry.moved.notify_one();
        }
    }

    /// Removes the state of nodes that have left the cluster, and closes expired idle connections.
    pub fn prune(&self, is_member: impl Fn(&NodeId) -> bool) {
        let mut state = self.state.lock();
        state
            .idle
            .retain(|peer, (_, since)| is_member(peer) && since.elapsed() < IDLE_TIMEOUT);
        state
            .peers
            .retain(|peer, entry| is_member(peer) || entry.busy || !entry.calls.is_empty());
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use overlay_cluster::id::{ClusterId, Generation};
    use overlay_ebpf::abi::PeerIndex;

    use super::*;

    fn peer(number: u8) -> NodeId {
        NodeId::from_bytes([number; 16])
    }

    fn address(number: u8) -> SocketAddr {
        ([192, 0, 2, number], 7946).into()
    }

    #[test]
    fn call_queue_gives_peer_to_one_task_at_a_time_and_requeues_it_for_new_calls() {
        let calls = PeerCallQueue::default();
        for number in [1, 2, 1] {
            assert!(calls.push(peer(number), address(number), PeerCall::Sync));
        }
        let first = calls.try_next_batch().unwrap();
        assert_eq!(
            (first.peer, first.calls.len()),
            (peer(1), 1),
            "duplicate calls are merged"
        );
        assert_eq!(calls.try_next_batch().unwrap().peer, peer(2));
        assert!(calls.push(peer(1), address(1), PeerCall::Sync));
        assert!(
            calls.try_next_batch().is_none(),
            "a worker is already serving the peer"
        );
        assert_eq!(calls.finish_batch(peer(1), None, true), []);
        assert_eq!(calls.try_next_batch().unwrap().peer, peer(1));
    }

    #[test]
    fn acknowledgement_replaces_the_queued_one() {
        let message = |sequence| {
            PeerCall::Acknowledge(Acknowledgement {
                cluster: ClusterId::from_bytes([0; 16]),
                from: peer(2),
                to: peer(1),
                index: PeerIndex::new(2).unwrap(),
                generation: Generation(1),
                sequence,
                seen: None,
                wants_reply: true,
                epochs: Vec::new(),
                outbound_slots: Vec::new(),
                transmit: None,
            })
        };
        let calls = PeerCallQueue::default();
        for call in [message(1), PeerCall::Sync, message(2)] {
            assert!(calls.push(peer(1), address(1), call));
        }
        let batch = calls.try_next_batch().unwrap();
        assert_eq!(batch.calls, [message(2), PeerCall::Sync]);
    }

    #[test]
    fn failed_and_untried_peers_get_one_worker_while_reachable_peers_wait() {
        let calls = PeerCallQueue::default();
        for (number, reached) in [(1, false), (3, true), (4, true)] {
            calls.push(peer(number), address(number), PeerCall::Sync);
            calls.try_next_batch().unwrap();
            calls.finish_batch(peer(number), None, reached);
        }
        calls.end_backoff(peer(1));
        for number in [1, 2, 3, 4] {
            calls.push(peer(number), address(number), PeerCall::Sync);
        }
        let next = || calls.try_next_batch().unwrap().peer;
        assert_eq!([next(), next()], [1, 3].map(peer));
        calls.finish_batch(peer(1), None, false);
        assert_eq!([next(), next()], [2, 4].map(peer));
    }

    #[test]
    fn unreachable_peer_is_backed_off() {
        let calls = PeerCallQueue::default();
        calls.push(peer(1), address(1), PeerCall::Sync);
        calls.try_next_batch().unwrap();
        let hour = Duration::from_secs(3600);
        calls.state.lock().peers.get_mut(&peer(1)).unwrap().backoff = Backoff::new(hour, hour);
        calls.push(peer(1), address(1), PeerCall::Sync);
        assert_eq!(calls.finish_batch(peer(1), None, false), [PeerCall::Sync]);
        assert!(!calls.push(peer(1), address(1), PeerCall::Sync));
        assert!(calls.try_next_batch().is_none());
        calls
            .state
            .lock()
            .peers
            .get_mut(&peer(1))
            .unwrap()
            .not_before = Some(Instant::now());
        assert!(calls.push(peer(1), address(1), PeerCall::Sync));
        assert!(calls.try_next_batch().is_some());
    }

    #[test]
    fn new_route_or_address_interrupts_the_calls_to_a_peer() {
        let calls = PeerCallQueue::default();
        calls.push(peer(1), address(1), PeerCall::Sync);
        let batch = calls.try_next_batch().unwrap();
        let is_interrupted = || batch.moved.notified().now_or_never().is_some();
        calls.reconnect(peer(1));
        assert!(is_interrupted());
        calls.push(peer(1), address(1), PeerCall::Sync);
        assert!(!is_interrupted());
        calls.push(peer(1), address(2), PeerCall::Sync);
        assert!(is_interrupted());
    }

    #[test]
    fn call_queue_drops_state_of_nodes_that_left_the_cluster() {
        let calls = PeerCallQueue::default();
        calls.push(peer(1), address(1), PeerCall::Sync);
        calls.try_next_batch().unwrap();
        calls.finish_batch(peer(1), None, true);
        calls.prune(|_| false);
        assert!(calls.state.lock().peers.is_empty());
    }
}
