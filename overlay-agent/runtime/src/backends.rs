//! Monitors service backends: checks the health of their nodes, counts their connections, and emits
//! events when they change.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::ErrorKind,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use futures_util::FutureExt as _;
use overlay_api::service::{Connections, Service, ServiceBackend};
use overlay_cluster::{id::NodeId, replicated::view::ClusterView};
use overlay_dataplane::step::mapped_ip;
use overlay_ebpf::abi::{BackendStatsKey, PeerIndex, Vni};
use overlay_kernel::bpf::{BpfError, OpenConnections, PinnedBpf};
use overlay_node::NodeMachine;
use overlay_paths::probe::{PathId, PathKind, SMALL_PROBE_SIZE, TICK_INTERVAL};
use overlay_reconciler::ApplyOutcome;
use overlay_service::{
    backends::{Backend, BackendState, SelectedBackends},
    health::{ConnectOutcome, HealthChecker},
    row::ClusterService,
    selection::{AssessedBackend, BackendReason, BackendStatus, statuses},
};
use overlay_transport::control::client::{ClientError, ControlClient};
use tokio::{
    net::{TcpStream, UdpSocket},
    task::JoinSet,
    time::{MissedTickBehavior, interval, sleep, timeout},
};

use super::{
    machine::SharedMachine,
    probing::{Probing, receive_reply, send_probe},
    reporter::Reporter,
};

mod changes;
mod cluster_ips;

/// Timeout for a liveness check's TLS connection to a peer's agent. If it expires, a plain TCP
/// connection is tried for [`HOST_CONNECT_TIMEOUT`]. Both attempts finish before the path would be
/// declared unreachable.
const AGENT_CONNECT_TIMEOUT: Duration = Duration::from_millis(900);
const HOST_CONNECT_TIMEOUT: Duration = Duration::from_millis(600);

/// The numbers of open and total connections per service backend, read from the BPF maps.
#[derive(Debug, Default)]
pub struct ConnectionCounts {
    open: BTreeMap<BackendStatsKey, u64>,
    total: BTreeMap<BackendStatsKey, u64>,
    /// The name, the number of live entries and the capacity of each connection table.
    pub tables: Vec<(&'static str, u64, u64)>,
}

impl ConnectionCounts {
    fn for_backend(&self, vni: Vni, service: &[IpAddr], backend: &[IpAddr]) -> Connections {
        let sum = |counts: &BTreeMap<_, u64>| {
            let keys = backend_stats_keys(vni, service, backend);
            keys.filter_map(|key| counts.get(&key)).sum()
        };
        Connections {
            open: sum(&self.open),
            total: sum(&self.total),
        }
    }
}

/// Returns the BPF statistics keys of one backend of a service, one key per IP family.
fn backend_stats_keys(
    vni: Vni,
    service: &[IpAddr],
    backend: &[IpAddr],
) -> impl Iterator<Item = BackendStatsKey> {
    service.iter().filter_map(move |own| {
        Some(BackendStatsKey {
            service: mapped_ip(*own),
            backend: mapped_ip(*backend.iter().find(|it| it.is_ipv4() == own.is_ipv4())?),
            vni: vni.get().into(),
        })
    })
}

/// Checks the health of service backends, counts their connections, and reports their changes.
pub(super) struct BackendMonitor {
    machine: Arc<SharedMachine>,
    probing: Arc<Probing>,
    client: ControlClient,
    reporter: Arc<Reporter>,
    pins: PathBuf,
}

impl BackendMonitor {
    pub fn new(
        machine: Arc<SharedMachine>,
        probing: Arc<Probing>,
        client: ControlClient,
        reporter: Arc<Reporter>,
        pins: PathBuf,
    ) -> Self {
        Self {
            machine,
            probing,
            client,
            reporter,
            pins,
        }
    }

