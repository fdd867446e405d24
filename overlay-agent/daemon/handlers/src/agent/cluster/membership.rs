//! Creates, joins and leaves a cluster.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use overlay_api::{
    ApiError, Code, SecretText,
    cluster::{InitRequest, Initialised, JoinRequest, LeaveRequest, Membership as Own},
    policy::{HostPathsMode, PolicyMode},
};
use overlay_cluster::{
    id::ClusterId,
    identity::{
        Role, authority::Validity, certificate::CertificateError, node_key::NodeKey,
        trust::TrustBundle, unlock::LockKind,
    },
    key::epochs::RotationPolicy,
    log::settings::ClusterSettings,
    member::Contact,
    names::SoftwareVersion,
    replicated::{
        command::Command,
        state::LogState,
        store::{EtcdLocation, key::ClusterKey},
        view::{ClusterView, ViewUpdate},
    },
};
use overlay_control::{
    join::{JoinAdmissionError, JoinGrant, JoinParams, JoiningNode},
    new_cluster::{FirstManager, new_cluster},
};
use overlay_ebpf::abi::Vni;
use overlay_kernel::{bpf, removal};
use overlay_managers as managers;
use overlay_node_runtime::{
    LeaveError, ManagerStart, ManagerState, NodeRuntime, api_errors as errors,
    clock::{Backoff, TlsClock},
    gossip::listeners::NodeSockets,
};
use overlay_primitives::diagnostic::Message;
use overlay_storage::{
    endpoints,
    manager::ManagerFiles,
    membership::{MembershipFiles, StoredMembership},
};
use overlay_transport::{
    control::{
        client::{self, ClientError, JoinOrigin},
        limits::ClientLimits,
    },
    tls::PeerError,
};

use super::{
    manager_access::{manager_addresses, token_text},
    store,
};
use crate::agent::{
    endpoint::owned_limits::OwnableApi,
    node::{current_node::HostState, host_addresses, lifecycle::NodeLifecycle, private_address},
    policy::PolicyApi,
    system::{now, rng},
};

/// The software version that this node reports to the cluster.
const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The first VNI that a new cluster allocates. Docker and Calico allocate VNIs from 4096 upward,
/// and may share the hosts and the VXLAN port with the overlay.
const FIRST_VNI: Vni = match Vni::new(1 << 20) {
    Ok(vni) => vni,
    Err(_) => unreachable!(),
};
/// Maximum number of join requests sent to a manager that is busy, has no leader, or has
/// only just become a manager.
const MAX_JOIN_ATTEMPTS: u32 = 4;
const JOIN_RETRY_DELAY: Duration = Duration::from_secs(2);
/// Backoff for a manager that has too many connections, because many hosts join at the same time.
/// The attempts take 40 s on average, in which a manager can admit thousands of hosts.
const OVERLOAD_BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(8));
const MAX_OVERLOAD_RETRIES: u32 = 10;

/// The validated options of a new cluster.
pub(crate) struct InitOptions {
    contact: Contact,
    settings: ClusterSettings,
    policy: RotationPolicy,
    etcd: Option<EtcdLocation>,
}

impl NodeLifecycle {
    /// Returns an error if this host already belongs to a cluster.
    fn check_not_member(&self) -> Result<(), ApiError> {
        let cluster = match self.current.state() {
            HostState::NotMember | HostState::Stopped => return Ok(()),
            HostState::Failed(reason) => return Err(errors::start_failed(&reason)),
            HostState::Restarting(reason) => return Err(errors::restarting(reason)),
            HostState::Running(runtime) => runtime.view().cluster,
        };
        Err(ApiError::new(
            Code::Conflict,
            format!("this node is already part of cluster {cluster}"),
            "leave that cluster first with `overlay leave`",
        ))
    }

