//! Tests that a running network is encrypted without loss, and that it stays encrypted.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT, spec_with_containers},
    ensure_invariant,
    hostile::Attacker,
    lab::{
        Lab, Netns, NodeSpec, command, eventually,
        traffic::{Stream, Trickle, UdpEcho, transfer},
        wire::{CapturedFrames, FrameKind},
    },
};
use serde_json::Value;

use crate::{
    encrypted_cluster::PAYLOAD, plain_network_change::inspect,
    plain_unreachable_routes::wait_for_unreachable_routes,
};

/// The UDP payload of a packet with the MTU of an encrypted network.
const LARGEST_DATAGRAM: usize = 1416 - 28;
const ECHO_PORT: u16 = 7097;
const UPDATE_TIMEOUT: Duration = Duration::from_secs(180);

/// Runs `overlay network update` on node 1, and returns its progress messages.
pub fn update(cluster: &Cluster, line: &str) -> Result<String> {
    let arguments = Vec::from_iter(["network", "update"].into_iter().chain(line.split(' ')));
    let output = command::run(&mut cluster.command(1, &arguments)?, UPDATE_TIMEOUT)?;
    println!("{}", output.stderr);
    ensure!(output.status.success(), "{}", cluster.diagnostics());
    Ok(output.stderr)
}

/// Numbered datagrams, and an established TCP connection with full-size segments.
pub struct Traffic(UdpEcho, Stream, Trickle);

impl Traffic {
    pub fn start(path: (&Netns, &Netns, std::net::IpAddr)) -> Result<Self> {
        let echo = UdpEcho::start(path.1, path.2, ECHO_PORT)?;
        let stream = Stream::start(path.0, echo.address, 50, LARGEST_DATAGRAM, PAYLOAD)?;
        let connection = Trickle::start(path, 3 << 10, Duration::from_millis(100), PAYLOAD)?;
        Ok(Self(echo, stream, connection))
    }

    pub fn finish(self) -> Result<()> {
        self.2.stop().context("the TCP connection has stalled")?;
        let result = self.1.stop()?;
        drop(self.0);
        println!("{}", result.summary());
        ensure!(result.expect_no_loss()?.duplicates == 0, "{result:?}");
        Ok(())
    }
}

/// A frame from before the encryption, which was valid then.
pub struct Cleartext(Vec<u8>);

impl Cleartext {
    /// Records the shortest VXLAN frame in which `work` sends `payload`.
    pub fn record(lab: &Lab, payload: &[u8], work: impl FnOnce() -> Result<()>) -> Result<Self> {
        let capture = lab.capture()?;
        work()?;
        let wire = capture.stop()?;
        let frames = (wire.frames()).filter(|it| matches!(it.kind(), FrameKind::Vxlan(_)));
        let readable = frames.filter(|it| it.bytes.windows(payload.len()).any(|it| it == payload));
        let shortest = readable.min_by_key(|it| it.bytes.len());
        Ok(Self(shortest.context("no cleartext")?.bytes.to_vec()))
    }

    /// Injects the frame, and expects one of `nodes` to count it as dropped.
    pub fn expect_dropped(
        &self,
        lab: &Lab,
        nodes: [u32; 2],
        status: impl Fn(u32) -> Result<Value>,
    ) -> Result<()> {
        let stopped = |node| -> Result<u64> {
            let count = status(node)?["encryption"]["cleartext_stopped"].as_u64();
            count.context("no counter")
        };
        let total = || nodes.into_iter().map(stopped).sum::<Result<u64>>();
        let (before, injector) = (total()?, Attacker::connect(lab)?);
        eventually(SETTLE_TIMEOUT, || {
            injector.replay(&self.0)?;
            ensure!(total()? > before, "no node has dropped the frame");
            Ok(())
        })
    }
}

fn traffic(cluster: &Cluster, from: &str, to: &str) -> Result<Traffic> {
    let lab = &cluster.lab;
    Traffic::start((lab.netns(from)?, lab.netns(to)?, lab.ip(to, "blue")?))
}

/// Captures a transfer from container a to container b.
fn capture_transfer(cluster: &Cluster, network: &str) -> Result<CapturedFrames> {
    let (lab, capture) = (&cluster.lab, cluster.lab.capture()?);
    let (a, b) = (lab.netns("a")?, lab.netns("b")?);
    transfer(a, b, lab.ip("b", network)?, 128 << 10, PAYLOAD)?;
    capture.stop()
}

