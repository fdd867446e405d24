//! Starts a node: takes over the state that the previous agent process left, creates the node's
//! components, and spawns their tasks.

use std::{
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use overlay_cluster::{
    identity::Role,
    key::rotation::{AdoptedSa, RotationSettings},
    replicated::view::ClusterView,
};
use overlay_dataplane::desired::{DataPlane, LocalEndpoint};
use overlay_endpoint::owned::grant_node;
use overlay_gossip::envelope::BootNonce;
use overlay_kernel::probe_netns::ProbeNetns;
use overlay_managers::etcd::api::EtcdConnector;
use overlay_node::{
    NodeMachine, NodeMachineConfig, NodeMachineError,
    plan::{self, HostSettings},
};
use overlay_primitives::diagnostic::Message;
use overlay_reconciler::{DataPath, ReconcilerThread, host_data_path::HostDataPath};
use overlay_storage::{
    Directories, endpoints,
    manager::ManagerFiles,
    membership::{MembershipFiles, StoredMembership},
};
use overlay_transport::{
    control::{
        limits::ServerLimits,
        quic,
        request_handler::{JoinPolicy, RequestHandler},
        server::ControlServer,
    },
    members::LiveMembers,
    random::KernelRng,
    renewal::CertificateRenewer,
};
use parking_lot::Mutex;
use rand::Rng as _;
use tokio::{
    net::{TcpListener, UdpSocket},
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{
    NodeRuntime,
    action_queues::ActionQueues,
    attach,
    backends::BackendMonitor,
    calls::PeerCallQueue,
    clock::MonotonicClock,
    datagrams::GossipLoop,
    denials::DenialMonitor,
    drains::prune_drains,
    drops::emit_drop_events,
    error::StartError,
    events::NodeEvents,
    evidence, floating,
    gossip_sockets::GossipSockets,
    key_safety, key_sync,
    leases::AddressLeaser,
    machine::SharedMachine,
    manager::{self, ManagerRole, ManagerStart},
    node_files::{NodeFiles, StateWriter},
    node_tls::NodeTls,
    outbox::Outbox,
    overview_fanout::OverviewFanout,
    peer_sync::PeerSync,
    probing::Probing,
    quic_socket::QuicSocket,
    readiness::ReadinessChecker,
    reporter::Reporter,
    restored::{
        restore_backends, restore_readiness, restore_remote_endpoints, restore_service_cidrs,
    },
    role::RoleController,
    routes,
    stop_signal::StopSignal,
    upstream::{Upstream, UpstreamError},
    views::ViewSync,
};

/// Maximum time that a starting node waits for the managers to send the current cluster view.
/// Containers cannot attach during this time.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(2);
/// A cluster's only manager waits longer, because it must first elect itself and replay its Raft log.
const SOLE_MANAGER_REFRESH_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of worker tasks that send queued calls to peers. Each worker serves one peer at a time.
const CALL_WORKERS: usize = 16;
/// Interval between passes that close idle connections to peers.
const PRUNE_INTERVAL: Duration = Duration::from_secs(5);

/// Corrects the endpoints that an earlier release has stored. It receives the state directory.
type EndpointUpgrade = Box<dyn Fn(&mut [LocalEndpoint], &Path) + Send + Sync>;

/// The stored membership, settings and gossip socket from which a node starts.
pub struct NodeSetup {
    pub stored: StoredMembership,
    pub directories: Directories,
    pub host: HostSettings,
    pub rotation: RotationSettings,
    /// The bound UDP socket for gossip.
    pub socket: UdpSocket,
    /// The UDP sockets on the node's other addresses.
    pub additional_sockets: Vec<UdpSocket>,
    /// The address of the uplink to which the host has failed over, if any.
    pub uplink: Option<IpAddr>,
    /// The address to which the control socket is bound, and the listen address that the operator
    /// specified, if any.
    pub listen_addresses: (Option<SocketAddr>, Option<SocketAddr>),
    pub upgrade_endpoints: EndpointUpgrade,
    pub connect_etcd: EtcdConnector,
}

impl NodeRuntime {
    /// Starts this host's node, which accepts control connections from other nodes on `listeners`.
    pub async fn start(
        setup: NodeSetup,
        listeners: Vec<TcpListener>,
        start: ManagerStart,
        join_policy: Option<Arc<dyn JoinPolicy>>,
    ) -> Result<Arc<Self>, StartError> {
        let view = &setup.stored.view;
        let files = ManagerFiles::new(&setup.directories.state, view.cluster);
        let membership = MembershipFiles::new(&setup.directories.state);
        let NodeTls {
            identity,
            members,
            client,
        } = NodeTls::new(&setup.stored, membership.routes())?;
        let tls = client.tls().clone();
        let node_key = setup.stored.key.signing_key().clone();
        let manager = ManagerRole::new(files, client.clone(), setup.connect_etcd, node_key);
        let handler = RequestHandler::with_join_policy(
            view.node,
            manager.clone(),
            client.clone(),
            join_policy,
        );
        let upstream = Upstream::new(view.node, client.clone(), handler.clone());
        let server = ControlServer::new(tls, handler, ServerLimits::default())?;
        let rng = manager::rng()?;
        let started =
            Self::start_with_latest_view(setup, members, upstream, manager.clone(), start).await;
        let node = match started {
            Ok(node) => node,
            Err(error) => {
                manager.stop().await;
                return Err(error);
            }
        };
        // Start the manager role before the control server, so that the first requests from other
        // nodes find the cluster state.
        manager.set_runtime(&node);
        node.role.reconcile_role().await;
        if let Some(endpoint) = client.dialer.quic_endpoint().cloned() {
            let serving = server.clone().serve_quic(endpoint, node.stop.subscribe());
            node.tasks().spawn(serving);
        }
        for listener in listeners {
            let serving = server.clone().serve(listener, node.stop.subscribe());
            node.tasks().spawn(serving);
        }
        if let Some(manager) = manager.cluster_manager() {
            node.spawn(manager.resume_elections());
        }
        let renewer = CertificateRenewer::new(
            node.key.clone(),
            identity,
            client,
            node.role.clone(),
            Arc::new(membership),
            rng,
        );
        node.spawn(renewer.run(manager.changed.subscribe()));
        node.spawn(node.role.clone().watch_role());
        node.spawn(node.role.clone().watch_log());
        node.spawn(super::superseded::watch_for_restore(
            node.machine.clone(),
            manager.clone(),
            node.upstream.clone(),
            node.views.clone(),
        ));
        node.spawn(node.role.clone().drive_root_rotation());
        node.spawn(node.role.clone().supervise_manager());
        Ok(node)
    }

    /// Starts the node after updating its stored view from the managers, if they are reachable.
    async fn start_with_latest_view(
        mut setup: NodeSetup,
        members: Arc<LiveMembers>,
        upstream: Upstream,
        manager: Arc<ManagerRole>,
        start: ManagerStart,
    ) -> Result<Arc<Self>, StartError> {
        let view = &mut setup.stored.view;
        let needs_refresh = needs_refresh(&start, view);
        let mut is_confirmed = true;
        if let Some(mut first) = manager.bootstrap_or_restore(start, view).await? {
            // The view from the new Raft log is newer than the stored view.
            first.inherit_evictions(view);
            *view = first;
        } else {
            let own = view.peers.get(&view.node);
            let mut opened = manager.discard_superseded_state(view).await;
            if opened.is_ok() && own.is_some_and(|own| own.role == Role::Manager) {
                opened = manager.open(view).await;
            }
            if let Err(error) = opened {
                tracing::error!(%error, "failed to start as a manager; retrying");
                // The problem also makes a node that was demoted meanwhile delete its files.
                manager.set_problem(Some(Message::from_display(&error)));
            }
            if let Some(manager) = manager.cluster_manager().filter(|_| !is_sole_manager(view)) {
                manager.suspend_elections();
            }
            upstream.update_managers(view);
            if needs_refresh {
                is_confirmed = refresh_view(view, &upstream).await;
            }
        }
        MembershipFiles::new(&setup.directories.state).save_view(view)?;
        let directories = setup.directories.clone();
        attach::prune_exited_endpoints(&directories.run).await?;
        let initial = empty_data_plane(&setup)?;
        let probes = ProbeNetns::default();
        let (path_probes, veth_only) = (probes.clone(), setup.host.veth_only);
        let path = move || HostDataPath::new(directories, initial, path_probes, veth_only);
        let node =
            Self::start_with_data_path(setup, members, upstream, manager, probes, path).await?;
        if !is_confirmed {
            node.views.polls.lock().record_failure();
        }
        Ok(node)
    }

    /// Starts the node with the [`DataPath`] that `path` creates, which lets tests simulate the
    /// kernel. Probes are sent from the namespace `probes`, provided that the data path creates
    /// probe endpoints in it.
    pub(super) async fn start_with_data_path<P: DataPath>(
        setup: NodeSetup,
        members: Arc<LiveMembers>,
        upstream: Upstream,
        manager: Arc<ManagerRole>,
        probes: ProbeNetns,
        path: impl FnOnce() -> P + Send + 'static,
    ) -> Result<Arc<Self>, StartError> {
        let NodeSetup {
            stored,
            directories,
            host,
            rotation,
            socket,
            additional_sockets,
            uplink,
            listen_addresses,
            upgrade_endpoints,
            connect_etcd: _,
        } = setup;
        members.update_from_view(&stored.view);
        let own = stored.view.peers.get(&stored.view.node);
        let own = own.ok_or(NodeMachineError::NotAMember(stored.view.node))?;
        let contact = own.contact.clone();
        let membership = MembershipFiles::new(&directories.state);
        let private = membership.private_address(contact.control)?;
        let newest_epoch = membership.newest_epoch()?;
        probes.set_measured_mtus(membership.path_mtus());
        let mut generation = membership.next_generation()?;
        let mut stored_endpoints = endpoints::read(&directories.run)?;
        upgrade_endpoints(&mut stored_endpoints, &directories.state);
        let accepted = restore_remote_endpoints(&directories, &stored.view);
        let backends = restore_backends(&directories.pins);
        let mut direct_subnets = Vec::new();
        let has_grants = stored.view.rows.keys().any(|it| grant_node(it).is_some());
        if has_grants {
            // The periodic scan reports a failure.
            direct_subnets = overlay_kernel::direct_subnets::list()
                .await
                .unwrap_or_default();
        }
        let (reconciler, inherited, starter) = ReconcilerThread::start(path)
            .await
            .map_err(StartError::DataPath)?;
        // The stored generation is behind the kernel's SAs if the state directory was restored, or if
        // the previous agent exited while it raised the generation.
        let sas = inherited.sas.values().flat_map(|(sas, _)| sas);
        let used = sas.map(AdoptedSa::local_generation).max();
        if let Some(used) = used.filter(|used| *used >= generation) {
            membership.save_generation(used)?;
            generation = membership.next_generation()?;
        }
        let orchestrator_services = inherited
            .orchestrated
            .or_else(|| restore_service_cidrs(&directories));

        let clock = MonotonicClock::start();
        let mut rng = KernelRng::default();
        let (mut boot, mut seed) = ([0; 16], [0; 32]);
        rng.fill_bytes(&mut boot);
        rng.fill_bytes(&mut seed);
        let settings = NodeMachineConfig {
            key: stored.key.signing_key().clone(),
            generation,
            boot: BootNonce::from_bytes(boot),
            seed,
            newest_epoch,
            host,
            rotation,
        };
        let view = Arc::new(stored.view.clone());
        let mut member = NodeMachine::new(settings, stored.view, clock.now())?;
        let routes = upstream.client().dialer.routes().clone();
        member.restore_routes(&routes, private, clock.now());
        for (peer, (sas, transmit)) in inherited.sas {
            member.adopt_sas(peer, &sas, transmit);
        }
        member.restore_remote_endpoints(accepted, clock.now());
        for (endpoint, fault) in member.adopt_endpoints(stored_endpoints, clock.now())? {
            tracing::error!(target: "overlay_agent::daemon::node", endpoint = %endpoint.name, %fault, "discarded an endpoint that could not be restored after the agent restarted");
        }
        member.adopt_reservations(membership.reservations()?, clock.now());
        member.restore_policies(inherited.policies);
        member.restore_backends(backends);
        member.restore_direct_subnets(direct_subnets);
        member.restore_uplink(uplink);
        member.restore_floating_claims(inherited.floating, clock.now());
        if member.publishes_ports() {
            // The periodic check reports a failure.
            member.restore_host_sockets(overlay_sockets::host_sockets::list().ok().as_deref());
        }
        member.restore_readiness(restore_readiness(&directories.run), clock.now());
        member.restore_orchestrator_services(orchestrator_services);
        member.announce(clock.now(), &mut rng)?;

        upstream.update_managers(&view);
        let upstream = Arc::new(upstream);
        let client = upstream.client().clone();
        let sockets = Arc::new(GossipSockets::new(socket, additional_sockets, uplink));
        let stop = StopSignal::new();
        let events = Arc::new(NodeEvents::default());
        let reporter = Arc::new(Reporter::new(client.clone(), events.clone()));
        let outbox = Arc::new(Outbox::new(Arc::downgrade(&sockets), stop.clone()));
        let (quic_socket, quic_inbox) = QuicSocket::new(&outbox);
        let endpoint = quic::endpoint(client.tls(), quic_socket);
        let endpoint = endpoint.map_err(|error| rustls::Error::General(error.to_string()))?;
        client.dialer.set_quic_endpoint(endpoint);
        let calls = Arc::new(PeerCallQueue::default());
        let changes = reconciler.changes.clone();
        let queues = Arc::new(ActionQueues::new(
            outbox.clone(),
            calls.clone(),
            changes.clone(),
        ));
        let machine = Arc::new(SharedMachine::new(
            member,
            view,
            clock,
            queues.clone(),
            reporter.clone(),
            upstream.clone(),
            members.clone(),
        ));

        let pins = directories.pins;
        let readiness = ReadinessChecker::new(machine.clone(), directories.run.clone());
        let files = NodeFiles::new(membership, directories.run);
        let writer = Arc::new(StateWriter::new(
            files,
            machine.clone(),
            queues.clone(),
            reporter.clone(),
        ));
        let views = Arc::new(ViewSync::new(
            machine.clone(),
            upstream.clone(),
            queues.clone(),
            reporter.clone(),
        ));
        let role = Arc::new(RoleController::new(
            machine.clone(),
            manager.clone(),
            members,
            reporter.clone(),
        ));
        let leaser = Arc::new(AddressLeaser::new(
            machine.clone(),
            upstream.clone(),
            views.clone(),
            role.clone(),
            reporter.clone(),
            stop.clone(),
        ));
        let probing = Arc::new(Probing::new(
            machine.clone(),
            reporter.clone(),
            client.clone(),
            probes,
            pins.clone(),
        ));
        let denials = DenialMonitor::new(machine.clone(), reporter.clone(), pins.clone());
        let node = Arc::new(Self {
            key: stored.key,
            contact,
            listen_addresses,
            address_problem: Mutex::default(),
            gossip: Arc::new(GossipLoop::new(
                machine.clone(),
                outbox,
                quic_inbox,
                stop.clone(),
            )),
            peers: Arc::new(PeerSync::new(machine.clone(), calls, client.clone())),
            backends: Arc::new(BackendMonitor::new(
                machine.clone(),
                reporter.clone(),
                pins.clone(),
            )),
            overview: Arc::new(OverviewFanout::new(
                machine.clone(),
                client,
                reporter.clone(),
            )),
            denials: Arc::new(denials),
            manager,
            upstream,
            events,
            machine,
            reporter,
            views,
            role,
            leaser,
            writer,
            probing,
            changes,
            reconciler: Mutex::new(Some(reconciler)),
            tasks: Mutex::new(JoinSet::new()),
            stop,
        });
        let weak = Arc::downgrade(&node.machine);
        starter.start(move |event| {
            if let Some(machine) = weak.upgrade() {
                machine.on_reconciler_event(event);
            }
        });
        // An empty update dispatches the actions that the state machine queued during startup.
        node.update(|_, _, _| ());
        node.start_tasks(sockets, &queues, pins);
        node.spawn(readiness.run());
        node.spawn(super::lookups::run(node.machine.clone(), queues.clone()));
        node.spawn(routes::send_unsolicited_probes(
            node.machine.clone(),
            queues,
        ));
        Ok(node)
    }

    fn start_tasks(&self, sockets: Arc<GossipSockets>, queues: &Arc<ActionQueues>, pins: PathBuf) {
        self.peers.queue_initial_syncs();
        self.tasks().spawn(self.gossip.clone().run_gossip(sockets));
        self.spawn(self.views.clone().watch_view());
        self.spawn(self.views.clone().pull_view_on_hints());
        self.spawn(evidence::prove_position(
            self.machine.clone(),
            self.upstream.clone(),
            self.views.clone(),
        ));
        self.spawn(evidence::prove_evictions(
            self.machine.clone(),
            self.upstream.clone(),
        ));
        self.spawn(key_sync::pull_secrets(
            self.machine.clone(),
            self.upstream.clone(),
            queues.clone(),
            self.reporter.clone(),
        ));
        self.spawn(key_sync::report_digests(
            self.upstream.clone(),
            queues.clone(),
        ));
        self.spawn(key_safety::check_for_resume(
            self.machine.clone(),
            self.reporter.clone(),
        ));
        self.spawn(self.views.clone().report_release());
        self.spawn(self.writer.clone().persist_on_change());
        self.spawn(prune_connections(
            self.machine.clone(),
            queues.calls.clone(),
            self.overview.clone(),
        ));
        self.spawn(routes::report_routes(
            self.machine.clone(),
            self.upstream.client().clone(),
            self.reporter.clone(),
        ));
        self.spawn(self.leaser.clone().maintain_leases());
        let measured_mtus = self.probing.measured_mtus();
        self.spawn(self.writer.clone().persist_path_mtus(measured_mtus));
        self.spawn(self.probing.clone().run_probes());
        self.spawn(self.backends.clone().watch_backends());
        self.spawn(self.backends.clone().prune_counters());
        self.spawn(prune_drains(
            self.machine.clone(),
            self.manager.clone(),
            self.upstream.clone(),
        ));
        self.spawn(self.peers.clone().check_down_nodes());
        self.spawn(super::reply_routes::follow(self.machine.outcomes()));
        self.spawn(floating::watch_assignments(self.machine.clone()));
        self.spawn(floating::announce_holders(self.machine.clone()));
        self.spawn(emit_drop_events(
            self.machine.clone(),
            self.reporter.clone(),
            pins,
        ));
        self.spawn(self.denials.clone().report_denials());
        for _ in 0..CALL_WORKERS {
            self.spawn(self.peers.clone().run_call_worker());
        }
    }
}

/// Periodically closes idle connections to peers, and drops the state of nodes that have left the cluster.
async fn prune_connections(
    machine: Arc<SharedMachine>,
    calls: Arc<PeerCallQueue>,
    overview: Arc<OverviewFanout>,
) {
    loop {
        sleep(PRUNE_INTERVAL).await;
        let view = machine.view();
        calls.prune(|node| view.peers.contains_key(node));
        overview.prune_overview();
    }
}

/// Builds a data plane that has the cluster's and the host's settings, but no networks or peers.
fn empty_data_plane(setup: &NodeSetup) -> Result<DataPlane, StartError> {
    let view = &setup.stored.view;
    let own = view
        .peers
        .get(&view.node)
        .ok_or(NodeMachineError::NotAMember(view.node))?;
    let files = MembershipFiles::new(&setup.directories.state);
    Ok(DataPlane {
        node: plan::local_node_at(own, files.private_address(own.contact.control)?),
        settings: plan::data_plane_settings(&view.settings, &setup.host),
        networks: Default::default(),
        peers: Default::default(),
        local_endpoints: Vec::new(),
        remote_endpoints: Default::default(),
        probes: Default::default(),
        path_mtus: Default::default(),
        spans_sites: false,
        policies: Default::default(),
        routing: Default::default(),
    })
}

/// Whether a starting node must wait for [`refresh_view`]. A restarted node does not wait if its
/// predecessor has saved its last view. A sole manager always waits for its own election.
fn needs_refresh(start: &ManagerStart, stored: &ClusterView) -> bool {
    let is_latest = matches!(start, ManagerStart::Restarted(_, last) if *last == stored.version);
    !is_latest || is_sole_manager(stored)
}

/// Updates the stored view from the managers, because the previous agent may have configured the
/// kernel from a newer view. Returns `false`, and leaves `view` unchanged, if no manager responds in
/// time.
async fn refresh_view(view: &mut ClusterView, upstream: &Upstream) -> bool {
    let limit = refresh_timeout(view);
    let started = std::time::Instant::now();
    while started.elapsed() < limit {
        let remaining = limit.saturating_sub(started.elapsed());
        let have = Some(view.version);
        let pulled = async {
            // A starting local manager may not have applied its whole Raft log yet, so its view
            // could be older than the kernel's state. Query another manager in that case.
            match upstream.has_current_manager() {
                true => upstream.pull_view(have).await,
                false => upstream.pull_view_from_remote(have).await,
            }
        };
        match timeout(remaining, pulled).await {
            Ok(Ok(update)) => {
                if view.accept(update).is_ok() {
                    return true;
                }
                // The manager is lagging, so try a different manager first.
                upstream.rotate_managers();
            }
            Ok(Err(UpstreamError::Removed(_))) => return false,
            Ok(Err(error)) => {
                tracing::debug!( %error, "failed to fetch the cluster state; retrying")
            }
            Err(_) => {}
        }
        sleep(Duration::from_millis(100)).await;
    }
    tracing::warn!(
        "the managers are unreachable or have no quorum; this node starts with its stored \
         cluster state"
    );
    false
}

/// Returns the time limit of [`refresh_view`]. One of several managers gains nothing by waiting for
/// an election: a quorum needs another manager, which can send the view without an election.
fn refresh_timeout(view: &ClusterView) -> Duration {
    match is_sole_manager(view) {
        true => SOLE_MANAGER_REFRESH_TIMEOUT,
        false => REFRESH_TIMEOUT,
    }
}

fn is_sole_manager(view: &ClusterView) -> bool {
    super::freshness::managers_in(view).eq([view.node])
}

#[cfg(test)]
mod tests {
    use overlay_cluster::testing::{id, view};

    use super::*;

    #[test]
    fn restart_skips_the_refresh_only_if_the_last_view_was_saved() {
        let mut stored = view();
        stored.peers.get_mut(&id(2)).unwrap().role = Role::Manager;
        let mut last = stored.version;
        assert!(needs_refresh(&ManagerStart::AsStored, &stored));
        assert!(!needs_refresh(
            &ManagerStart::Restarted(None, last),
            &stored
        ));
        last.revision += 1;
        assert!(needs_refresh(&ManagerStart::Restarted(None, last), &stored));
    }

    #[test]
    fn only_a_sole_manager_waits_for_its_election() {
        let with_managers = |managers: &[u8]| {
            let mut view = view();
            for number in managers {
                view.peers.get_mut(&id(*number)).unwrap().role = Role::Manager;
            }
            refresh_timeout(&view)
        };
        assert_eq!(with_managers(&[1]), SOLE_MANAGER_REFRESH_TIMEOUT);
        assert_eq!(with_managers(&[2]), REFRESH_TIMEOUT);
        assert_eq!(with_managers(&[1, 2, 3]), REFRESH_TIMEOUT);
    }
}