    /// Validates the options of a new cluster. The host may still be in another cluster.
    pub(crate) async fn check_init(&self, request: &InitRequest) -> Result<InitOptions, ApiError> {
        let contact = self.build_contact(&request.advertise, request.listen)?;
        let mut settings = ClusterSettings::default();
        settings.vnis.0 = FIRST_VNI;
        if !request.subnet_pools.is_empty() {
            let pools = request.subnet_pools.iter().copied();
            settings.subnet_pools = pools.map(Into::into).collect();
        }
        if let Some(port) = request.vxlan_port {
            settings.port = port;
        }
        let mut policy = RotationPolicy::default();
        if let Some(seconds) = request.key_rotation_interval_seconds {
            policy.interval = Duration::from_secs(seconds);
        }
        policy
            .check()
            .map_err(|error| ApiError::bad_request(&error))?;
        settings
            .check()
            .map_err(|error| ApiError::bad_request(&error))?;
        contact
            .check()
            .map_err(|error| ApiError::bad_request(&error))?;
        if settings.port == contact.control.port() {
            return Err(ApiError::new(
                Code::BadRequest,
                format!(
                    "UDP port {} cannot be used for both VXLAN and gossip",
                    settings.port
                ),
                "choose another port with `--vxlan-port` or `--listen`",
            ));
        }

        check_advertised(&request.advertise, request.listen).await?;
        check_kernel().await?;
        let etcd = store::checked_location(request.store.clone())?;
        if let Some(location) = &etcd {
            let checked = managers::etcd::check_target(location, None).await;
            checked.map_err(store::store_error)?;
        }
        if let Some(mut listen) = request.listen {
            // Test the requested address now. If it is unavailable, starting the node would assume
            // that the host's address has changed and would silently bind another one.
            let runtime = self.current.runtime();
            if runtime.is_ok_and(|it| it.contact.control.port() == listen.port()) {
                // The running node releases this port when it leaves.
                listen.set_port(0);
            }
            let opened = NodeSockets::bind(listen).await;
            drop(opened.map_err(|error| errors::from_listen(&error))?);
        }
        Ok(InitOptions {
            contact,
            settings,
            policy,
            etcd,
        })
    }

    /// Creates a cluster whose only node is this host.
    pub(crate) async fn init(&self, request: InitRequest) -> Result<Initialised, ApiError> {
        let _guard = self.membership_lock.lock().await;
        self.check_not_member()?;
        let InitOptions {
            contact,
            settings,
            policy,
            etcd,
        } = self.check_init(&request).await?;

        let (now, mut rng) = (now()?, rng()?);
        let files = self.files();
        let key = load_or_create_key(&files)?;
        let first_manager = FirstManager {
            key: &key,
            name: request.name.unwrap_or_else(|| self.options.name.clone()),
            contact: contact.clone(),
            labels: request.labels,
            settings,
            policy,
            validity: Validity::default(),
            token_lifetime: None,
        };
        let new_cluster =
            new_cluster(first_manager, now, &mut rng).map_err(|error| errors::internal(&error))?;
        // Derive this node's first view from the same initial state that the Raft log will contain.
        let mut state = LogState::default();
        let initialise = Command::Initialise(Box::new(new_cluster.genesis.clone()));
        state
            .apply(now, initialise)
            .map_err(|error| ApiError::bad_request(&error))?;
        let view = build_view(&state, &key)?;
        let manager = ManagerFiles::new(&self.options.directories.state, view.cluster);
        // Remove any files from an earlier failed attempt. No other node can have joined that
        // cluster.
        manager.clear().map_err(|error| errors::internal(&error))?;
        let lock = if request.autolock {
            LockKind::Unlock
        } else {
            LockKind::Disk
        };
        let created = manager
            .create(lock, &mut rng)
            .map_err(|error| errors::internal(&error))?;
        let trust = TrustBundle::new(new_cluster.genesis.authority.root().clone());
        save_credentials(&files, &new_cluster.certificate, &trust, request.listen)?;
        private_address::save_for_new_member(&files, &view, &contact).await?;
        let stored = StoredMembership {
            key,
            certificate: new_cluster.certificate,
            trust,
            view,
        };
        let start = ManagerStart::Bootstrap(Box::new(new_cluster.genesis), created.key);
        let runtime = match self.start_node(stored, start).await {
            Ok(runtime) => runtime,
            Err(error) => {
                let _ignored = manager.clear();
                let _ignored = self.files().clear();
                return Err(error);
            }
        };
        // Without a stored mode, the cluster would count as one that was upgraded from 0.5.
        let policies = PolicyApi {
            runtime: runtime.clone(),
        };
        let enforce = HostPathsMode::new(PolicyMode::Enforce);
        let ownable = OwnableApi {
            runtime: runtime.clone(),
        };
        let defaults = async {
            policies.set_host_paths_mode(enforce).await?;
            ownable.limit_new_cluster().await
        };
        if let Err(error) = defaults.await {
            self.leave_cluster(true).await?;
            return Err(error);
        }
        let cluster_key = etcd.is_some().then(|| ClusterKey::generate(&mut rng));
        if let Some(key) = &cluster_key
            && let Err(error) = store::move_to(&runtime, etcd, key.recipient()).await
        {
            self.leave_cluster(true).await?;
            return Err(error);
        }
        Ok(Initialised {
            cluster_key: cluster_key.map(|key| key.to_text().into()),
            membership: local_membership(&runtime)?,
            managers: manager_addresses(&runtime),
            worker_token: token_text(&runtime, Role::Worker)?,
            unlock_key: created.unlock_key.map(|key| key.to_text().into()),
        })
    }

