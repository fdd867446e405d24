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
pub const PATIENCE: Duration = Duration::from_millis(1500);
/// The same for a node that has answered a moment ago, when somebody watches.
const SHORT_PATIENCE: Duration = Duration::from_millis(900);
/// For how long a connection, or the lack of one, says something of the next question.
const KEPT_FOR: Duration = Duration::from_secs(5);

/// Longer than gossip takes to give a node up.
const GIVING_UP: Duration = Duration::from_secs(60);

/// Answers the question of another node. The error is a sentence.
pub type Answerer =
    Box<dyn Fn(Caller, Vec<u8>) -> BoxFuture<'static, Result<Vec<u8>, String>> + Send + Sync>;

/// Why there is no answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Silence {
    /// Its release does not know the question, and it is not asked.
    Outdated,
    /// Nothing listens at the agent's port, or a firewall says so.
    Refused,
    /// It takes the connection, and does not answer in time.
    Slow,
    /// Nothing comes back in time.
    Unreachable,
    Failed(String),
}

/// Sends a query to every other node, and passes their queries to the agent.
pub struct Survey {
    machine: Arc<SharedMachine>,
    client: ControlClient,
    reporter: Arc<Reporter>,
    nodes: Mutex<BTreeMap<NodeId, Asked>>,
    /// When gossip last had each node for up.
    up: Mutex<BTreeMap<NodeId, Timestamp>>,
    answerer: OnceLock<Answerer>,
}

/// What the last question to a node has left.
#[derive(Default)]
struct Asked {
    ended: Option<Instant>,
    connection: Option<Box<ControlConnection>>,
    silence: Option<Silence>,
    /// Whether a question is under way for which nobody waits.
    is_retried: bool,
    answered: Option<Timestamp>,
}

impl Survey {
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
            up: Mutex::default(),
            answerer: OnceLock::new(),
        }
    }

    /// Names who answers, once.
    pub fn answer_by(&self, answerer: Answerer) {
        let _already = self.answerer.set(answerer);
    }

    pub(super) async fn answer(
        &self,
        caller: Caller,
        question: Vec<u8>,
    ) -> Result<Vec<u8>, String> {
        let answerer = self.answerer.get().ok_or("its agent is starting")?;
        answerer(caller, question).await
    }

    fn up(&self) -> MutexGuard<'_, BTreeMap<NodeId, Timestamp>> {
        self.up.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn nodes(&self) -> MutexGuard<'_, BTreeMap<NodeId, Asked>> {
        self.nodes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The answer of each other node to its question. With `live`, a node that was silent is asked without waiting for it.
    pub async fn survey(
        self: &Arc<Self>,
        live: bool,
        question: impl Fn(&NodeId) -> Vec<u8>,
    ) -> BTreeMap<NodeId, Result<Vec<u8>, Silence>> {
        let (view, begun) = (self.machine.view(), Instant::now());
        let others = view.peers.iter().filter(|(id, _)| **id != view.node);
        let asked = others.map(|(id, peer)| {
            let (survey, id, address) = (self.clone(), *id, peer.contact.control);
            let is_outdated = peers_without_support([peer]).next().is_some();
            let question = question(&id);
            async move {
                if is_outdated {
                    return (id, Err(Silence::Outdated));
                }
                if live && let Some(silence) = survey.retry(id, address, &question) {
                    return (id, Err(silence));
                }
                // A task of its own, so that handshakes use all processors.
                let answer =
                    tokio::spawn(survey.question(id, address, question, live, begun)).await;
                (id, answer.unwrap_or(Err(Silence::Unreachable)))
            }
        });
        join_all(asked).await.into_iter().collect()
    }

    /// If the node was silent, why; it is then asked again, one question at a time.
    fn retry(
        self: &Arc<Self>,
        id: NodeId,
        address: SocketAddr,
        question: &[u8],
    ) -> Option<Silence> {
        let mut nodes = self.nodes();
        let asked = nodes.get_mut(&id)?;
        let silence = asked.silence.clone()?;
        if !std::mem::replace(&mut asked.is_retried, true) {
            tokio::spawn(self.clone().question(
                id,
                address,
                question.to_vec(),
                false,
                Instant::now(),
            ));
        }
        Some(silence)
    }

    async fn question(
        self: Arc<Self>,
        id: NodeId,
        address: SocketAddr,
        question: Vec<u8>,
        live: bool,
        begun: Instant,
    ) -> Result<Vec<u8>, Silence> {
        let kept = self.nodes().entry(id).or_default().connection.take();
        let patience = match kept {
            Some(_) if live => SHORT_PATIENCE,
            _ => PATIENCE,
        };
        let mut late = Silence::Unreachable;
        let exchange = async {
            // The agent there may have been restarted since.
            if let Some(mut kept) = kept
                && let Ok(answer) = kept.query_overview(question.clone()).await
            {
                return Ok((kept, answer));
            }
            let mut connection = Box::new(self.client.connect(address, id).await?);
            late = Silence::Slow;
            let answer = connection.query_overview(question).await?;
            Ok((connection, answer))
        };
        let ended = match timeout_at(begun + patience, exchange).await {
            Ok(ended) => ended.map_err(Silence::of),
            Err(_) => Err(late),
        };
        let time = self.reporter.time();
        let mut nodes = self.nodes();
        let asked = nodes.entry(id).or_default();
        (asked.ended, asked.is_retried) = (Some(Instant::now()), false);
        asked.silence = ended.as_ref().err().cloned();
        let (connection, answer) = ended?;
        (asked.connection, asked.answered) = (Some(connection), Some(time));
        Ok(answer)
    }

    /// When a node last answered or was up by gossip; `None` if neither has happened since the agent's start.
    pub fn last_seen(&self, node: &NodeId) -> Option<Timestamp> {
        let answered = self.nodes().get(node).and_then(|it| it.answered);
        let up = self.up().get(node).copied();
        // Gossip takes so long that an answer a little before its verdict is the better time.
        let is_later = |up: &Timestamp| answered.is_none_or(|at| up.since(at) > GIVING_UP);
        up.filter(is_later).or(answered)
    }

    /// Notes who is up, closes the connections that nobody uses any more, and forgets who has left the cluster.
    pub(super) fn tidy_survey(&self) {
        let (view, time) = (self.machine.view(), self.reporter.time());
        let now_up = self
            .machine
            .look(|member| member.gossip().membership().up().clone());
        let mut up = self.up();
        up.extend(now_up.into_iter().map(|node| (node, time)));
        up.retain(|node, _| view.peers.contains_key(node));
        drop(up);
        self.nodes().retain(|node, asked| {
            if asked.ended.is_some_and(|at| at.elapsed() > KEPT_FOR) {
                (asked.connection, asked.silence) = (None, None);
            }
            view.peers.contains_key(node)
        });
    }
}

impl Silence {
    fn of(error: ClientError) -> Self {
        match error {
            ClientError::Connect { error, .. } => match error.kind() {
                io::ErrorKind::ConnectionRefused => Self::Refused,
                _ => Self::Unreachable,
            },
            other => Self::Failed(other.to_string()),
        }
    }
}
