//! Sends this node's requests to the local manager or to any remote manager that responds.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt as _, future::select_ok, stream::FuturesUnordered};
use overlay_cluster::{
    id::{EpochName, NodeId},
    identity::Role,
    key::schedule::EpochSecrets,
    member_list::MemberListError,
    replicated::{
        command::{Command, CommandOutcome},
        error::LogCommandError,
        view::{ClusterView, ViewUpdate, ViewUpdateError, ViewVersion},
    },
};
use overlay_control::{
    handler::Caller,
    member::{CommandProposalError, MemberRequest, MemberRequestError, MemberResponse},
    secrets::SecretsResponseError,
};
use overlay_key_rotation::RotationDigest;
use overlay_primitives::diagnostic::{LABELLED_REMEDY, Message, REMEDY};
use overlay_transport::control::{
    client::{ClientError, ControlClient, ControlConnection},
    request_handler::{LONG_POLL_MARGIN, LONG_POLL_TIMEOUT, RequestHandler},
};
use parking_lot::Mutex;
use rustls::AlertDescription;
use tokio::{
    sync::{Notify, Semaphore},
    time::{Instant, timeout},
};

use super::lockout::LockoutDetector;
use crate::clock::Backoff;

/// Maximum number of concurrent requests to remote managers, excluding long polls.
const MAX_CONCURRENT_REQUESTS: usize = 4;
/// Maximum number of idle connections to managers that are kept for reuse.
const MAX_IDLE_CONNECTIONS: usize = 3;
/// Time for which an idle connection is kept. After that, its keepalives would cost more traffic than
/// a new handshake.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time after which [`Upstream::pull_view_from_remote`] also sends its request to the next manager.
const NEXT_MANAGER_DELAY: Duration = Duration::from_millis(500);
/// Timeout for a request to the manager on this host.
const LOCAL_TIMEOUT: Duration = Duration::from_secs(30);
/// A placeholder address that represents the manager on this host in a list of failed attempts.
const LOCAL_MANAGER_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// Backoff between attempts to reach the managers.
pub(crate) const RETRY_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(200), Duration::from_secs(10));
/// Retry delay after the managers report that this node was removed. Retries continue because a
/// node that has left may join again with the same key.
pub(crate) const EVICTED_RETRY_DELAY: Duration = Duration::from_secs(60);

/// The reason why a request to the managers failed.
#[derive(Debug, thiserror::Error)]
pub enum UpstreamError {
    /// This node is a worker, and its cluster view lists no manager.
    #[error("this node does not know of any manager{REMEDY}join the cluster again")]
    NoManager,
    /// This node is the only manager, and its manager role is locked or failed to start.
    #[error(
        "cannot open the manager state on this host{REMEDY}run `overlay status` to see the \
         cause, and `overlay unlock` if the manager is locked"
    )]
    ManagerNotRunning,
    /// No manager could serve the request. Holds each manager's address and error message.
    #[error(
        "no manager is available: {}{LABELLED_REMEDY}check that a manager is running, that these \
         addresses are current, and that this host reaches them over TCP; if all these managers \
         were replaced, run `overlay join` on this host again",
        FailedAttempts(.0)
    )]
    Unreachable(Vec<(SocketAddr, String)>),
    /// The manager that received a long poll has no quorum, so it may be missing changes.
    #[error("the manager has no quorum{REMEDY}check `overlay status` on the managers")]
    NoQuorum,
    /// A manager rejected the request, and retrying with another manager would not help.
    #[error(transparent)]
    Rejected(Box<MemberRequestError>),
    /// This node has left the cluster or has been evicted.
    #[error("this node is no longer a cluster member: {0}")]
    Removed(Message),
    /// A proposal was sent but no response arrived, so it may or may not have been committed.
    #[error(
        "it is unknown whether the managers applied the change ({0}){REMEDY}check the current \
         state before you try again"
    )]
    Undecided(String),
    /// The type of the response does not match the request.
    #[error(
        "the manager sent an unexpected type of response{REMEDY}upgrade the node that runs the \
         older release"
    )]
    Unexpected,
    #[error(transparent)]
    Secrets(#[from] SecretsResponseError),
    /// The view update is inconsistent, or cannot be applied to this node's current view.
    #[error(transparent)]
    Update(#[from] ViewUpdateError),
}

impl UpstreamError {
    /// Returns the underlying error if the cluster state machine rejected a proposed command.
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
            // Most reasons name the address that was tried, which can differ from the listed one.
            let mut words = reason.split(' ').map(|it| it.trim_end_matches(':'));
            if words.any(|it| it.parse::<SocketAddr>().is_ok()) {
                write!(f, "{comma}{reason}")?;
            } else if *address == LOCAL_MANAGER_ADDRESS {
                write!(f, "{comma}the manager on this host: {reason}")?;
            } else {
                write!(f, "{comma}{address}: {reason}")?;
            }
        }
        Ok(())
    }
}

