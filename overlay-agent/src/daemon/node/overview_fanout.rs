//! Asks all other nodes one question at a time, for somebody who looks at the cluster; and answers theirs.

use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
    time::Duration,
};

use futures_util::future::{BoxFuture, join_all};
use overlay_core::{
    cluster::id::NodeId, control::handler::Caller, replicated::view::peers_without_support,
    time::Timestamp,
};
use tokio::time::{Instant, timeout_at};

use super::{machine::SharedMachine, reporter::Reporter};
use crate::daemon::control::client::{ClientError, ControlClient, ControlConnection};

/// How long a node may take. Its first answer has rates, for which it measures a moment.
pub const QUERY_TIMEOUT: Duration = Duration::from_millis(1500);
/// The same for a node that has answered a moment ago, when somebody watches.
const LIVE_QUERY_TIMEOUT: Duration = Duration::from_millis(900);
/// For how long a connection, or the lack of one, says something of the next question.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// Longer than gossip takes to give a node up.
const MAX_FAILURE_DETECTION_TIME: Duration = Duration::from_secs(60);

/// Answers the question of another node. The error is a sentence.
pub type OverviewHandler =
    Box<dyn Fn(Caller, Vec<u8>) -> BoxFuture<'static, Result<Vec<u8>, String>> + Send + Sync>;

/// Why there is no answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OverviewError {
    /// Its release does not know the question, and it is not asked.
    Outdated,
    /// Nothing listens at the agent's port, or a firewall says so.
    ConnectionRefused,
    /// It takes the connection, and does not answer in time.
    Timeout,
    /// Nothing comes back in time.
    Unreachable,
    Failed(String),
}

/// Sends a query to every other node, and passes their queries to the agent.
pub struct OverviewFanout {
    machine: Arc<SharedMachine>,
    client: ControlClient,
    reporter: Arc<Reporter>,
    nodes: Mutex<BTreeMap<NodeId, QueryState>>,
    /// When gossip last had each node for up.
    last_up: Mutex<BTreeMap<NodeId, Timestamp>>,
    handler: OnceLock<OverviewHandler>,
}

/// What the last question to a node has left.
#[derive(Default)]
struct QueryState {
    finished: Option<Instant>,
    connection: Option<Box<ControlConnection>>,
    error: Option<OverviewError>,
    /// Whether a question is under way for which nobody waits.
    is_retrying: bool,
    last_response: Option<Timestamp>,
}

impl OverviewFanout {
    pub(super) fn new(
        machine: Arc<SharedMachine>,
        client: ControlClient,
        reporter: Arc<Reporter>,
    ) -> Self {
        Self {
            machine,
            client,
            reporter,
            nodes: Mutex::default(),
            last_up: Mutex::default(),
            handler: OnceLock::new(),
        }
    }

    /// Names who answers, once.
    pub fn set_handler(&self, handler: OverviewHandler) {
        let _already = self.handler.set(handler);
    }

    pub(super) async fn handle_request(
        &self,
        caller: Caller,
        request: Vec<u8>,
    ) -> Result<Vec<u8>, String> {
        let handler = self.handler.get().ok_or("its agent is starting")?;
        handler(caller, request).await
    }

    fn last_up(&self) -> MutexGuard<'_, BTreeMap<NodeId, Timestamp>> {
        self.last_up.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn nodes(&self) -> MutexGuard<'_, BTreeMap<NodeId, QueryState>> {
        self.nodes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The answer of each other node to its question. With `live`, a node that was silent is asked without waiting for it.
    pub async fn query_overview(
        self: &Arc<Self>,
        live: bool,
        request: impl Fn(&NodeId) -> Vec<u8>,
    ) -> BTreeMap<NodeId, Result<Vec<u8>, OverviewError>> {
        let (view, started) = (self.machine.view(), Instant::now());
        let others = view.peers.iter().filter(|(id, _)| **id != view.node);
        let queries = others.map(|(id, peer)| {
            let (survey, id, address) = (self.clone(), *id, peer.contact.control);
            let is_outdated = peers_without_support([peer]).next().is_some();
            let request = request(&id);
            async move {
                if is_outdated {
                    return (id, Err(OverviewError::Outdated));
                }
                if live && let Some(error) = survey.retry_failed_query(id, address, &request) {
                    return (id, Err(error));
                }
                // A task of its own, so that handshakes use all processors.
                let response =
                    tokio::spawn(survey.query_node(id, address, request, live, started)).await;
                (id, response.unwrap_or(Err(OverviewError::Unreachable)))
            }
        });
        join_all(queries).await.into_iter().collect()
    }