fn assert_no_cleartext(wire: &CapturedFrames) -> Result<()> {
    wire.check_complete()?;
    ensure!(wire.esp_count() > 50, "{}", wire.summary());
    let readable = wire.count_containing(PAYLOAD);
    ensure_invariant!(readable == 0, "{readable} frames contain the payload");
    Ok(())
}

fn is_encrypted(cluster: &Cluster, node: u32, network: &str) -> Result<bool> {
    Ok(inspect(cluster, node, network)?["encrypted"] == true)
}

#[test]
fn running_networks_are_encrypted_without_loss_and_stay_encrypted() -> Result<()> {
    let third = NodeSpec::new().container("c", &[]).container("d", &[]);
    let mut cluster = Cluster::up(spec_with_containers(&["a", "b"]).node(third))?;
    let options = ["--subnet=10.0.9.0/24", "--opt=gateway", "--opt=mtu=1450"];
    cluster.create_connected_network("blue", &options, &["a", "b", "c"])?;
    cluster.create_connected_network("green", &["--subnet=10.0.8.0/24"], &["a", "b", "c"])?;
    let file = |name| cluster.lab.directory().join(name).display().to_string();
    let (backup, key) = (file("backup"), file("key"));
    cluster.overlay(1, &["backup", "--out", &backup, "--key-out", &key])?;

    encrypt_under_traffic(&cluster)?;
    cut_off_a_stopped_node(&mut cluster)?;

    let (load, capture) = (traffic(&cluster, "b", "c")?, cluster.lab.capture()?);
    cluster.overlay(1, &["restore", "--yes", "--key-file", &key, &backup])?;
    eventually(2 * SETTLE_TIMEOUT, || {
        let restored = inspect(&cluster, 2, "blue")?;
        ensure!(restored["encrypted"] == true && restored["labels"]["team"].is_null());
        ensure!(is_encrypted(&cluster, 2, "green")?);
        Ok(())
    })
    .with_context(|| cluster.diagnostics())?;
    load.finish().with_context(|| cluster.diagnostics())?;
    assert_no_cleartext(&capture.stop()?)?;
    grow_while_agents_stop(&mut cluster)
}

fn grow_while_agents_stop(cluster: &mut Cluster) -> Result<()> {
    // The managers may still be repeating the encryption that the restore has lost.
    update(cluster, "--encrypted blue")?;
    // Node 3 keeps the check from ending.
    cluster.agent_mut(3)?.stop()?;
    let request = "--subnet=10.0.12.0/24";
    cluster.expect_failure(1, &["network", "update", request, "--timeout=1s", "blue"])?;
    let blocked = ["10.0.9.0/24", "10.0.12.0/24"];
    wait_for_unreachable_routes(cluster, 2, &blocked)?;
    cluster.agent_mut(2)?.stop()?;
    wait_for_unreachable_routes(cluster, 2, &blocked)?;
    let subnets = inspect(cluster, 1, "blue")?["subnets"].to_string();
    ensure!(!subnets.contains(blocked[1]), "{subnets}");

    for node in [2, 3] {
        cluster.agent_mut(node)?.start()?;
    }
    // The first check may time out while the agents start.
    let line = format!("{request} blue");
    update(cluster, &line).or_else(|_| update(cluster, &line))?;
    eventually(SETTLE_TIMEOUT, || {
        let routes = cluster.lab.netns("c")?.ip("route")?;
        ensure!(routes.contains(blocked[1]), "{routes}");
        Ok(())
    })?;
    cluster.attach("d", "blue", &["--ip=10.0.12.100"])?;
    cluster.wait_for_ping("b", "d", "blue")?;
    let (lab, capture) = (&cluster.lab, cluster.lab.capture()?);
    let (b, d) = (lab.netns("b")?, lab.netns("d")?);
    transfer(b, d, lab.ip("d", "blue")?, 128 << 10, PAYLOAD)?;
    assert_no_cleartext(&capture.stop()?)
}

