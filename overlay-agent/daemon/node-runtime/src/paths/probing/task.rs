//! The task that feeds the prober, sends its probes and publishes its results.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::ErrorKind,
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use futures_util::FutureExt as _;
use overlay_cluster::id::NodeId;
use overlay_ebpf::abi::{PeerIndex, PeerKey, PeerStats};
use overlay_environment::ticks::until_tick;
use overlay_kernel::bpf;
use overlay_node::{BackendPathInputs, NodeMachine, RouteInput};
use overlay_paths::probe::{
    COUNTER_POLL_INTERVAL, ConnectOutcome, NEW_PATH_INTERVAL, PathId, PathKind, Probe,
    TICK_INTERVAL, TrafficCounters,
};
use overlay_primitives::{shared_map::SharedSet, time::Instant};
use overlay_reconciler::ApplyOutcome;
use overlay_transport::control::{
    client::{ClientError, ControlClient},
    socket,
};
use tokio::{
    net::UdpSocket,
    sync::watch,
    task::{JoinSet, unconstrained},
    time::{MissedTickBehavior, interval, timeout},
};

use super::{Probing, receive_reply, send_probe};

/// Delay before retrying after the probe socket could not be opened.
const SOCKET_RETRY_DELAY: Duration = Duration::from_secs(10);
/// Timeout for a liveness check's TLS connection to a peer's agent. If it expires, a plain TCP
/// connection is tried for [`HOST_CONNECT_TIMEOUT`]. Both attempts finish before the path would be
/// considered failed.
const AGENT_CONNECT_TIMEOUT: Duration = Duration::from_millis(900);
const HOST_CONNECT_TIMEOUT: Duration = Duration::from_millis(600);
/// Maximum number of replies that are processed without yielding, so that a member that floods the
/// socket cannot stop the task. The socket's buffer holds about half as many.
const MAX_DRAINED_REPLIES: usize = 512;

pub(super) async fn run(probing: Arc<Probing>) {
    let mut outcomes = probing.machine.outcomes();
    let mut task = ProbeTask {
        outcome: outcomes.borrow_and_update().clone(),
        up_nodes: probing
            .machine
            .read(|machine| machine.reachability().up_nodes().clone()),
        probing,
        backend_inputs: None,
        failed_backends: BTreeSet::new(),
        counters_read_at: Instant::default(),
        connects: JoinSet::new(),
        gateway_checks: JoinSet::new(),
    };
    loop {
        task.sync_paths(&mut outcomes);
        task.sync_backend_paths();
        if task.probing.prober.lock().is_idle() {
            task.publish_results();
            if outcomes.changed().await.is_err() {
                return;
            }
        } else if let Some(socket) = task.probing.socket().await {
            task.exchange_probes(&socket, &mut outcomes).await;
            if outcomes.has_changed().is_err() {
                return;
            }
        } else if let Ok(Err(_)) = timeout(SOCKET_RETRY_DELAY, outcomes.changed()).await {
            return;
        }
    }
}

type Outcomes = watch::Receiver<Arc<ApplyOutcome>>;

struct ProbeTask {
    probing: Arc<Probing>,
    /// The outcome whose paths the prober has.
    outcome: Arc<ApplyOutcome>,
    /// The inputs from which the prober's paths to backends were computed.
    backend_inputs: Option<(BackendPathInputs, Arc<ApplyOutcome>)>,
    /// The failed paths that were last passed to the state machine.
    failed_backends: BTreeSet<PathId>,
    up_nodes: SharedSet<NodeId>,
    counters_read_at: Instant,
    connects: JoinSet<(PeerIndex, ConnectOutcome)>,
    /// Each task returns its path if the router's gateway has responded.
    gateway_checks: JoinSet<Option<PathId>>,
}

impl ProbeTask {
    fn now(&self) -> Instant {
        self.probing.machine.clock.now()
    }