    /// Joins a cluster with a join token, through the first manager that responds. A running node
    /// that has lost its managers, or whose cluster was restored elsewhere, [rejoins](Self::rejoin).
    pub(crate) async fn join(&self, request: JoinRequest) -> Result<Own, ApiError> {
        let _guard = self.membership_lock.lock().await;
        if let HostState::Running(runtime) = self.current.state()
            && let Some(grant) = self.request_rejoin(&runtime, &request).await?
        {
            return self.rejoin(runtime, &request, grant).await;
        }
        self.check_not_member()?;
        if request.managers.is_empty() {
            return Err(ApiError::new(
                Code::BadRequest,
                "no manager address was specified",
                "specify the address of a manager",
            ));
        }
        if let Some(manager) = request.managers.iter().find(|manager| !is_unicast(manager)) {
            return Err(ApiError::new(
                Code::BadRequest,
                format!("{manager} is not a valid manager address"),
                "specify a manager's address and port, as printed by `overlay token show`",
            ));
        }
        check_kernel().await?;
        let files = self.files();
        let key = load_or_create_key(&files)?;
        let (sockets, joined, contact) = match self.request_join(&request, &key).await {
            Ok(joined) => joined,
            Err(error) => {
                // Delete the node key, which is useless unless a cluster's member list contains it.
                let _ignored = files.clear();
                return Err(error);
            }
        };
        // An interrupted restore may have left a Raft store, which a promotion would open.
        ManagerFiles::remove(&self.options.directories.state)
            .map_err(|error| errors::internal(&error))?;
        save_credentials(&files, &joined.certificate, &joined.trust, request.listen)?;
        private_address::save_for_new_member(&files, &joined.view, &contact).await?;
        private_address::save_join_addresses(&files, &joined.view, &request.managers)?;
        files
            .save_view(&joined.view)
            .map_err(|error| errors::internal(&error))?;
        let stored = StoredMembership {
            key,
            certificate: joined.certificate,
            trust: joined.trust,
            view: joined.view,
        };
        let runtime = self.start_node_with_sockets(sockets, stored, ManagerStart::AsStored);
        match runtime.await {
            Ok(runtime) => local_membership(&runtime),
            Err(error) => {
                // The cluster already lists this node. Keep its files, so that it can start later
                // or leave.
                self.current
                    .set_state(HostState::Failed(Message::from_display(&error)));
                Err(error)
            }
        }
    }