/// Sends requests to the managers, and fails over between them.
pub struct Upstream {
    local_id: NodeId,
    client: ControlClient,
    /// Serves requests in-process if this node is a manager.
    handler: Arc<RequestHandler>,
    permits: Semaphore,
    /// Notified when the host's addresses or routes have changed.
    host_changed: Notify,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    role: Option<Role>,
    /// The other managers, in the order in which they are tried. The manager that responded last is
    /// first.
    managers: VecDeque<(NodeId, SocketAddr)>,
    idle: Vec<(ControlConnection, Instant)>,
    /// The addresses that gossip reports for managers whose address in the view is outdated.
    moved: BTreeMap<NodeId, SocketAddr>,
    lockouts: LockoutDetector,
}

/// The result of sending a request to one manager.
enum Attempt {
    Response(MemberResponse),
    /// This manager could not serve the request, but another manager might. Holds the reason.
    TryNext(String),
    Failed(UpstreamError),
}

/// The result of trying a request on a list of managers.
enum Attempts {
    Response(Box<MemberResponse>),
    Failed(UpstreamError),
    /// No manager could serve the request. Holds each manager's address and error message.
    Exhausted(Vec<(SocketAddr, String)>),
}

impl Upstream {
    /// `client` and `handler` must belong to the node `local_id`.
    pub fn new(local_id: NodeId, client: ControlClient, handler: Arc<RequestHandler>) -> Self {
        Self {
            local_id,
            client,
            handler,
            permits: Semaphore::new(MAX_CONCURRENT_REQUESTS),
            host_changed: Notify::new(),
            state: Mutex::default(),
        }
    }

    pub fn client(&self) -> &ControlClient {
        &self.client
    }

