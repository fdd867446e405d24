//! Starts a node: takes over what an earlier agent left, listens, and announces the node to the others.

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex, atomic::AtomicU64},
    time::Duration,
};

use overlay_core::{
    cluster::{
        gossip::{engine::PublishError, envelope::BootNonce},
        identity::Role,
        log::view::ClusterView,
    },
    dataplane::desired::DataPlane,
    diagnostic::{Message, REMEDY},
    key::rotation::RotationSettings,
    node::{
        Member, MemberError, MemberSettings,
        plan::{self, HostSettings},
        roster::RosterRefusal,
    },
};
use rand::Rng as _;
use rustls::time_provider::DefaultTimeProvider;
use tokio::{
    net::{TcpListener, UdpSocket},
    sync::{Mutex as AsyncMutex, Notify, watch},
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{
    Node, Upstream, UpstreamError, attaching,
    calls::Calls,
    clock::Clock,
    events::NodeEvents,
    manager::{self, ManagerPart, ManagerStart},
    node_files::NodeFiles,
    probing::Probing,
    remembered::{remembered, remembered_backends, remembered_orchestration},
};
use crate::{
    daemon::{
        control::{
            client::ControlClient,
            limits::{ClientLimits, ServerLimits},
            request_handler::{JoinPolicy, RequestHandler},
            server::ControlServer,
        },
        managers::ManagersError,
        members::LiveMembers,
        renewal::CertificateRenewer,
        tls::{Own, OwnError, Tls},
    },
    kernel::{host::Directories, probe_space::ProbeSpace},
    reconciler::{DataPath, ReconcilerThread, host_data_path::HostDataPath},
    state::{
        StateError, endpoints,
        manager::{ManagerError, ManagerFiles},
        membership::{MembershipFiles, StoredMembership},
    },
};

/// The name of these events in the log and in the setting `log.level`.
pub(super) const LOG: &str = "overlay_agent::daemon::node";

/// How long a node that starts waits for an answer of the managers.
const FRESHEN: Duration = Duration::from_secs(5);

/// What a node needs to start.
pub struct NodeSetup {
    pub stored: StoredMembership,
    pub directories: Directories,
    pub host: HostSettings,
    pub rotation: RotationSettings,
    /// The socket of gossip.
    pub socket: UdpSocket,
    /// Where the node listens, and where an operator wants it to.
    pub listens: (Option<SocketAddr>, Option<SocketAddr>),
}

/// Why a node or its managers' part cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Member(#[from] MemberError),
    #[error(transparent)]
    State(#[from] StateError),
    #[error("failed to take over the data plane: {0}")]
    DataPath(Message),
    #[error("failed to publish the existing endpoints to the other nodes: {0}")]
    Publish(#[from] PublishError),
    #[error(transparent)]
    Manager(#[from] ManagerError),
    #[error(transparent)]
    Managers(#[from] ManagersError),
    #[error(transparent)]
    Own(#[from] OwnError),
    #[error("failed to set up TLS: {0}")]
    Tls(#[from] rustls::Error),
    #[error("failed to get random numbers from the operating system: {0}")]
    Random(getrandom::Error),
    /// The new log does not contain the manager that created it.
    #[error("the Raft log does not list this node: {0}")]
    Roster(#[from] RosterRefusal),
    #[error("the Raft log is still empty after its first command{REMEDY}try again")]
    EmptyLog,
}

impl Node {
    /// Starts the node of this host. Other nodes reach it at `listener`.
    pub async fn start(
        setup: NodeSetup,
        listener: TcpListener,
        start: ManagerStart,
        join_policy: Option<Arc<dyn JoinPolicy>>,
    ) -> Result<Arc<Self>, StartError> {
        let view = &setup.stored.view;
        let files = ManagerFiles::new(&setup.directories.state, view.cluster);
        let own = Arc::new(Own::new(
            setup.stored.key.clone(),
            &setup.stored.certificate,
        )?);
        let members = Arc::new(LiveMembers::new(view));
        let tls = Tls::new(own.clone(), members.clone(), Arc::new(DefaultTimeProvider));
        let client = ControlClient::new(tls.clone(), ClientLimits::default())?;
        let manager = ManagerPart::new(files, client.clone());
        let handler = RequestHandler::with_join_policy(
            view.node,
            manager.clone(),
            client.clone(),
            join_policy,
        );
        let upstream = Upstream::new(view.node, client.clone(), handler.clone());
        let server = ControlServer::new(tls, handler, ServerLimits::default())?;
        let rng = manager::rng()?;
        let membership = MembershipFiles::new(&setup.directories.state);
        let started = Self::start_on(setup, members, upstream, manager.clone(), start).await;
        let node = match started {
            Ok(node) => node,
            Err(error) => {
                manager.stop().await;
                return Err(error);
            }
        };
        // The managers' part starts before the server, so that other nodes' requests find the log.
        manager.serve(&node);
        node.follow_role().await;
        node.tasks()
            .spawn(server.serve(listener, node.stop.subscribe()));
        let renewer = CertificateRenewer::new(
            node.key.clone(),
            own,
            client,
            node.clone(),
            Arc::new(membership),
            rng,
        );
        node.spawn(renewer.run(manager.changed.subscribe()));
        node.spawn(node.clone().watch_role());
        node.spawn(node.clone().watch_log());
        node.spawn(node.clone().keep_roots());
        node.spawn(node.clone().keep_manager());
        Ok(node)
    }

    /// Starts the node with the newest view that is to be had.
    async fn start_on(
        mut setup: NodeSetup,
        members: Arc<LiveMembers>,
        upstream: Upstream,
        manager: Arc<ManagerPart>,
        start: ManagerStart,
    ) -> Result<Arc<Self>, StartError> {
        let view = &mut setup.stored.view;
        if let Some(first) = manager.begin(start, view).await? {
            // The log is newer than the stored view.
            *view = first;
        } else {
            let own = view.peers.get(&view.node);
            if own.is_some_and(|own| own.role == Role::Manager)
                && let Err(error) = manager.open(view).await
            {
                tracing::error!(target: manager::LOG, %error, "failed to start as a manager; retrying");
            }
            upstream.follow(view);
            freshen(view, &upstream).await;
        }
        MembershipFiles::new(&setup.directories.state).keep_view(view)?;
        let directories = setup.directories.clone();
        attaching::forget_ended(&directories.run).await?;
        let initial = empty(&setup)?;
        let probes = ProbeSpace::default();
        let answers = probes.clone();
        Self::start_with(setup, members, upstream, manager, probes, move || {
            HostDataPath::new(directories, initial, answers)
        })
        .await
    }

    /// Starts the node with another data path than that of this host. It probes the paths from `probes`, if anything
    /// makes its endpoints there.
    pub(super) async fn start_with<P: DataPath>(
        setup: NodeSetup,
        members: Arc<LiveMembers>,
        upstream: Upstream,
        manager: Arc<ManagerPart>,
        probes: ProbeSpace,
        path: impl FnOnce() -> P + Send + 'static,
    ) -> Result<Arc<Self>, StartError> {
        let NodeSetup {
            stored,
            directories,
            host,
            rotation,
            socket,
            listens,
        } = setup;
        members.take_view(&stored.view);
        let own = stored.view.peers.get(&stored.view.node);
        let own = own.ok_or(MemberError::NotAMember(stored.view.node))?;
        let contact = own.contact.clone();
        let membership = MembershipFiles::new(&directories.state);
        let newest = membership.newest_epoch()?;
        let generation = membership.start()?;
        let before = endpoints::read(&directories.run)?;
        let accepted = remembered(&directories, &stored.view);
        let backends = remembered_backends(&directories.pins);
        let orchestration = remembered_orchestration(&directories);
        let (reconciler, found, begin) = ReconcilerThread::start(path)
            .await
            .map_err(StartError::DataPath)?;

        let clock = Clock::start();
        let mut rng = rand::rng();
        let (mut boot, mut seed) = ([0; 16], [0; 32]);
        rng.fill_bytes(&mut boot);
        rng.fill_bytes(&mut seed);
        let settings = MemberSettings {
            key: stored.key.signing_key().clone(),
            generation,
            boot: BootNonce::from_bytes(boot),
            seed,
            newest,
            host,
            rotation,
        };
        let view = Arc::new(stored.view.clone());
        let mut member = Member::new(settings, stored.view, clock.now())?;
        for (peer, (sas, transmit)) in found {
            member.adopt(peer, &sas, transmit);
        }
        for (endpoint, fault) in member.adopt_endpoints(before, clock.now())? {
            tracing::error!(target: LOG, endpoint = %endpoint.name, %fault, "discarded an endpoint that could not be restored after the agent restarted");
        }
        member.adopt_reservations(membership.reservations()?, clock.now());
        member.remember(accepted, clock.now());
        member.remember_backends(backends);
        member.remember_orchestration(orchestration);
        member.announce(clock.now(), &mut rng)?;
        drop(rng);

        upstream.follow(&view);
        let node = Arc::new(Self {
            key: stored.key,
            contact,
            listens,
            misplaced: Mutex::default(),
            manager,
            member: Mutex::new(member),
            state: Mutex::default(),
            clock,
            socket,
            files: NodeFiles::new(membership, directories.run),
            probing: Probing::new(probes, directories.pins),
            quick: Default::default(),
            survey: Default::default(),
            upstream,
            members,
            calls: Calls::default(),
            events: NodeEvents::default(),
            view: watch::Sender::new(view),
            outcome: watch::Sender::new(Arc::default()),
            changed: Notify::new(),
            leasing: AsyncMutex::new(()),
            pulling: AsyncMutex::new(()),
            pull_wanted: Notify::new(),
            secrets_wanted: Notify::new(),
            report_wanted: Notify::new(),
            generation_wanted: Notify::new(),
            send_wanted: Notify::new(),
            unsent: AtomicU64::new(0),
            changes: reconciler.changes.clone(),
            reconciler: Mutex::new(Some(reconciler)),
            tasks: Mutex::new(JoinSet::new()),
            stop: watch::Sender::new(false),
        });
        let of_kernel = Arc::downgrade(&node);
        begin.tell(move |event| {
            if let Some(node) = of_kernel.upgrade() {
                node.reconciled(event);
            }
        });
        // This carries out the actions that the start has caused.
        node.with(|_, _, _| ());
        node.start_tasks();
        Ok(node)
    }
}

/// An empty data plane with the settings of the cluster and the host.
fn empty(setup: &NodeSetup) -> Result<DataPlane, StartError> {
    let view = &setup.stored.view;
    let own = view
        .peers
        .get(&view.node)
        .ok_or(MemberError::NotAMember(view.node))?;
    Ok(DataPlane {
        node: plan::node(own),
        settings: plan::settings(&view.settings, &setup.host),
        networks: Default::default(),
        peers: Default::default(),
        local_endpoints: Vec::new(),
        remote_endpoints: Default::default(),
        probes: Default::default(),
        path_mtus: Default::default(),
        routing: Default::default(),
    })
}

/// Updates the stored view before the node uses it, because an earlier agent may have set up the
/// kernel by a newer one. Without an answer the node starts with the stored view.
async fn freshen(view: &mut ClusterView, upstream: &Upstream) {
    let begun = std::time::Instant::now();
    while begun.elapsed() < FRESHEN {
        let left = FRESHEN.saturating_sub(begun.elapsed());
        let have = Some(view.version);
        let pulled = async {
            // A manager that is starting may not have applied its whole log yet, and its view may be older than the one by
            // which the kernel was set up.
            match upstream.is_current() {
                true => upstream.pull_view(have).await,
                false => upstream.pull_view_elsewhere(have).await,
            }
        };
        match timeout(left, pulled).await {
            Ok(Ok(update)) => {
                if view.take(update).is_ok() {
                    return;
                }
            }
            Ok(Err(UpstreamError::Removed(_))) => return,
            Ok(Err(error)) => {
                tracing::debug!(target: manager::LOG, %error, "failed to fetch the cluster state; retrying")
            }
            Err(_) => {}
        }
        sleep(Duration::from_millis(100)).await;
    }
    tracing::warn!(
        target: manager::LOG,
        "the managers are unreachable or have no quorum; this node starts with its stored \
         cluster state"
    );
}