    /// Sends the join request to each manager in turn. The node's sockets are bound first, so that
    /// the managers never record an address on which this host cannot listen. Also returns the
    /// requested contact.
    async fn request_join(
        &self,
        request: &JoinRequest,
        key: &NodeKey,
    ) -> Result<(NodeSockets, JoinGrant, Contact), ApiError> {
        let (mut last_error, mut route_error) = (None, None);
        for &manager in &request.managers {
            let advertise = if request.advertise.is_empty() {
                match source_address_for_manager(manager).await {
                    Ok(address) => vec![address],
                    Err(error) => {
                        route_error = Some(error);
                        continue;
                    }
                }
            } else {
                request.advertise.clone()
            };
            let contact = self.build_contact(&advertise, request.listen)?;
            contact
                .check()
                .map_err(|error| ApiError::bad_request(&error))?;
            check_advertised(&advertise, request.listen).await?;
            let listen = request
                .listen
                .unwrap_or(self.listen_address(contact.control));
            let sockets = NodeSockets::bind(listen).await;
            let sockets = sockets.map_err(|error| errors::from_listen(&error))?;
            // A manager with a join policy checks the source address, or else an identity token.
            let origin = self.options.join_policy().map(|policy| {
                let mut own = advertise.iter().copied();
                JoinOrigin {
                    source: own
                        .find(|it| policy.checks_source() && it.is_ipv4() == manager.is_ipv4()),
                    identity: policy.identity_token(),
                }
            });
            let origin = origin.unwrap_or_default();
            let joiner = JoiningNode {
                key,
                name: request
                    .name
                    .clone()
                    .unwrap_or_else(|| self.options.name.clone()),
                contact,
                labels: request.labels.clone(),
            };
            match join_via_manager(origin, manager, request, &joiner, None).await? {
                Ok(joined) => return Ok((sockets, joined, joiner.contact)),
                Err(error) => last_error = Some(error),
            }
        }
        let route_error = route_error.filter(|_| last_error.is_none());
        Err(route_error.unwrap_or_else(|| no_manager_error(last_error)))
    }

    pub(crate) fn build_contact(
        &self,
        advertise: &[IpAddr],
        listen: Option<SocketAddr>,
    ) -> Result<Contact, ApiError> {
        let Some(first) = advertise.first() else {
            return Err(ApiError::new(
                Code::BadRequest,
                "no address to advertise was specified",
                "use `--advertise` to specify the address at which other nodes can reach this \
                 host",
            ));
        };
        let vteps = host_addresses::vteps(advertise)?;
        let port = listen.map_or(self.options.port, |listen| listen.port());
        Ok(Contact {
            vteps,
            control: SocketAddr::new(*first, port),
            software: SoftwareVersion::new(VERSION).map_err(|error| errors::internal(&error))?,
        })
    }

    /// Leaves the cluster and removes the data plane. With `force`, the node leaves even if the
    /// managers reject the request or are unreachable.
    pub(crate) async fn leave(&self, request: LeaveRequest) -> Result<(), ApiError> {
        let _guard = self.membership_lock.lock().await;
        self.leave_cluster(request.force).await
    }

    /// Completes a request to leave that the previous agent process did not finish. The managers may
    /// already have removed the node, and then no longer respond to it.
    pub(crate) async fn finish_interrupted_leave(&self) {
        let _guard = self.membership_lock.lock().await;
        if self.files().is_leaving() {
            tracing::info!("completing an interrupted `overlay leave`");
            if let Err(error) = self.leave_cluster(true).await {
                tracing::error!(%error, "failed to leave the cluster");
            }
        }
    }

    /// The caller must hold the membership lock.
    async fn leave_cluster(&self, force: bool) -> Result<(), ApiError> {
        let runtime = match self.current.state() {
            HostState::NotMember if self.files().is_leaving() => None,
            HostState::NotMember | HostState::Stopped => return Err(ApiError::not_member()),
            HostState::Failed(reason) if !force && !self.current.is_clone() => {
                return Err(errors::start_failed(&reason));
            }
            HostState::Restarting(reason) => return Err(errors::restarting(reason)),
            HostState::Failed(_) => None,
            HostState::Running(runtime) => {
                if !force {
                    check_can_leave(&runtime)?;
                }
                Some(runtime)
            }
        };
        // A full disk must not prevent a node from leaving.
        if let Err(error) = self.files().set_leaving(true) {
            tracing::warn!(%error, "failed to record the request to leave; repeat it if the agent exits now");
        }
        if let Some(runtime) = runtime {
            self.leave_and_stop(&runtime, force).await?;
        }
        self.current.set_state(HostState::NotMember);
        *self.handover.lock() = None;
        // The files are removed even if the data plane is not, so that the node cannot start again.
        let cleared = self.clear_data_plane().await;
        self.remove_node_files()?;
        cleared
    }

