//! Tests clusters of real agents with kernel IPsec. Key rotations, restarts and manager failures
//! under load must neither lose packets nor leak cleartext.

use std::{
    collections::BTreeSet,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, bail, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT, previous_release, spec_with_containers},
    lab::{
        Counters, eventually, overlay_binary,
        traffic::{Stream, TcpLossMeter, Trickle, UdpEcho, transfers_while},
        wire::CapturedFrames,
    },
};

use crate::plain_manual::{check_promotion, perform, procedure, renamed_first_node};

pub const PAYLOAD: &[u8] = b"the launch code is 0451";
const GRACE_PERIOD: &str = "3s";

/// Starts a cluster with one container per node, and connects all containers to an encrypted
/// network. The first `managers` nodes are managers.
fn cluster_with_managers(containers: &[&str], managers: u32) -> Result<Cluster> {
    connect_encrypted(
        Cluster::with_managers(spec_with_containers(containers), managers)?,
        containers,
    )
}

/// Connects `containers` to a new encrypted network, and waits until the cluster is healthy.
pub fn connect_encrypted(mut cluster: Cluster, containers: &[&str]) -> Result<Cluster> {
    cluster.overlay(1, &["keys", "policy", "--grace", GRACE_PERIOD])?;
    let encrypted = ["--opt", "encrypted", "--subnet", "10.0.9.0/24"];
    cluster.create_connected_network("blue", &encrypted, containers)?;
    cluster.wait_until_healthy()?;
    Ok(cluster)
}

/// Checks that the capture contains ESP, no cleartext and no repeated nonce.
pub fn assert_encrypted(wire: &CapturedFrames) -> Result<()> {
    wire.check_complete()?;
    ensure!(wire.esp_count() > 50, "{}", wire.summary());
    let cleartext = wire.count(|kind| format!("{kind:?}").contains("Vxlan"));
    overlay_tests::ensure_invariant!(cleartext == 0, "cleartext on the wire: {}", wire.summary());
    overlay_tests::ensure_invariant!(
        wire.count_containing(PAYLOAD) == 0,
        "the payload is on the wire unencrypted"
    );
    let repeated = wire.repeated_nonces();
    overlay_tests::ensure_invariant!(repeated.is_empty(), "nonces repeated: {repeated:?}");
    Ok(())
}

/// Rotates the keys to epoch `to`, and waits until the managers have retired the previous epoch.
/// Receivers keep the old SAs a little longer, but that does not delay the next rotation.
fn rotate(cluster: &Cluster, to: u64) -> Result<()> {
    cluster.overlay(1, &["keys", "rotate"])?;
    wait_for_phase(cluster, to, &["stable"])
}

/// Waits until all nodes are healthy and have completed the rotation to `epoch`.
///
/// The timeout is long because a rotation may wait one minute for slow nodes before it activates
/// the new epoch, and another minute before it retires the old one.
pub fn wait_for_stable_epoch(cluster: &Cluster, epoch: u64) -> Result<()> {
    // Wait for each node separately, because on an overloaded host one attempt may not succeed for
    // all nodes.
    for agent in &cluster.agents {
        eventually(2 * SETTLE_TIMEOUT, || {
            cluster.check_stable_epoch(agent.node, epoch..=epoch)?;
            cluster.check_healthy(agent.node)
        })
        .with_context(|| cluster.diagnostics())?;
    }
    Ok(())
}

/// Kills the leader's agent, waits until another manager is elected, and restarts the agent.
fn force_leader_change(cluster: &mut Cluster, leader: u32) -> Result<()> {
    cluster.agent_mut(leader)?.kill()?;
    let other = if leader == 1 { 2 } else { 1 };
    let next = eventually(SETTLE_TIMEOUT, || {
        let now = cluster.leader(other)?;
        ensure!(now != leader, "node {leader} is still the leader");
        Ok(now)
    })
    .with_context(|| cluster.diagnostics())?;
    println!("node {next} leads after node {leader}");
    cluster.agent_mut(leader)?.start()
}