    /// Updates the list of managers from `view`, and closes idle connections to former managers.
    pub fn update_managers(&self, view: &ClusterView) {
        let mut state = self.state.lock();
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
            .iter()
            .filter(|(_, peer)| peer.role == Role::Manager)
            .filter_map(|(node, _)| is_manager(node))
            .filter(|manager| !managers.contains(manager))
            .collect();
        // Start at an offset derived from this node's ID, to spread the nodes across the managers.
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

    /// Sets alternative addresses for managers whose address has changed. They are tried
    /// concurrently with the addresses in the view.
    pub fn set_moved_managers(&self, moved: BTreeMap<NodeId, SocketAddr>) {
        self.state.lock().moved = moved;
    }

    /// Closes the connections to the managers, and repeats the requests in progress on new ones. Call
    /// this when the host's addresses or routes, or the path to a manager, have changed.
    pub(crate) fn reconnect(&self) {
        self.state.lock().idle.clear();
        self.host_changed.notify_waiters();
    }

    /// Waits for `delay`, or until [`Self::reconnect`] is called.
    pub(crate) async fn wait_before_retry(&self, delay: Duration) {
        let _timed_out = timeout(delay, self.host_changed.notified()).await;
    }

    /// Moves the preferred manager to the end of the list. Call this when that manager's state
    /// lags.
    pub fn rotate_managers(&self) {
        let managers = &mut self.state.lock().managers;
        if let Some(first) = managers.pop_front() {
            managers.push_back(first);
        }
    }

    /// Returns whether a manager runs on this host and is up to date.
    pub fn has_current_manager(&self) -> bool {
        self.handler.is_current() == Some(true)
    }

    /// Describes the rejected certificates if they keep this node from all managers.
    pub(crate) fn lockout(&self) -> Option<Message> {
        let state = self.state.lock();
        let lockout = (state.lockouts).lockout(state.managers.iter().map(|it| it.0));
        drop(state);
        lockout.filter(|_| !self.has_current_manager())
    }

    /// Whether a [`Self::lockout`] explains the node's other failures.
    pub(crate) fn is_lockout_conclusive(&self) -> bool {
        let state = self.state.lock();
        (state.managers.iter()).any(|(manager, _)| state.lockouts.is_conclusive(manager))
    }

    /// Fetches the changes to the view since version `have`, or the full view if `have` is `None`.
    pub async fn pull_view(&self, have: Option<ViewVersion>) -> Result<ViewUpdate, UpstreamError> {
        expect_update(self.request(MemberRequest::PullView { have }).await?)
    }

    /// Like [`Self::pull_view`], but skips the manager on this host, and does not wait for an
    /// unresponsive manager to time out. Earlier requests keep running while the next manager is
    /// tried, and the first response wins.
    pub async fn pull_view_from_remote(
        &self,
        have: Option<ViewVersion>,
    ) -> Result<ViewUpdate, UpstreamError> {
        let request = &MemberRequest::PullView { have };
        let mut untried = self.state.lock().managers.clone();
        let mut running = FuturesUnordered::new();
        let mut tried = Vec::new();
        loop {
            if let Some((node, address)) = untried.pop_front() {
                running.push(async move {
                    let attempt = self.try_manager(node, address, request).await;
                    (node, address, attempt)
                });
            }
            let Ok(finished) = timeout(NEXT_MANAGER_DELAY, running.next()).await else {
                continue;
            };
            match finished {
                Some((node, _, Attempt::Response(response))) => {
                    self.prefer(node);
                    return expect_update(response);
                }
                Some((_, _, Attempt::Failed(error))) => return Err(error),
                Some((_, address, Attempt::TryNext(reason))) => tried.push((address, reason)),
                None => return Err(UpstreamError::Unreachable(tried)),
            }
        }
    }

    /// Sends a request for the view to the other manager `node`, and to no further one.
    pub(crate) async fn request_view_from(
        &self,
        node: NodeId,
        request: &MemberRequest,
    ) -> Result<ViewUpdate, UpstreamError> {
        let managers = self.state.lock().managers.clone();
        let manager = managers.into_iter().find(|(known, _)| *known == node);
        let (_, address) = manager.ok_or(UpstreamError::NoManager)?;
        match self.try_manager(node, address, request).await {
            Attempt::Response(response) => expect_update(response),
            Attempt::Failed(error) => Err(error),
            Attempt::TryNext(reason) => Err(UpstreamError::Unreachable(vec![(address, reason)])),
        }
    }

    /// Long-polls for changes to the view since version `have`. Returns an empty update if nothing
    /// changes within [`LONG_POLL_TIMEOUT`].
    pub async fn watch_view(&self, have: ViewVersion) -> Result<ViewUpdate, UpstreamError> {
        expect_update(self.request(MemberRequest::WatchView { have }).await?)
    }

    /// Fetches and verifies the secrets of `epochs`. Epochs that are not live are omitted from the
    /// result.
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

    /// Proposes `command` for the Raft log and returns its outcome. The managers reject commands
    /// that this node is not authorized to issue.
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

    /// Sends `request` to the manager on this host, and then to the other managers in turn until
    /// one serves it. A local manager without a quorum is tried last, because it may have been
    /// removed without knowing.
    pub async fn request(&self, request: MemberRequest) -> Result<MemberResponse, UpstreamError> {
        let (managers, role) = {
            let state = self.state.lock();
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
                // Limit the long poll, because this manager's host may be down while other managers
                // have updates.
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
                    let routed = self.client.dialer.translated_address(&node);
                    tried.push((routed.unwrap_or(address), reason));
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
        loop {
            tokio::select! {
                attempt = self.try_manager_once(node, address, request) => return attempt,
                // A manager may have applied a proposal, so it must not be repeated.
                () = self.host_changed.notified(), if !is_proposal(request) => {}
            }
        }
    }

    async fn try_manager_once(
        &self,
        node: NodeId,
        address: SocketAddr,
        request: &MemberRequest,
    ) -> Attempt {
        // Always send a proposal on a new connection. If an idle connection turned out to be
        // closed, it would be unknown whether the manager had received the proposal.
        if !is_proposal(request)
            && let Some(mut connection) = self.take_idle_connection(node)
        {
            match connection.request_from_manager(request).await {
                // The manager has closed the idle connection. Retry on a new connection.
                Err(
                    ClientError::Closed { .. }
                    | ClientError::Frame { .. }
                    | ClientError::Alert { .. },
                ) => {}
                result => return self.finish_attempt(connection, result, request),
            }
        }
        let moved = self.state.lock().moved.get(&node).copied();
        let addresses = [Some(address), moved].into_iter().flatten();
        let connecting = addresses.map(|candidate| Box::pin(self.client.connect(candidate, node)));
        match select_ok(connecting).await {
            Ok((mut connection, _slower)) => {
                let result = connection.request_from_manager(request).await;
                self.finish_attempt(connection, result, request)
            }
            Err(error) => {
                self.state.lock().lockouts.record(node, Some(&error));
                classify_client_error(error)
            }
        }
    }

    fn finish_attempt(
        &self,
        connection: ControlConnection,
        result: Result<MemberResponse, ClientError>,
        request: &MemberRequest,
    ) -> Attempt {
        (self.state.lock().lockouts).record(connection.node(), result.as_ref().err());
        let attempt = match result {
            Ok(response) => Attempt::Response(response),
            Err(ClientError::Rejected(rejection)) => classify_rejection(rejection, request),
            // Close the connection, because it keeps the certificate from its handshake. A node
            // that was just promoted presents its manager certificate only on a new connection.
            Err(error @ (ClientError::NotManager { .. } | ClientError::Peer(_))) => {
                return Attempt::TryNext(error.to_string());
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
            let mut state = self.state.lock();
            state.idle.push((connection, Instant::now()));
            if state.idle.len() > MAX_IDLE_CONNECTIONS {
                state.idle.remove(0);
            }
        }
        attempt
    }

    /// Closes the connections that have been idle for [`IDLE_TIMEOUT`].
    pub fn prune(&self) {
        let idle = &mut self.state.lock().idle;
        idle.retain(|(_, since)| since.elapsed() < IDLE_TIMEOUT);
    }

    fn take_idle_connection(&self, node: NodeId) -> Option<ControlConnection> {
        self.prune();
        let mut state = self.state.lock();
        let at = state
            .idle
            .iter()
            .rposition(|(connection, _)| connection.node() == node)?;
        Some(state.idle.remove(at).0)
    }

    fn prefer(&self, node: NodeId) {
        let managers = &mut self.state.lock().managers;
        if let Some(at) = managers.iter().position(|(known, _)| *known == node) {
            managers.rotate_left(at);
        }
    }
}

const fn is_proposal(request: &MemberRequest) -> bool {
    matches!(request, MemberRequest::Propose { .. })
}

/// Decides whether a manager's rejection is final, or whether to try the next manager.
fn classify_rejection(rejection: Box<MemberRequestError>, request: &MemberRequest) -> Attempt {
    match &*rejection {
        MemberRequestError::MemberList(
            error @ (MemberListError::Evicted { .. } | MemberListError::HasLeft { .. }),
        ) => Attempt::Failed(UpstreamError::Removed(Message::from_display(&error))),
        MemberRequestError::Proposal(CommandProposalError::NoLeader(_))
            if matches!(request, MemberRequest::WatchView { .. }) =>
        {
            Attempt::Failed(UpstreamError::NoQuorum)
        }
        // This manager is lagging, has no cluster state, or cannot reach a leader.
        MemberRequestError::NotManager
        | MemberRequestError::MemberList(_)
        | MemberRequestError::Proposal(
            CommandProposalError::NotLeader { .. }
            | CommandProposalError::NoLeader(_)
            | CommandProposalError::Store(_),
        ) => Attempt::TryNext(rejection.to_string()),
        // This manager may not have received the epoch yet.
        MemberRequestError::Epoch(_) if !is_proposal(request) => {
            Attempt::TryNext(rejection.to_string())
        }
        _ => Attempt::Failed(UpstreamError::Rejected(rejection)),
    }
}

/// Extracts the view update from a response. Fails on any other type of response.
fn expect_update(response: MemberResponse) -> Result<ViewUpdate, UpstreamError> {
    match response {
        MemberResponse::View(update) => Ok(update),
        _ => Err(UpstreamError::Unexpected),
    }
}

/// Maps a connection error to a retry with the next manager, unless the error shows that this
/// node's certificate was revoked.
fn classify_client_error(error: ClientError) -> Attempt {
    match error {
        ClientError::Alert {
            alert: AlertDescription::CertificateRevoked,
            ..
        } => Attempt::Failed(UpstreamError::Removed(Message::from_display(&error))),
        error => Attempt::TryNext(error.to_string()),
    }
}

#[cfg(test)]
mod message_tests {
    use super::*;

    #[test]
    fn failed_attempts_name_only_the_address_that_was_tried() {
        let listed = SocketAddr::from(([10, 1, 0, 1], 7790));
        let refused = "cannot connect to the node at 203.0.113.1:7790: refused";
        let attempts = [refused, "no response"].map(|it| (listed, it.to_owned()));
        assert_eq!(
            FailedAttempts(&attempts).to_string(),
            format!("{refused}; 10.1.0.1:7790: no response")
        );
    }

    #[test]
    fn failed_attempts_name_the_local_manager_without_an_address() {
        let attempts = [(LOCAL_MANAGER_ADDRESS, "no response".to_owned())];
        assert_eq!(
            FailedAttempts(&attempts).to_string(),
            "the manager on this host: no response"
        );
    }
}
