//! Reverts nodes to snapshots of their disks, and restores backups from before an eviction.

use std::{fs, path::PathBuf, process::Command};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::{COMMAND_TIMEOUT, Cluster, SETTLE_TIMEOUT, spec_with_containers},
    ensure_invariant,
    lab::{command, eventually},
};

use crate::{
    plain_etcd::{NETWORK, check_stays_out, evict, has_peer},
    plain_managers::network_names,
    plain_manual::{check_promotion, perform, procedure},
};

const OUTDATED: &str = "manager_state_outdated";

fn snapshot_path(cluster: &Cluster, node: u32) -> PathBuf {
    cluster.lab.directory().join(format!("snapshot-{node}"))
}

/// Copies the state directory of a running agent.
pub(crate) fn snapshot(cluster: &Cluster, node: u32) -> Result<()> {
    let agent = cluster.agent(node)?;
    let mut copy = Command::new("cp");
    copy.arg("-a")
        .args([agent.state_dir(), snapshot_path(cluster, node)]);
    agent.set_paused(true)?;
    command::capture(&mut copy, COMMAND_TIMEOUT)?;
    agent.set_paused(false)
}

/// Kills an agent, and replaces its state directory with the [`snapshot`].
pub(crate) fn revert(cluster: &mut Cluster, node: u32) -> Result<()> {
    cluster.agent_mut(node)?.kill()?;
    let state = cluster.agent(node)?.state_dir();
    fs::remove_dir_all(&state)?;
    Ok(fs::rename(snapshot_path(cluster, node), state)?)
}

/// Stops the agent of `copy` if it runs, and gives it the state directory of `original`.
pub(crate) fn clone_disk(cluster: &mut Cluster, original: u32, copy: u32) -> Result<()> {
    if cluster.agent(copy)?.pid().is_ok() {
        cluster.agent_mut(copy)?.stop()?;
    }
    snapshot(cluster, original)?;
    let state = cluster.agent(copy)?.state_dir();
    if state.exists() {
        fs::remove_dir_all(&state)?;
    }
    Ok(fs::rename(snapshot_path(cluster, original), state)?)
}

/// Waits until the node has replaced the certificate `old`.
fn wait_for_renewal(cluster: &Cluster, node: u32, old: &[u8]) -> Result<()> {
    eventually(SETTLE_TIMEOUT, || {
        ensure!(
            certificate(cluster, node)? != old,
            "node {node} has not renewed"
        );
        Ok(())
    })
}

fn certificate(cluster: &Cluster, node: u32) -> Result<Vec<u8>> {
    Ok(fs::read(
        cluster.agent(node)?.state_dir().join("cluster/node.crt"),
    )?)
}

fn commit(cluster: &Cluster, manager: u32, network: &str, witness: u32) -> Result<()> {
    cluster.create_network_with_retry(manager, network, &[])?;
    cluster.wait_for_network(witness, network)
}

/// Checks that a manager reports its outdated state with the remedy, and refuses changes.
pub(crate) fn check_outdated(cluster: &Cluster, manager: u32) -> Result<()> {
    let remedy = cluster.wait_for_remedy(manager, OUTDATED)?;
    ensure!(remedy.contains("`overlay restore`"), "{remedy}");
    let (_, stderr) = cluster.expect_failure(manager, &["network", "create", "refused"])?;
    ensure!(stderr.contains("overlay restore"), "{stderr}");
    Ok(())
}

/// Runs the remedy on node 1, and checks that `worker` follows that manager again.
pub(crate) fn recover(cluster: &Cluster, worker: u32) -> Result<()> {
    let [_status, restore] = procedure("operation.md", "Loss of quorum", &[])?;
    restore.check(&restore.execute(cluster, None)?)?;
    commit(cluster, 1, "recovered", worker).with_context(|| cluster.diagnostics())
}

pub(crate) fn wait_for_eviction(cluster: &Cluster, node: u32, evicted: u32) -> Result<()> {
    eventually(SETTLE_TIMEOUT, || {
        ensure!(
            !has_peer(cluster, node, evicted)?,
            "node {node} lists node {evicted}"
        );
        Ok(())
    })
}