fn encrypt_under_traffic(cluster: &Cluster) -> Result<()> {
    let lab = &cluster.lab;
    // Without ICMP errors, container a can learn the new MTU only from its interface.
    let rules = "table ip t { chain c { type filter hook input priority 0; \
                 icmp type destination-unreachable drop; }; }";
    command::capture_with_input(lab.netns("a")?.command("nft").args(["-f", "-"]), rules)?;
    let endpoints = cluster.json(2, &["endpoint", "ls", "blue"])?;
    let mut gateways = endpoints.as_array().into_iter().flatten();
    let gateway = gateways.find(|it| it["gateway"] == true);
    let host = gateway.and_then(|it| it["addresses"][0].as_str()?.parse().ok());
    let to_host = (
        lab.netns("c")?,
        &lab.node(2)?.netns,
        host.context("no gateway")?,
    );
    let loads = [
        traffic(cluster, "a", "b")?,
        traffic(cluster, "c", "a")?,
        Traffic::start(to_host)?,
    ];

    let (_, text) = cluster.expect_failure(1, &["network", "update", "--encrypted", "blue"])?;
    ensure!(text.contains("node-3: ") && text.contains("1450"), "{text}");
    let request = "--encrypted --opt=mtu=0 --label-add=team=shop blue";
    let text = update(cluster, &format!("--dry-run {request}"))?;
    ensure!(text.contains("Nothing was changed"), "{text}");
    let unchanged = inspect(cluster, 1, "blue")?;
    ensure!(unchanged["encrypted"] == false && unchanged["mtu"] == 1450);
    ensure!(capture_transfer(cluster, "blue")?.count_containing(PAYLOAD) > 0);

    let text = update(cluster, request)?;
    ensure!(text.contains("encrypted on every node"), "{text}");
    assert_no_cleartext(&capture_transfer(cluster, "blue")?)?;
    for load in loads {
        load.finish().with_context(|| cluster.diagnostics())?;
    }
    let link = lab.netns("a")?.ip("link show eth0")?;
    ensure!(link.contains(" mtu 1416 "), "{link}");
    cluster.wait_until_healthy()?;
    ensure!(is_encrypted(cluster, 3, "blue")?);
    update(cluster, request).map(drop)
}

/// The stopped node keeps sending cleartext from a valid source, which the other nodes must drop.
fn cut_off_a_stopped_node(cluster: &mut Cluster) -> Result<()> {
    cluster.agent_mut(3)?.stop()?;
    let waiting = ["network", "update", "--encrypted", "--timeout=8s", "green"];
    let (_, text) = cluster.expect_failure(1, &waiting)?;
    ensure!(text.contains("--cut-off node-3 green"), "{text}");
    update(cluster, "--opt=encrypted=false green")?;
    ensure!(
        cluster
            .status(1)?
            .to_string()
            .matches("network_encrypting")
            .count()
            == 0
    );
    cluster.expect_failure(
        1,
        &["network", "update", "--encrypted", "--timeout=1s", "green"],
    )?;
    cluster.agent_mut(1)?.kill()?;
    cluster.agent_mut(1)?.start()?;
    ensure!(!is_encrypted(cluster, 1, "green")? && !is_encrypted(cluster, 2, "green")?);
    cluster.lab.ping("c", "b", "green")?.expect_no_loss()?;

    for line in ["--encrypted --cut-off=node-3 green", "--encrypted green"] {
        let text = update(cluster, line)?;
        ensure!(text.contains("cut off: node-3."), "{text}");
    }
    let status = cluster.status(1)?.to_string();
    ensure!(status.contains("green has cut off node-3"), "{status}");
    let stopped = || -> Result<u64> {
        let count = cluster.status(2)?["encryption"]["cleartext_stopped"].as_u64();
        count.context("no counter")
    };
    let before = stopped()?;
    let ping = cluster.lab.ping("c", "b", "green")?.count(3).run()?;
    ensure_invariant!(ping.received == 0 && stopped()? >= before + 3, "{ping:?}");
    assert_no_cleartext(&capture_transfer(cluster, "green")?)?;

    cluster.agent_mut(3)?.start()?;
    cluster.wait_for_ping("c", "b", "green")?;
    eventually(SETTLE_TIMEOUT, || {
        ensure!(update(cluster, "--encrypted green")?.contains("encrypted on every node"));
        let status = cluster.status(1)?.to_string();
        ensure!(!status.contains("network_node_cut_off"), "{status}");
        Ok(())
    })?;
    cluster.wait_until_healthy()
}
