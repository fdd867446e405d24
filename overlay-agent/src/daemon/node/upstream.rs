//! Sends this node's requests to the managers: to the one on this host, or to any that answers.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use futures_util::future::select_ok;
use overlay_core::{
    cluster::{
        id::{EpochName, NodeId},
        identity::Role,
        member_list::MemberListError,
    },
    control::{
        handler::Caller,
        member::{CommandProposalError, MemberRequest, MemberRequestError, MemberResponse},
        secrets::SecretsResponseError,
    },
    diagnostic::{LABELLED_REMEDY, Message, REMEDY},
    key::{rotation::RotationDigest, schedule::EpochSecrets},
    replicated::{
        command::{Command, CommandOutcome},
        error::LogCommandError,
        view::{ClusterView, ViewUpdate, ViewUpdateError, ViewVersion},
    },
};
use rustls::AlertDescription;
use tokio::{sync::Semaphore, time::timeout};

use super::clock::Backoff;
use crate::daemon::control::{
    client::{ClientError, ControlClient, ControlConnection},
    request_handler::{LONG_POLL_TIMEOUT, RequestHandler},
};

/// How many requests may be under way at a time, apart from those that wait for changes.
const MAX_CONCURRENT_REQUESTS: usize = 4;
/// How many connections are kept for the next request.
const MAX_IDLE_CONNECTIONS: usize = 3;
/// How long a connection is kept: less than a server waits for the next request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How much longer than [`LONG_POLL_TIMEOUT`] a request for changes may take.
const LONG_POLL_MARGIN: Duration = Duration::from_secs(4);
/// How long the manager on this host may take to answer.
const LOCAL_TIMEOUT: Duration = Duration::from_secs(30);
/// The address that stands for the manager on this host in an error.
const LOCAL_MANAGER_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// The pauses between attempts to reach the managers.
pub(super) const RETRY_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(200), Duration::from_secs(10));
/// The pause after the managers have removed this node. A node that left may join again with the
/// same key.
pub(super) const EVICTED_RETRY_DELAY: Duration = Duration::from_secs(60);

/// Why the managers did not carry out a request.
#[derive(Debug, thiserror::Error)]
pub enum UpstreamError {
    /// The view contains no other manager, and this node is none.
    #[error("this node does not know of any manager{REMEDY}join the cluster again")]
    NoManager,
    /// This node is the only manager, and its managers' part does not run.
    #[error(
        "cannot open the manager state on this host{REMEDY}if it is locked, run `overlay \
         unlock`; otherwise check the agent's log"
    )]
    ManagerNotRunning,
    /// No manager answers.
    #[error(
        "no manager is available: {}{LABELLED_REMEDY}check that a manager is running and that no \
         firewall between the hosts blocks its TCP port",
        FailedAttempts(.0)
    )]
    Unreachable(Vec<(SocketAddr, String)>),
    /// A manager refused the request.
    #[error(transparent)]
    Rejected(Box<MemberRequestError>),
    /// This node is not a member any more.
    #[error("this node is no longer a cluster member: {0}")]
    Removed(Message),
    /// The command was sent, but no answer came.
    #[error(
        "it is unknown whether the managers applied the change ({0}){REMEDY}check the current \
         state before you try again"
    )]
    Undecided(String),
    /// The answer belongs to another kind of request.
    #[error(
        "the manager sent an unexpected type of response{REMEDY}upgrade the node that runs the \
         older release"
    )]
    Unexpected,
    #[error(transparent)]
    Secrets(#[from] SecretsResponseError),
    /// The update of the view contradicts itself or the view.
    #[error(transparent)]
    Update(#[from] ViewUpdateError),
}

impl UpstreamError {
    /// Why the log refuses the command that was proposed.
    pub fn command_error(&self) -> Option<&LogCommandError> {
        match self {
            Self::Rejected(rejection) => match &**rejection {
                MemberRequestError::Proposal(CommandProposalError::Log(error)) => Some(error),
                _ => None,
            },
            _ => None,
        }
    }
}

struct FailedAttempts<'a>(&'a [(SocketAddr, String)]);

impl fmt::Display for FailedAttempts<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, (address, reason)) in self.0.iter().enumerate() {
            let comma = if at > 0 { "; " } else { "" };
            // Most errors contain the address already.
            if reason.contains(&address.to_string()) {
                write!(f, "{comma}{reason}")?;
            } else {
                write!(f, "{comma}{address}: {reason}")?;
            }
        }
        Ok(())
    }
}

