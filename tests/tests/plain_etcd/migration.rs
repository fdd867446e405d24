//! Moves the state of a running cluster between the Raft log and etcd.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT, node_name, spec_with_containers},
    etcd::{ADDRESS, DEFAULT_PREFIX, Etcd, Version, arguments},
    lab::eventually,
};

use super::{
    NETWORK, Traffic, changes::Changes, check_accepts_changes, wait_for_networks, wait_for_role,
    wait_for_store,
};

const MOVE: [&str; 2] = ["store", "move"];
const WORKER: u32 = 4;

/// Starts three managers and a worker on the Raft log, and an empty etcd.
fn start_on_raft(version: Version) -> Result<(Cluster, Etcd)> {
    let mut cluster = Cluster::with_managers(spec_with_containers(&["a", "b", "c", "d"]), 3)?;
    let etcd = Etcd::up(&cluster.lab, version, 1)?;
    cluster.create_connected_network(NETWORK, &[], &["a", "d"])?;
    Ok((cluster, etcd))
}

fn follower(cluster: &Cluster) -> Result<u32> {
    Ok(eventually(SETTLE_TIMEOUT, || cluster.leader(1))? % 3 + 1)
}

#[test]
fn move_to_etcd_and_back_loses_no_packet_and_no_change() -> Result<()> {
    let (cluster, etcd) = start_on_raft(Version::V3_5)?;
    let traffic = Traffic::start(&cluster, "a", "d")?;
    let mut confirmed = Vec::new();
    let mut previous = None;
    let steps = [Some(DEFAULT_PREFIX), Some("/other"), None];
    for (step, prefix) in steps.into_iter().enumerate() {
        let target = prefix.map_or_else(|| vec!["raft".to_owned()], |it| etcd.location(it));
        let command = arguments(&MOVE, &target);
        let manager = follower(&cluster)?;
        let mut changes = Changes::start(&cluster, manager % 3 + 1, &format!("step{step}"))?;
        changes.wait_for_more(2)?;
        let moved = cluster.json(manager, &command);
        let moved = moved.with_context(|| cluster.diagnostics())?;
        // Only the move out of the Raft log creates a cluster key.
        ensure!(
            moved["changed"] == true && moved["cluster_key"].is_string() == (step == 0),
            "{moved}"
        );
        changes.wait_for_more(2)?;
        confirmed.extend(changes.stop());
        for node in 1..=WORKER {
            wait_for_store(&cluster, node, prefix)?;
        }
        // The cluster must not depend on the keys that it has left.
        if let Some(old) = previous {
            etcd.delete(&format!("{old}/"))?;
        }
        previous = prefix;

        let again = cluster.json(manager, &command)?;
        ensure!(
            again["changed"] == false
                && again["cluster_key"].is_null()
                && again["store"] == moved["store"],
            "{again}"
        );
        check_promotion(&cluster, &format!("promoted{step}"))?;
        for node in 1..=WORKER {
            wait_for_networks(&cluster, node, &confirmed)?;
        }
    }
    let left = etcd.dump("")?;
    ensure!(
        left.is_empty(),
        "the cluster still writes {:?}",
        left.keys()
    );
    cluster.wait_until_healthy()?;
    traffic.expect_no_loss(&cluster)
}

