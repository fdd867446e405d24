//! Probes the data path to each peer and reports path problems. This module provides the sockets
//! and timers for [`overlay_paths::probe`].

mod task;

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use overlay_cluster::id::NodeId;
use overlay_dataplane::path_mtu::MeasuredMtus;
use overlay_ebpf::abi::PeerIndex;
use overlay_node::tcp_checks::TcpChecks;
use overlay_paths::{
    probe::{
        PathId, PathKind, PathReport, Prober, SMALL_PROBE_SIZE, WATCH_INTERVAL,
        cause::{self, Evidence, ObservedPath},
        echo,
    },
    traversal::PeerRoute,
};
use overlay_primitives::diagnostic::Finding;
use overlay_reconciler::{ApplyOutcome, probe_netns::ProbeNetns};
use overlay_transport::control::client::ControlClient;
use parking_lot::Mutex;
use tokio::{
    net::UdpSocket,
    sync::watch,
    time::{MissedTickBehavior, interval, timeout},
};

use super::tcp_checks;
use crate::{
    machine::SharedMachine,
    status::{events::NodeEventKind, reporter::Reporter},
};

/// Maximum time that a ping waits for the reconciler to create the probe endpoints.
const PROBE_ENDPOINT_TIMEOUT: Duration = Duration::from_secs(3);
/// Time that each ping attempt waits for replies.
const PING_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of ping attempts on a path that has no probe result yet. The peer may still be
/// creating its probe endpoint.
const MAX_PING_ATTEMPTS: u32 = 3;
/// Size of an ICMP echo header, in bytes. The rest of a probe reply is not read.
const REPLY_HEADER_LEN: usize = 8;

/// Continuously probes the data paths to peers, and stores the results.
pub struct Probing {
    machine: Arc<SharedMachine>,
    reporter: Arc<Reporter>,
    client: ControlClient,
    netns: ProbeNetns,
    pins: PathBuf,
    prober: Mutex<Prober>,
    problems: Mutex<BTreeSet<Finding>>,
    /// The TCP checks of the peers whose probes are lost.
    checks: Mutex<TcpChecks>,
    /// The paths that an operator watches, most important first. Each update starts one probe on
    /// each of them.
    watched: watch::Sender<Vec<PathId>>,
}

/// The result of a ping on one path to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PathPingResult {
    pub kind: PathKind,
    /// The round-trip time, or `None` if no reply arrived.
    pub latency: Option<Duration>,
    /// The size of the MTU-sized probe if it got a reply, or `None` otherwise.
    pub mtu: Option<u32>,
}

impl Probing {
    /// `pins` is the directory of the pinned BPF maps, from which the per-peer packet counters are
    /// read.
    pub(crate) fn new(
        machine: Arc<SharedMachine>,
        reporter: Arc<Reporter>,
        client: ControlClient,
        netns: ProbeNetns,
        pins: PathBuf,
    ) -> Self {
        let measured = netns.measured_mtus().borrow().clone();
        Self {
            machine,
            reporter,
            client,
            netns,
            pins,
            prober: Mutex::new(Prober::with_measured_mtus(measured)),
            problems: Mutex::default(),
            checks: Mutex::default(),
            watched: watch::Sender::default(),
        }
    }

    /// Returns the probe results for `path`, or `None` if the path is not being probed.
    pub fn report(&self, path: PathId) -> Option<PathReport> {
        self.prober.lock().report(path)
    }

    /// Returns the probe results for all probed paths.
    pub fn reports(&self) -> BTreeMap<PathId, PathReport> {
        self.prober.lock().reports().collect()
    }

    /// Like [`Self::reports`], but shows an outage within a second while [`Self::watch_paths`] runs.
    pub fn live_reports(&self) -> BTreeMap<PathId, PathReport> {
        let prober = self.prober.lock();
        let mut reports = BTreeMap::from_iter(prober.reports());
        reports.extend(prober.watched_reports());
        reports
    }

