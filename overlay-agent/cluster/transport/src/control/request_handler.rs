//! Handles control-channel requests from other nodes. The sans-I/O rules are in
//! [`overlay_control::handler`], and [`ControlBackend`] provides the node's state.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use ed25519_dalek::VerifyingKey;
use futures_util::future::BoxFuture;
use overlay_cluster::{
    id::NodeId,
    identity::Role,
    key::sealed::{UnsealKey, UnsealRequest},
    member_list::MemberListError,
    network::blocks::AddressReleaseRequest,
    replicated::{
        command::{Command, CommandOutcome},
        error::LogCommandError,
        history::Evidence,
        shared_secrets::SharedSecrets,
        state::ClusterState,
        view::{ViewUpdate, ViewVersion},
    },
};
use overlay_control::{
    handler::{Caller, CertificateGrant, ControlHandler, RequestDecision},
    join::{
        IdentityToken, JoinAdmissionError, JoinGrant, JoinParams, JoinRequest, JoinResponse,
        JoinSource,
    },
    member::{CommandProposalError, MemberRequest, MemberRequestError, MemberResponse},
    raft::{RaftRequest, RaftRequestError, RaftResponse},
    renew::{CertificateRenewalError, RenewRequest, RenewResponse, RenewedCertificate},
};
use overlay_gossip::anti_entropy::SyncError;
use overlay_key_rotation::{Acknowledgement, RotationDigest};
use overlay_primitives::{diagnostic::REMEDY, time::Timestamp};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout, timeout_at},
};

use super::{
    client::{ClientError, ControlClient},
    poll_pacer::PollPacer,
    reachability,
    server::ControlService,
};

/// How long a follower waits for a newly joined node to appear in its copy of the cluster state.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// The longest time that a `WatchView` request waits for a change before it returns an empty update.
/// Must be less than [`super::limits::ServerLimits::handler_timeout`].
pub const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(5);
/// Time that the client waits for a long poll in addition to the server's [`LONG_POLL_TIMEOUT`].
pub const LONG_POLL_MARGIN: Duration = Duration::from_secs(4);

/// How often a long poll re-reads the cluster state without a change notification. A node that has
/// been demoted from manager sends no notifications.
const LOG_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// In a cluster with more members, a long poll re-reads the state only at [`LONG_POLL_TIMEOUT`],
/// because every member has a long poll open.
const MAX_MEMBERS_FOR_LOG_POLL: usize = 256;

/// How long a proposal is retried while the managers elect a new leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Delay between attempts to reach the leader.
const RETRY_DELAY: Duration = Duration::from_millis(300);

/// Delay between a change of the cluster state and the responses to pending long polls. Commands
/// arrive in bursts and every node gets a response, so the delay batches the changes.
const WATCH_DEBOUNCE: Duration = Duration::from_millis(20);

/// An additional admission check for hosts that join with a valid token and a new node key.
pub trait JoinPolicy: std::fmt::Debug + Send + Sync {
    /// Returns the token with which this host proves its name if its address cannot.
    fn identity_token(&self) -> Option<IdentityToken>;

    /// Returns whether a host must connect from the address that it advertises.
    fn checks_source(&self) -> bool {
        true
    }

    /// Returns whether hosts join, and roles change, without an administrator who could resolve a
    /// conflict.
    fn is_unattended(&self) -> bool {
        false
    }

    /// Returns an error if the host connecting from `from` may not join. `name_holder`
    /// is the member that currently has the requested node name, if any.
    fn check<'a>(
        &'a self,
        from: JoinSource,
        join: &'a JoinParams,
        identity: Option<&'a IdentityToken>,
        name_holder: Option<NodeId>,
    ) -> BoxFuture<'a, Result<(), JoinAdmissionError>>;
}