    /// Sends probes and processes their replies. Returns when no path is left to probe.
    async fn exchange_probes(&mut self, socket: &UdpSocket, outcomes: &mut Outcomes) {
        let mut ticks = interval(TICK_INTERVAL);
        let mut steps = interval(NEW_PATH_INTERVAL);
        steps.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut watched = self.probing.watched.subscribe();
        watched.mark_changed();
        while !self.probing.prober.lock().is_idle() {
            let has_new_paths = self.probing.prober.lock().has_new_paths();
            tokio::select! {
                reply = receive_reply(socket) => self.handle_reply(reply),
                _ = ticks.tick() => {
                    self.run_round(socket).await;
                    // A round counts as a second, so none may follow much sooner.
                    let half = TICK_INTERVAL / 2;
                    let aligned = until_tick(TICK_INTERVAL);
                    ticks.reset_after(if aligned < half { aligned + TICK_INTERVAL } else { aligned });
                }
                _ = steps.tick(), if has_new_paths => self.measure_new_paths(socket).await,
                Ok(()) = watched.changed() => {
                    self.drain_replies(socket);
                    let requested = watched.borrow_and_update().clone();
                    let probes = self.probing.prober.lock().advance_watched(self.now(), &requested);
                    self.send(socket, probes).await;
                }
                changed = outcomes.changed() => match changed {
                    Ok(()) => self.sync_paths(outcomes),
                    Err(_) => return,
                },
            }
        }
    }

    async fn run_round(&mut self, socket: &UdpSocket) {
        // A tick can be slightly early, and the next one is a second later.
        if self.now().since(self.counters_read_at) + TICK_INTERVAL / 2 >= COUNTER_POLL_INTERVAL {
            self.counters_read_at = self.now();
            self.read_frame_counters().await;
        }
        self.sync_backend_paths();
        self.handle_returned_peers();
        let trial_peers = self
            .probing
            .machine
            .read(|it| it.reachability().esp_trial_peers());
        self.drain_replies(socket);
        let round = {
            let (mut prober, now) = (self.probing.prober.lock(), self.now());
            while let Some(Ok((peer, outcome))) = self.connects.try_join_next() {
                prober.handle_connect_outcome(peer, outcome);
            }
            while let Some(checked) = self.gateway_checks.try_join_next() {
                if let Ok(Some(path)) = checked {
                    prober.handle_host_reply(path);
                }
            }
            prober.set_trial_peers(now, &trial_peers);
            let inputs = self.backend_inputs.iter();
            for path in inputs.flat_map(|(it, _)| it.contested.iter().chain(it.routers.keys())) {
                prober.prioritize(now, *path);
            }
            prober.advance(now)
        };
        self.send(socket, round.probes).await;
        let view = self.probing.machine.view();
        let peers = (view.peers.iter()).filter(|(_, it)| round.connects.contains(&it.index));
        // The limit ends the scan early, and skips it in a round without connections.
        for (id, peer) in peers.take(round.connects.len()) {
            let check = connect_to_agent(self.probing.client.clone(), *id, peer.contact.control);
            let index = peer.index;
            let is_router = self.router_paths().any(|(path, _)| path.peer == index);
            // Across NAT, another machine can respond at the listed address of a dead router.
            let is_direct = |it: &NodeMachine| it.reachability().is_at_listed_address(id);
            if !is_router || self.probing.machine.read(is_direct) {
                (self.connects).spawn(check.map(move |outcome| (index, outcome)));
            }
        }
        self.publish_results();
        self.check_gateways(&round.connects);
    }

    fn router_paths(&self) -> impl Iterator<Item = (&PathId, &SocketAddr)> {
        self.backend_inputs.iter().flat_map(|(it, _)| &it.routers)
    }

    /// Connects to the gateways of the routers that are `suspects` or have failed their check.
    fn check_gateways(&mut self, suspects: &BTreeSet<PeerIndex>) {
        let routers = self.router_paths().map(|(path, at)| (*path, *at));
        let silent = routers.filter(|(path, _)| {
            suspects.contains(&path.peer) || self.failed_backends.contains(path)
        });
        for (path, at) in Vec::from_iter(silent) {
            (self.gateway_checks).spawn(is_gateway_up(at).map(move |is_up| is_up.then_some(path)));
        }
    }