/// Returns a node's XFRM error counters. Any increase means that IPsec dropped packets.
fn xfrm_errors(cluster: &Cluster, node: u32) -> Result<Counters> {
    let netns = &cluster.lab.node(node)?.netns;
    Ok(Counters::read(netns)?.xfrm_errors())
}

/// Counts of retransmitted TCP segments.
#[derive(Debug, Clone, Copy)]
struct TcpRetransmits {
    all: u64,
    /// Retransmissions of segments that had already arrived, such as tail loss probes after a slow
    /// ACK. These are counted at the receiver, because the connection may close before the sender
    /// learns of the duplicate.
    spurious: u64,
}

impl TcpRetransmits {
    /// Sums the counters of `containers` since their creation.
    fn read(cluster: &Cluster, containers: &[&str]) -> Result<Self> {
        let mut sum = Self {
            all: 0,
            spurious: 0,
        };
        for container in containers {
            let counters = Counters::read(cluster.lab.netns(container)?)?;
            sum.all += counters.get("Tcp RetransSegs")?;
            sum.spurious += counters.get("TcpExt TCPDSACKOldSent")?;
            sum.spurious += counters.get("TcpExt TCPDSACKOfoSent")?;
        }
        Ok(sum)
    }

    /// Returns the number of segments really lost since `before`, excluding spurious
    /// retransmissions.
    const fn lost_since(self, before: Self) -> u64 {
        (self.all - before.all).saturating_sub(self.spurious - before.spurious)
    }
}

#[test]
fn restoring_the_manager_on_another_host_loses_no_traffic() -> Result<()> {
    let mut cluster = Cluster::up(spec_with_containers(&["a", "b", "c", "d"]))?;
    let encrypted = ["--opt", "encrypted", "--subnet", "10.0.9.0/24"];
    cluster.create_connected_network("blue", &encrypted, &["a", "b", "c"])?;
    cluster.overlay(4, &["leave", "--yes"])?;
    for node in 1..=3 {
        eventually(SETTLE_TIMEOUT, || cluster.check_healthy(node))?;
    }
    // The nodes need longer than the grace period to rejoin, and use keys that the backup lacks.
    cluster.overlay(1, &["keys", "policy", "--grace", GRACE_PERIOD])?;
    perform("operation.md", "Backup and restore", &[], &mut cluster)?;
    cluster.overlay(1, &["keys", "rotate", "--wait"])?;
    let same_name = [("--advertise", "--name node-1 --advertise")];
    let [restore, second, third] = procedure("operation.md", "Restore on a new host", &same_name)?;
    let refused = restore.execute(&cluster, None).err();
    let refusal = refused.context("the old manager runs")?.to_string();
    ensure!(refusal.contains("node-1 at 192.0.2.1"), "{refusal}");

    let capture = cluster.lab.capture()?;
    let (_echo, stream) = cluster.start_stream("b", "c", "blue")?;
    cluster.agent_mut(1)?.kill()?;
    let output = restore.perform(&mut cluster)?;
    ensure!(
        output.contains("overlay join --token-file - 192.0.2.4"),
        "{output}"
    );
    for (node, join) in [(2, second), (3, third)] {
        let before = cluster.json(node, &["endpoint", "ls"])?;
        eventually(SETTLE_TIMEOUT, || {
            let status = cluster.status(node)?;
            ensure!(status["managers"]["quorum"] == false, "{status}");
            Ok(())
        })?;
        join.perform(&mut cluster)?;
        let after = cluster.json(node, &["endpoint", "ls"])?;
        ensure!(before == after, "{before} {after}");
    }
    cluster.overlay(4, &["network", "create", "later"])?;
    for node in [2, 3] {
        cluster.wait_for_network(node, "later")?;
        // The lost manager is still a member, so it is reported after two minutes.
        eventually(2 * SETTLE_TIMEOUT, || {
            let status = cluster.status(node)?;
            let mut problems = status["problems"].as_array().into_iter().flatten();
            let closed = status["encryption"]["closed"].as_array();
            ensure!(
                problems.all(|it| it["code"] == "node_unreachable" || it["code"] == "sa_overdue")
                    && closed.is_some_and(Vec::is_empty)
                    && status["state"] == "member",
                "node {node} is not healthy: {status}"
            );
            Ok(())
        })
        .with_context(|| cluster.diagnostics())?;
    }
    let lost = renamed_first_node(&cluster, 4)?;
    eventually(SETTLE_TIMEOUT, || {
        cluster.overlay(4, &["node", "rm", "--yes", &lost])
    })?;
    cluster.wait_until_healthy()?;
    check_promotion(&cluster, 4, 2)?;
    cluster.wait_for_ping("b", "c", "blue")?;
    stream
        .stop()?
        .expect_no_loss()
        .with_context(|| cluster.diagnostics())?;
    assert_encrypted(&capture.stop()?)
}

