//! Starts a node: takes over the state that the previous agent process left, creates the node's
//! components, and spawns their tasks.

mod assemble;
mod inherit;
mod tasks;

use std::{
    net::{IpAddr, SocketAddr},
    path::Path,
    sync::Arc,
    time::Duration,
};

use overlay_cluster::{identity::Role, replicated::view::ClusterView};
use overlay_dataplane::desired::{DataPlane, LocalEndpoint};
use overlay_key_rotation::RotationSettings;
use overlay_managers::saved::ObjectStore;
use overlay_node::{
    NodeMachineError,
    plan::{self, HostSettings},
};
use overlay_primitives::diagnostic::Message;
use overlay_reconciler::{
    ReconcilerThread, Started, SubstituteKernel, host_data_path::HostDataPath,
    probe_netns::ProbeNetns,
};
use overlay_storage::{
    Directories,
    manager::ManagerFiles,
    membership::{MembershipFiles, StoredMembership},
};
use overlay_transport::{
    control::{
        limits::ServerLimits,
        request_handler::{JoinPolicy, RequestHandler},
        server::ControlServer,
    },
    members::LiveMembers,
    renewal::CertificateRenewer,
};
use tokio::{
    net::{TcpListener, UdpSocket},
    time::{sleep, timeout},
};

use self::{assemble::NodeParts, inherit::StoredState};
use super::{NodeRuntime, clock::MonotonicClock, error::StartError};
use crate::{
    cluster::{
        manager::{self, ManagerRole, ManagerStart},
        node_tls::NodeTls,
        upstream::{Upstream, UpstreamError},
    },
    endpoint::attach,
    gossip::sockets::GossipSockets,
};

/// Maximum time that a starting node waits for the managers to send the current cluster view.
/// Containers cannot attach during this time.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(2);
/// A cluster's only manager waits longer, because it must first elect itself and replay its Raft log.
const SOLE_MANAGER_REFRESH_TIMEOUT: Duration = Duration::from_secs(5);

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
    /// `None` selects the host's kernel.
    pub kernel: Option<Arc<dyn SubstituteKernel>>,
}

impl NodeRuntime {
    /// Starts this host's node, which accepts control connections from other nodes on `listeners`.
    pub async fn start(
        setup: NodeSetup,
        listeners: Vec<TcpListener>,
        start: ManagerStart,
        join_policy: Option<Arc<dyn JoinPolicy>>,
        object_store: Option<Arc<dyn ObjectStore>>,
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
        let manager = ManagerRole::new(files, client.clone(), node_key, object_store);
        let handler = RequestHandler::new(view.node, manager.clone(), client.clone(), join_policy);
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
            node.tasks.lock().spawn(serving);
        }
        for listener in listeners {
            let serving = server.clone().serve(listener, node.stop.subscribe());
            node.tasks.lock().spawn(serving);
        }
        if let Some(manager) = manager.cluster_manager() {
            node.spawn(manager.resume_elections());
        }
        let renewer = CertificateRenewer {
            key: node.key.clone(),
            identity,
            client,
            context: node.role.clone(),
            files: Arc::new(membership),
            rng,
        };
        node.spawn(renewer.run(manager.changed.subscribe()));
        node.spawn(node.role.clone().watch_role());
        node.spawn(node.role.clone().watch_log());
        node.spawn(crate::cluster::superseded::watch_for_restore(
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
            first.inherit_irreversible(view);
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
        let substitute = setup.kernel.take();
        let reconciler = async move {
            match substitute {
                Some(kernel) => kernel.start_reconciler().await,
                None => ReconcilerThread::start(path).await,
            }
        };
        let node =
            Self::start_with_reconciler(setup, members, upstream, manager, probes, reconciler)
                .await?;
        if !is_confirmed {
            node.views.polls.lock().record_failure();
        }
        Ok(node)
    }

    /// Starts the node with the reconciler that `reconciler` starts. Probes are sent from the
    /// namespace `probes`, provided that the reconciler creates probe endpoints in it.
    pub(super) async fn start_with_reconciler(
        setup: NodeSetup,
        members: Arc<LiveMembers>,
        upstream: Upstream,
        manager: Arc<ManagerRole>,
        probes: ProbeNetns,
        reconciler: impl Future<Output = Result<Started, Message>>,
    ) -> Result<Arc<Self>, StartError> {
        members.update_from_view(&setup.stored.view);
        let stored = StoredState::read(&setup, &probes).await?;
        let (reconciler, inherited, starter) = reconciler.await.map_err(StartError::DataPath)?;
        let (clock, contact) = (MonotonicClock::start(), stored.contact.clone());
        let routes = upstream.client().dialer.routes().clone();
        let machine = stored.into_machine(&setup, inherited, &routes, &clock)?;
        let vteps = contact
            .running_at(machine.reachability().private_address())
            .vteps;
        let sockets = GossipSockets::new(setup.socket, setup.additional_sockets, setup.uplink);
        let sockets = Arc::new(sockets.with_vteps(vteps.iter()));
        let parts = NodeParts {
            key: setup.stored.key,
            contact,
            listen_addresses: setup.listen_addresses,
            view: Arc::new(setup.stored.view),
            machine,
            clock,
            members,
            upstream,
            manager,
            probes,
            reconciler,
        };
        let (node, queues) = parts.assemble(&setup.directories, &sockets)?;
        let weak = Arc::downgrade(&node.machine);
        starter.start(move |event| {
            if let Some(machine) = weak.upgrade() {
                machine.on_reconciler_event(event);
            }
        });
        // An empty update dispatches the actions that the state machine queued during startup.
        node.update(|_, _, _| ());
        node.start_tasks(sockets, queues, setup.directories);
        Ok(node)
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
        relay_links: Default::default(),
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
    let started = tokio::time::Instant::now();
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
    crate::cluster::freshness::managers_in(view).eq([view.node])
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