/// Sends requests to the managers.
pub struct Upstream {
    local_id: NodeId,
    client: ControlClient,
    /// Answers them here if this node is a manager.
    handler: Arc<RequestHandler>,
    permits: Semaphore,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    role: Option<Role>,
    /// The other managers; the one that answered last comes first.
    managers: VecDeque<(NodeId, SocketAddr)>,
    idle: Vec<(ControlConnection, Instant)>,
    /// Where gossip says that managers are now which the view has elsewhere.
    moved: BTreeMap<NodeId, SocketAddr>,
}

/// The result of asking one manager.
enum Attempt {
    Response(MemberResponse),
    /// Another manager may answer better.
    TryNext(String),
    Failed(UpstreamError),
}

/// The result of asking all managers.
enum Attempts {
    Response(Box<MemberResponse>),
    Failed(UpstreamError),
    /// The address of each manager, and why it did not answer.
    Exhausted(Vec<(SocketAddr, String)>),
}

impl Upstream {
    /// `client` and `handler` must belong to the node `own`.
    pub fn new(local_id: NodeId, client: ControlClient, handler: Arc<RequestHandler>) -> Self {
        Self {
            local_id,
            client,
            handler,
            permits: Semaphore::new(MAX_CONCURRENT_REQUESTS),
            state: Mutex::default(),
        }
    }

    pub fn client(&self) -> &ControlClient {
        &self.client
    }

    /// Replaces the managers by those of this view.
    pub fn update_managers(&self, view: &ClusterView) {
        let mut state = self.state();
        state.role = view.peers.get(&view.node).map(|own| own.role);
        let is_manager = |node: &NodeId| {
            let peer = view.peers.get(node);
            peer.filter(|peer| peer.role == Role::Manager && *node != self.local_id)
                .map(|peer| (*node, peer.contact.control))
        };
        let known = state.managers.iter();
        let mut managers: VecDeque<_> = known.filter_map(|(node, _)| is_manager(node)).collect();
        let mut new: Vec<_> = view
            .peers
            .keys()
            .filter_map(is_manager)
            .filter(|manager| !managers.contains(manager))
            .collect();
        // Nodes begin with different managers, to share the load.
        if !new.is_empty() {
            let first = usize::from(self.local_id.as_bytes()[0]) % new.len();
            new.rotate_left(first);
        }
        managers.extend(new);
        let current: Vec<_> = managers.iter().map(|(node, _)| *node).collect();
        state.managers = managers;
        state
            .idle
            .retain(|(connection, _)| current.contains(&connection.node()));
    }

    /// Where else managers may be that do not answer at their addresses in the view.
    pub fn set_moved_managers(&self, moved: BTreeMap<NodeId, SocketAddr>) {
        self.state().moved = moved;
    }

    /// Sends the next request to another manager, if there is one, because this one lags.
    pub fn rotate_managers(&self) {
        let managers = &mut self.state().managers;
        if let Some(first) = managers.pop_front() {
            managers.push_back(first);
        }
    }

    /// Whether the manager on this host is up to date. True if there is none.
    pub fn is_current(&self) -> bool {
        self.handler.is_current().unwrap_or(true)
    }

    /// Gets the changes since the version `have`.
    pub async fn pull_view(&self, have: Option<ViewVersion>) -> Result<ViewUpdate, UpstreamError> {
        expect_update(self.request(MemberRequest::PullView { have }).await?)
    }

    /// Gets the changes since the version `have` from a manager on another host.
    pub async fn pull_view_from_remote(
        &self,
        have: Option<ViewVersion>,
    ) -> Result<ViewUpdate, UpstreamError> {
        let managers = self.state().managers.clone();
        match self
            .request_remote(&managers, &MemberRequest::PullView { have })
            .await
        {
            Attempts::Response(response) => expect_update(*response),
            Attempts::Failed(error) => Err(error),
            Attempts::Exhausted(tried) => Err(UpstreamError::Unreachable(tried)),
        }
    }

    /// Gets the changes since the version `have` as soon as there are some, or an empty update
    /// after a while.
    pub async fn watch_view(&self, have: ViewVersion) -> Result<ViewUpdate, UpstreamError> {
        expect_update(self.request(MemberRequest::WatchView { have }).await?)
    }

    /// Gets the secrets of those of `epochs` that are live.
    pub async fn pull_secrets(
        &self,
        epochs: Vec<EpochName>,
    ) -> Result<Vec<(EpochName, EpochSecrets)>, UpstreamError> {
        let requested = epochs.clone();
        match self.request(MemberRequest::PullSecrets { epochs }).await? {
            MemberResponse::Secrets(handout) => Ok(handout.into_verified(&requested)?),
            _ => Err(UpstreamError::Unexpected),
        }
    }