    /// If the node was silent, why; it is then asked again, one question at a time.
    fn retry_failed_query(
        self: &Arc<Self>,
        id: NodeId,
        address: SocketAddr,
        request: &[u8],
    ) -> Option<OverviewError> {
        let mut nodes = self.nodes();
        let state = nodes.get_mut(&id)?;
        let error = state.error.clone()?;
        if !std::mem::replace(&mut state.is_retrying, true) {
            tokio::spawn(self.clone().query_node(
                id,
                address,
                request.to_vec(),
                false,
                Instant::now(),
            ));
        }
        Some(error)
    }

    async fn query_node(
        self: Arc<Self>,
        id: NodeId,
        address: SocketAddr,
        request: Vec<u8>,
        live: bool,
        started: Instant,
    ) -> Result<Vec<u8>, OverviewError> {
        let idle = self.nodes().entry(id).or_default().connection.take();
        let limit = match idle {
            Some(_) if live => LIVE_QUERY_TIMEOUT,
            _ => QUERY_TIMEOUT,
        };
        let mut timeout_error = OverviewError::Unreachable;
        let exchange = async {
            // The agent there may have been restarted since.
            if let Some(mut idle) = idle
                && let Ok(response) = idle.query_overview(request.clone()).await
            {
                return Ok((idle, response));
            }
            let mut connection = Box::new(self.client.connect(address, id).await?);
            timeout_error = OverviewError::Timeout;
            let response = connection.query_overview(request).await?;
            Ok((connection, response))
        };
        let result = match timeout_at(started + limit, exchange).await {
            Ok(result) => result.map_err(OverviewError::from_client_error),
            Err(_) => Err(timeout_error),
        };
        let time = self.reporter.wall_time();
        let mut nodes = self.nodes();
        let state = nodes.entry(id).or_default();
        (state.finished, state.is_retrying) = (Some(Instant::now()), false);
        state.error = result.as_ref().err().cloned();
        let (connection, response) = result?;
        (state.connection, state.last_response) = (Some(connection), Some(time));
        Ok(response)
    }

    /// When a node last answered or was up by gossip; `None` if neither has happened since the agent's start.
    pub fn last_seen(&self, node: &NodeId) -> Option<Timestamp> {
        let last_response = self.nodes().get(node).and_then(|it| it.last_response);
        let up = self.last_up().get(node).copied();
        // Gossip takes so long that an answer a little before its verdict is the better time.
        let is_later = |up: &Timestamp| {
            last_response.is_none_or(|at| up.since(at) > MAX_FAILURE_DETECTION_TIME)
        };
        up.filter(is_later).or(last_response)
    }

    /// Notes who is up, closes the connections that nobody uses any more, and forgets who has left the cluster.
    pub(super) fn prune_overview(&self) {
        let (view, time) = (self.machine.view(), self.reporter.wall_time());
        let now_up = self
            .machine
            .look(|machine| machine.gossip().membership().up().clone());
        let mut up = self.last_up();
        up.extend(now_up.into_iter().map(|node| (node, time)));
        up.retain(|node, _| view.peers.contains_key(node));
        drop(up);
        self.nodes().retain(|node, state| {
            if state.finished.is_some_and(|at| at.elapsed() > IDLE_TIMEOUT) {
                (state.connection, state.error) = (None, None);
            }
            view.peers.contains_key(node)
        });
    }
}

impl OverviewError {
    fn from_client_error(error: ClientError) -> Self {
        match error {
            ClientError::Connect { error, .. } => match error.kind() {
                io::ErrorKind::ConnectionRefused => Self::ConnectionRefused,
                _ => Self::Unreachable,
            },
            other => Self::Failed(other.to_string()),
        }
    }
}
