//! Tests that a pair keeps its keys while an agent is down, and replaces keys whose sequence numbers
//! approach their limit or go back.

use std::{collections::BTreeSet, net::UdpSocket, time::Duration};

use anyhow::{Context as _, Result, ensure};
use overlay_cluster::{DEFAULT_PORT, checkpoint::Checkpoint, id::Generation};
use overlay_storage::membership::MembershipFiles;
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT, spec_with_containers},
    hostile::{outbound_sas, set_sa_counters},
    lab::{command, eventually},
};

use crate::encrypted_cluster::{assert_encrypted, connect_encrypted};

/// The two workers that exchange traffic. Node 1 is the manager, and node 4 is evicted.
const SENDER: u32 = 2;
const RECEIVER: u32 = 3;
/// Time limit for detecting the fault, replacing the SAs and draining the old ones, in a busy guest.
const REPLACE_TIMEOUT: Duration = Duration::from_secs(20);

#[test]
fn pair_keeps_overdue_keys_and_replaces_aged_and_regressed_keys() -> Result<()> {
    let cluster = Cluster::up(spec_with_containers(&["unused", "a", "b", "c"]))?;
    let mut cluster = connect_encrypted(cluster, &["a", "b", "c"])?;
    check_stopped_agent(&mut cluster).with_context(|| cluster.diagnostics())?;
    // The other replacements must need no manager.
    cluster.agent_mut(1)?.kill()?;
    check_aged_keys(&cluster)
        .and_then(|()| check_regressions(&cluster))
        .with_context(|| cluster.diagnostics())
}

/// Evicts a node, rotates the keys again and restarts the sender while the receiver's agent is down.
fn check_stopped_agent(cluster: &mut Cluster) -> Result<()> {
    let capture = cluster.lab.capture()?;
    let (_echo, stream) = cluster.start_stream("a", "b", "blue")?;
    let epoch = cluster.epoch(1)?;
    cluster.agent_mut(RECEIVER)?.kill()?;
    let evict = ["node", "rm", "--force", "--yes", "node-4"];
    let output = command::run(&mut cluster.command(1, &evict)?, SETTLE_TIMEOUT)?;
    let names = |name| output.stderr.contains(name);
    ensure!(names("node-3") && !names("node-1"), "{output:?}");
    eventually(SETTLE_TIMEOUT, || {
        cluster.check_stable_epoch(1, epoch + 1..)
    })?;
    let rotated = cluster.overlay(1, &["keys", "rotate", "--wait"])?;
    ensure!(rotated.contains("old keys: node-3."), "{rotated}");
    cluster.wait_for_problem_text(SENDER, "sa_overdue")?;

    cluster.agent_mut(SENDER)?.kill()?;
    cluster.agent(SENDER)?.enable_metrics()?;
    cluster.agent_mut(SENDER)?.start()?;
    cluster.wait_for_problem_text(SENDER, "sa_overdue")?;
    eventually(SETTLE_TIMEOUT, || {
        cluster.overlay(SENDER, &["status"])?;
        let metrics = cluster.scrape(SENDER)?;
        let overdue = r#"overlay_peer_sa_overdue{peer="node-3"} 1"#;
        ensure!(metrics.contains(overdue), "{metrics}");
        Ok(())
    })?;
    let sender = &cluster.lab.node(SENDER)?.netns;
    let sas = sender.run("ip", "-s xfrm state list")?;
    let count = |text: &str| sas.matches(text).count();
    ensure!(
        count("hard 604800(sec)") == count("proto esp"),
        "an SA has no age limit"
    );
    ensure!(
        count(&cluster.address(4)?.to_string()) == 0,
        "the evicted node has an SA"
    );

    cluster.agent_mut(RECEIVER)?.start()?;
    for node in [SENDER, RECEIVER] {
        eventually(SETTLE_TIMEOUT, || cluster.check_healthy(node))?;
    }
    stream.stop()?.expect_no_loss()?;
    assert_encrypted(&capture.stop()?)
}

fn check_aged_keys(cluster: &Cluster) -> Result<()> {
    let capture = cluster.lab.capture()?;
    let (_echo, stream) = cluster.start_stream("a", "b", "blue")?;
    expect_new_sas(cluster, || set_counters(cluster, SENDER, 1 << 30, 0))?;
    expect_new_sas(cluster, || {
        cluster.agent(RECEIVER)?.set_paused(true)?;
        set_counters(cluster, SENDER, 1 << 31, 0)?;
        let reported = cluster.wait_for_problem_text(SENDER, "sa_near_limit");
        cluster.agent(RECEIVER)?.set_paused(false).and(reported)
    })?;
    stream.stop()?.expect_no_loss()?;
    assert_encrypted(&capture.stop()?)
}

fn check_regressions(cluster: &Cluster) -> Result<()> {
    let (_echo, _stream) = cluster.start_stream("b", "a", "blue")?;
    let has_logged =
        |text| Ok::<_, anyhow::Error>(cluster.agent(SENDER)?.log_text().contains(text));

    // Only the receiver's counters show that the sender has been further.
    expect_new_sas(cluster, || set_counters(cluster, RECEIVER, 1 << 20, 0))?;
    ensure!(!has_logged("resumed from a snapshot")?);

    // Only the sender's counters show it.
    expect_new_sas(cluster, || set_counters(cluster, SENDER, 1 << 20, 1 << 21))?;
    ensure!(has_logged("went back")?);
    cluster.wait_for_problem_text(SENDER, "node_resumed")?;
    let doctor = cluster.overlay_allowing_problems(SENDER, &["doctor"])?;
    ensure!(doctor.contains("resumed from a snapshot"), "{doctor}");

    // Only a witness knows it, as after the sender's whole memory was restored.
    let stored = MembershipFiles::new(&cluster.agent(SENDER)?.state_dir()).load()?;
    let stored = stored.context("the sender is not a member")?;
    let later = Checkpoint::sign(
        stored.view.cluster,
        stored.key.signing_key(),
        (Generation(7), 1),
    );
    let witness = (cluster.address(RECEIVER)?, DEFAULT_PORT);
    expect_new_sas(cluster, || {
        let send = || UdpSocket::bind("0.0.0.0:0")?.send_to(&later.encode(), witness);
        cluster.lab.node(SENDER)?.netns.enter(send)??;
        Ok(())
    })?;
    ensure!(has_logged("has seen a later state")?);
    Ok(())
}

/// Sets the counters that `node` has for the traffic from the sender to the receiver.
fn set_counters(cluster: &Cluster, node: u32, sequence: u64, packets: u64) -> Result<()> {
    let netns = &cluster.lab.node(node)?.netns;
    set_sa_counters(netns, cluster.address(RECEIVER)?, sequence, packets)
}

/// Checks that the sender replaces all its outbound SAs after `fault`, and that traffic then passes.
fn expect_new_sas(cluster: &Cluster, fault: impl FnOnce() -> Result<()>) -> Result<()> {
    let spis = || -> Result<BTreeSet<u32>> {
        let sas = outbound_sas(&cluster.lab.node(SENDER)?.netns, cluster.address(SENDER)?)?;
        Ok(sas.into_keys().collect())
    };
    let before = spis()?;
    fault()?;
    eventually(REPLACE_TIMEOUT, || {
        ensure!(spis()?.is_disjoint(&before), "an old SA remains");
        Ok(())
    })?;
    cluster.wait_for_ping("a", "b", "blue")
}