    /// Probes the first few of the paths that `paths` returns at a high rate, until this method's
    /// future is dropped.
    pub async fn watch_paths(&self, paths: impl Fn() -> Vec<PathId>) -> Infallible {
        struct Unwatch<'a>(&'a watch::Sender<Vec<PathId>>);
        impl Drop for Unwatch<'_> {
            fn drop(&mut self) {
                self.0.send_replace(Vec::new());
            }
        }
        let _unwatch = Unwatch(&self.watched);
        let mut ticks = interval(WATCH_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            self.watched.send_replace(paths());
        }
    }

    /// Returns the paths on which probes get no replies.
    pub fn failing_paths(&self) -> BTreeSet<PathId> {
        let prober = self.prober.lock();
        let faulty = prober.faulty_reports();
        let failing = faulty.filter(|(_, report)| report.reachable == Some(false));
        failing.map(|(path, _)| path).collect()
    }

    /// Returns whether the path to any peer works.
    pub fn reaches_any_peer(&self) -> bool {
        let now = self.machine.clock.now();
        self.prober.lock().reaches_any_peer(now)
    }

    /// Subscribes to the measured path MTUs.
    pub(crate) fn measured_mtus(&self) -> watch::Receiver<MeasuredMtus> {
        self.netns.measured_mtus()
    }

    /// Returns the current problems on the paths to nodes that are up.
    pub fn problems(&self) -> BTreeSet<Finding> {
        self.problems.lock().clone()
    }

    /// Immediately sends a small and an MTU-sized probe on each path. `paths` maps each path to its
    /// MTU. Returns `None` if the probe socket is unavailable.
    async fn ping(&self, paths: &BTreeMap<PathId, u32>) -> Option<Vec<PathPingResult>> {
        let socket = self.socket().await?;
        let is_new = |path: &PathId| {
            let known = self.report(*path);
            known.is_none_or(|known| known.reachable.is_none())
        };
        let mut results = Vec::new();
        for _ in 0..MAX_PING_ATTEMPTS {
            results = ping_once(&socket, paths).await;
            let has_loss = results.iter().any(|results| results.latency.is_none());
            if !has_loss || !paths.keys().any(is_new) {
                break;
            }
        }
        Some(results)
    }

    async fn socket(&self) -> Option<UdpSocket> {
        let opened = match self.netns.socket().await {
            Ok(None) => return None,
            Ok(Some(socket)) => UdpSocket::from_std(socket).map_err(|error| error.to_string()),
            Err(error) => Err(error.to_string()),
        };
        opened
            .inspect_err(|error| tracing::warn!(%error, "failed to open the probe socket; paths to other nodes are not probed"))
            .ok()
    }

    /// Pings `peer` on each of the path `kinds`. Paths that cannot be probed are omitted from the
    /// result.
    pub async fn ping_peer(
        &self,
        peer: PeerIndex,
        kinds: &BTreeSet<PathKind>,
    ) -> Vec<PathPingResult> {
        let ready = |outcome: &ApplyOutcome| -> BTreeMap<PathId, u32> {
            let paths = kinds.iter().map(|kind| PathId { peer, kind: *kind });
            paths
                .filter_map(|path| Some((path, *outcome.paths.get(&path)?)))
                .collect()
        };
        let mut outcomes = self.machine.outcomes();
        // Wait for the probe endpoints, which the reconciler creates after the container endpoints.
        let all = async {
            let all = outcomes.wait_for(|outcome| ready(outcome).len() == kinds.len());
            all.await.is_ok()
        };
        let _late = timeout(PROBE_ENDPOINT_TIMEOUT, all).await;
        let paths = ready(&outcomes.borrow().clone());
        self.ping(&paths).await.unwrap_or_default()
    }

    /// Probes all paths until the node stops.
    pub(crate) async fn run_probes(self: Arc<Self>) {
        let suspects = || self.failing_routes();
        tokio::select! {
            () = task::run(self.clone()) => {}
            () = tcp_checks::run(&self.machine, &self.client, &self.checks, suspects) => {}
        }
    }

    /// Returns the routes to the peers that are up but do not reply to probes.
    fn failing_routes(&self) -> BTreeMap<NodeId, PeerRoute> {
        let failing = BTreeSet::from_iter(self.failing_paths().iter().map(|it| it.peer));
        if failing.is_empty() {
            return BTreeMap::new();
        }
        self.machine.read(|machine| {
            let peers = machine.view().peers.iter();
            peers
                .filter(|(_, peer)| failing.contains(&peer.index))
                .filter(|(node, _)| machine.reachability().up_nodes().contains(*node))
                .filter_map(|(node, _)| Some((*node, machine.reachability().peer_route(node)?)))
                .collect()
        })
    }

    /// Emits events for new and resolved path problems.
    fn emit_path_problems(&self) {
        let faulty = self.faulty_paths();
        let now = self.diagnose_paths(&faulty);
        let before = std::mem::replace(&mut *self.problems.lock(), now.clone());
        for problem in now.difference(&before) {
            self.reporter.emit(NodeEventKind::Problem(problem.clone()));
        }
        for problem in before.difference(&now) {
            self.reporter.emit(NodeEventKind::Resolved(problem.clone()));
        }
    }

    /// Returns the paths that are unreachable or have a reduced MTU, each with its report and with
    /// whether frames from the peer still arrive.
    pub(crate) fn faulty_paths(&self) -> BTreeMap<PathId, (PathReport, bool)> {
        let now = self.machine.clock.now();
        let prober = self.prober.lock();
        let faulty = prober.faulty_reports();
        faulty
            .map(|(path, report)| (path, (report, prober.receives_from_peer(now, path))))
            .collect()
    }

    /// Diagnoses `path` on the assumption that it is unreachable, for use after a failed ping.
    pub fn diagnose_path(&self, path: PathId) -> Option<Finding> {
        let prober = self.prober.lock();
        let report = PathReport {
            reachable: Some(false),
            ..prober.report(path)?
        };
        let receives_from_peer = prober.receives_from_peer(self.machine.clock.now(), path);
        drop(prober);
        self.diagnose_paths(&[(path, (report, receives_from_peer))].into())
            .pop_first()
    }

    /// Finds the causes of faulty paths. Paths to nodes that gossip does not report as up are
    /// skipped, because such paths are expected to fail.
    fn diagnose_paths(&self, faulty: &BTreeMap<PathId, (PathReport, bool)>) -> BTreeSet<Finding> {
        if faulty.is_empty() {
            return BTreeSet::new();
        }
        let responding = &BTreeSet::from_iter(self.checks.lock().responding());
        self.machine.read(|machine| {
            let view = machine.view();
            let lagging = machine.keys().rotation().peers();
            let lagging = lagging.filter_map(|(peer, _, lag)| lag.map(|_| peer));
            let lagging = &BTreeSet::from_iter(lagging);
            let up = machine.gossip().membership().up();
            let observed = view.peers.iter().flat_map(|(node, peer)| {
                PathKind::ALL.into_iter().filter_map(move |kind| {
                    let path = PathId {
                        peer: peer.index,
                        kind,
                    };
                    let (report, receives_from_peer) =
                        *faulty.get(&path).filter(|_| up.contains(node))?;
                    let address = machine
                        .reachability()
                        .peer_route(node)
                        .and_then(|it| it.address);
                    let address = address.unwrap_or(peer.contact.control);
                    let evidence = if machine.is_rejected_on(path) {
                        Evidence::AddressesUnleased
                    } else if kind == PathKind::Encrypted && lagging.contains(&peer.index) {
                        Evidence::KeysPending
                    } else if responding.contains(node) {
                        Evidence::RespondsOnTcp(address.port())
                    } else {
                        Evidence::Inconclusive
                    };
                    Some(ObservedPath {
                        name: peer.name.as_str(),
                        kind,
                        report,
                        protocol: machine.reachability().wire_protocol(node, kind),
                        address,
                        evidence,
                        receives_from_peer,
                    })
                })
            });
            cause::problems(observed).into_iter().collect()
        })
    }
}