#[test]
#[ignore = "takes minutes in a guest: run with --long"]
fn new_leader_completes_an_interrupted_rotation() -> Result<()> {
    let mut cluster = cluster_with_managers(&["a", "b", "c"], 3)?;
    // The grace period must cover a leader election, so that the killed leader's traffic continues.
    cluster.overlay(1, &["keys", "policy", "--grace", "30s"])?;
    let echo = UdpEcho::start(cluster.lab.netns("b")?, cluster.lab.ip("b", "blue")?, 7)?;
    let streams = ["a", "c"]
        .map(|from| Stream::start(cluster.lab.netns(from)?, echo.address, 10, 200, PAYLOAD))
        .into_iter()
        .collect::<Result<Vec<_>>>()?;
    let capture = cluster.lab.capture()?;
    // With the first delay (in milliseconds), the leader is killed while the new key epoch is
    // staged. With the second, it is killed after the epoch has been activated.
    for after in [100, 5000] {
        let leader = eventually(SETTLE_TIMEOUT, || cluster.leader(1))?;
        let before = cluster.epoch(leader)?;
        cluster.overlay(leader, &["keys", "rotate"])?;
        thread::sleep(Duration::from_millis(after));
        force_leader_change(&mut cluster, leader)?;
        wait_for_stable_epoch(&cluster, before + 1)?;
    }
    for stream in streams {
        let result = stream.stop()?;
        result
            .expect_no_loss()
            .with_context(|| cluster.diagnostics())?;
        ensure!(result.duplicates == 0, "{result:?}");
    }
    assert_encrypted(&capture.stop()?)
}

/// A fault that is injected into a three-manager cluster in each phase of a key rotation.
#[derive(Debug, Clone, Copy)]
enum Disruption {
    /// An agent is killed and restarted.
    Killed,
    /// An agent is upgraded from the previous release to this one. Each phase upgrades a different
    /// node.
    Upgraded,
    /// The leader is killed, and is restarted after another manager has been elected.
    LeaderChanged,
    /// A follower is killed, and is restarted in the next phase of the rotation.
    ManagerLost,
}

/// The node whose agent `Disruption::Killed` kills. This node receives the test traffic.
const KILLED_NODE: u32 = 2;
/// The node that the test cuts off from the managers, to hold a rotation in the staging phase.
const LAGGING_NODE: u32 = 4;

impl Disruption {
    /// Returns the disruptions listed in `OVERLAY_EVENTS`, or all of them if it is unset. Each
    /// takes more than a minute in an emulated VM.
    fn from_env() -> Result<Vec<Self>> {
        let named = std::env::var("OVERLAY_EVENTS").ok();
        let named = named.as_deref().unwrap_or("all");
        if named == "all" {
            return Ok([
                Self::Upgraded,
                Self::ManagerLost,
                Self::LeaderChanged,
                Self::Killed,
            ]
            .into());
        }
        named
            .split(',')
            .map(|name| match name {
                "updated" => Ok(Self::Upgraded),
                "manager" => Ok(Self::ManagerLost),
                "leader" => Ok(Self::LeaderChanged),
                "killed" => Ok(Self::Killed),
                _ => bail!(
                    "OVERLAY_EVENTS names `{name}`: use updated, manager, leader, killed, or all"
                ),
            })
            .collect()
    }

