//! Answers the requests of other nodes. The rules are in
//! [`overlay_core::control::handler`], the state is in the node's [`ControlBackend`].

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::{Duration, Instant},
};

use ed25519_dalek::VerifyingKey;
use futures_util::future::BoxFuture;
use overlay_core::{
    cluster::{
        gossip::anti_entropy::SyncError, id::NodeId, identity::Role, member_list::MemberListError,
    },
    control::{
        handler::{Caller, CertificateGrant, ControlHandler, RequestDecision},
        join::{JoinAdmissionError, JoinGrant, JoinParams, JoinRequest, JoinResponse},
        member::{CommandProposalError, MemberRequest, MemberRequestError, MemberResponse},
        raft::{RaftRequest, RaftRequestError, RaftResponse},
        renew::{CertificateRenewalError, RenewRequest, RenewResponse, RenewedCertificate},
    },
    key::rotation::{Acknowledgement, RotationDigest},
    network::blocks::AddressReleaseRequest,
    replicated::{
        command::{Command, CommandOutcome},
        error::LogCommandError,
        state::ClusterState,
        view::ViewVersion,
    },
    time::Timestamp,
};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::{
    client::{ClientError, ControlClient},
    server::ControlService,
};

/// The name of these events in the log and in the setting `log.level`.
const LOG: &str = "overlay_agent::daemon::control::desk";

/// How long a follower waits for its own log to catch up with the leader's.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a request for changes waits when there are none: less than
/// [`super::limits::ServerLimits::handler_timeout`].
pub const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(5);

/// The time between two looks at the log without a change, because the log of a node that has
/// stopped being a manager announces none.
const LOG_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long the managers may take to elect a leader after one has failed.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// The time between two attempts to reach the leader.
const RETRY_DELAY: Duration = Duration::from_millis(300);

/// The time from a change of the log to the answers to the requests that wait for one. Commands
/// come in bursts, and each answer goes to every node.
const WATCH_DEBOUNCE: Duration = Duration::from_millis(20);

/// An additional check of hosts that join with a valid token and a new key.
pub trait JoinPolicy: std::fmt::Debug + Send + Sync {
    /// Returns the reason if the host that connects `from` this address may not join. `name_holder` is the member
    /// that has the requested name now.
    fn check(
        &self,
        from: IpAddr,
        join: &JoinParams,
        name_holder: Option<NodeId>,
    ) -> Result<(), JoinAdmissionError>;
}

/// What [`RequestHandler`] needs of its node.
pub trait ControlBackend: Send + Sync + 'static {
    /// Passes the state of the log to `read`, or `None` on a node that has no log. The state does
    /// not change during the call.
    fn with_log(&self, read: &mut dyn FnMut(Option<&ClusterState>));
    /// Whether this manager's log follows that of the other managers; `None` on a node that has no log. It does not if the
    /// manager is cut off from them, or was removed and has not learnt of it.
    fn is_current(&self) -> Option<bool> {
        Some(true)
    }
    /// Announces changes of the log's state.
    fn changes(&self) -> watch::Receiver<u64>;
    /// Issues a certificate as DER. The error says why this node cannot, such as a locked
    /// authority.
    fn issue_certificate(&self, key: &VerifyingKey, role: Role) -> Result<Vec<u8>, String>;
    /// Puts a command in the log if this node leads. The caller has checked that the sender may ask
    /// for it.
    fn propose(
        &self,
        command: Command,
    ) -> BoxFuture<'_, Result<CommandOutcome, CommandProposalError>>;
    /// Passes an acknowledgement to the rotation. The request handler has checked that it comes
    /// from the peer that it names.
    fn on_acknowledgement(&self, message: Acknowledgement);
    /// Passes a node's report to the schedule of rotations.
    fn on_digest(&self, node: NodeId, digest: RotationDigest);
    /// Answers one message of an anti-entropy exchange.
    fn handle_sync(&self, peer: NodeId, message: &[u8]) -> Result<Vec<u8>, SyncError>;
    /// Returns such an address to the managers, if this node can do without; whether it has.
    fn yield_address(&self, request: AddressReleaseRequest) -> BoxFuture<'_, bool> {
        let _ = request;
        Box::pin(async { false })
    }
    /// Answers a question about this node, or says why it cannot.
    fn handle_overview(
        &self,
        caller: Caller,
        request: Vec<u8>,
    ) -> BoxFuture<'_, Result<Vec<u8>, String>> {
        let _ = (caller, request);
        Box::pin(async { Err("it does not collect statistics".into()) })
    }
    /// Answers the raft request of another manager.
    fn handle_raft(&self, from: NodeId, request: RaftRequest) -> BoxFuture<'_, RaftResponse> {
        let _ = (from, request);
        Box::pin(async { RaftResponse::Rejected(RaftRequestError::NoLog) })
    }
}

