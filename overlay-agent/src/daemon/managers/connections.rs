//! The connections to the other managers, and when each manager last answered.
//!
//! openraft gives up a call that takes longer than a heartbeat. The call continues here and its
//! connection is used again, so that a distant or slow manager can still be reached.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use overlay_core::{
    control::raft::{LogIdentity, RaftHeader, RaftRequest, RaftRequestError, RaftResponse},
    diagnostic::REMEDY,
};
use overlay_ebpf::abi::PeerIndex;
use tokio::{sync::Semaphore, time::Instant};

use super::address::{self, ManagerAddress, raft_id};
use crate::daemon::{
    control::{
        client::{ClientError, ControlClient},
        raft::RaftConnection,
    },
    store::StateReader,
};

/// How many calls to one manager may be under way.
const MAX_IN_FLIGHT: usize = 8;

/// Why another manager did not answer.
#[derive(Debug, thiserror::Error)]
pub enum RaftCallError {
    #[error("manager {to}: {error}")]
    Client { to: u64, error: Box<ClientError> },
    /// The manager takes calls and answers none.
    #[error("manager {to} has not responded to the previous {MAX_IN_FLIGHT} requests")]
    Busy { to: u64 },
    /// The membership contains the manager, but nothing names its address.
    #[error("manager {to} is not in the member list, so its address is unknown")]
    NoAddress { to: u64 },
    #[error("manager {to} rejected the request: {refused}")]
    Rejected { to: u64, refused: RaftRequestError },
    #[error(
        "manager {to} sent an unexpected type of response{REMEDY}upgrade the node that runs the \
         older release"
    )]
    Unexpected { to: u64 },
    /// The call was made while this node was stopping.
    #[error("this node is shutting down")]
    Stopped,
}

/// The connections to all other managers.
pub struct RaftConnections {
    client: ControlClient,
    own: PeerIndex,
    reader: StateReader,
    pools: Mutex<HashMap<u64, Arc<ManagerPool>>>,
    last_seen: Mutex<BTreeMap<u64, Instant>>,
    /// Why managers that are up are not heard, such as a wrong clock.
    rejections: Mutex<BTreeMap<u64, String>>,
}

struct ManagerPool {
    idle: Mutex<Vec<RaftConnection>>,
    permits: Arc<Semaphore>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl RaftConnections {
    pub fn new(client: ControlClient, own: PeerIndex, reader: StateReader) -> Arc<Self> {
        Arc::new(Self {
            client,
            own,
            reader,
            pools: Mutex::default(),
            last_seen: Mutex::default(),
            rejections: Mutex::default(),
        })
    }

    /// The head of a message to manager `to`.
    pub fn head(&self, to: PeerIndex) -> RaftHeader {
        RaftHeader {
            log: self
                .reader
                .with(|state| state.cluster().map(LogIdentity::new)),
            from: self.own,
            to,
        }
    }

    /// Notes that a manager has answered or called.
    pub fn mark_seen(&self, from: u64) {
        lock(&self.last_seen).insert(from, Instant::now());
        lock(&self.rejections).remove(&from);
    }

    /// Why a manager that is up does not talk with this one, if that is so.
    pub fn rejection_reason(&self, manager: u64) -> Option<String> {
        lock(&self.rejections).get(&manager).cloned()
    }

    /// The managers that answered or called within `time`, this one included.
    pub fn reachable(&self, time: Duration) -> BTreeSet<u64> {
        let last_seen = lock(&self.last_seen);
        let is_recent = |(_, at): &(&u64, &Instant)| at.elapsed() <= time;
        let others = last_seen.iter().filter(is_recent).map(|(from, _)| *from);
        others.chain([raft_id(self.own)]).collect()
    }

    /// The address of manager `to`, from the log, or else from raft's membership.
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
        lock(&self.pools).entry(to).or_insert_with(new).clone()
    }

    /// Calls manager `to`. The call continues if this future is dropped.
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
            let answer = connections.send_request(&pool, address, &request).await;
            match &answer {
                Ok(_) => connections.mark_seen(to),
                Err(
                    error @ (ClientError::Peer(_)
                    | ClientError::Alert { .. }
                    | ClientError::Handshake { .. }),
                ) => {
                    lock(&connections.rejections).insert(to, error.to_string());
                }
                Err(_) => {
                    lock(&connections.rejections).remove(&to);
                }
            }
            answer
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
        let idle = lock(&pool.idle).pop();
        // The other side may have closed this connection since. Messages of raft may be repeated.
        if let Some(mut connection) = idle
            && let Ok(response) = connection.request(request).await
        {
            lock(&pool.idle).push(connection);
            return Ok(response);
        }
        let mut connection = self.client.connect_manager(to.control, to.node).await?;
        let response = connection.request(request).await?;
        lock(&pool.idle).push(connection);
        Ok(response)
    }

    /// Closes all connections.
    pub async fn close(&self) {
        let pools: Vec<_> = lock(&self.pools).drain().collect();
        for (_, pool) in pools {
            let idle = std::mem::take(&mut *lock(&pool.idle));
            for connection in idle {
                connection.close().await;
            }
        }
    }
}