    async fn measure_new_paths(&self, socket: &UdpSocket) {
        let peers = self.probing.prober.lock().unprobed_peers();
        let keys = Vec::from_iter(peers.iter().map(|it| PeerKey { peer: it.get() }));
        let mut counters = BTreeMap::new();
        if !keys.is_empty() {
            let pins = self.probing.pins.clone();
            // Without the counters, the first probe only waits longer.
            let read = move || bpf::stats_of_peers(&pins, &keys).unwrap_or_default();
            let stats = tokio::task::spawn_blocking(read).await.unwrap_or_default();
            counters.extend(traffic_counters(stats));
        }
        self.drain_replies(socket);
        let probes = (self.probing.prober.lock()).advance_new_paths(self.now(), &counters);
        self.publish_mtus();
        self.send(socket, probes).await;
    }

    async fn send(&self, socket: &UdpSocket, probes: Vec<Probe>) {
        for probe in probes {
            self.probing.prober.lock().handle_sent(self.now(), probe);
            send_probe(socket, probe.path, probe.sequence, probe.size).await;
            // The socket's buffer holds only about 250 replies.
            self.drain_replies(socket);
        }
    }

    /// Processes the queued replies, so that a delay in this task does not count as packet loss.
    fn drain_replies(&self, socket: &UdpSocket) {
        for _ in 0..MAX_DRAINED_REPLIES {
            let Some(reply @ Some(_)) = unconstrained(receive_reply(socket)).now_or_never() else {
                return;
            };
            self.handle_reply(reply);
        }
    }

    fn handle_reply(&self, reply: Option<(PathId, u16)>) {
        let Some((path, sequence)) = reply else {
            return;
        };
        let has_new_mtu = (self.probing.prober.lock()).handle_reply(self.now(), path, sequence);
        if has_new_mtu {
            self.publish_mtus();
        }
    }

    fn publish_mtus(&self) {
        let measured = self.probing.prober.lock().measured_mtus().clone();
        self.probing.netns.set_measured_mtus(measured);
    }

    fn sync_paths(&mut self, outcomes: &mut Outcomes) {
        self.outcome = outcomes.borrow_and_update().clone();
        let mut prober = self.probing.prober.lock();
        prober.set_spans_sites(self.now(), self.outcome.spans_sites);
        prober.set_routes(self.now(), &self.outcome.path_routes);
        prober.set_paths(self.now(), &self.outcome.paths);
    }

    /// Passes the paths to backends to the prober. Every change of the backends is followed by an
    /// outcome.
    fn sync_backend_paths(&mut self) {
        let (known, outcome) = (self.backend_inputs.as_ref(), &self.outcome);
        if known.is_some_and(|(_, old)| Arc::ptr_eq(old, outcome)) {
            return;
        }
        let (inputs, changed) = self.probing.machine.read(|machine| {
            let inputs = machine
                .backends()
                .needs_health_checks()
                .then(|| machine.backends().backend_path_inputs());
            let is_same = known.is_some_and(|(old_inputs, old)| {
                Some(old_inputs) == inputs.as_ref()
                    && (&old.paths, &old.keyless_peers) == (&outcome.paths, &outcome.keyless_peers)
            });
            let changed =
                (inputs.is_some() && !is_same).then(|| machine.backends().backend_paths());
            (inputs, changed)
        });
        if inputs.is_none() || changed.is_some() {
            let mut paths = changed.unwrap_or_default();
            paths.retain(|path| {
                outcome.paths.contains_key(path)
                    || path.kind == PathKind::Encrypted
                        && outcome.keyless_peers.contains(&path.peer)
            });
            self.probing
                .prober
                .lock()
                .set_backend_paths(self.now(), paths);
        }
        self.backend_inputs = inputs.map(|inputs| (inputs, self.outcome.clone()));
    }

