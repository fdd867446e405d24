//! Pools the Raft connections to the other managers, and tracks when each manager was last seen.
//!
//! openraft cancels an RPC that takes longer than the heartbeat interval. Here the RPC runs to
//! completion in its own task and its connection is reused, so that a distant or slow manager stays
//! reachable.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use overlay_control::raft::{LogIdentity, RaftHeader, RaftRequest, RaftRequestError, RaftResponse};
use overlay_ebpf::abi::PeerIndex;
use overlay_primitives::diagnostic::REMEDY;
use overlay_transport::control::{
    client::{ClientError, ControlClient},
    raft::RaftConnection,
};
use parking_lot::Mutex;
use tokio::{sync::Semaphore, time::Instant};

use super::address::{self, ManagerAddress, raft_id};
use crate::store::StateReader;

/// Maximum number of concurrent RPCs to one manager.
const MAX_IN_FLIGHT: usize = 8;

/// Error from a Raft RPC to another manager.
#[derive(Debug, thiserror::Error)]
pub enum RaftCallError {
    #[error("manager {to}: {error}")]
    Client { to: u64, error: Box<ClientError> },
    /// [`MAX_IN_FLIGHT`] RPCs to the manager are still waiting for a response.
    #[error("manager {to} has not responded to the previous {MAX_IN_FLIGHT} requests")]
    Busy { to: u64 },
    /// The manager is in the Raft membership, but its address is unknown.
    #[error("manager {to} is not in the member list, so its address is unknown")]
    NoAddress { to: u64 },
    #[error("manager {to} rejected the request: {refused}")]
    Rejected { to: u64, refused: RaftRequestError },
    #[error(
        "manager {to} sent an unexpected type of response{REMEDY}upgrade the node that runs the \
         older release"
    )]
    Unexpected { to: u64 },
    /// The RPC was cancelled because this node is shutting down.
    #[error("this node is shutting down")]
    Stopped,
}

/// Connection pools and reachability state for all other managers, keyed by Raft ID.
pub struct RaftConnections {
    client: ControlClient,
    own: PeerIndex,
    reader: StateReader,
    pools: Mutex<HashMap<u64, Arc<ManagerPool>>>,
    last_seen: Mutex<BTreeMap<u64, Instant>>,
    /// When each manager last responded to log entries, a heartbeat or a snapshot from this one.
    last_replicated: Mutex<BTreeMap<u64, Instant>>,
    /// The latest error for each manager that is running but rejects connections or requests, for
    /// example because of a wrong clock or a different Raft log.
    rejections: Mutex<BTreeMap<u64, String>>,
}

struct ManagerPool {
    idle: Mutex<Vec<RaftConnection>>,
    permits: Arc<Semaphore>,
}

impl RaftConnections {
    pub fn new(client: ControlClient, own: PeerIndex, reader: StateReader) -> Arc<Self> {
        Arc::new(Self {
            client,
            own,
            reader,
            pools: Mutex::default(),
            last_seen: Mutex::default(),
            last_replicated: Mutex::default(),
            rejections: Mutex::default(),
        })
    }

    /// Builds the header for a Raft message to manager `to`.
    pub fn header(&self, to: PeerIndex) -> RaftHeader {
        RaftHeader {
            log: self
                .reader
                .with(|state| state.cluster().map(LogIdentity::new)),
            from: self.own,
            to,
        }
    }

    /// Records that manager `from` has just sent a valid request, or accepted one.
    pub fn mark_seen(&self, from: u64) {
        self.last_seen.lock().insert(from, Instant::now());
        self.rejections.lock().remove(&from);
    }

    /// Returns why `manager` rejects connections or requests, if it does.
    pub fn rejection_reason(&self, manager: u64) -> Option<String> {
        self.rejections.lock().get(&manager).cloned()
    }

    /// Returns the managers that were seen within the last `time`, including this manager.
    pub fn reachable(&self, time: Duration) -> BTreeSet<u64> {
        self.recent(&self.last_seen.lock(), time)
    }

    /// Returns this manager, and those that have responded to its replication within the last
    /// `time`. A manager that only sends requests is reachable, but does not replicate.
    pub fn replicating(&self, time: Duration) -> BTreeSet<u64> {
        self.recent(&self.last_replicated.lock(), time)
    }