    fn remove_node_files(&self) -> Result<(), ApiError> {
        let directories = &self.options.directories;
        // Always remove the manager files, whatever the node's recorded role: they contain the CA's
        // private keys.
        ManagerFiles::remove(&directories.state).map_err(|error| errors::internal(&error))?;
        // Stored endpoints can remain if the managers did not confirm the request to leave. Remove
        // them, because their addresses belong to the cluster.
        endpoints::remove(&directories.run)
            .and_then(|()| overlay_storage::service_subnets::remove(&directories.state))
            .and_then(|()| overlay_storage::former_names::remove(&directories.state))
            .and_then(|()| overlay_storage::provisional_address::set(&directories.state, false))
            .and_then(|()| self.files().clear())
            .and_then(|()| self.files().set_leaving(false))
            .map_err(|error| errors::internal(&error))
    }

    /// Fails only if the node stays in the cluster.
    async fn leave_and_stop(
        &self,
        runtime: &Arc<NodeRuntime>,
        force: bool,
    ) -> Result<(), ApiError> {
        self.resolvers.stop_resolvers(runtime).await;
        match runtime.leave().await {
            Ok(()) => {}
            Err(error @ LeaveError::Upstream(_)) if !force => {
                let unmarked = self.files().set_leaving(false);
                unmarked.map_err(|error| errors::internal(&error))?;
                return Err(errors::with_advice(
                    Code::Conflict,
                    &error,
                    "check `overlay status`, or use `--force` to leave without the managers' \
                     confirmation",
                ));
            }
            Err(error @ LeaveError::Upstream(_)) => {
                tracing::warn!(%error, "leaving the cluster without the managers' confirmation");
            }
            // The caller repeats the cleanup, and reports a second failure.
            Err(error) => tracing::debug!(%error, "the node's own cleanup failed"),
        }
        if let Err(error) = runtime.manager.stop_and_remove_state().await {
            tracing::debug!(%error, "failed to remove the manager state");
        }
        runtime.stop().await;
        Ok(())
    }

    /// Removes all of the overlay's objects from the kernel.
    async fn clear_data_plane(&self) -> Result<(), ApiError> {
        let directories = self.options.directories.clone();
        let removed = run_on_thread(move || async move {
            removal::remove(&directories, || false)
                .await
                .map_err(|error| Message::from_display(&error))
        });
        let left: Message = match removed.await {
            Ok(report) if report.is_complete() => return Ok(()),
            Ok(report) => report
                .failed
                .iter()
                .map(|failure| failure.step.to_string())
                .collect::<Vec<_>>()
                .join(", ")
                .into(),
            Err(error) => error,
        };
        Err(errors::with_advice(
            Code::Internal,
            &format_args!("failed to remove the data plane completely: {left}"),
            "run `overlay dataplane clear`",
        ))
    }
}

/// Returns an error if this host does not have the addresses that it advertises. The check is
/// skipped for a wildcard listen address, because the host may then be behind NAT.
async fn check_advertised(
    advertise: &[IpAddr],
    listen: Option<SocketAddr>,
) -> Result<(), ApiError> {
    match listen {
        Some(listen) if listen.ip().is_unspecified() => Ok(()),
        _ => {
            host_addresses::check_assigned(advertise).await?;
            host_addresses::wait_while_tentative(advertise).await;
            Ok(())
        }
    }
}

/// Joins through one manager. If `cluster` is given, the manager must belong to that cluster.
///
/// A host that advertises its own addresses sends its identity token only after a rejection, which
/// NAT can cause.
///
/// An error in the outer `Result` is final. After an error in the inner `Result`, the caller may
/// try another manager.
pub(crate) async fn join_via_manager(
    origin: JoinOrigin,
    manager: SocketAddr,
    request: &JoinRequest,
    joiner: &JoiningNode<'_>,
    cluster: Option<ClusterId>,
) -> Result<Result<JoinGrant, ClientError>, ApiError> {
    let send = |origin| Box::pin(send_join(origin, manager, &request.token, joiner, cluster));
    if origin.identity.is_none() || request.advertise.is_empty() {
        return send(origin).await;
    }
    let without_identity = JoinOrigin {
        source: origin.source,
        identity: None,
    };
    match send(without_identity).await {
        Err(rejection) if rejection.code == Code::Forbidden => match send(origin).await? {
            Ok(joined) => Ok(Ok(joined)),
            // A manager that cannot parse the second request explains less than its rejection.
            Err(_) => Err(rejection),
        },
        result => result,
    }
}