/// The node state and operations that [`RequestHandler`] depends on.
pub trait ControlBackend: Send + Sync + 'static {
    /// Calls `read` with the replicated cluster state, or with `None` if this node has no Raft log.
    /// The state does not change during the call.
    fn with_log(&self, read: &mut dyn FnMut(Option<&ClusterState>));
    /// Returns whether this manager's Raft log is keeping up with the other managers, or `None` if
    /// this node has no Raft log. The result is `false` if the manager is partitioned from the
    /// others, or was removed without learning of its removal.
    fn is_current(&self) -> Option<bool> {
        Some(true)
    }
    /// Returns the nodes that gossip reports as up.
    fn live_nodes(&self) -> BTreeSet<NodeId> {
        BTreeSet::new()
    }
    /// Returns a receiver that is notified whenever the cluster state changes.
    fn changes(&self) -> watch::Receiver<u64>;
    /// Issues a DER-encoded node certificate. The error explains why this node cannot issue one,
    /// for example because the CA is locked.
    fn issue_certificate(&self, key: &VerifyingKey, role: Role) -> Result<Vec<u8>, String>;
    /// Appends `command` to the Raft log if this node is the leader. The caller must already have
    /// authorized the sender.
    fn propose(
        &self,
        command: Command,
    ) -> BoxFuture<'_, Result<CommandOutcome, CommandProposalError>>;
    /// Passes a peer's key rotation state (an acknowledgement) to the key rotation logic. The
    /// request handler has verified that the sender named in the message is the authenticated peer.
    fn on_acknowledgement(&self, message: Acknowledgement);
    /// Passes a node's key rotation progress report (a digest) to the rotation scheduler.
    fn on_digest(&self, node: NodeId, digest: RotationDigest);
    /// Returns an error if this manager cannot follow the cluster state in etcd.
    fn store_error(&self) -> Option<CommandProposalError> {
        None
    }
    /// Reports the version of the view that `node` has, which can reveal a rolled-back store.
    fn on_view_request(&self, node: NodeId, have: ViewVersion) {
        let _ = (node, have);
    }
    /// Adds this manager's signed statements to the update for `node`, which has the version `have`.
    fn sign_view(
        &self,
        log: &ClusterState,
        node: NodeId,
        have: Option<ViewVersion>,
        update: &mut ViewUpdate,
    ) {
        let _ = (log, node, have, update);
    }
    /// Handles the proof that `node` has seen a state which a manager lacks.
    fn handle_evidence(
        &self,
        node: NodeId,
        evidence: Evidence,
    ) -> BoxFuture<'_, Result<(), CommandProposalError>> {
        let _ = (node, evidence);
        Box::pin(async { Ok(()) })
    }
    /// Handles one message of a gossip anti-entropy exchange and returns the reply.
    fn handle_sync(&self, peer: NodeId, message: &[u8]) -> Result<Vec<u8>, SyncError>;
    /// Returns the epoch secrets that this node shares with the authenticated member `peer`.
    fn share_secrets(&self, peer: NodeId) -> SharedSecrets {
        let _ = peer;
        SharedSecrets::default()
    }
    /// Returns the key of the sealed secrets of the authenticated member `peer`, unless this node
    /// refuses it.
    fn unseal_key(&self, peer: NodeId, request: &UnsealRequest) -> Option<UnsealKey> {
        let _ = (peer, request);
        None
    }
    /// Releases an IP address that matches `request` to the managers, if this node can spare one.
    /// Returns whether an address was released.
    fn yield_address(&self, request: AddressReleaseRequest) -> BoxFuture<'_, bool> {
        let _ = request;
        Box::pin(async { false })
    }
    /// Handles an encoded overview request about this node. The error is a message for the
    /// requester.
    fn handle_overview(
        &self,
        caller: Caller,
        request: Vec<u8>,
    ) -> BoxFuture<'_, Result<Vec<u8>, String>> {
        let _ = (caller, request);
        Box::pin(async { Err("it does not collect statistics".into()) })
    }
    /// Handles a Raft RPC from another manager.
    fn handle_raft(&self, from: NodeId, request: RaftRequest) -> BoxFuture<'_, RaftResponse> {
        let _ = (from, request);
        Box::pin(async { RaftResponse::Rejected(RaftRequestError::NoLog) })
    }
}

/// Serves requests from other nodes: [`ControlHandler`] decides on each request, and this type
/// performs the resulting I/O.
pub struct RequestHandler {
    local_id: NodeId,
    backend: Arc<dyn ControlBackend>,
    /// Forwards commands to the leader.
    client: ControlClient,
    join_policy: Option<Arc<dyn JoinPolicy>>,
    pacer: PollPacer,
}