    /// Counts the connections of each backend. This reads both BPF connection tables, unless
    /// the node knows neither services nor ClusterIPs.
    pub fn count_connections(&self) -> Result<ConnectionCounts, BpfError> {
        if !self.machine.read(has_services) {
            return Ok(ConnectionCounts::default());
        }
        let Some(pinned) = PinnedBpf::open(&self.pins)? else {
            return Ok(ConnectionCounts::default());
        };
        let maps = pinned.maps();
        let total = maps.service_maps.as_ref().map(|maps| maps.stats.read());
        let OpenConnections { by_backend, tables } = maps.count_open_connections()?;
        Ok(ConnectionCounts {
            open: by_backend,
            tables,
            total: total.transpose()?.unwrap_or_default(),
        })
    }

    /// Describes the services that match `filter`, with their backends. Only networks that this
    /// node may host are included. Each description is converted to `T` at once, so that a caller
    /// that needs only a summary never holds the descriptions of all backends.
    pub fn services<T: From<Service>>(
        &self,
        counts: &ConnectionCounts,
        filter: impl Fn(&ClusterService) -> bool,
    ) -> Vec<T> {
        let (selected, view) = self.snapshot();
        let matching = selected.iter().filter(|(service, _)| filter(service));
        let described = matching.filter_map(|(service, backends)| {
            describe_service(&selected, &view, service, backends.as_slice(), counts)
        });
        described.map(T::from).collect()
    }

    /// Returns the backends and the view, for use without the state machine's lock.
    fn snapshot(&self) -> (SelectedBackends, ClusterView) {
        (self.machine).read(|it| (SelectedBackends::clone(it.services()), it.view().clone()))
    }

    /// Probes the paths to the nodes that host backends, until the node stops.
    pub(super) async fn probe_backends(self: Arc<Self>) {
        let mut outcomes = self.machine.outcomes();
        loop {
            if !self.machine.read(|machine| machine.needs_health_checks()) {
                if outcomes.changed().await.is_err() {
                    return;
                }
                continue;
            }
            match self.probing.socket().await {
                Some(socket) => self.exchange_backend_probes(&socket).await,
                None => sleep(TICK_INTERVAL).await,
            }
        }
    }

    /// Sends health probes and processes their replies. Returns when no services remain.
    async fn exchange_backend_probes(self: &Arc<Self>, socket: &UdpSocket) {
        let (mut health, mut calls) = (HealthChecker::default(), JoinSet::new());
        let (mut unreachable, mut contested) = (BTreeSet::new(), BTreeSet::<PathId>::new());
        let mut known_inputs = None;
        let mut outcomes = self.machine.outcomes();
        outcomes.mark_changed();
        let mut ticks = interval(TICK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                // Process queued replies before the next round, so that a delay in this task is not
                // counted as packet loss.
                biased;
                response = receive_reply(socket) => {
                    if let Some((path, _)) = response {
                        health.handle_reply(path);
                    }
                }
                Some(Ok((peer, liveness))) = calls.join_next() => health.handle_connect_outcome(peer, liveness),
                _ = ticks.tick() => {
                    // Every change of the backends is followed by an outcome.
                    if outcomes.borrow_and_update().has_changed() {
                        let outcome = self.machine.outcome();
                        let changed = self.machine.read(|machine| {
                            let backends = machine.backend_path_inputs();
                            contested.clone_from(&backends.contested);
                            let keyless = outcome.keyless_peers.clone();
                            let inputs = Some((backends, outcome.paths.clone(), keyless));
                            let paths = (inputs != known_inputs).then(|| machine.backend_paths());
                            known_inputs = inputs;
                            paths
                        });
                        if let Some(paths) = changed {
                            health.set_paths(&Self::paths_to_check(paths, &outcome));
                        }
                    }
                    let unresponsive = self.probing.take_unresponsive_peers();
                    for peer in contested.iter().map(|path| path.peer).chain(unresponsive) {
                        health.prioritize(peer);
                    }
                    let round = health.next_round();
                    for (number, path) in round.probes.into_iter().enumerate() {
                        send_probe(socket, path, number as u16, SMALL_PROBE_SIZE).await;
                        // Drain replies while sending, because the socket's buffer holds only about
                        // 250 of them.
                        while let Some(Some((path, _))) = receive_reply(socket).now_or_never() {
                            health.handle_reply(path);
                        }
                    }
                    let view = self.machine.view();
                    let peers = view.peers.iter().filter(|(_, it)| round.connects.contains(&it.index));
                    // The limit ends the scan early, and skips it in a round without connections.
                    for (id, peer) in peers.take(round.connects.len()) {
                        calls.spawn(self.clone().check_peer_liveness(*id, peer.index, peer.contact.control));
                    }
                    let now = health.unreachable_paths();
                    if now != unreachable {
                        unreachable.clone_from(&now);
                        self.machine.update(|machine, time, rng| machine.set_unreachable_paths(now, time, rng));
                    }
                    if !self.machine.read(|machine| machine.needs_health_checks()) {
                        return;
                    }
                }
            }
        }
    }

