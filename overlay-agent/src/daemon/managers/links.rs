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
const CALLS: usize = 8;

/// Why another manager did not answer.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    #[error("manager {to}: {error}")]
    Client { to: u64, error: Box<ClientError> },
    /// The manager takes calls and answers none.
    #[error("manager {to} has not responded to the previous {CALLS} requests")]
    Busy { to: u64 },
    /// The membership contains the manager, but nothing names its address.
    #[error("manager {to} is not in the member list, so its address is unknown")]
    NoAddress { to: u64 },
    #[error("manager {to} rejected the request: {refused}")]
    Refused { to: u64, refused: RaftRequestError },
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
pub struct Links {
    client: ControlClient,
    own: PeerIndex,
    reader: StateReader,
    ways: Mutex<HashMap<u64, Arc<Way>>>,
    heard: Mutex<BTreeMap<u64, Instant>>,
    /// Why managers that are up are not heard, such as a wrong clock.
    refusals: Mutex<BTreeMap<u64, String>>,
}

struct Way {
    idle: Mutex<Vec<RaftConnection>>,
    calls: Arc<Semaphore>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Links {
    pub fn new(client: ControlClient, own: PeerIndex, reader: StateReader) -> Arc<Self> {
        Arc::new(Self {
            client,
            own,
            reader,
            ways: Mutex::default(),
            heard: Mutex::default(),
            refusals: Mutex::default(),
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
    pub fn hear(&self, from: u64) {
        lock(&self.heard).insert(from, Instant::now());
        lock(&self.refusals).remove(&from);
    }

    /// Why a manager that is up does not talk with this one, if that is so.
    pub fn refusal(&self, of: u64) -> Option<String> {
        lock(&self.refusals).get(&of).cloned()
    }

    /// The managers that answered or called within `time`, this one included.
    pub fn answering(&self, time: Duration) -> BTreeSet<u64> {
        let heard = lock(&self.heard);
        let lately = |(_, at): &(&u64, &Instant)| at.elapsed() <= time;
        let others = heard.iter().filter(lately).map(|(from, _)| *from);
        others.chain([raft_id(self.own)]).collect()
    }

    /// The address of manager `to`, from the log, or else from raft's membership.
    fn locate(&self, to: u64, known: Option<ManagerAddress>) -> Option<ManagerAddress> {
        self.reader
            .with(|state| address::lookup_in_member_list(state.cluster()?, to))
            .or(known)
    }

    fn way(&self, to: u64) -> Arc<Way> {
        let new = || {
            Arc::new(Way {
                idle: Mutex::default(),
                calls: Arc::new(Semaphore::new(CALLS)),
            })
        };
        lock(&self.ways).entry(to).or_insert_with(new).clone()
    }

    /// Calls manager `to`. The call continues if this future is dropped.
    pub async fn call(
        self: &Arc<Self>,
        to: u64,
        known: Option<ManagerAddress>,
        request: RaftRequest,
    ) -> Result<RaftResponse, CallError> {
        let way = self.way(to);
        let Ok(call) = way.calls.clone().try_acquire_owned() else {
            return Err(CallError::Busy { to });
        };
        let address = self.locate(to, known).ok_or(CallError::NoAddress { to })?;
        let links = self.clone();
        let asked = tokio::spawn(async move {
            let _call = call;
            let answer = links.ask(&way, address, &request).await;
            match &answer {
                Ok(_) => links.hear(to),
                Err(
                    error @ (ClientError::Peer(_)
                    | ClientError::Alert { .. }
                    | ClientError::Handshake { .. }),
                ) => {
                    lock(&links.refusals).insert(to, error.to_string());
                }
                Err(_) => {
                    lock(&links.refusals).remove(&to);
                }
            }
            answer
        });
        match asked.await {
            Ok(Ok(RaftResponse::Rejected(refused))) => Err(CallError::Refused { to, refused }),
            Ok(Ok(response)) => Ok(response),
            Ok(Err(error)) => Err(CallError::Client {
                to,
                error: Box::new(error),
            }),
            Err(_) => Err(CallError::Stopped),
        }
    }

    async fn ask(
        &self,
        way: &Way,
        to: ManagerAddress,
        request: &RaftRequest,
    ) -> Result<RaftResponse, ClientError> {
        let kept = lock(&way.idle).pop();
        // The other side may have closed this connection since. Messages of raft may be repeated.
        if let Some(mut connection) = kept
            && let Ok(response) = connection.request(request).await
        {
            lock(&way.idle).push(connection);
            return Ok(response);
        }
        let mut connection = self.client.connect_manager(to.control, to.node).await?;
        let response = connection.request(request).await?;
        lock(&way.idle).push(connection);
        Ok(response)
    }

    /// Closes all connections.
    pub async fn close(&self) {
        let ways: Vec<_> = lock(&self.ways).drain().collect();
        for (_, way) in ways {
            let idle = std::mem::take(&mut *lock(&way.idle));
            for connection in idle {
                connection.close().await;
            }
        }
    }
}