    /// Injects the fault. Returns the node whose agent the caller must restart in the next phase,
    /// if any.
    fn inject(self, cluster: &mut Cluster) -> Result<Option<u32>> {
        match self {
            Self::Killed => {
                cluster.agent_mut(KILLED_NODE)?.kill()?;
                cluster.agent_mut(KILLED_NODE)?.start()?;
                Ok(None)
            }
            Self::Upgraded => {
                upgrade_next_agent(cluster)?;
                Ok(None)
            }
            Self::LeaderChanged => {
                let leader = eventually(SETTLE_TIMEOUT, || cluster.leader(1))?;
                force_leader_change(cluster, leader)?;
                Ok(None)
            }
            Self::ManagerLost => {
                let leader = eventually(SETTLE_TIMEOUT, || cluster.leader(1))?;
                let lost = if leader == 3 { 1 } else { 3 };
                cluster.agent_mut(lost)?.kill()?;
                Ok(Some(lost))
            }
        }
    }
}

/// Upgrades one agent that still runs the previous release. Returns `false` if no such agent is
/// left.
fn upgrade_next_agent(cluster: &mut Cluster) -> Result<bool> {
    let this = overlay_binary()?;
    let mut agents = cluster.agents.iter_mut();
    match agents.find(|agent| agent.release() != this) {
        Some(agent) => agent.restart_with_release(this).map(|()| true),
        None => Ok(false),
    }
}

/// Returns the epoch number and rotation phase that the first running agent reports. The result may
/// lag behind the leader's state.
fn rotation_phase(cluster: &Cluster) -> Result<(u64, String)> {
    let mut running = cluster.agents.iter().filter(|agent| agent.is_running());
    let queried = running.next().context("no agent runs")?.node;
    let status = cluster.status(queried)?;
    let epoch = &status["epoch"];
    let number = epoch["number"].as_u64();
    let (number, phase) = number.zip(epoch["phase"].as_str()).context("no epoch")?;
    Ok((number, phase.to_owned()))
}

/// Waits until the cluster is in `epoch` and the rotation is in one of `phases`.
fn wait_for_phase(cluster: &Cluster, epoch: u64, phases: &[&str]) -> Result<()> {
    eventually(SETTLE_TIMEOUT, || {
        let (number, phase) = rotation_phase(cluster)?;
        ensure!(
            number == epoch && phases.contains(&phase.as_str()),
            "{phase} in epoch {number}, and not {phases:?} in {epoch}"
        );
        Ok(())
    })
    .with_context(|| cluster.diagnostics())
}

/// Blocks or unblocks a node's TCP control port. While blocked, the node cannot fetch epoch secrets
/// from the managers, but UDP gossip still reports it as alive.
fn block_control_port(cluster: &Cluster, node: u32, blocked: bool) -> Result<()> {
    let netns = &cluster.lab.node(node)?.netns;
    if !blocked {
        netns.run("nft", "delete table inet cut_off")?;
        return Ok(());
    }
    netns.run("nft", "add table inet cut_off")?;
    let chain = "add chain inet cut_off in { type filter hook input priority 0 ; }";
    netns.run("nft", chain)?;
    for port in ["sport", "dport"] {
        let rule = format!("add rule inet cut_off in tcp {port} 7790 drop");
        netns.run("nft", &rule)?;
    }
    Ok(())
}