/// Answers the requests of other nodes by the rules of [`ControlHandler`].
pub struct RequestHandler {
    local_id: NodeId,
    backend: Arc<dyn ControlBackend>,
    /// The client that forwards commands to the leader.
    client: ControlClient,
    join_policy: Option<Arc<dyn JoinPolicy>>,
}

impl RequestHandler {
    pub fn new(own: NodeId, backend: Arc<dyn ControlBackend>, client: ControlClient) -> Arc<Self> {
        Self::with_join_policy(own, backend, client, None)
    }

    pub fn with_join_policy(
        local_id: NodeId,
        backend: Arc<dyn ControlBackend>,
        client: ControlClient,
        join_policy: Option<Arc<dyn JoinPolicy>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            local_id,
            backend,
            client,
            join_policy,
        })
    }

    /// Puts a command in the log, here or through the manager that leads. The caller has checked
    /// that the sender may ask for the command.
    pub async fn propose(
        &self,
        command: Command,
        forwarded: bool,
    ) -> Result<CommandOutcome, CommandProposalError> {
        let started = Instant::now();
        loop {
            let result = match self.backend.propose(command.clone()).await {
                Err(CommandProposalError::NotLeader {
                    leader: Some((node, address)),
                }) if !forwarded && node != self.local_id => {
                    forward_to_leader(&self.client, node, address, command.clone()).await
                }
                result => result,
            };
            // Nothing was done yet: the leader is gone and the managers are electing the next one.
            let is_retryable = matches!(
                result,
                Err(CommandProposalError::NoLeader(_) | CommandProposalError::NotLeader { .. })
            );
            if forwarded || !is_retryable || started.elapsed() > ELECTION_TIMEOUT {
                return result;
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Whether answers from this node's log are up to date, as far as the node knows; `None` without a log.
    pub fn is_current(&self) -> Option<bool> {
        self.backend.is_current()
    }

    fn now(&self) -> Timestamp {
        // A handshake fails if the clock cannot be read, so no request gets here without a time.
        self.client.tls().now().unwrap_or(Timestamp::from_millis(0))
    }

    /// Runs `decide` on the present log, trust and time.
    fn decide<T>(&self, decide: impl FnOnce(&ControlHandler<'_>) -> T) -> T {
        let trust = self.client.tls().members().trust();
        let now = self.now();
        let (mut decide, mut result) = (Some(decide), None);
        self.backend.with_log(&mut |log| {
            let handler = ControlHandler {
                local_node: self.local_id,
                trust: &trust,
                log,
                now,
            };
            if let Some(decide) = decide.take() {
                result = Some(decide(&handler));
            }
        });
        result.expect("the backend shows the log before it returns")
    }

    async fn handle_join(
        &self,
        from: IpAddr,
        join: &JoinParams,
    ) -> Result<JoinGrant, JoinAdmissionError> {
        let accepted = self.decide(|handler| handler.check_join(join));
        // The policy also sees a host whose name is taken, because the host may have replaced that member.
        let is_new_host = match &accepted {
            Ok(it) => !self.decide(|handler| is_present(handler, &NodeId::of(&it.grant.key))),
            Err(rejection) => matches!(
                rejection,
                JoinAdmissionError::Log(LogCommandError::MemberList(
                    MemberListError::NameTaken { .. }
                        | MemberListError::AddressTaken { .. }
                        | MemberListError::ControlTaken { .. }
                ))
            ),
        };
        if let Some(policy) = self.join_policy.as_ref().filter(|_| is_new_host) {
            let holder =
                self.decide(|handler| Some(*handler.log?.member_list().by_name(&join.name)?.0));
            policy.check(from, join, holder)?;
        }
        let accepted = accepted?;
        let mut changes = self.backend.changes();
        if let Some(command) = accepted.command {
            self.propose(command, false).await.map_err(to_join_error)?;
        }
        let issue = accepted.grant;
        self.wait_for_member(&issue, &mut changes).await?;
        let certificate = self
            .backend
            .issue_certificate(&issue.key, issue.role)
            .map_err(JoinAdmissionError::Unavailable)?;
        self.decide(|handler| handler.join_response(&issue, certificate))
    }

    /// Waits until the log of this manager contains the node.
    async fn wait_for_member(
        &self,
        issue: &CertificateGrant,
        changes: &mut watch::Receiver<u64>,
    ) -> Result<(), JoinAdmissionError> {
        let node = NodeId::of(&issue.key);
        let present = || self.decide(|handler| is_present(handler, &node));
        let waited = timeout(CATCH_UP_TIMEOUT, async {
            while !present() {
                if changes.changed().await.is_err() {
                    break;
                }
            }
        });
        match waited.await {
            Ok(()) if present() => Ok(()),
            _ => Err(JoinAdmissionError::Unavailable(
                "this manager lags behind the leader".into(),
            )),
        }
    }

    fn issue_renewal(
        &self,
        issue: &CertificateGrant,
    ) -> Result<RenewedCertificate, CertificateRenewalError> {
        let certificate = self
            .backend
            .issue_certificate(&issue.key, issue.role)
            .map_err(CertificateRenewalError::Unavailable)?;
        Ok(self.decide(|handler| handler.renewal_response(issue, certificate)))
    }

    /// Answers when the log has something newer than `have`, or after [`LONG_POLL_TIMEOUT`]. Each waiting
    /// request costs a timer and one look at the version per change of the log.
    async fn watch_view(&self, caller: Caller, have: ViewVersion) -> MemberResponse {
        let mut changes = self.backend.changes();
        let decide = || {
            self.decide(|handler| {
                handler.handle_member_request(caller, MemberRequest::WatchView { have })
            })
        };
        let update = async {
            loop {
                changes.mark_unchanged();
                match decide() {
                    RequestDecision::Respond(response) => return response,
                    _ => match timeout(LOG_POLL_INTERVAL, changes.changed()).await {
                        Ok(Err(_)) => return self.pull_view(caller, have),
                        Ok(Ok(())) => sleep(WATCH_DEBOUNCE).await,
                        Err(_) => {}
                    },
                }
            }
        };
        match timeout(LONG_POLL_TIMEOUT, update).await {
            Ok(response) => response,
            Err(_) => self.pull_view(caller, have),
        }
    }

    fn pull_view(&self, caller: Caller, have: ViewVersion) -> MemberResponse {
        let request = MemberRequest::PullView { have: Some(have) };
        match self.decide(|handler| handler.handle_member_request(caller, request)) {
            RequestDecision::Respond(response) => response,
            // The rules answer every pull at once.
            _ => MemberResponse::Accepted,
        }
    }

    /// Answers a request of a member, which may be this node.
    pub async fn handle_member_request(
        &self,
        caller: Caller,
        request: MemberRequest,
    ) -> MemberResponse {
        let result = match self.decide(|handler| handler.handle_member_request(caller, request)) {
            RequestDecision::Respond(response) => Ok(response),
            RequestDecision::Wait(have) => Ok(self.watch_view(caller, have).await),
            RequestDecision::Propose { command, forwarded } => self
                .propose(*command, forwarded)
                .await
                .map(|outcome| MemberResponse::Outcome(Box::new(outcome)))
                .map_err(MemberRequestError::Proposal),
            RequestDecision::IssueCertificate(issue) => self
                .issue_renewal(&issue)
                .map(|renewed| MemberResponse::Renewed(Box::new(renewed)))
                .map_err(MemberRequestError::Renewal),
            RequestDecision::Acknowledge(message) => {
                self.backend.on_acknowledgement(message);
                Ok(MemberResponse::Accepted)
            }
            RequestDecision::ReportDigest(node, digest) => {
                self.backend.on_digest(node, digest);
                Ok(MemberResponse::Accepted)
            }
            RequestDecision::ReleaseAddress(request) => {
                match self.backend.yield_address(request).await {
                    true => Ok(MemberResponse::Accepted),
                    false => Err(MemberRequestError::NoAddress),
                }
            }
            RequestDecision::Overview(question) => {
                let response = self.backend.handle_overview(caller, question).await;
                response
                    .map(MemberResponse::Overview)
                    .map_err(MemberRequestError::Overview)
            }
            RequestDecision::Sync(peer, message) => self
                .backend
                .handle_sync(peer, &message)
                .map(MemberResponse::Sync)
                .map_err(|error| MemberRequestError::Sync(error.to_string())),
        };
        result.unwrap_or_else(|rejection| MemberResponse::Rejected(Box::new(rejection)))
    }
}

/// Sends a command to the leader, which puts it in the log.
pub async fn forward_to_leader(
    client: &ControlClient,
    leader: NodeId,
    address: SocketAddr,
    command: Command,
) -> Result<CommandOutcome, CommandProposalError> {
    let mut leader = client
        .connect(address, leader)
        .await
        .map_err(|error| CommandProposalError::NoLeader(error.to_string()))?;
    let result = leader.propose(command, true).await;
    match result {
        Ok(outcome) => {
            leader.close().await;
            Ok(outcome)
        }
        Err(ClientError::Rejected(rejection)) => Err(match *rejection {
            MemberRequestError::Proposal(rejection) => rejection,
            rejection => CommandProposalError::NoLeader(rejection.to_string()),
        }),
        Err(error @ ClientError::NotManager { .. }) => {
            Err(CommandProposalError::NoLeader(error.to_string()))
        }
        Err(error) => Err(CommandProposalError::OutcomeUnknown(error.to_string())),
    }
}

fn is_present(handler: &ControlHandler<'_>, node: &NodeId) -> bool {
    handler
        .log
        .is_some_and(|log| log.member_list().present_member(node).is_ok())
}

/// Why a join failed whose command is not in the log. The managers may have decided otherwise than
/// this one.
fn to_join_error(rejection: CommandProposalError) -> JoinAdmissionError {
    match rejection {
        CommandProposalError::Log(LogCommandError::Token(rejection)) => {
            JoinAdmissionError::Token(rejection)
        }
        CommandProposalError::Log(rejection) => JoinAdmissionError::Log(rejection),
        rejection => JoinAdmissionError::Unavailable(rejection.to_string()),
    }
}

impl ControlService for RequestHandler {
    fn join(&self, from: SocketAddr, request: JoinRequest) -> BoxFuture<'_, JoinResponse> {
        Box::pin(async move {
            let JoinRequest::Join(join) = request;
            match self.handle_join(from.ip(), &join).await {
                Ok(joined) => {
                    let (name, index, role) = (&join.name, joined.index, joined.role);
                    tracing::info!(target: LOG, %from, %name, %index, %role, "node joined the cluster");
                    JoinResponse::Joined(Box::new(joined))
                }
                Err(rejection) => {
                    tracing::warn!(target: LOG, %from, "{}", rejection.manager_log_message(&join.name));
                    JoinResponse::Rejected(Box::new(rejection))
                }
            }
        })
    }

    fn renew(&self, caller: Caller, request: RenewRequest) -> BoxFuture<'_, RenewResponse> {
        Box::pin(async move {
            let RenewRequest::Renew { request } = request;
            let renewed = self
                .decide(|handler| handler.check_renewal(caller, &request))
                .and_then(|issue| self.issue_renewal(&issue));
            match renewed {
                Ok(renewed) => RenewResponse::Renewed(Box::new(renewed)),
                Err(rejection) => {
                    log_rejected_renewal(caller, &rejection);
                    RenewResponse::Rejected(rejection)
                }
            }
        })
    }

    fn member(&self, caller: Caller, request: MemberRequest) -> BoxFuture<'_, MemberResponse> {
        Box::pin(self.handle_member_request(caller, request))
    }

    fn raft(&self, caller: Caller, request: RaftRequest) -> BoxFuture<'_, RaftResponse> {
        self.backend.handle_raft(caller.node, request)
    }
}

/// Logs a refused renewal, and warns if the node was evicted.
fn log_rejected_renewal(caller: Caller, rejection: &CertificateRenewalError) {
    let node = caller.node;
    match rejection {
        CertificateRenewalError::MemberList(MemberListError::Evicted { .. }) => {
            tracing::warn!(target: LOG, %node, refused = %rejection, "an evicted node requested a certificate");
        }
        _ => {
            tracing::debug!(target: LOG, %node, refused = %rejection, "rejected a certificate renewal request")
        }
    }
}