    fn recent(&self, contacts: &BTreeMap<u64, Instant>, time: Duration) -> BTreeSet<u64> {
        let is_recent = |(_, at): &(&u64, &Instant)| at.elapsed() <= time;
        let others = contacts.iter().filter(is_recent).map(|(from, _)| *from);
        others.chain([raft_id(self.own)]).collect()
    }

    /// Looks up the address of manager `to` in the member list. Uses `fallback`, the address from
    /// the Raft membership, if the manager is not listed.
    fn resolve_address(&self, to: u64, fallback: Option<ManagerAddress>) -> Option<ManagerAddress> {
        self.reader
            .with(|state| address::lookup_in_member_list(state.cluster()?, to))
            .or(fallback)
    }

    fn pool(&self, to: u64) -> Arc<ManagerPool> {
        let new = || {
            Arc::new(ManagerPool {
                idle: Mutex::default(),
                permits: Arc::new(Semaphore::new(MAX_IN_FLIGHT)),
            })
        };
        self.pools.lock().entry(to).or_insert_with(new).clone()
    }

    /// Sends a Raft RPC to manager `to`. The RPC runs to completion even if this future is dropped.
    pub async fn call(
        self: &Arc<Self>,
        to: u64,
        fallback: Option<ManagerAddress>,
        request: RaftRequest,
    ) -> Result<RaftResponse, RaftCallError> {
        let pool = self.pool(to);
        let Ok(permit) = pool.permits.clone().try_acquire_owned() else {
            return Err(RaftCallError::Busy { to });
        };
        let address = self
            .resolve_address(to, fallback)
            .ok_or(RaftCallError::NoAddress { to })?;
        let connections = self.clone();
        let task = tokio::spawn(async move {
            let _permit = permit;
            let result = connections.send_request(&pool, address, &request).await;
            match &result {
                // A manager that rejects requests contributes nothing to the quorum.
                Ok(RaftResponse::Rejected(reason)) => {
                    connections.rejections.lock().insert(to, reason.to_string());
                }
                Ok(RaftResponse::Append(_) | RaftResponse::Snapshot(_)) => {
                    (connections.last_replicated.lock()).insert(to, Instant::now());
                    connections.mark_seen(to);
                }
                Ok(_) => connections.mark_seen(to),
                Err(
                    error @ (ClientError::Peer(_)
                    | ClientError::Alert { .. }
                    | ClientError::Handshake { .. }),
                ) => {
                    connections.rejections.lock().insert(to, error.to_string());
                }
                Err(_) => {
                    connections.rejections.lock().remove(&to);
                }
            }
            result
        });
        match task.await {
            Ok(Ok(RaftResponse::Rejected(rejection))) => Err(RaftCallError::Rejected {
                to,
                refused: rejection,
            }),
            Ok(Ok(response)) => Ok(response),
            Ok(Err(error)) => Err(RaftCallError::Client {
                to,
                error: Box::new(error),
            }),
            Err(_) => Err(RaftCallError::Stopped),
        }
    }

    async fn send_request(
        &self,
        pool: &ManagerPool,
        to: ManagerAddress,
        request: &RaftRequest,
    ) -> Result<RaftResponse, ClientError> {
        let idle = pool.idle.lock().pop();
        // The peer may have closed the pooled connection, so retry on a new one after a failure.
        // Raft messages are safe to repeat.
        if let Some(mut connection) = idle
            && let Ok(response) = connection.request(request).await
        {
            pool.idle.lock().push(connection);
            return Ok(response);
        }
        let mut connection = self.client.connect_manager(to.control, to.node).await?;
        let response = connection.request(request).await?;
        pool.idle.lock().push(connection);
        Ok(response)
    }

    /// Closes all idle connections and drops the pools.
    pub async fn close(&self) {
        let pools: Vec<_> = self.pools.lock().drain().collect();
        for (_, pool) in pools {
            let idle = std::mem::take(&mut *pool.idle.lock());
            for connection in idle {
                connection.close().await;
            }
        }
    }
}