#[test]
fn reverted_manager_that_overtakes_a_stopped_worker_is_rejected_until_a_restore() -> Result<()> {
    let mut cluster = Cluster::up(spec_with_containers(&["a", "b", "c"]))?;
    cluster.create_connected_network(NETWORK, &[], &["a", "b", "c"])?;
    snapshot(&cluster, 1)?;
    cluster.agent_mut(3)?.kill()?;
    perform("operation.md", "Evicting a node", &[], &mut cluster)?;
    commit(&cluster, 1, "later", 2)?;
    wait_for_eviction(&cluster, 2, 3)?;
    cluster.agent_mut(2)?.stop()?;

    revert(&mut cluster, 1)?;
    cluster.agent_mut(1)?.start()?;
    for count in 0..12 {
        cluster.create_network_with_retry(1, &format!("fork{count}"), &[])?;
    }
    for node in [3, 2] {
        cluster.agent_mut(node)?.start()?;
    }
    check_stays_out(&cluster, "b", "c")?;
    cluster.wait_for_remedy(2, OUTDATED)?;
    let networks = Vec::from_iter(network_names(&cluster, 2)?);
    ensure_invariant!(networks == [NETWORK, "later"], "{networks:?}");
    wait_for_eviction(&cluster, 1, 3)?;
    cluster.agent_mut(1)?.kill()?;
    cluster.agent_mut(1)?.start()?;
    check_outdated(&cluster, 1)?;

    recover(&cluster, 2)?;
    for member in ["a", "b"] {
        check_stays_out(&cluster, member, "c")?;
    }
    perform("operation.md", "Join a host again", &[], &mut cluster)?;
    cluster.wait_for_ping("a", "b", NETWORK)?;
    cluster.wait_until_healthy()?;
    check_promotion(&cluster, 1, 3)
}

#[test]
fn stopped_node_and_proof_of_a_revert_both_cross_a_change_of_root() -> Result<()> {
    let mut cluster = Cluster::up(spec_with_containers(&["a", "b", "c"]))?;
    cluster.overlay(1, &["node", "promote", "node-3"])?;
    cluster.wait_for_voters(1, 2)?;
    cluster.overlay(1, &["node", "demote", "node-3"])?;
    cluster.wait_for_voters(1, 1)?;
    snapshot(&cluster, 1)?;
    let (manager, worker) = (certificate(&cluster, 1)?, certificate(&cluster, 2)?);
    (2..=3).try_for_each(|node| cluster.agent_mut(node)?.kill())?;

    // Evicting the former manager introduces a root, which the restarted leader must promote.
    cluster.overlay(1, &["node", "rm", "--force", "--yes", "node-3"])?;
    cluster.agent_mut(1)?.kill()?;
    // Workers renew within an hour of the promotion.
    cluster.agent_mut(1)?.set_clock_offset(60);
    cluster.agent_mut(1)?.start()?;
    wait_for_renewal(&cluster, 1, &manager)?;
    cluster.agent_mut(2)?.set_clock_offset(4200);
    cluster.agent_mut(2)?.start()?;
    commit(&cluster, 1, "later", 2)?;
    wait_for_renewal(&cluster, 2, &worker)?;

    revert(&mut cluster, 1)?;
    cluster.agent_mut(1)?.start()?;
    check_outdated(&cluster, 1)?;
    wait_for_eviction(&cluster, 1, 3)?;
    recover(&cluster, 2)
}

#[test]
fn reverted_follower_and_worker_catch_up_but_three_reverted_managers_need_a_restore() -> Result<()>
{
    let mut cluster = Cluster::with_managers(spec_with_containers(&["a", "b", "c", "d"]), 3)?;
    let leader = eventually(SETTLE_TIMEOUT, || cluster.leader(1))?;
    for node in [leader % 3 + 1, 4] {
        snapshot(&cluster, node)?;
        commit(&cluster, leader, &format!("before{node}"), node)?;
        revert(&mut cluster, node)?;
        cluster.agent_mut(node)?.start()?;
        commit(&cluster, leader, &format!("after{node}"), node)?;
    }
    cluster.wait_until_healthy()?;
    let log = cluster.agent(leader)?.log_text();
    ensure_invariant!(!log.contains("panicked"), "{log}");

    (1..=3).try_for_each(|node| snapshot(&cluster, node))?;
    commit(&cluster, 1, "lost", 4)?;
    (1..=3).try_for_each(|node| revert(&mut cluster, node))?;
    (1..=3).try_for_each(|node| cluster.agent_mut(node)?.start())?;
    (1..=3).try_for_each(|node| check_outdated(&cluster, node))?;
    (2..=3).try_for_each(|node| cluster.agent_mut(node)?.stop())?;
    recover(&cluster, 4)?;
    // The manual of release 0.6 had the operator delete this directory.
    fs::remove_dir_all(cluster.agent(2)?.state_dir().join("cluster/manager"))?;
    cluster.agent_mut(2)?.start()?;
    cluster.wait_for_network(2, "recovered")?;
    // Node 3 never sees itself as a worker, and still has its old Raft log.
    cluster.overlay(1, &["node", "promote", "node-2", "node-3"])?;
    let remedy = cluster.wait_for_remedy(1, "manager_not_replicating")?;
    ensure!(remedy.contains("`overlay status`"), "{remedy}");
    cluster.agent_mut(3)?.start()?;
    (1..=3).try_for_each(|node| cluster.wait_for_voters(node, 3))?;
    cluster.wait_until_healthy()?;
    check_loss_of_two_managers(&mut cluster)
}