#[test]
#[ignore = "takes an emulated host ten minutes: cargo xtask test disruptions_in_any_rotation_phase --long --quick"]
fn disruptions_in_any_rotation_phase_lose_no_packets() -> Result<()> {
    let containers = ["a", "b", "c", "d"];
    let release = previous_release().map_or_else(overlay_binary, Ok)?;
    let cluster = Cluster::with_release(spec_with_containers(&containers), 3, &release)?;
    let mut cluster = connect_encrypted(cluster, &containers)?;
    // These periods must exceed the time that an emulated VM needs to start an agent, elect a
    // leader or report its progress.
    cluster.overlay(1, &["keys", "policy", "--grace", "1m", "--deadline", "3m"])?;
    let echo = UdpEcho::start(cluster.lab.netns("b")?, cluster.lab.ip("b", "blue")?, 7)?;
    // Keep the packet rate low, or an emulated VM has no CPU time left for the agents.
    let streams = ["a", "c"]
        .map(|from| Stream::start(cluster.lab.netns(from)?, echo.address, 10, 200, PAYLOAD))
        .into_iter()
        .collect::<Result<Vec<_>>>()?;
    let trickles = ["a", "c"]
        .map(|from| {
            let path = (
                cluster.lab.netns(from)?,
                cluster.lab.netns("b")?,
                cluster.lab.ip("b", "blue")?,
            );
            Trickle::start(path, 8192, Duration::from_millis(500), PAYLOAD)
        })
        .into_iter()
        .collect::<Result<Vec<_>>>()?;
    let retransmits_before = TcpRetransmits::read(&cluster, &["a", "b", "c"])?;
    let errors: Vec<_> = (1..=4)
        .map(|node| xfrm_errors(&cluster, node))
        .collect::<Result<_>>()?;
    let capture = cluster.lab.capture()?;
    for event in Disruption::from_env()? {
        let before = cluster.epoch(1)?;
        if !matches!(event, Disruption::Upgraded) {
            // The other disruptions must test the current release, so upgrade all agents first.
            while upgrade_next_agent(&mut cluster)? {}
            wait_for_stable_epoch(&cluster, before)?;
        }
        block_control_port(&cluster, LAGGING_NODE, true)?;
        cluster.overlay(1, &["keys", "rotate"])?;
        let mut stopped = None;
        for (epoch, phases) in [
            (before, &["staging"][..]),
            (before + 1, &["activated"]),
            (before + 1, &["retiring", "stable"]),
        ] {
            wait_for_phase(&cluster, epoch, phases)?;
            if let Some(lost) = stopped.take() {
                cluster.agent_mut(lost)?.start()?;
            }
            let started = Instant::now();
            stopped = event.inject(&mut cluster)?;
            println!(
                "{event:?} in {phases:?} of {epoch}: {:?}",
                started.elapsed()
            );
            if epoch == before {
                wait_for_phase(&cluster, before, &["staging"])?;
                block_control_port(&cluster, LAGGING_NODE, false)?;
            }
        }
        if let Some(lost) = stopped {
            cluster.agent_mut(lost)?.start()?;
        }
        wait_for_stable_epoch(&cluster, before + 1)?;
    }
    for stream in streams {
        let result = stream.stop()?;
        println!("UDP: {}", result.summary());
        result
            .expect_no_loss()
            .with_context(|| cluster.diagnostics())?;
        ensure!(result.duplicates == 0, "{result:?}");
    }
    let retransmits = TcpRetransmits::read(&cluster, &["a", "b", "c"])?;
    for trickle in trickles {
        println!("TCP: {} bytes", trickle.stop()?);
    }
    println!("retransmissions: {retransmits:?}, previously {retransmits_before:?}");
    let lost = retransmits.lost_since(retransmits_before);
    ensure!(
        lost == 0,
        "{lost} TCP segments were lost: {}",
        cluster.diagnostics()
    );
    for (node, before) in (1..=4).zip(errors) {
        let now = xfrm_errors(&cluster, node)?;
        let more = now.since(&before);
        ensure!(more.is_empty(), "node {node}: {more}");
    }
    cluster.wait_for_ping("d", "b", "blue")?;
    assert_encrypted(&capture.stop()?)
}

mod one_cluster {
    use overlay_tests::SharedFixture;

    use super::*;

    fn with_cluster(test: impl FnOnce(&mut Cluster) -> Result<()>) -> Result<()> {
        static CLUSTER: SharedFixture<Cluster> =
            SharedFixture::new(|| cluster_with_managers(&["a", "b"], 1));
        CLUSTER.with(|cluster| {
            cluster.wait_until_healthy()?;
            test(cluster)
        })
    }