/// Sends a join request, and retries after temporary rejections.
async fn send_join(
    origin: JoinOrigin,
    manager: SocketAddr,
    token: &SecretText,
    joiner: &JoiningNode<'_>,
    cluster: Option<ClusterId>,
) -> Result<Result<JoinGrant, ClientError>, ApiError> {
    let (mut attempt, mut backoff) = (1, OVERLOAD_BACKOFF);
    loop {
        let join = JoinParams::new(token.expose(), joiner.clone(), now()?)
            .map_err(|error| ApiError::bad_request(&error))?;
        let clock = Arc::new(TlsClock);
        match client::join_from(
            origin.clone(),
            manager,
            join,
            cluster,
            clock,
            ClientLimits::default(),
        )
        .await
        {
            Ok((_, joined)) => return Ok(Ok(joined)),
            Err(error) if may_be_unready(&error) && attempt < MAX_JOIN_ATTEMPTS => {
                tracing::info!(%manager, %error, "the node does not admit this host yet; retrying");
                tokio::time::sleep(JOIN_RETRY_DELAY).await;
                attempt += 1;
            }
            // A member that rejoins must be able to tell its eviction from other rejections.
            Err(ClientError::JoinRejected(rejection))
                if cluster.is_some() && rejection.is_eviction() =>
            {
                return Ok(Err(ClientError::JoinRejected(rejection)));
            }
            Err(ClientError::JoinRejected(rejection)) if !rejection.is_transient() => {
                return Err(ApiError::from_error(Code::Forbidden, &rejection));
            }
            Err(error @ ClientError::JoinRejected(_)) if attempt < MAX_JOIN_ATTEMPTS => {
                tracing::info!(%manager, %error, "the manager rejected the join request temporarily; retrying");
                tokio::time::sleep(JOIN_RETRY_DELAY).await;
                attempt += 1;
            }
            Err(error) if error.is_overload() && backoff.failures() < MAX_OVERLOAD_RETRIES => {
                tracing::info!(%manager, %error, "the manager closed the connection; retrying");
                tokio::time::sleep(backoff.next_delay()).await;
            }
            Err(error) => {
                tracing::warn!(%manager, %error, "failed to join through this manager");
                return Ok(Err(error));
            }
        }
    }
}

/// Whether a join may have failed because the manager has not renewed its certificate or received the
/// cluster state yet. That takes a moment after a promotion or a CA rotation.
fn may_be_unready(error: &ClientError) -> bool {
    match error {
        ClientError::JoinRejected(rejection) => **rejection == JoinAdmissionError::NotManager,
        ClientError::Handshake { error, .. } => matches!(
            error.get_ref().and_then(|it| it.downcast_ref()),
            Some(PeerError::Certificate(
                CertificateError::UnexpectedRole { .. } | CertificateError::StalePin { .. }
            ))
        ),
        _ => false,
    }
}

/// Builds the API error for a join that failed at every manager.
pub(crate) fn no_manager_error(last_error: Option<ClientError>) -> ApiError {
    let error = last_error.map_or_else(Message::default, |error| Message::from_display(&error));
    ApiError::from_error(Code::NoQuorum, &error)
}

/// Fails if the kernel cannot run the data plane. The cluster would otherwise get a node that cannot
/// carry traffic.
pub(crate) async fn check_kernel() -> Result<(), ApiError> {
    let checked = tokio::task::spawn_blocking(bpf::check_kernel).await;
    let checked = checked.map_err(|error| errors::internal(&error))?;
    checked.map_err(|error| ApiError::from_error(Code::Internal, &error))
}