#[test]
fn only_manager_keeps_the_state_if_it_crashes_right_after_a_move() -> Result<()> {
    let mut cluster = Cluster::with_managers(spec_with_containers(&["a"]), 1)?;
    let mut etcd = Etcd::up(&cluster.lab, Version::V3_5, 1)?;
    let targets = [etcd.location(DEFAULT_PREFIX), vec!["raft".to_owned()]];
    let mut confirmed = Vec::new();
    for (target, is_last) in targets.iter().zip([false, true]) {
        let network = format!("before{}", confirmed.len());
        check_accepts_changes(&cluster, 1, &network)?;
        confirmed.push(network);
        cluster.overlay(1, &arguments(&MOVE, target))?;
        cluster.agent_mut(1)?.kill()?;
        if is_last {
            etcd.stop();
        }
        cluster.agent_mut(1)?.start()?;
    }
    check_accepts_changes(&cluster, 1, "after")?;
    wait_for_networks(&cluster, 1, &confirmed)?;

    // A directory in the place of a file makes every write of the view fail.
    let changes = cluster
        .agent(1)?
        .state_dir()
        .join("cluster/copies/view-changes");
    eventually(SETTLE_TIMEOUT, || {
        let _is_absent = fs::remove_file(&changes).is_err();
        Ok(fs::create_dir(&changes)?)
    })?;
    let to_raft = ["store", "move", "raft"];
    let (_, stderr) = cluster.expect_failure(1, &to_raft)?;
    ensure!(stderr.contains("keep the old store"), "{stderr}");
    fs::remove_dir(changes)?;
    cluster.overlay(1, &to_raft).map(drop)
}

/// Checks that the worker can become a manager and create `network`. Then demotes it.
fn check_promotion(cluster: &Cluster, network: &str) -> Result<()> {
    let name = node_name(WORKER);
    cluster.overlay(1, &["node", "promote", &name])?;
    wait_for_role(cluster, WORKER, "manager")?;
    cluster.wait_for_voters(WORKER, 4)?;
    check_accepts_changes(cluster, WORKER, network)?;
    cluster.overlay(1, &["node", "demote", &name])?;
    wait_for_role(cluster, WORKER, "worker")?;
    cluster.wait_for_voters(1, 3)
}

#[test]
#[ignore = "waits for connection timeouts: run with --long"]
fn move_is_refused_unless_every_manager_reaches_the_target() -> Result<()> {
    let (mut cluster, mut etcd) = start_on_raft(Version::V3_4)?;
    let traffic = Traffic::start(&cluster, "a", "d")?;
    let location = etcd.location(DEFAULT_PREFIX);
    let (to_etcd, to_raft) = (arguments(&MOVE, &location), ["store", "move", "raft"]);
    let check_refused = |cluster: &Cluster, command: &[&str], network: &str| -> Result<()> {
        let before = cluster.json(1, &["store", "show"])?;
        let (_, stderr) = cluster.expect_failure(1, command)?;
        ensure!(stderr.contains("node-3"), "{stderr}");
        check_accepts_changes(cluster, 1, network)?;
        let after = cluster.json(1, &["store", "show"])?;
        ensure!(before == after, "{before} became {after}");
        Ok(())
    };

    cluster.agent_mut(3)?.stop()?;
    check_accepts_changes(&cluster, 1, "raft-without-3")?;
    check_refused(&cluster, &to_etcd, "down")?;
    cluster.agent_mut(3)?.start()?;
    cluster.wait_until_healthy()?;

    let blocked = format!("ip saddr {} ip daddr {ADDRESS}", cluster.address(3)?);
    cluster.block_traffic(&blocked)?;
    check_refused(&cluster, &to_etcd, "blocked")?;
    cluster.unblock_traffic()?;
    ensure!(etcd.dump("")?.is_empty(), "a refused move left keys");

    cluster.overlay(1, &to_etcd)?;
    check_accepts_changes(&cluster, 3, "moved")?;
    cluster.agent_mut(3)?.stop()?;
    check_accepts_changes(&cluster, 1, "etcd-without-3")?;
    check_refused(&cluster, &to_raft, "down-again")?;
    cluster.agent_mut(3)?.start()?;
    cluster.wait_until_healthy()?;

    // After the move back, the managers restart from their Raft logs alone.
    cluster.overlay(1, &to_raft)?;
    for node in 1..=3 {
        wait_for_store(&cluster, node, None)?;
        cluster.wait_for_voters(node, 3)?;
    }
    etcd.stop();
    for node in 1..=3 {
        cluster.agent_mut(node)?.kill()?;
    }
    for node in 1..=3 {
        cluster.agent_mut(node)?.start()?;
    }
    check_accepts_changes(&cluster, 2, "restarted")?;
    cluster.wait_for_network(2, "down-again")?;
    traffic.expect_no_loss(&cluster)
}