/// Destroys the managers 2 and 3, and recovers with the manager 1 and the worker 4.
fn check_loss_of_two_managers(cluster: &mut Cluster) -> Result<()> {
    (2..=3).try_for_each(|node| cluster.agent_mut(node)?.kill())?;
    perform("operation.md", "Loss of quorum", &[], cluster)?;
    perform("operation.md", "Lost host", &[], cluster)?;
    let third = [("node-2", "node-3"), ("192.0.2.2", "192.0.2.3")];
    perform("operation.md", "Lost host", &third, cluster)?;
    cluster.wait_until_healthy()?;
    check_promotion(cluster, 1, 4)
}

#[test]
fn eviction_survives_the_restore_of_an_older_backup() -> Result<()> {
    let mut cluster = Cluster::up(spec_with_containers(&["a", "b", "c", "d"]))?;
    cluster.overlay(4, &["leave", "--yes"])?;
    let file = |name| cluster.lab.directory().join(name).display().to_string();
    let (backup, key) = (file("backup"), file("key"));
    cluster.overlay(1, &["backup", "--out", &backup, "--key-out", &key])?;
    cluster.agent_mut(3)?.kill()?;
    evict(&cluster, 1, 3, 2)?;
    let restore = ["restore", "--yes", "--key-file", &key, &backup];

    // A new host knows neither the eviction nor, as a manager, the node that signed its notice.
    cluster.agent_mut(1)?.kill()?;
    cluster.overlay(4, &[&restore[..], &["--advertise", "192.0.2.4"]].concat())?;
    cluster.wait_for_remedy(2, "managers_unreachable")?;
    // The rejoin stores the new membership, but the node cannot start until it can raise its
    // generation. The agent must then repeat the start.
    let obstacle = cluster.agent(2)?.state_dir().join("cluster/generation.new");
    fs::create_dir(&obstacle)?;
    let rejoined = cluster.join(2, 4, "worker");
    fs::remove_dir(&obstacle)?;
    ensure!(
        rejoined
            .as_ref()
            .is_err_and(|it| it.to_string().contains("generation.new")),
        "{rejoined:?}"
    );
    let remedy = cluster.wait_for_remedy(4, "rejoin_pending")?;
    ensure!(remedy.contains("`overlay node rm NODE`"), "{remedy}");
    let remedy = cluster.wait_for_remedy(2, "eviction_lost")?;
    ensure_invariant!(!has_peer(&cluster, 2, 3)?, "the worker readmitted node 3");
    let command = remedy
        .split('`')
        .nth(1)
        .context("the remedy has no command")?;
    let command: Vec<_> = command.split(' ').skip(1).chain(["--yes"]).collect();
    cluster.overlay(4, &command)?;
    eventually(SETTLE_TIMEOUT, || {
        let status = cluster.status(2)?.to_string();
        ensure!(!status.contains("eviction_lost"), "{status}");
        Ok(())
    })?;
    let status = cluster.status(4)?.to_string();
    ensure!(!status.contains("rejoin_pending"), "{status}");

    // A host that has seen the eviction repeats it in its restore.
    cluster.agent_mut(2)?.kill()?;
    cluster.overlay(4, &restore)?;
    let status = cluster.status(4)?.to_string();
    ensure_invariant!(
        !has_peer(&cluster, 4, 3)? && !status.contains("eviction_lost"),
        "{status}"
    );
    Ok(())
}

#[test]
fn manager_reverted_to_before_a_restore_recovers_with_one_restore() -> Result<()> {
    let mut cluster = Cluster::up(spec_with_containers(&["a", "b", "c"]))?;
    cluster.overlay(3, &["leave", "--yes"])?;
    cluster.overlay(1, &["node", "rm", "--yes", "node-3"])?;
    snapshot(&cluster, 1)?;
    cluster.join(3, 1, "worker")?;
    cluster.overlay(1, &["restore", "--yes"])?;
    commit(&cluster, 1, "lost", 2)?;
    revert(&mut cluster, 1)?;
    cluster.agent_mut(1)?.start()?;
    check_outdated(&cluster, 1)?;
    recover(&cluster, 2)?;

    // The restored state lacks node 3, so the manager rejects its certificate.
    cluster.wait_for_status_text(3, "rejects this node's certificate", SETTLE_TIMEOUT)?;
    let remedy = cluster.wait_for_remedy(3, "managers_unreachable")?;
    ensure!(remedy.contains("`overlay leave --force`"), "{remedy}");
    perform("operation.md", "Join a host again", &[], &mut cluster)?;
    cluster.wait_until_healthy()
}