/// Runs `work` on a new thread, because entering a network namespace affects the whole thread.
async fn run_on_thread<T, F>(work: impl FnOnce() -> F + Send + 'static) -> Result<T, Message>
where
    T: Send + 'static,
    F: Future<Output = Result<T, Message>>,
{
    let thread = std::thread::spawn(move || {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_all().build();
        runtime
            .map_err(|error| Message::from_display(&error))?
            .block_on(work())
    });
    // A blocking task keeps a paused clock from advancing.
    match tokio::task::spawn_blocking(|| thread.join().ok()).await {
        Ok(Some(result)) => result,
        _ => Err("the cleanup thread exited unexpectedly".into()),
    }
}

/// Returns an error if the node cannot leave without `force`.
fn check_can_leave(runtime: &NodeRuntime) -> Result<(), ApiError> {
    let reject =
        |message: String, remedy: &str| Err(ApiError::new(Code::Conflict, message, remedy));
    let endpoints = runtime
        .endpoints()
        .iter()
        .filter(|it| !it.is_gateway())
        .count();
    if endpoints > 0 {
        return reject(
            format!("this node still has attached endpoints ({endpoints})"),
            "detach them, or leave with `--force`",
        );
    }
    if runtime.manager.state() != ManagerState::Worker {
        return reject(
            "this node is a manager".into(),
            "demote it first with `overlay node demote`, or leave with `--force`",
        );
    }
    Ok(())
}

/// Loads the node key that an earlier attempt stored, or generates and stores a new key.
pub(crate) fn load_or_create_key(files: &MembershipFiles) -> Result<NodeKey, ApiError> {
    if let Some(key) = files.key().map_err(|error| errors::internal(&error))? {
        return Ok(key);
    }
    let key = NodeKey::generate(&mut rng()?);
    files
        .save_key(&key)
        .map_err(|error| errors::internal(&error))?;
    Ok(key)
}

pub(crate) fn save_credentials(
    files: &MembershipFiles,
    certificate: &[u8],
    trust: &TrustBundle,
    listen: Option<SocketAddr>,
) -> Result<(), ApiError> {
    // A new membership ends an incomplete request to leave the previous one.
    files
        .set_leaving(false)
        .and_then(|()| files.save_trust(trust))
        .and_then(|()| files.save_certificate(certificate))
        .and_then(|()| listen.map_or(Ok(()), |listen| files.save_listen_address(listen)))
        .map_err(|error| errors::internal(&error))
}

/// Builds the full cluster view that the node with the key `key` has of `state`.
pub(crate) fn build_view(state: &LogState, key: &NodeKey) -> Result<ClusterView, ApiError> {
    let node = key.node_id();
    let updated = state.cluster().map(|log| log.view_update(&node, None));
    match updated {
        Some(Ok(ViewUpdate::Full(view))) => Ok(*view),
        Some(Err(error)) => Err(ApiError::conflict(&error)),
        Some(Ok(ViewUpdate::Delta(_))) | None => Err(ApiError::new(
            Code::Conflict,
            "the manager state does not contain a cluster",
            "use another backup",
        )),
    }
}

/// Describes this node's membership in the form that the API returns.
pub(crate) fn local_membership(runtime: &NodeRuntime) -> Result<Own, ApiError> {
    let view = runtime.view();
    let peer = view
        .peers
        .get(&view.node)
        .ok_or_else(ApiError::not_member)?;
    Ok(Own {
        cluster: view.cluster,
        node: view.node,
        name: peer.name.clone(),
        index: peer.index,
        role: peer.role,
    })
}

/// Returns whether `address` can identify one manager: it has a nonzero port, and its IP address is
/// neither unspecified nor multicast.
fn is_unicast(address: &SocketAddr) -> bool {
    let ip = address.ip();
    address.port() != 0 && !ip.is_unspecified() && !ip.is_multicast()
}

/// Returns this host's source address toward `manager`. A joining node advertises this address by
/// default.
async fn source_address_for_manager(manager: SocketAddr) -> Result<IpAddr, ApiError> {
    let found = host_addresses::settled_source_address_for(manager.ip()).await;
    found.map_err(|error| {
        ApiError::new(
            Code::NoQuorum,
            format!("this host has no route to the manager at {manager}: {error}"),
            "check the manager's address, or specify this host's address with `--advertise`",
        )
    })
}
