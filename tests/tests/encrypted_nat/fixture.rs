//! The steps that the tests of NAT and of the fallback to UDP share.
//!
//! Each node has one container, which is named after the node's number.

use std::{
    net::IpAddr,
    sync::atomic::{AtomicU16, Ordering},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use overlay_paths::traversal::{RouteReason, Transport};
use overlay_tests::{
    cluster::{Cluster, Route, node_name},
    ensure_invariant,
    lab::{
        Nat, NodeSpec, SiteSpec, Spec, eventually,
        traffic::{Ping, Stream, UdpEcho, transfer},
        wire::{CapturedFrames, FrameKind},
    },
};

use crate::encrypted_cluster::PAYLOAD;

/// Time limit for a state that has no specified deadline.
pub const TIMEOUT: Duration = Duration::from_secs(60);
/// The interval of keepalives between nodes that share a network.
pub const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(4);
/// Number of bytes in each TCP transfer.
const TRANSFER_LEN: usize = 512 << 10;

/// Two nodes whose containers are in the same network.
#[derive(Debug, Clone, Copy)]
pub struct Pair {
    pub from: u32,
    pub to: u32,
    pub network: &'static str,
}

impl Pair {
    /// Returns the pair and its reverse.
    pub fn directions(self) -> [Self; 2] {
        let (from, to) = (self.to, self.from);
        [self, Self { from, to, ..self }]
    }

    pub fn ping(self, cluster: &Cluster) -> Result<Ping<'_>> {
        let (from, to) = (container(self.from), container(self.to));
        cluster.lab.ping(&from, &to, self.network)
    }

    /// Returns the address of the receiving container.
    pub fn destination(self, cluster: &Cluster) -> Result<IpAddr> {
        cluster.lab.ip(&container(self.to), self.network)
    }

    /// Sends data over TCP, and verifies every received byte.
    pub fn transfer(self, cluster: &Cluster) -> Result<()> {
        let from = cluster.lab.netns(&container(self.from))?;
        let to = cluster.lab.netns(&container(self.to))?;
        transfer(from, to, self.destination(cluster)?, TRANSFER_LEN, PAYLOAD)
            .with_context(|| format!("TCP failed for {self:?}"))
            .map(drop)
    }

    /// Waits until a ping passes, and fails if that takes longer than `deadline`.
    pub fn wait_for_traffic(self, cluster: &Cluster, deadline: Duration) -> Result<()> {
        let started = Instant::now();
        while self.ping(cluster)?.count(1).run()?.received == 0 {
            ensure!(
                started.elapsed() < deadline,
                "{self:?} has no traffic after {deadline:?}"
            );
            thread::sleep(Duration::from_millis(100));
        }
        println!("{self:?} has traffic after {:?}", started.elapsed());
        Ok(())
    }
}

pub fn container(node: u32) -> String {
    format!("c{node}")
}

/// Adds `nodes` to `spec`, each with its container.
pub fn with_nodes(spec: Spec, nodes: impl IntoIterator<Item = NodeSpec>) -> Spec {
    (1..).zip(nodes).fold(spec, |spec, (number, node)| {
        spec.node(node.container(&container(number), &[]))
    })
}

/// Returns a spec in which node 1 has a public address, and each other node has a site of its own.
/// Node 2 is host 10 of site 1, node 3 is host 10 of site 2, and so on.
pub fn public_node_and_sites(kinds: &[Nat]) -> Spec {
    let sites = kinds.iter().map(|nat| SiteSpec::new(*nat));
    let hidden = (1..).zip(kinds).map(|(site, _)| in_site(site, 10));
    let nodes = std::iter::once(NodeSpec::new()).chain(hidden);
    with_nodes(sites.fold(Spec::new(), Spec::site), nodes)
}

pub fn in_site(site: u8, host: u8) -> NodeSpec {
    NodeSpec::new().in_site(site, host)
}

/// Runs `test` on a lab whose agents have not started. A failure includes the state of all nodes
/// and routers.
pub fn run(spec: Spec, test: impl FnOnce(&mut Cluster) -> Result<()>) -> Result<()> {
    let mut cluster = Cluster::new(spec)?;
    test(&mut cluster).with_context(|| cluster.route_diagnostics())
}

