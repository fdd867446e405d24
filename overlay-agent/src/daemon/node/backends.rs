//! The backends of services: whether their nodes answer, which connections they have, and when they come and go.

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
        backends::Backend,
        health::{ConnectOutcome, HealthChecker},
        row::ClusterService,
    },
};
use overlay_ebpf::abi::{BackendStatsKey, PeerIndex, Vni};
use tokio::{
    net::{TcpStream, UdpSocket},
    task::{JoinSet, spawn_blocking},
    time::{MissedTickBehavior, interval, sleep, timeout},
};

use super::{
    events::{BackendChange, What},
    machine::SharedMachine,
    probing::{Probing, receive, send},
    reporter::Reporter,
};
use crate::{
    api::service::{Connections, Service, ServiceBackend},
    daemon::control::client::{ClientError, ControlClient},
    kernel::bpf::{BpfError, Pinned},
};

/// How long an agent may take to answer a call, and after that its host. Both fit before a path is silent.
const AGENT: Duration = Duration::from_millis(900);
const HOST: Duration = Duration::from_millis(600);
/// The least time between two looks at who has come and gone.
const LOOK: Duration = Duration::from_secs(1);

/// What the programs have counted of connections.
#[derive(Debug, Default)]
pub struct Counted {
    open: BTreeMap<BackendStatsKey, u64>,
    total: BTreeMap<BackendStatsKey, u64>,
}

impl Counted {
    fn of(&self, vni: Vni, service: &[IpAddr], backend: &[IpAddr]) -> Connections {
        let sum = |counts: &BTreeMap<_, u64>| {
            let keys = keys(vni, service, backend);
            keys.filter_map(|key| counts.get(&key)).sum()
        };
        Connections {
            open: sum(&self.open),
            total: sum(&self.total),
        }
    }
}