/// Sends a small and an MTU-sized probe on each path, and waits up to [`PING_TIMEOUT`] for the
/// replies.
async fn ping_once(socket: &UdpSocket, paths: &BTreeMap<PathId, u32>) -> Vec<PathPingResult> {
    let started = tokio::time::Instant::now();
    let mut waiting = BTreeMap::new();
    for ((path, mtu), sequence) in paths.iter().zip((0..).step_by(2)) {
        for (sequence, size) in [(sequence, SMALL_PROBE_SIZE), (sequence + 1, *mtu)] {
            if send_probe(socket, *path, sequence, size).await {
                waiting.insert(sequence, (*path, size));
            }
        }
    }
    let mut pinged: BTreeMap<PathId, PathPingResult> = BTreeMap::new();
    for path in paths.keys() {
        let no_reply = PathPingResult {
            kind: path.kind,
            latency: None,
            mtu: None,
        };
        pinged.insert(*path, no_reply);
    }
    let replies = async {
        while !waiting.is_empty() {
            let Some((from, sequence)) = receive_reply(socket).await else {
                continue;
            };
            let Some((path, size)) = waiting.remove(&sequence).filter(|(path, _)| *path == from)
            else {
                continue;
            };
            if let Some(pinged) = pinged.get_mut(&path) {
                pinged.latency.get_or_insert_with(|| started.elapsed());
                if size > SMALL_PROBE_SIZE {
                    pinged.mtu = Some(size);
                }
            }
        }
    };
    let _timed_out = timeout(PING_TIMEOUT, replies).await;
    pinged.into_values().collect()
}

/// Sends an echo request of `size` bytes on `path`. Returns whether the kernel accepted the packet.
async fn send_probe(socket: &UdpSocket, path: PathId, sequence: u16, size: u32) -> bool {
    let to = SocketAddr::new(path.address().into(), 0);
    let sent = socket
        .send_to(&echo::build_request(sequence, size), to)
        .await;
    sent.inspect_err(|error| tracing::debug!(%to, size, %error, "failed to send a probe"))
        .is_ok()
}

/// Receives one packet. Returns its path and sequence number if it is a probe reply, or `None`
/// otherwise.
async fn receive_reply(socket: &UdpSocket) -> Option<(PathId, u16)> {
    let mut header = [0; REPLY_HEADER_LEN];
    // Ignore receive errors: they report that an earlier probe was undeliverable.
    let (length, from) = socket.recv_from(&mut header).await.ok()?;
    let SocketAddr::V4(from) = from else {
        return None;
    };
    let path = PathId::from_address(Ipv4Addr::from(from.ip().octets()))?;
    Some((path, echo::parse_reply(header.get(..length)?)?))
}