/// Creates an encrypted network with the containers of `nodes`, and returns all pairs of the nodes.
pub fn connect(cluster: &mut Cluster, network: &'static str, nodes: &[u32]) -> Result<Vec<Pair>> {
    create_network(cluster, network, &["--opt", "encrypted"], nodes)
}

/// Like [`connect`], for a network with the given options.
pub fn create_network(
    cluster: &mut Cluster,
    network: &'static str,
    options: &[&str],
    nodes: &[u32],
) -> Result<Vec<Pair>> {
    let existing = cluster.json(1, &["network", "ls"])?;
    let subnet = format!("10.9.{}.0/24", existing.as_array().map_or(0, Vec::len));
    cluster.create_network(network, &[options, &["--subnet", &subnet]].concat())?;
    let mut pairs = Vec::new();
    for (position, &to) in nodes.iter().enumerate() {
        cluster.attach(&container(to), network, &[])?;
        let earlier = nodes[..position].iter();
        pairs.extend(earlier.map(|&from| Pair { from, to, network }));
    }
    Ok(pairs)
}

/// Waits until the route from node `from` to node `to` satisfies `is_expected`.
pub fn wait_for_route(
    cluster: &Cluster,
    (from, to): (u32, u32),
    expectation: &str,
    is_expected: impl Fn(&Route) -> bool,
) -> Result<Route> {
    eventually(TIMEOUT, || {
        let route = cluster.route(from, to)?;
        ensure!(
            is_expected(&route),
            "expected {expectation} from node {from} to node {to}, but found {route:?}"
        );
        Ok(route)
    })
}

/// Waits until the pairs within a site use their private addresses, and all other pairs use UDP and
/// their public addresses.
pub fn wait_for_nat_routes(cluster: &Cluster, pairs: &[Pair]) -> Result<()> {
    for Pair { from, to, .. } in pairs.iter().flat_map(|pair| pair.directions()) {
        let ip = cluster.address_seen_by(from, to)?;
        let is_local = cluster.lab.underlay.share_site(from, to);
        let expectation = match is_local {
            true => format!("the private address {ip}"),
            false => format!("UDP through NAT to {ip}"),
        };
        wait_for_route(cluster, (from, to), &expectation, |route| {
            let is_nat = (route.transport, route.reason) == (Transport::Udp, RouteReason::Nat);
            route.address.is_some_and(|address| address.ip() == ip) && (is_local || is_nat)
        })?;
    }
    Ok(())
}

/// Waits until all pairs have traffic, and no node reports a problem.
pub fn settle(cluster: &Cluster, pairs: &[Pair]) -> Result<()> {
    for pair in pairs {
        pair.wait_for_traffic(cluster, TIMEOUT)?;
    }
    for agent in &cluster.agents {
        eventually(TIMEOUT, || cluster.check_healthy(agent.node))?;
    }
    Ok(())
}

/// Rotates the keys, and waits until every node has completed the rotation.
pub fn rotate(cluster: &Cluster) -> Result<()> {
    let next = cluster.epoch(1)? + 1;
    cluster.overlay(1, &["keys", "policy", "--grace", "3s"])?;
    cluster.overlay(1, &["keys", "rotate"])?;
    for agent in &cluster.agents {
        eventually(TIMEOUT, || cluster.check_stable_epoch(agent.node, next..))
            .context("the key rotation did not finish")?;
    }
    Ok(())
}

/// Waits until `overlay status --cluster` on `node` has a report from every node.
pub fn wait_for_all_reports(cluster: &Cluster, node: u32) -> Result<()> {
    eventually(TIMEOUT, || {
        let overview = cluster.cli_json(node, &["status", "--cluster"])?;
        for agent in &cluster.agents {
            let name = node_name(agent.node);
            let mut hosts = overview["hosts"].as_array().into_iter().flatten();
            ensure!(
                hosts.any(|host| host["name"] == name.as_str() && host["report"].is_object()),
                "node {node} has no report from {name}: {overview}"
            );
        }
        Ok(())
    })
}