/// One for each family.
fn keys(vni: Vni, service: &[IpAddr], backend: &[IpAddr]) -> impl Iterator<Item = BackendStatsKey> {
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

    /// Reads the whole table of connections, unless no service is known.
    pub fn count_connections(&self) -> Result<Counted, BpfError> {
        if self.machine.look(|member| member.services().is_empty()) {
            return Ok(Counted::default());
        }
        let Some(pinned) = Pinned::open(&self.pins)? else {
            return Ok(Counted::default());
        };
        let maps = pinned.maps();
        let total = maps.of_services.as_ref().map(|maps| maps.stats.read());
        Ok(Counted {
            open: maps.open_connections()?,
            total: total.transpose()?.unwrap_or_default(),
        })
    }

    /// The services that are `wanted`, in networks that this node may host.
    pub fn services(
        &self,
        counted: &Counted,
        wanted: impl Fn(&ClusterService) -> bool,
    ) -> Vec<Service> {
        self.machine.look(|member| {
            let (view, services) = (member.view(), member.services());
            let all = services.iter().filter(|(service, _)| wanted(service));
            let all = all.filter_map(|(service, backends)| {
                let (vni, own) = (service.network, &service.attributes.addresses);
                let backend = |it: &Backend| {
                    Some(ServiceBackend {
                        endpoint: it.name.to_string(),
                        node: view.peers.get(&it.node)?.name.to_string(),
                        addresses: it.addresses.to_vec(),
                        state: services.backend_state(view, vni, it),
                        connections: counted.of(vni, own, &it.addresses),
                    })
                };
                let mut described = Service::of(service, view.networks.get(&vni)?);
                described.backends = backends.filter_map(backend).collect();
                let order = |it: &ServiceBackend| (it.node.clone(), it.endpoint.clone());
                described.backends.sort_by_cached_key(order);
                Some(described)
            });
            all.collect()
        })
    }

    /// Probes the paths to backends for as long as the node runs.
    pub(super) async fn probe_backends(self: Arc<Self>) {
        let mut outcomes = self.machine.outcomes();
        loop {
            if self.machine.look(|member| member.services().is_empty()) {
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

    /// Sends and receives until there is no service.
    async fn exchange_backend_probes(self: &Arc<Self>, socket: &UdpSocket) {
        let (mut health, mut calls) = (HealthChecker::default(), JoinSet::new());
        let mut silent = BTreeSet::new();
        let mut ticks = interval(TICK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                // What has come while this task was held up counts before the round that would miss it.
                biased;
                answer = receive(socket) => {
                    if let Some((path, _)) = answer {
                        health.handle_reply(path);
                    }
                }
                Some(Ok((peer, called))) = calls.join_next() => health.handle_connect_outcome(peer, called),
                _ = ticks.tick() => {
                    let outcome = self.machine.outcome();
                    let paths = self.machine.look(|member| member.backend_paths()).into_iter().filter_map(|path| {
                        let is_closed = path.kind == PathKind::Encrypted && outcome.keyless.contains(&path.peer);
                        (is_closed || outcome.paths.contains_key(&path)).then_some((path, is_closed))
                    });
                    let round = health.next_round(&paths.collect());
                    for (number, path) in round.probes.into_iter().enumerate() {
                        send(socket, path, number as u16, SMALL_PROBE_SIZE).await;
                        // The socket has room for some 250 answers.
                        while let Some(Some((path, _))) = receive(socket).now_or_never() {
                            health.handle_reply(path);
                        }
                    }
                    let view = self.machine.view();
                    for (id, peer) in view.peers.iter().filter(|(_, it)| round.connects.contains(&it.index)) {
                        calls.spawn(self.clone().call(*id, peer.index, peer.contact.control));
                    }
                    let now = health.unreachable_paths();
                    if now != silent {
                        silent.clone_from(&now);
                        self.machine.with(|member, time, rng| member.set_unreachable_paths(now, time, rng));
                    }
                    if self.machine.look(|member| member.services().is_empty()) {
                        return;
                    }
                }
            }
        }
    }

    async fn call(
        self: Arc<Self>,
        id: NodeId,
        peer: PeerIndex,
        at: SocketAddr,
    ) -> (PeerIndex, ConnectOutcome) {
        let refuses = |error: std::io::Error| error.kind() == ErrorKind::ConnectionRefused;
        let is_up = match timeout(AGENT, self.client.connect(at, id)).await {
            Ok(Ok(_)) => return (peer, ConnectOutcome::AgentUp),
            Ok(Err(ClientError::Connect { error, .. })) => refuses(error),
            // An agent that starts listens before it answers, and one that ends breaks off.
            Ok(Err(ClientError::Handshake { .. })) | Err(_) => {
                let connected = timeout(HOST, TcpStream::connect(at)).await;
                connected.is_ok_and(|connected| connected.err().is_none_or(refuses))
            }
            Ok(Err(_)) => false,
        };
        match is_up {
            true => (peer, ConnectOutcome::HostOnly),
            false => (peer, ConnectOutcome::NoResponse),
        }
    }

    /// Tells of backends that come, go or change their state, and removes the counts of those that are gone.
    pub(super) async fn tell_backends(self: Arc<Self>) {
        let mut outcomes = self.machine.outcomes();
        let mut known: Option<Vec<Service>> = None;
        while outcomes.changed().await.is_ok() {
            if !self.machine.look(|member| member.is_synced()) {
                continue;
            }
            let now = self.services(&Counted::default(), |_| true);
            if known.as_ref().unwrap_or(&Vec::new()) != &now {
                let (monitor, before, after) = (self.clone(), known.take(), now.clone());
                let told = spawn_blocking(move || monitor.tell_changes(before.as_deref(), &after));
                if let Ok(Err(error)) = told.await {
                    tracing::warn!(%error, "failed to emit events for service backend changes");
                }
            }
            known = Some(now);
            sleep(LOOK).await;
        }
    }

    /// Without a state `before`, the agent has just started, and nothing is news.
    fn tell_changes(&self, before: Option<&[Service]>, now: &[Service]) -> Result<(), BpfError> {
        let (old, new) = (by_address(before.unwrap_or(now)), by_address(now));
        let gone = old.iter().filter(|(key, _)| !new.contains_key(key));
        let gone = gone.map(|(_, (service, backend))| (*service, *backend, "gone"));
        let mut changes: Vec<_> = gone.collect();
        // One that comes has no connections.
        let mut had_any = !changes.is_empty();
        for (key, &(service, backend)) in &new {
            let previous = old.get(key).map(|(_, old)| &old.state);
            if previous != Some(&backend.state) {
                had_any |= previous.is_some();
                changes.push((service, backend, backend.state.name()));
            }
        }
        let counted = match had_any {
            true => self.count_connections()?,
            false => Counted::default(),
        };
        for (service, backend, state) in changes {
            self.reporter.tell(What::Backend(Box::new(BackendChange {
                service: service.name.clone(),
                network: service.network.clone(),
                endpoint: backend.endpoint.clone(),
                node: backend.node.clone(),
                state,
                connections: counted.of(service.vni, &service.addresses, &backend.addresses),
            })));
        }
        if !had_any && before.is_some() {
            return Ok(());
        }
        let backends = new.values();
        let kept: BTreeSet<_> = backends
            .flat_map(|(service, it)| keys(service.vni, &service.addresses, &it.addresses))
            .collect();
        let pinned = Pinned::open(&self.pins)?;
        pinned.map_or(Ok(()), |mut pinned| pinned.keep_backend_stats(&kept))
    }
}

type BackendId<'a> = (Vni, &'a str, &'a [IpAddr]);

fn by_address(services: &[Service]) -> BTreeMap<BackendId<'_>, (&Service, &ServiceBackend)> {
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