    pub async fn report(&self, digest: RotationDigest) -> Result<(), UpstreamError> {
        match self.request(MemberRequest::ReportDigest(digest)).await? {
            MemberResponse::Accepted => Ok(()),
            _ => Err(UpstreamError::Unexpected),
        }
    }

    /// Puts a command in the log, if this node may.
    pub async fn propose(&self, command: Command) -> Result<CommandOutcome, UpstreamError> {
        let request = MemberRequest::Propose {
            command: Box::new(command),
            forwarded: false,
        };
        match self.request(request).await? {
            MemberResponse::Outcome(outcome) => Ok(*outcome),
            _ => Err(UpstreamError::Unexpected),
        }
    }

    /// Asks the manager on this host first, and then the others in turn. A manager on this host
    /// that is cut off from the others comes last: it may have been removed and not know it.
    pub async fn request(&self, request: MemberRequest) -> Result<MemberResponse, UpstreamError> {
        let (managers, role) = {
            let state = self.state();
            (state.managers.clone(), state.role)
        };
        let local = self.handler.is_current().zip(role);
        if local.is_none() && managers.is_empty() {
            return Err(match role {
                Some(Role::Manager) => UpstreamError::ManagerNotRunning,
                _ => UpstreamError::NoManager,
            });
        }
        let local_first = local.is_some_and(|(is_current, _)| is_current);
        let mut tried = Vec::new();
        for is_local in [local_first, !local_first] {
            let attempts = match local {
                Some((_, role)) if is_local => self.request_local(role, &request).await,
                None if is_local => continue,
                _ => self.request_remote(&managers, &request).await,
            };
            match attempts {
                Attempts::Response(response) => return Ok(*response),
                Attempts::Failed(error) => return Err(error),
                Attempts::Exhausted(more) => tried.extend(more),
            }
        }
        Err(UpstreamError::Unreachable(tried))
    }

    async fn request_local(&self, role: Role, request: &MemberRequest) -> Attempts {
        let node = self.local_id;
        let result = timeout(
            LOCAL_TIMEOUT,
            Box::pin(
                self.handler
                    .handle_member_request(Caller { node, role }, request.clone()),
            ),
        );
        let attempt = match result.await {
            Ok(MemberResponse::Rejected(rejection)) => classify_rejection(rejection, request),
            Ok(response) => Attempt::Response(response),
            Err(_) if is_proposal(request) => {
                let error =
                    format!("the manager on this host did not respond within {LOCAL_TIMEOUT:?}");
                Attempt::Failed(UpstreamError::Undecided(error))
            }
            Err(_) => Attempt::TryNext("no response".to_owned()),
        };
        match attempt {
            Attempt::Response(response) => Attempts::Response(Box::new(response)),
            Attempt::Failed(error) => Attempts::Failed(error),
            Attempt::TryNext(reason) => {
                tracing::debug!(why = %reason, "the manager on this host cannot handle the request");
                Attempts::Exhausted(vec![(LOCAL_MANAGER_ADDRESS, reason)])
            }
        }
    }

    async fn request_remote(
        &self,
        managers: &VecDeque<(NodeId, SocketAddr)>,
        request: &MemberRequest,
    ) -> Attempts {
        let is_long_poll = matches!(request, MemberRequest::WatchView { .. });
        let _permit = if is_long_poll {
            None
        } else {
            self.permits.acquire().await.ok()
        };
        let mut tried = Vec::new();
        for (node, address) in managers.iter().copied() {
            let attempt = self.try_manager(node, address, request);
            let attempt = if is_long_poll {
                // The host of a silent manager may be down, and other managers have the changes.
                let timed_out = |_| Attempt::TryNext("no response".to_owned());
                timeout(LONG_POLL_TIMEOUT + LONG_POLL_MARGIN, attempt)
                    .await
                    .unwrap_or_else(timed_out)
            } else {
                attempt.await
            };
            match attempt {
                Attempt::Response(response) => {
                    self.prefer(node);
                    return Attempts::Response(Box::new(response));
                }
                Attempt::Failed(error) => return Attempts::Failed(error),
                Attempt::TryNext(reason) => {
                    tracing::debug!(%node, %address, why = %reason, "a request to a manager failed; trying the next manager");
                    tried.push((address, reason));
                }
            }
        }
        Attempts::Exhausted(tried)
    }