/// Runs `action` while each pair exchanges numbered datagrams. Fails if a datagram is lost or
/// duplicated.
pub fn without_loss(
    cluster: &mut Cluster,
    pairs: &[Pair],
    action: impl FnOnce(&mut Cluster) -> Result<()>,
) -> Result<()> {
    let mut streams = Vec::new();
    for pair in pairs {
        let server = cluster.lab.netns(&container(pair.to))?;
        // An echo server keeps its port for a moment after it is dropped, so ports are not reused.
        let echo = UdpEcho::start(server, pair.destination(cluster)?, next_port())?;
        let client = cluster.lab.netns(&container(pair.from))?;
        let stream = Stream::start(client, echo.address, 20, 200, PAYLOAD)?;
        streams.push((pair, echo, stream));
    }
    action(cluster)?;
    for (pair, _echo, stream) in streams {
        let result = stream.stop()?;
        result
            .expect_no_loss()
            .with_context(|| format!("{pair:?} lost datagrams"))?;
        ensure_invariant!(result.duplicates == 0, "{pair:?}: {result:?}");
    }
    Ok(())
}

fn next_port() -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(9000);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// Checks that a capture of the underlay contains ESP, no cleartext, no repeated nonce and no
/// stand-in address.
pub fn check_capture(cluster: &Cluster, wire: &CapturedFrames) -> Result<()> {
    wire.check_complete()?;
    ensure!(wire.esp_count() > 50, "too little ESP: {}", wire.summary());
    ensure_invariant!(
        wire.count(|kind| matches!(kind, FrameKind::Vxlan(_))) == 0,
        "VXLAN is on the wire: {}",
        wire.summary()
    );
    ensure_invariant!(
        wire.count_containing(PAYLOAD) == 0,
        "the payload is on the wire unencrypted"
    );
    let repeated = match cluster.lab.underlay.sites() {
        [] => wire.repeated_nonces(),
        _ => wire.repeated_nonces_across_nat(),
    };
    ensure_invariant!(
        repeated.is_empty(),
        "{} nonces repeated, first in {:?}",
        repeated.len(),
        repeated.first()
    );
    let untranslated = wire.esp_headers().find(|esp| is_stand_in(esp.destination));
    ensure!(
        untranslated.is_none(),
        "a stand-in address is on the wire: {untranslated:?}"
    );
    Ok(())
}

/// Returns whether `ip` is in 240.0.0.0/4 or 100::/64, which SAs use for peers behind NAT.
fn is_stand_in(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.octets()[0] >= 240,
        IpAddr::V6(ip) => ip.segments()[..4] == [0x100, 0, 0, 0],
    }
}

/// Checks the guarantees that hold on every path, and returns the capture of the underlay.
///
/// Pings and TCP must pass in both directions. A key rotation and a restart of the agents in
/// `restarted` must lose no datagram. The capture must pass [`check_capture`].
pub fn check_guarantees(
    cluster: &mut Cluster,
    pairs: &[Pair],
    restarted: &[u32],
) -> Result<CapturedFrames> {
    settle(cluster, pairs)?;
    let capture = cluster.lab.capture()?;
    for pair in pairs.iter().flat_map(|pair| pair.directions()) {
        pair.ping(cluster)?.expect_no_loss()?;
        pair.transfer(cluster)?;
    }
    without_loss(cluster, pairs, |cluster| rotate(cluster)).context("during a key rotation")?;
    if !restarted.is_empty() {
        without_loss(cluster, pairs, |cluster| restart(cluster, restarted))
            .with_context(|| format!("during a restart of the agents {restarted:?}"))?;
    }
    let wire = capture.stop()?;
    check_capture(cluster, &wire)?;
    Ok(wire)
}

/// Kills and starts the agents of `nodes` in turn, and waits until they have probed their peers.
pub fn restart(cluster: &mut Cluster, nodes: &[u32]) -> Result<()> {
    for &node in nodes {
        cluster.agent_mut(node)?.kill()?;
        cluster.agent_mut(node)?.start()?;
        eventually(TIMEOUT, || cluster.check_healthy(node))?;
    }
    thread::sleep(KEEPALIVE_INTERVAL);
    settle(cluster, &[])
}
