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
use overlay_core::{
    cluster::id::NodeId,
    dataplane::step::mapped_ip,
    probe::{PathKind, SMALL_PROBE_SIZE, TICK_INTERVAL},
    service::{
        backends::BackendState,
        health::{ConnectOutcome, HealthChecker},
        row::ClusterService,
        selection::{AssessedBackend, BackendReason, BackendStatus, statuses},
    },
};
use overlay_ebpf::abi::{BackendStatsKey, PeerIndex, Vni};
use tokio::{
    net::{TcpStream, UdpSocket},
    task::{JoinSet, spawn_blocking},
    time::{MissedTickBehavior, interval, sleep, timeout},
};

use super::{
    events::{BackendChange, NodeEventKind},
    machine::SharedMachine,
    probing::{Probing, receive_reply, send_probe},
    reporter::Reporter,
};
use crate::{
    api::service::{Connections, Service, ServiceBackend},
    daemon::control::client::{ClientError, ControlClient},
    kernel::bpf::{BpfError, OpenConnections, PinnedBpf},
};

mod cluster_ips;

/// Timeout for a liveness check's TLS connection to a peer's agent. If it expires, a plain TCP
/// connection is tried for [`HOST_CONNECT_TIMEOUT`]. Both attempts finish before the path would be
/// declared unreachable.
const AGENT_CONNECT_TIMEOUT: Duration = Duration::from_millis(900);
const HOST_CONNECT_TIMEOUT: Duration = Duration::from_millis(600);
/// Minimum interval between checks for added, removed or changed backends.
const MIN_EVENT_INTERVAL: Duration = Duration::from_secs(1);
/// The state that an event reports for a removed backend.
const GONE: &str = "gone";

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
        if (self.machine).read(|it| it.services().is_empty() && it.kubernetes_state().is_none()) {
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
    /// node may host are included.
    pub fn services(
        &self,
        counts: &ConnectionCounts,
        filter: impl Fn(&ClusterService) -> bool,
    ) -> Vec<Service> {
        self.machine.read(|machine| {
            let (view, services) = (machine.view(), machine.services());
            let all = services.iter().filter(|(service, _)| filter(service));
            let all = all.filter_map(|(service, backends)| {
                let (vni, own) = (service.network, &service.attributes.addresses);
                let backends = services.assess(view, service, backends);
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
                let order = |it: &ServiceBackend| (it.node.clone(), it.endpoint.clone());
                described.backends.sort_by_cached_key(order);
                Some(described)
            });
            all.collect()
        })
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
        let mut unreachable = BTreeSet::new();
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
                    let outcome = self.machine.outcome();
                    let paths = self.machine.read(|machine| machine.backend_paths()).into_iter().filter_map(|path| {
                        let is_closed = path.kind == PathKind::Encrypted && outcome.keyless_peers.contains(&path.peer);
                        (is_closed || outcome.paths.contains_key(&path)).then_some((path, is_closed))
                    });
                    let round = health.next_round(&paths.collect());
                    for (number, path) in round.probes.into_iter().enumerate() {
                        send_probe(socket, path, number as u16, SMALL_PROBE_SIZE).await;
                        // Drain replies while sending, because the socket's buffer holds only about
                        // 250 of them.
                        while let Some(Some((path, _))) = receive_reply(socket).now_or_never() {
                            health.handle_reply(path);
                        }
                    }
                    let view = self.machine.view();
                    for (id, peer) in view.peers.iter().filter(|(_, it)| round.connects.contains(&it.index)) {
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

    /// Emits events for backends that are added, are removed or change state. Also deletes the
    /// connection counters of removed backends.
    pub(super) async fn watch_backends(self: Arc<Self>) {
        let mut outcomes = self.machine.outcomes();
        let mut previous: Option<Vec<Service>> = None;
        while outcomes.changed().await.is_ok() {
            if !self.machine.read(|machine| machine.is_synced()) {
                continue;
            }
            let now = self.services(&ConnectionCounts::default(), |_| true);
            if previous.as_ref().unwrap_or(&Vec::new()) != &now {
                let (monitor, before, after) = (self.clone(), previous.take(), now.clone());
                let result =
                    spawn_blocking(move || monitor.emit_backend_changes(before.as_deref(), &after));
                if let Ok(Err(error)) = result.await {
                    tracing::warn!(%error, "failed to emit events for service backend changes");
                }
            }
            previous = Some(now);
            sleep(MIN_EVENT_INTERVAL).await;
        }
    }

    /// Emits an event for each backend that differs between `before` and `now`, and deletes stale
    /// counters. `before` is `None` at startup, when no events are emitted.
    fn emit_backend_changes(
        &self,
        before: Option<&[Service]>,
        now: &[Service],
    ) -> Result<(), BpfError> {
        let (old, new) = (index_backends(before.unwrap_or(now)), index_backends(now));
        let removed = old.iter().filter(|(key, _)| !new.contains_key(key));
        let removed = removed.map(|(_, (service, backend))| (*service, *backend, GONE));
        let mut changes: Vec<_> = removed.collect();
        // New backends have no connections, so the counters are read only if an existing backend
        // changed.
        let mut had_any = !changes.is_empty();
        for (key, &(service, backend)) in &new {
            let previous = old.get(key).map(|(_, old)| (old.state, old.reason));
            if previous != Some((backend.state, backend.reason)) {
                had_any |= previous.is_some();
                changes.push((service, backend, backend.state.name()));
            }
        }
        let counts = match had_any {
            true => self.count_connections()?,
            false => ConnectionCounts::default(),
        };
        for (service, backend, state) in changes {
            self.reporter
                .emit(NodeEventKind::Backend(Box::new(BackendChange {
                    service: service.name.clone(),
                    network: service.network.clone(),
                    endpoint: backend.endpoint.clone(),
                    node: backend.node.clone(),
                    state,
                    reason: backend.reason.filter(|_| state != GONE),
                    connections: counts.for_backend(
                        service.vni,
                        &service.addresses,
                        &backend.addresses,
                    ),
                })));
        }
        if !had_any && before.is_some() {
            return Ok(());
        }
        self.delete_stale_counters(now)
    }

    /// Deletes the connection counters that belong neither to `services` nor to a ClusterIP.
    fn delete_stale_counters(&self, services: &[Service]) -> Result<(), BpfError> {
        let live_keys: BTreeSet<_> = index_backends(services)
            .into_values()
            .flat_map(|(service, it)| {
                backend_stats_keys(service.vni, &service.addresses, &it.addresses)
            })
            .chain(self.cluster_ip_stats_keys())
            .collect();
        let pinned = PinnedBpf::open(&self.pins)?;
        pinned.map_or(Ok(()), |mut pinned| pinned.retain_backend_stats(&live_keys))
    }
}

type BackendId<'a> = (Vni, &'a str, &'a [IpAddr]);

fn index_backends(services: &[Service]) -> BTreeMap<BackendId<'_>, (&Service, &ServiceBackend)> {
    let all = services.iter().flat_map(|service| {
        let backends = service.backends.iter();
        backends.map(move |it| {
            (
                (service.vni, service.name.as_str(), &it.addresses[..]),
                (service, it),
            )
        })
    });
    all.collect()
}