    #[test]
    fn blocked_esp_is_reported_until_unblocked() -> Result<()> {
        with_cluster(|cluster| {
            cluster.assert_blocked_path_is_reported(
                "encrypted",
                // The second rule blocks ESP in UDP, to which the nodes would otherwise fall back.
                &["ip protocol esp", "udp dport 7790 udp checksum 0"],
                "IP protocol 50",
                || Ok(()),
            )
        })
    }

    #[test]
    fn readdressed_hosts_resume_traffic_without_nonce_reuse() -> Result<()> {
        with_cluster(|cluster| {
            let capture = cluster.lab.capture()?;
            let (_echo, stream) = cluster.start_stream("a", "b", "blue")?;
            for (node, address) in [(2, "192.0.2.52"), (1, "192.0.2.51")] {
                let started = Instant::now();
                cluster.readdress(&[(node, address)])?;
                eventually(SETTLE_TIMEOUT, || {
                    let now = cluster.vtep_of(&format!("node-{node}"), 3 - node)?;
                    ensure!(now == address, "node {node} is at {now}");
                    Ok(())
                })
                .with_context(|| cluster.diagnostics())?;
                cluster.wait_for_ping("a", "b", "blue")?;
                println!("node {node} recovered after {:?}", started.elapsed());
            }
            cluster
                .wait_until_healthy()
                .with_context(|| cluster.diagnostics())?;
            stream.stop()?;
            let wire = capture.stop()?;
            assert_encrypted(&wire)?;
            ensure!(
                wire.count_containing(b"numbered") == 0,
                "{}",
                wire.summary()
            );
            Ok(())
        })
    }

    #[test]
    fn sas_exist_only_while_both_nodes_have_endpoints() -> Result<()> {
        with_cluster(|cluster| {
            let states = |cluster: &Cluster, node| -> Result<usize> {
                let all = cluster.lab.node(node)?.netns.run("ip", "xfrm state")?;
                Ok(all.lines().filter(|line| line.starts_with("src ")).count())
            };
            for node in [1, 2] {
                ensure!(states(cluster, node)? > 0, "node {node} has no SA");
            }
            cluster.overlay(2, &["endpoint", "detach", "blue", "b"])?;
            for node in [1, 2] {
                eventually(SETTLE_TIMEOUT, || {
                    let left = states(cluster, node)?;
                    ensure!(left == 0, "node {node} keeps {left} SAs");
                    Ok(())
                })
                .with_context(|| cluster.diagnostics())?;
            }
            cluster.attach("b", "blue", &[])?;
            cluster.wait_for_ping("a", "b", "blue")?;
            Ok(())
        })
    }

    #[test]
    fn rotations_under_load_cause_no_loss_or_duplicates() -> Result<()> {
        const PAUSE: Duration = Duration::from_secs(5);
        with_cluster(|cluster| {
            // The test runs this number of key rotations back to back, and then the same number with
            // pauses. Each rotation takes ten seconds in an emulated VM.
            let rotations: u64 = match std::env::var("OVERLAY_ROTATIONS") {
                Ok(number) => number.parse().context("OVERLAY_ROTATIONS")?,
                Err(_) => 2,
            };
            let before = cluster.epoch(1)?;
            let errors: Vec<_> = [1, 2]
                .map(|node| xfrm_errors(cluster, node))
                .into_iter()
                .collect::<Result<_>>()?;

            let capture = cluster.lab.capture()?;
            let echo = UdpEcho::start(cluster.lab.netns("b")?, cluster.lab.ip("b", "blue")?, 7)?;
            let stream = Stream::start(cluster.lab.netns("a")?, echo.address, 50, 200, PAYLOAD)?;
            let (a, b) = (cluster.lab.netns("a")?, cluster.lab.netns("b")?);
            let path = (a, b, echo.address.ip());
            let meter = TcpLossMeter::start(path)?;
            let completed = 2 * rotations;
            transfers_while(path, 256 << 10, PAYLOAD, 2, || {
                for number in 1..=completed {
                    if number > rotations {
                        thread::sleep(PAUSE);
                    }
                    rotate(cluster, before + number)?;
                }
                Ok(())
            })?;
            let result = stream.stop()?;
            let wire = capture.stop()?;
            result
                .expect_no_loss()
                .with_context(|| cluster.diagnostics())?;
            ensure!(result.duplicates == 0, "{result:?}");
            meter
                .expect_loss_at_most(0)
                .with_context(|| cluster.diagnostics())?;
            assert_encrypted(&wire)?;
            // Bits 4 to 11 of the SPI hold the number of the key slot.
            let slots: BTreeSet<u32> = wire.esp_headers().map(|esp| esp.spi >> 4 & 0xff).collect();
            ensure!(
                slots.len() as u64 > completed,
                "slots on the wire: {slots:?}"
            );
            for node in [1, 2] {
                let epoch = cluster.epoch(node)?;
                ensure!(
                    epoch == before + completed,
                    "node {node} is in epoch {epoch}"
                );
                let now = xfrm_errors(cluster, node)?;
                let more = now.since(&errors[node as usize - 1]);
                ensure!(more.is_empty(), "node {node}: {more}");
            }
            Ok(())
        })
    }