    /// Returns the paths to the backends, each with whether it is closed because it has no keys.
    fn paths_to_check(paths: BTreeSet<PathId>, outcome: &ApplyOutcome) -> BTreeMap<PathId, bool> {
        let paths = paths.into_iter().filter_map(|path| {
            let is_closed =
                path.kind == PathKind::Encrypted && outcome.keyless_peers.contains(&path.peer);
            (is_closed || outcome.paths.contains_key(&path)).then_some((path, is_closed))
        });
        paths.collect()
    }

    async fn check_peer_liveness(
        self: Arc<Self>,
        id: NodeId,
        peer: PeerIndex,
        at: SocketAddr,
    ) -> (PeerIndex, ConnectOutcome) {
        let is_refused = |error: std::io::Error| error.kind() == ErrorKind::ConnectionRefused;
        let is_up = match timeout(AGENT_CONNECT_TIMEOUT, self.client.connect(at, id)).await {
            Ok(Ok(_)) => return (peer, ConnectOutcome::AgentUp),
            Ok(Err(ClientError::Connect { error, .. })) => is_refused(error),
            // A starting agent listens before it can complete a handshake, and an exiting agent
            // aborts handshakes. Use plain TCP to check whether the host is up.
            Ok(Err(ClientError::Handshake { .. })) | Err(_) => {
                let connected = timeout(HOST_CONNECT_TIMEOUT, TcpStream::connect(at)).await;
                connected.is_ok_and(|connected| connected.err().is_none_or(is_refused))
            }
            Ok(Err(_)) => false,
        };
        match is_up {
            true => (peer, ConnectOutcome::HostOnly),
            false => (peer, ConnectOutcome::NoResponse),
        }
    }
}

fn has_services(machine: &NodeMachine) -> bool {
    !machine.services().is_empty() || machine.kubernetes_state().is_some()
}

/// Describes a service with its backends. Returns `None` if `view` lacks the service's network.
fn describe_service(
    selected: &SelectedBackends,
    view: &ClusterView,
    service: &ClusterService,
    backends: &[Backend],
    counts: &ConnectionCounts,
) -> Option<Service> {
    let (vni, own) = (service.network, &service.attributes.addresses);
    let backends = selected.assess(view, service, backends);
    let backend = |(assessed, status): (&AssessedBackend<'_>, BackendStatus)| {
        let it = assessed.backend;
        Some(ServiceBackend {
            endpoint: it.name.to_string(),
            node: view.peers.get(&it.node)?.name.to_string(),
            addresses: it.addresses.to_vec(),
            state: status
                .reason
                .map_or(BackendState::Ready, BackendReason::state),
            reason: status.reason,
            message: status.message,
            connections: counts.for_backend(vni, own, &it.addresses),
        })
    };
    let mut described = Service::of(service, view.networks.get(&vni)?);
    let backends = backends.iter().zip(statuses(service, &backends));
    described.backends = backends.filter_map(backend).collect();
    (described.backends).sort_by(|a, b| (&a.node, &a.endpoint).cmp(&(&b.node, &b.endpoint)));
    Some(described)
}