    async fn try_manager(
        &self,
        node: NodeId,
        address: SocketAddr,
        request: &MemberRequest,
    ) -> Attempt {
        // A proposal needs a fresh connection. The manager may have closed a kept one, and then
        // nobody could tell whether it got the proposal.
        if !is_proposal(request)
            && let Some(mut connection) = self.take_idle_connection(node)
        {
            match connection.request_from_manager(request).await {
                // The manager closed the connection before it read the request.
                Err(
                    ClientError::Closed { .. }
                    | ClientError::Frame { .. }
                    | ClientError::Alert { .. },
                ) => {}
                result => return self.finish_attempt(connection, result, request),
            }
        }
        let moved = self.state().moved.get(&node).copied();
        let addresses = [Some(address), moved].into_iter().flatten();
        let connecting = addresses.map(|candidate| Box::pin(self.client.connect(candidate, node)));
        match select_ok(connecting).await {
            Ok((mut connection, _slower)) => {
                let result = connection.request_from_manager(request).await;
                self.finish_attempt(connection, result, request)
            }
            Err(error) => classify_client_error(error),
        }
    }

    fn finish_attempt(
        &self,
        connection: ControlConnection,
        result: Result<MemberResponse, ClientError>,
        request: &MemberRequest,
    ) -> Attempt {
        let attempt = match result {
            Ok(response) => Attempt::Response(response),
            Err(ClientError::Rejected(rejection)) => classify_rejection(rejection, request),
            Err(error @ (ClientError::NotManager { .. } | ClientError::Peer(_))) => {
                Attempt::TryNext(error.to_string())
            }
            Err(
                error @ (ClientError::Closed { .. }
                | ClientError::Frame { .. }
                | ClientError::Timeout { .. }),
            ) if is_proposal(request) => {
                Attempt::Failed(UpstreamError::Undecided(error.to_string()))
            }
            Err(error) => classify_client_error(error),
        };
        if connection.is_usable() {
            let mut state = self.state();
            state.idle.push((connection, Instant::now()));
            if state.idle.len() > MAX_IDLE_CONNECTIONS {
                state.idle.remove(0);
            }
        }
        attempt
    }

    fn take_idle_connection(&self, node: NodeId) -> Option<ControlConnection> {
        let mut state = self.state();
        state
            .idle
            .retain(|(_, since)| since.elapsed() < IDLE_TIMEOUT);
        let at = state
            .idle
            .iter()
            .rposition(|(connection, _)| connection.node() == node)?;
        Some(state.idle.remove(at).0)
    }

    fn prefer(&self, node: NodeId) {
        let managers = &mut self.state().managers;
        if let Some(at) = managers.iter().position(|(known, _)| *known == node) {
            managers.rotate_left(at);
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

const fn is_proposal(request: &MemberRequest) -> bool {
    matches!(request, MemberRequest::Propose { .. })
}

/// Whether another manager may answer a request that one has refused.
fn classify_rejection(rejection: Box<MemberRequestError>, request: &MemberRequest) -> Attempt {
    match &*rejection {
        MemberRequestError::MemberList(
            error @ (MemberListError::Evicted { .. } | MemberListError::HasLeft { .. }),
        ) => Attempt::Failed(UpstreamError::Removed(Message::from_display(&error))),
        // This manager lags, or has no log.
        MemberRequestError::NotManager
        | MemberRequestError::MemberList(_)
        | MemberRequestError::Proposal(
            CommandProposalError::NotLeader { .. } | CommandProposalError::NoLeader(_),
        ) => Attempt::TryNext(rejection.to_string()),
        // This manager may not have the epoch yet.
        MemberRequestError::Epoch(_) if !is_proposal(request) => {
            Attempt::TryNext(rejection.to_string())
        }
        _ => Attempt::Failed(UpstreamError::Rejected(rejection)),
    }
}

/// The changes that a manager answered with.
fn expect_update(response: MemberResponse) -> Result<ViewUpdate, UpstreamError> {
    match response {
        MemberResponse::View(update) => Ok(update),
        _ => Err(UpstreamError::Unexpected),
    }
}

/// Whether another manager may be asked after a connection failed.
fn classify_client_error(error: ClientError) -> Attempt {
    match error {
        ClientError::Alert {
            alert: AlertDescription::CertificateRevoked,
            ..
        } => Attempt::Failed(UpstreamError::Removed(Message::from_display(&error))),
        error => Attempt::TryNext(error.to_string()),
    }
}
