//! Sends overview requests to all other nodes concurrently, and dispatches the requests that arrive
//! from them.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::SocketAddr,
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures_util::future::{BoxFuture, join_all};
use overlay_cluster::id::NodeId;
use overlay_control::handler::Caller;
use overlay_primitives::time::Timestamp;
use overlay_transport::control::client::{ClientError, ControlClient, ControlConnection};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use super::reporter::Reporter;
use crate::machine::SharedMachine;

/// Timeout for a node's response to an overview request. It allows for the first response, which
/// the node delays while it measures traffic rates.
pub const QUERY_TIMEOUT: Duration = Duration::from_millis(1500);
/// The shorter timeout for a live (continuously refreshed) query to a node that responded recently.
const LIVE_QUERY_TIMEOUT: Duration = Duration::from_millis(900);
/// Time for which the connection to a node, or the error from its last query, is cached.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// An upper bound on the time that gossip needs to declare a node down.
const MAX_FAILURE_DETECTION_TIME: Duration = Duration::from_secs(60);

/// Handles an encoded overview request from another node. The error is a human-readable message.
pub type OverviewHandler =
    Box<dyn Fn(Caller, Vec<u8>) -> BoxFuture<'static, Result<Vec<u8>, String>> + Send + Sync>;

/// The reason why a node did not respond to an overview request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OverviewError {
    /// The TCP connection was refused: the agent is not listening, or a firewall rejected it.
    ConnectionRefused,
    /// The node accepted the connection but did not respond in time.
    Timeout,
    /// No connection to the node could be established in time.
    Unreachable,
    Failed(String),
}

/// Sends an overview request to every other node, and passes incoming requests to the agent.
pub struct OverviewFanout {
    machine: Arc<SharedMachine>,
    client: ControlClient,
    reporter: Arc<Reporter>,
    nodes: Mutex<BTreeMap<NodeId, QueryState>>,
    last_up: Mutex<LastUp>,
    handler: OnceLock<OverviewHandler>,
}

/// The cached connection and result from the latest overview request to one node.
#[derive(Default)]
struct QueryState {
    finished: Option<Instant>,
    connection: Option<Box<ControlConnection>>,
    error: Option<OverviewError>,
    /// Whether a background retry is in progress after a failed query.
    is_retrying: bool,
    last_response: Option<Timestamp>,
}

/// The time at which gossip last reported each node as up.
#[derive(Default)]
struct LastUp {
    /// The nodes that were up in the latest report, and the time of that report.
    latest: Option<(BTreeSet<NodeId>, Timestamp)>,
    /// The members that were up only in an earlier report.
    earlier: BTreeMap<NodeId, Timestamp>,
}

impl LastUp {
    fn get(&self, node: &NodeId) -> Option<Timestamp> {
        match &self.latest {
            Some((up, time)) if up.contains(node) => Some(*time),
            _ => self.earlier.get(node).copied(),
        }
    }

    fn record(
        &mut self,
        up: BTreeSet<NodeId>,
        time: Timestamp,
        is_member: impl Fn(&NodeId) -> bool,
    ) {
        if let Some((before, at)) = &self.latest {
            self.earlier
                .extend(before.difference(&up).map(|node| (*node, *at)));
        }
        self.earlier
            .retain(|node, _| is_member(node) && !up.contains(node));
        self.latest = Some((up, time));
    }
}

