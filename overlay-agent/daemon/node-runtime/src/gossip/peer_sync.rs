//! Sends key rotation acknowledgements, gossip anti-entropy messages and reachability checks to
//! peers over control connections.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc, time::Duration};

use overlay_cluster::id::NodeId;
use overlay_node::tcp_checks::TcpChecks;
use overlay_transport::control::client::{ClientError, ControlClient, ControlConnection};
use parking_lot::Mutex;
use rand::RngExt as _;
use tokio::time::timeout;

use super::calls::{CallBatch, PeerCall, PeerCallQueue};
use crate::{machine::SharedMachine, paths::tcp_checks};

/// Number of peers with which a node runs anti-entropy at startup to catch up on gossip records.
const INITIAL_SYNC_PEERS: usize = 3;
/// Maximum number of messages sent in one anti-entropy exchange.
const MAX_SYNC_MESSAGES: usize = 64;
/// Maximum duration of one anti-entropy exchange.
const SYNC_TIMEOUT: Duration = Duration::from_secs(60);

/// Sends the queued calls to peers, and tests whether the peers that gossip cannot reach are
/// reachable over TCP.
pub(crate) struct PeerSync {
    machine: Arc<SharedMachine>,
    calls: Arc<PeerCallQueue>,
    client: ControlClient,
    absent: Mutex<TcpChecks>,
}

impl PeerSync {
    pub fn new(
        machine: Arc<SharedMachine>,
        calls: Arc<PeerCallQueue>,
        client: ControlClient,
    ) -> Self {
        Self {
            machine,
            calls,
            client,
            absent: Mutex::default(),
        }
    }

    /// Queues anti-entropy exchanges with a few random peers, to fetch the records that this node
    /// missed while it was stopped. Unlike gossip datagrams, control connections need no epoch
    /// secret.
    pub(crate) fn queue_initial_syncs(&self) {
        let view = self.machine.view();
        let others = view.peers.iter().filter(|(id, _)| **id != view.node);
        let mut others: Vec<_> = others
            .map(|(id, peer)| (*id, peer.contact.control))
            .collect();
        if others.is_empty() {
            return;
        }
        let first = rand::rng().random_range(0..others.len());
        others.rotate_left(first);
        for (peer, address) in others.into_iter().take(INITIAL_SYNC_PEERS) {
            // Nothing can be dropped, because these are the first calls in the queue.
            self.calls.push(peer, address, PeerCall::Sync);
        }
    }

    /// Periodically connects over TCP to the absent members, to distinguish a blocked UDP port, a
    /// stopped agent and a host that is cut off.
    pub(crate) async fn check_down_nodes(self: Arc<Self>) {
        let absent = || self.machine.read(|it| it.reachability().absent_members());
        tcp_checks::run(&self.machine, &self.client, &self.absent, absent).await;
    }

    /// Runs one worker, which repeatedly takes a peer's batch from the call queue and sends it.
    pub(crate) async fn run_call_worker(self: Arc<Self>) {
        loop {
            let batch = self.calls.next_batch().await;
            let peer = batch.peer;
            let (connection, reached) = self.send_batch(batch).await;
            for call in self.calls.finish_batch(peer, connection, reached) {
                if call == PeerCall::Sync {
                    self.machine.abort_sync(peer);
                }
            }
        }
    }

    /// Sends a batch of calls to one peer. Returns the connection for reuse, and whether the peer
    /// was reached.
    async fn send_batch(&self, batch: CallBatch) -> (Option<ControlConnection>, bool) {
        let CallBatch {
            peer,
            address,
            calls,
            mut connection,
            moved,
        } = batch;
        let mut reached = true;
        for call in calls {
            if !reached {
                if call == PeerCall::Sync {
                    self.machine.abort_sync(peer);
                }
                continue;
            }
            let result = loop {
                tokio::select! {
                    biased;
                    () = moved.notified() => {}
                    result = self.deliver(&mut connection, peer, address, &call) => break result,
                }
                connection = None;
            };
            if let Err(error) = result {
                if call == PeerCall::Sync {
                    self.machine.abort_sync(peer);
                }
                // A peer that rejects a call is still reachable, so it must not be backed off.
                reached = matches!(&error, ClientError::Rejected(_));
                tracing::debug!(%peer, %error, "a request to a peer failed");
            }
        }
        (connection, reached)
    }

    /// Sends a call on the idle `connection`, or on a new one if the peer has closed it. Leaves the
    /// last connection in `connection`.
    async fn deliver(
        &self,
        connection: &mut Option<ControlConnection>,
        peer: NodeId,
        address: SocketAddr,
        call: &PeerCall,
    ) -> Result<(), ClientError> {
        if let Some(mut reused) = connection.take().filter(ControlConnection::is_usable) {
            let sent = self.send_call(&mut reused, peer, call).await;
            if !matches!(
                &sent,
                Err(ClientError::Closed { .. } | ClientError::Frame { .. })
            ) {
                *connection = Some(reused);
                return sent;
            }
        }
        let fresh = self.client.connect(address, peer).await?;
        self.send_call(connection.insert(fresh), peer, call).await
    }

    async fn send_call(
        &self,
        connection: &mut ControlConnection,
        peer: NodeId,
        call: &PeerCall,
    ) -> Result<(), ClientError> {
        match call {
            PeerCall::Acknowledge(message) => connection.acknowledge(message.clone()).await,
            PeerCall::Sync => match timeout(SYNC_TIMEOUT, self.sync_with(connection, peer)).await {
                Ok(exchanged) => exchanged,
                Err(_) => {
                    self.machine.abort_sync(peer);
                    Ok(())
                }
            },
        }
    }

    /// Runs one anti-entropy exchange. After an error, the connection is unusable and the caller
    /// must abort the exchange in the state machine.
    async fn sync_with(
        &self,
        connection: &mut ControlConnection,
        peer: NodeId,
    ) -> Result<(), ClientError> {
        let (mut sync, mut message) = self
            .machine
            .update(|machine, _, _| machine.start_sync(peer));
        for _ in 0..MAX_SYNC_MESSAGES {
            let response = connection.sync(message).await?;
            let next = self
                .machine
                .update(|machine, now, rng| machine.continue_sync(&mut sync, &response, now, rng));
            match next {
                Ok(Some(next)) => message = next,
                Ok(None) => {
                    self.machine.update(|machine, now, rng| {
                        machine.finish_sync(peer, Some(sync), now, rng)
                    });
                    return Ok(());
                }
                Err(error) => {
                    tracing::debug!(%peer, %error, "gossip state sync with a peer failed");
                    self.machine.abort_sync(peer);
                    return Ok(());
                }
            }
        }
        self.machine.abort_sync(peer);
        Ok(())
    }

    /// Returns the absent members that accept TCP connections.
    pub fn reachable_over_tcp(&self) -> BTreeSet<NodeId> {
        self.absent.lock().reachable_over_tcp().collect()
    }

    /// Returns the absent members that reject this node's certificate.
    pub fn rejecting(&self) -> BTreeSet<NodeId> {
        self.absent.lock().rejecting().collect()
    }

    /// Returns the absent members that have not responded for long enough to count as down.
    pub fn silent(&self) -> Vec<NodeId> {
        let now = self.machine.clock.now();
        self.absent.lock().silent(now).collect()
    }

    /// Returns the absent members that have not responded for longer than a restart takes.
    pub fn unreachable(&self) -> Vec<NodeId> {
        let now = self.machine.clock.now();
        self.absent.lock().unreachable(now).collect()
    }
}