    /// Resets the outages of the peers that have come up since the previous call.
    fn handle_returned_peers(&mut self) {
        let returned: Vec<PeerIndex> = self.probing.machine.read(|machine| {
            let up_nodes = machine.reachability().up_nodes().clone();
            let before = std::mem::replace(&mut self.up_nodes, up_nodes);
            let added = before.diff(&self.up_nodes).filter(|(_, is_up)| *is_up);
            let members = added.filter_map(|(node, _)| machine.view().peers.get(node));
            members.map(|member| member.index).collect()
        });
        for peer in returned {
            self.probing
                .prober
                .lock()
                .handle_peer_return(self.now(), peer);
        }
    }

    /// Passes the BPF programs' per-peer counts of sent and received packets to the prober.
    async fn read_frame_counters(&self) {
        let pins = self.probing.pins.clone();
        // Ignore errors here, because the components that depend on the BPF maps report them.
        let read = tokio::task::spawn_blocking(move || bpf::peer_stats(&pins).unwrap_or_default());
        let traffic = traffic_counters(read.await.unwrap_or_default());
        self.probing
            .prober
            .lock()
            .update_counters(self.now(), traffic);
    }

    fn publish_results(&mut self) {
        self.publish_mtus();
        let (events, failed) = {
            let mut prober = self.probing.prober.lock();
            (
                prober.take_esp_events(),
                prober.failed_backend_paths().clone(),
            )
        };
        let machine = &self.probing.machine;
        if failed != self.failed_backends {
            self.failed_backends.clone_from(&failed);
            machine.update(|machine, now, rng| machine.set_unreachable_paths(failed, now, rng));
        }
        if !events.is_empty() {
            let input = RouteInput::EspEvents(&events);
            machine.update(|machine, now, rng| machine.update_routes(input, now, rng));
        }
        self.probing.emit_path_problems();
    }
}

fn traffic_counters(
    stats: BTreeMap<PeerKey, PeerStats>,
) -> impl Iterator<Item = (PeerIndex, TrafficCounters)> {
    stats.into_iter().filter_map(|(key, stats)| {
        let traffic = TrafficCounters {
            sent: stats.tx_packets,
            received: stats.rx_packets,
            byte_surplus: stats.tx_bytes.wrapping_sub(stats.rx_bytes) as i64,
        };
        Some((PeerIndex::new(key.peer).ok()?, traffic))
    })
}

/// Checks through the overlay whether a router's kernel responds, which it also does without an agent.
async fn is_gateway_up(at: SocketAddr) -> bool {
    let connected = timeout(AGENT_CONNECT_TIMEOUT, socket::connect(at)).await;
    connected.is_ok_and(|it| {
        it.err()
            .is_none_or(|error| error.kind() == ErrorKind::ConnectionRefused)
    })
}

async fn connect_to_agent(client: ControlClient, id: NodeId, at: SocketAddr) -> ConnectOutcome {
    let is_refused = |error: std::io::Error| error.kind() == ErrorKind::ConnectionRefused;
    let is_up = match timeout(AGENT_CONNECT_TIMEOUT, client.connect(at, id)).await {
        Ok(Ok(_)) => return ConnectOutcome::AgentUp,
        Ok(Err(ClientError::Connect { error, .. })) => is_refused(error),
        // A starting agent listens before it can complete a handshake, and an exiting agent
        // aborts handshakes. Use plain TCP to check whether the host is up.
        Ok(Err(ClientError::Handshake { .. })) | Err(_) => {
            let connected = timeout(HOST_CONNECT_TIMEOUT, socket::connect(at)).await;
            connected.is_ok_and(|connected| connected.err().is_none_or(is_refused))
        }
        Ok(Err(_)) => false,
    };
    match is_up {
        true => ConnectOutcome::HostOnly,
        false => ConnectOutcome::NoResponse,
    }
}