impl OverviewFanout {
    pub(crate) fn new(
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

    /// Registers the handler for incoming overview requests. Only the first call has an effect.
    pub fn set_handler(&self, handler: OverviewHandler) {
        let _already = self.handler.set(handler);
    }

    pub(crate) async fn handle_request(
        &self,
        caller: Caller,
        request: Vec<u8>,
    ) -> Result<Vec<u8>, String> {
        let handler = self.handler.get().ok_or("its agent is starting")?;
        handler(caller, request).await
    }

    /// Sends `request` to every other node for which it is `Some`, and returns each node's response
    /// or error.
    ///
    /// With `live`, a node whose last query failed does not delay the result: its previous error is
    /// returned, and the query is retried in the background.
    pub async fn query_overview(
        self: &Arc<Self>,
        live: bool,
        request: impl Fn(&NodeId) -> Option<Vec<u8>>,
    ) -> BTreeMap<NodeId, Result<Vec<u8>, OverviewError>> {
        let (view, started) = (self.machine.view(), Instant::now());
        let others = view.peers.iter().filter(|(id, _)| **id != view.node);
        let queries = others.filter_map(|(id, peer)| {
            let (fanout, id, address) = (self.clone(), *id, peer.contact.control);
            let request = request(&id)?;
            Some(async move {
                if live && let Some(error) = fanout.retry_failed_query(id, address, &request) {
                    return (id, Err(error));
                }
                // Spawn a task for each query, so that the TLS handshakes run on all CPUs.
                let response =
                    tokio::spawn(fanout.query_node(id, address, request, live, started)).await;
                (id, response.unwrap_or(Err(OverviewError::Unreachable)))
            })
        });
        join_all(queries).await.into_iter().collect()
    }

    /// Sends `request` to one node on a new connection, and waits up to `limit` for the response.
    pub async fn query_one(
        &self,
        id: NodeId,
        request: Vec<u8>,
        limit: Duration,
    ) -> Result<Vec<u8>, OverviewError> {
        let address = self
            .machine
            .view()
            .peers
            .get(&id)
            .map(|it| it.contact.control);
        let connect = self
            .client
            .connect(address.ok_or(OverviewError::Unreachable)?, id);
        let deadline = Instant::now() + limit;
        let connected = timeout_at(deadline, connect).await;
        let connected = connected.map_err(|_| OverviewError::Unreachable)?;
        let mut connection = connected.map_err(OverviewError::from_client_error)?;
        let response = timeout_at(deadline, connection.query_overview(request)).await;
        (response.map_err(|_| OverviewError::Timeout)?).map_err(OverviewError::from_client_error)
    }

    /// If the last query to the node failed, returns that error and starts a background retry,
    /// unless one is already running.
    fn retry_failed_query(
        self: &Arc<Self>,
        id: NodeId,
        address: SocketAddr,
        request: &[u8],
    ) -> Option<OverviewError> {
        let mut nodes = self.nodes.lock();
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
        let idle = self.nodes.lock().entry(id).or_default().connection.take();
        let limit = match idle {
            Some(_) if live => LIVE_QUERY_TIMEOUT,
            _ => QUERY_TIMEOUT,
        };
        let mut timeout_error = OverviewError::Unreachable;
        let exchange = async {
            // The idle connection fails if the peer's agent has restarted. Open a new connection in
            // that case.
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
        let mut nodes = self.nodes.lock();
        let state = nodes.entry(id).or_default();
        (state.finished, state.is_retrying) = (Some(Instant::now()), false);
        state.error = result.as_ref().err().cloned();
        let (connection, response) = result?;
        (state.connection, state.last_response) = (Some(connection), Some(time));
        Ok(response)
    }

    /// Returns the time at which `node` last responded or was last up according to gossip. Returns
    /// `None` if neither has happened since this node started.
    pub fn last_seen(&self, node: &NodeId) -> Option<Timestamp> {
        let last_response = self.nodes.lock().get(node).and_then(|it| it.last_response);
        let up = self.last_up.lock().get(node);
        // Gossip reports a failed node as up for a while, so prefer the last response unless
        // gossip's time is much later.
        let is_later = |up: &Timestamp| {
            last_response.is_none_or(|at| up.since(at) > MAX_FAILURE_DETECTION_TIME)
        };
        up.filter(is_later).or(last_response)
    }

    /// Records which nodes are up, closes idle connections, and drops the state of nodes that have
    /// left the cluster.
    pub(crate) fn prune_overview(&self) {
        let (view, time) = (self.machine.view(), self.reporter.wall_time());
        let now_up = self
            .machine
            .read(|machine| machine.gossip().membership().up().clone());
        self.last_up
            .lock()
            .record(now_up, time, |node| view.peers.contains_key(node));
        self.nodes.lock().retain(|node, state| {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn down_node_keeps_the_time_when_it_was_last_up_until_it_leaves() {
        let [first, second] = [1, 2].map(|number| NodeId::from_bytes([number; 16]));
        let (mut last_up, at) = (LastUp::default(), Timestamp::from_secs);
        last_up.record([first, second].into(), at(5), |_| true);
        last_up.record([first].into(), at(10), |_| true);
        last_up.record([first].into(), at(15), |_| true);
        assert_eq!(last_up.get(&first), Some(at(15)));
        assert_eq!(last_up.get(&second), Some(at(5)));
        last_up.record([first].into(), at(20), |node| *node == first);
        assert_eq!(last_up.get(&second), None);
    }
}