    #[test]
    fn killing_agents_during_a_rotation_loses_no_packets() -> Result<()> {
        with_cluster(|cluster| {
            // The long grace period holds the rotation in the activated phase.
            cluster.overlay(1, &["keys", "policy", "--grace", "5m"])?;
            let capture = cluster.lab.capture()?;
            let echo = UdpEcho::start(cluster.lab.netns("b")?, cluster.lab.ip("b", "blue")?, 7)?;
            let stream = Stream::start(cluster.lab.netns("a")?, echo.address, 50, 200, PAYLOAD)?;
            // First kill the agents while no key rotation is running. The kernel keeps forwarding, and each
            // restarted agent takes over the existing kernel state.
            for node in [1, 2] {
                cluster.agent_mut(node)?.kill()?;
                thread::sleep(Duration::from_secs(1));
                cluster.agent_mut(node)?.start()?;
                eventually(SETTLE_TIMEOUT, || cluster.check_healthy(node))
                    .with_context(|| cluster.diagnostics())?;
            }
            // Then kill the worker as a rotation starts, and both agents after the activation.
            let restart = |cluster: &mut Cluster, node| -> Result<()> {
                cluster.agent_mut(node)?.kill()?;
                thread::sleep(Duration::from_millis(300));
                cluster.agent_mut(node)?.start()
            };
            let epoch = cluster.epoch(1)? + 1;
            cluster.overlay(1, &["keys", "rotate"])?;
            restart(cluster, 2)?;
            for node in [1, 2] {
                wait_for_phase(cluster, epoch, &["activated"])?;
                restart(cluster, node)?;
            }
            cluster.wait_until_healthy()?;
            cluster.overlay(1, &["keys", "policy", "--grace", GRACE_PERIOD])?;
            wait_for_stable_epoch(cluster, epoch)?;
            let result = stream.stop()?;
            let wire = capture.stop()?;
            result
                .expect_no_loss()
                .with_context(|| cluster.diagnostics())?;
            assert_encrypted(&wire)
        })
    }
}

#[test]
fn removed_node_that_joins_again_gets_the_addresses_of_its_containers_back() -> Result<()> {
    let mut cluster = Cluster::up(spec_with_containers(&["a", "b"]))?;
    cluster.overlay(1, &["keys", "policy", "--grace=10s"])?;
    cluster.create_connected_network("green", &["--opt=encrypted"], &["a", "b"])?;
    cluster.agent_mut(2)?.stop()?;
    eventually(SETTLE_TIMEOUT, || {
        cluster.overlay(1, &["node", "rm", "--yes", "node-2"])
    })?;
    cluster.agent_mut(2)?.start()?;
    eventually(SETTLE_TIMEOUT, || cluster.join(2, 1, "worker"))?;
    cluster.wait_for_problem_text(2, "endpoint_address_unleased")?;
    eventually(SETTLE_TIMEOUT, || cluster.overlay(2, &["status"]))?;
    let log = cluster.agent(1)?.log_text();
    ensure!(
        log.contains("is activated (All)"),
        "the rotation has waited for node 2"
    );
    cluster.wait_for_ping("a", "b", "green")
}