impl RequestHandler {
    pub fn new(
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
            pacer: PollPacer::default(),
        })
    }

    /// Appends `command` to the Raft log, forwarding it to the leader if necessary. The caller must
    /// already have authorized the sender.
    ///
    /// A command that is already `forwarded` is neither forwarded again nor retried.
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
            // These errors mean that the command was not appended, typically because a leader
            // election is in progress. Retrying is therefore safe.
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

    /// Returns whether this node believes its copy of the cluster state to be up to date, or `None`
    /// if it has no Raft log.
    pub fn is_current(&self) -> Option<bool> {
        self.backend.is_current()
    }

    fn now(&self) -> Timestamp {
        // The fallback to 0 is never used for a request, because the TLS handshake already fails if
        // the clock cannot be read.
        self.client.tls().now().unwrap_or(Timestamp::from_millis(0))
    }

    /// Calls `decide` with a [`ControlHandler`] built from the current cluster state, root CAs and
    /// time.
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

    /// Decides on a member's request. A view is signed before the cluster state can change.
    fn decide_request(&self, caller: Caller, request: MemberRequest) -> RequestDecision {
        let have = match &request {
            MemberRequest::PullView { have } => *have,
            _ => None,
        };
        self.decide(|handler| {
            let mut decision = handler.handle_member_request(caller, request);
            if let RequestDecision::Respond(MemberResponse::View(update)) = &mut decision
                && let Some(log) = handler.log
            {
                self.backend.sign_view(log, caller.node, have, update);
            }
            decision
        })
    }

    async fn handle_join(
        &self,
        from: IpAddr,
        join: &JoinParams,
        identity: Option<&IdentityToken>,
    ) -> Result<JoinGrant, JoinAdmissionError> {
        let mut accepted = self.decide(|handler| handler.check_join(join));
        if matches!(accepted, Err(JoinAdmissionError::Log(_))) {
            let up = self.backend.live_nodes();
            let is_remote = |node: &NodeId| self.client.dialer.translated_address(node).is_some();
            let is_up = |node: &NodeId| up.contains(node);
            accepted = self.decide(|it| it.check_join_from(join, from, is_up, is_remote));
        }
        let is_unattended = (self.join_policy.as_ref()).is_some_and(|it| it.is_unattended());
        if is_unattended {
            accepted = accepted.or_else(|error| {
                self.decide(|it| it.accept_promoted(join, &error))
                    .ok_or(error)
            });
        }
        // The join policy also checks a host whose name or address is taken, because that host may
        // be the replacement for the existing member.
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
            let spans_sites = self.client.dialer.routes().spans_sites();
            let source = JoinSource {
                address: from,
                spans_sites,
            };
            policy.check(source, join, identity, holder).await?;
        }
        if is_unattended && let Err(error) = &accepted {
            let up = self.backend.live_nodes();
            let command =
                self.decide(|it| it.free_address(join, from, error, |it| up.contains(it)));
            if let Some(command) = command {
                self.propose(command, false).await.map_err(to_join_error)?;
                let reason = "a node that is down had this host's address until now";
                return Err(JoinAdmissionError::Unavailable(reason.into()));
            }
        }
        let accepted = accepted?;
        if is_new_host && join.token.role == Role::Manager {
            check_can_be_manager(from, join).await?;
        }
        let mut changes = self.backend.changes();
        if let Some(command) = accepted.command {
            self.propose(command, false).await.map_err(to_join_error)?;
        }
        let grant = accepted.grant;
        self.wait_for_member(&grant, &mut changes).await?;
        let certificate = self
            .backend
            .issue_certificate(&grant.key, grant.role)
            .map_err(JoinAdmissionError::Unavailable)?;
        self.decide(|handler| handler.join_response(&grant, certificate))
    }

    /// Waits until the joining node appears in this manager's copy of the cluster state.
    async fn wait_for_member(
        &self,
        grant: &CertificateGrant,
        changes: &mut watch::Receiver<u64>,
    ) -> Result<(), JoinAdmissionError> {
        let node = NodeId::of(&grant.key);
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
        grant: &CertificateGrant,
    ) -> Result<RenewedCertificate, CertificateRenewalError> {
        let certificate = self
            .backend
            .issue_certificate(&grant.key, grant.role)
            .map_err(CertificateRenewalError::Unavailable)?;
        Ok(self.decide(|handler| handler.renewal_response(grant, certificate)))
    }

    /// Long poll: responds once the cluster state is newer than `have`, or after
    /// [`LONG_POLL_TIMEOUT`]. Each waiting request costs one timer, and one version check per state
    /// change. A manager without a quorum rejects the request at the timeout.
    async fn watch_view(&self, caller: Caller, have: ViewVersion) -> MemberResponse {
        let mut changes = self.backend.changes();
        let members = self.decide(|handler| handler.log.map_or(0, |log| log.member_list().len()));
        let polls_log = members <= MAX_MEMBERS_FOR_LOG_POLL;
        let changed = async {
            changes.mark_unchanged();
            while self.must_wait(caller, have) {
                let notified = tokio::select! {
                    biased;
                    result = changes.changed() => Some(result),
                    () = sleep(LOG_POLL_INTERVAL), if polls_log => None,
                };
                match notified {
                    Some(Err(_)) => return,
                    Some(Ok(())) => sleep(WATCH_DEBOUNCE).await,
                    None => {}
                }
                changes.mark_unchanged();
            }
            // This node's own view is never delayed, because its API requests wait for the view. Its
            // long poll therefore also observes an eviction while all other responses are delayed.
            if caller.node != self.local_id {
                self.pacer.wait_for_turn(have).await;
            }
        };
        let deadline = self
            .pacer
            .shared_deadline(Instant::now() + LONG_POLL_TIMEOUT);
        let is_unchanged = timeout_at(deadline, changed).await.is_err();
        let request = MemberRequest::WatchView { have };
        if is_unchanged
            && let Some(rejection) = self.redirect(caller, &request, true)
            && self.must_wait(caller, have)
        {
            return rejection;
        }
        self.pull_view(caller, have)
    }

    /// Returns whether a long poll must keep waiting for a change, and reports evictions to the pacer.
    fn must_wait(&self, caller: Caller, have: ViewVersion) -> bool {
        self.decide(|handler| {
            if let Some(log) = handler.log {
                let evicted = log.member_list().evicted().len();
                self.pacer.observe_evictions(evicted, log.version());
            }
            handler.must_wait(caller, have)
        })
    }

    fn pull_view(&self, caller: Caller, have: ViewVersion) -> MemberResponse {
        let request = MemberRequest::PullView { have: Some(have) };
        match self.decide_request(caller, request) {
            RequestDecision::Respond(response) => response,
            // Unreachable in practice: `ControlHandler` responds to every `PullView` directly.
            _ => MemberResponse::Accepted,
        }
    }

    /// Returns the rejection that sends the caller to another manager, because this one receives no
    /// changes. Without etcd, it refuses at once. Without a quorum, it refuses a long poll that
    /// `has_timed_out`, because an election is usually over by then.
    fn redirect(
        &self,
        caller: Caller,
        request: &MemberRequest,
        has_timed_out: bool,
    ) -> Option<MemberResponse> {
        let no_quorum = || CommandProposalError::NoLeader("this manager has no quorum".into());
        let is_cut_off = has_timed_out && self.is_current() == Some(false);
        let error = self
            .backend
            .store_error()
            .or_else(|| is_cut_off.then(no_quorum))?;
        let has_state = self.decide(|handler| handler.log.is_some());
        let is_affected = match request {
            MemberRequest::WatchView { .. } | MemberRequest::PullView { .. } => {
                caller.node != self.local_id || !has_state
            }
            MemberRequest::Propose { .. } => !has_state,
            _ => false,
        };
        is_affected.then(|| MemberResponse::Rejected(Box::new(MemberRequestError::Proposal(error))))
    }

    /// Handles a request from a cluster member. The caller may be this node itself.
    pub async fn handle_member_request(
        &self,
        caller: Caller,
        request: MemberRequest,
    ) -> MemberResponse {
        if let MemberRequest::WatchView { have } | MemberRequest::PullView { have: Some(have) } =
            &request
        {
            self.backend.on_view_request(caller.node, *have);
        }
        if let Some(rejection) = self.redirect(caller, &request, false) {
            return rejection;
        }
        let result = match self.decide_request(caller, request) {
            RequestDecision::Respond(response) => Ok(response),
            RequestDecision::Wait(have) => Ok(self.watch_view(caller, have).await),
            // Without the box, every long poll would reserve the memory for a connection to the leader.
            RequestDecision::Propose { command, forwarded } => {
                Box::pin(self.propose(*command, forwarded))
                    .await
                    .map(|outcome| MemberResponse::Outcome(Box::new(outcome)))
                    .map_err(MemberRequestError::Proposal)
            }
            RequestDecision::Examine(evidence) => self
                .backend
                .handle_evidence(caller.node, evidence)
                .await
                .map(|()| MemberResponse::Accepted)
                .map_err(MemberRequestError::Proposal),
            RequestDecision::IssueCertificate(grant) => self
                .issue_renewal(&grant)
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
            RequestDecision::ShareSecrets(peer) => {
                let shared = self.backend.share_secrets(peer);
                Ok(MemberResponse::SharedSecrets(Box::new(shared)))
            }
            RequestDecision::Unseal(peer, request) => {
                let key = self.backend.unseal_key(peer, &request);
                Ok(MemberResponse::UnsealKey(key.map(Box::new)))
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

/// Forwards a command to the leader, which appends it to the Raft log.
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

/// Rejects a host behind a NAT router that forwards no TCP connections to it. A loopback source is a
/// proxy on this host, and says nothing about the joining host.
async fn check_can_be_manager(from: IpAddr, join: &JoinParams) -> Result<(), JoinAdmissionError> {
    let (from, own) = (from.to_canonical(), join.contact.control);
    let is_translated = !from.is_loopback() && !join.contact.addresses().any(|it| it == from);
    let public = SocketAddr::new(from, own.port());
    if !is_translated || reachability::is_listening([own, public]).await {
        return Ok(());
    }
    Err(JoinAdmissionError::InvalidCsr(format!(
        "{} cannot join as a manager, because it accepts TCP connections neither at {own} nor at \
         {public}{REMEDY}join with the worker token, or forward TCP and UDP port {} to the host",
        join.name,
        own.port()
    )))
}

fn is_present(handler: &ControlHandler<'_>, node: &NodeId) -> bool {
    handler
        .log
        .is_some_and(|log| log.member_list().present_member(node).is_ok())
}

/// Converts a failed proposal of a join command into a join error. The command can be rejected when
/// it is applied, even though it passed this manager's own check.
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
    fn refresh_members(&self) {
        self.backend.with_log(&mut |log| {
            if let Some(log) = log {
                self.client.tls().members().catch_up(log);
            }
        });
    }

    fn join(&self, from: SocketAddr, request: JoinRequest) -> BoxFuture<'_, JoinResponse> {
        Box::pin(async move {
            let (join, identity) = match request {
                JoinRequest::Join(join) => (join, None),
                JoinRequest::JoinWithIdentity(join, identity) => (join, Some(identity)),
            };
            match self.handle_join(from.ip(), &join, identity.as_ref()).await {
                Ok(joined) => {
                    let (name, index, role) = (&join.name, joined.index, joined.role);
                    tracing::info!(%from, %name, %index, %role, "node joined the cluster");
                    JoinResponse::Joined(Box::new(joined))
                }
                Err(rejection) => {
                    tracing::warn!(%from, "{}", rejection.manager_log_message(&join.name));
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
                .and_then(|grant| self.issue_renewal(&grant));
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

/// Logs a rejected certificate renewal, as a warning if the node was evicted.
fn log_rejected_renewal(caller: Caller, rejection: &CertificateRenewalError) {
    let node = caller.node;
    match rejection {
        CertificateRenewalError::MemberList(MemberListError::Evicted { .. }) => {
            tracing::warn!(%node, refused = %rejection, "an evicted node requested a certificate");
        }
        _ => {
            tracing::debug!(%node, refused = %rejection, "rejected a certificate renewal request")
        }
    }
}
