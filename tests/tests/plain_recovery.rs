//! Recovers from a restore while the other managers run, and from an interrupted `overlay leave`.
//! Also checks that no command treats outdated or missing information as current.

use std::{fs, thread};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::{COMMAND_TIMEOUT, Cluster, SETTLE_TIMEOUT, spec_with_containers},
    ensure_invariant,
    lab::{
        command::{self, Output},
        eventually,
    },
};

use crate::{
    plain_managers::{find_node, network_names, wait_for_quorum_state},
    plain_manual::perform,
};

const STALE_WARNING: &str = "may be outdated";

fn run(cluster: &Cluster, node: u32, arguments: &[&str]) -> Result<Output> {
    command::run(&mut cluster.command(node, arguments)?, COMMAND_TIMEOUT)
}

fn lab_file(cluster: &Cluster, name: &str) -> String {
    cluster.lab.directory().join(name).display().to_string()
}

/// Writes a cluster file that needs no change, and returns its path.
fn unchanged_cluster_file(cluster: &Cluster) -> Result<String> {
    let path = lab_file(cluster, "cluster.yaml");
    fs::write(&path, "networks: [{name: missing, state: absent}]")?;
    Ok(path)
}

/// Checks that the commands on `manager`, which is cut off, warn or fail with `refusal`.
pub fn check_no_silent_outdated_answer(
    cluster: &Cluster,
    manager: u32,
    refusal: &str,
) -> Result<()> {
    let file = unchanged_cluster_file(cluster)?;
    let (backup, key) = (lab_file(cluster, "stale"), lab_file(cluster, "stale.key"));
    let refused: [&[&str]; 4] = [
        &["network", "create", "lost"],
        &["network", "rm", "--yes", "--force", "missing"],
        &["token", "show", "worker"],
        &["apply", "--file", &file],
    ];
    // The commands run concurrently, because each one waits for an election.
    let mut running = Vec::new();
    for arguments in refused {
        let mut command = cluster.command(manager, arguments)?;
        running.push(thread::spawn(move || {
            command::run(&mut command, COMMAND_TIMEOUT)
        }));
    }
    let warned: [&[&str]; 2] = [
        &["network", "ls"],
        &["backup", "--out", &backup, "--key-out", &key],
    ];
    for arguments in warned {
        let output = run(cluster, manager, arguments)?;
        let warns = output.status.success() && output.stderr.contains(STALE_WARNING);
        ensure!(warns, "{arguments:?}: {output:?}");
    }
    let (_, stderr) = cluster.expect_failure(manager, &["restore", "--key-file", &key, &backup])?;
    ensure!(stderr.contains("created without a quorum"), "{stderr}");
    for (arguments, thread) in refused.iter().zip(running) {
        let output = thread.join().ok().context("a thread panicked")??;
        let is_refused = output.status.code() == Some(1) && output.stderr.contains(refusal);
        ensure!(is_refused, "{arguments:?}: {output:?}");
    }
    Ok(())
}

fn wait_until_worker(cluster: &Cluster, node: u32) -> Result<()> {
    let files = cluster.agent(node)?.state_dir().join("cluster");
    eventually(SETTLE_TIMEOUT, || {
        let status = cluster.status(node)?;
        ensure!(status["node"]["role"] == "worker", "{status}");
        for name in ["manager", "manager.mark"] {
            ensure!(!files.join(name).exists(), "node {node} still has {name}");
        }
        Ok(())
    })
    .with_context(|| cluster.diagnostics())
}

/// Checks container `b` on node 2, whose network with this `vni` a restore has removed.
fn check_orphaned_endpoint(cluster: &Cluster, vni: &str) -> Result<()> {
    let remedy = format!("`overlay endpoint detach {vni} b`");
    let check_reported = || {
        let problems = cluster.status(2)?["problems"].to_string();
        ensure!(problems.contains(&remedy), "{problems}");
        Ok(())
    };
    check_reported()?;
    let options = [&format!("--opt=vni={vni}"), "--subnet", "10.99.0.0/24"];
    cluster.create_network_with_retry(1, "successor", &options)?;
    cluster.wait_for_network(2, "successor")?;
    check_reported().context("the endpoint has joined another network with its VNI")?;
    cluster.overlay(2, &["endpoint", "detach", vni, "b"])?;
    eventually(SETTLE_TIMEOUT, || cluster.overlay(2, &["status"])).map(drop)
}

/// Backs up and restores a cluster with three managers, and checks that all of them work again.
fn restore_as_in_the_manual(cluster: &mut Cluster) -> Result<()> {
    perform("operation.md", "Backup and restore", &[], cluster)?;
    perform("operation.md", "Restore on a manager", &[], cluster)?;
    for (node, network) in [(2, "second"), (3, "third")] {
        cluster.create_network_with_retry(node, network, &[])?;
        cluster.wait_for_network(1, network)?;
    }
    (1..=3).try_for_each(|node| cluster.wait_for_voters(node, 3))?;
    cluster.wait_for_ping("a", "c", "green")
}

#[test]
fn restore_refuses_only_because_of_nodes_that_are_managers_now() -> Result<()> {
    let mut cluster = Cluster::with_managers(spec_with_containers(&["a", "b", "c"]), 2)?;
    let (backup, key) = (lab_file(&cluster, "backup"), lab_file(&cluster, "key"));
    cluster.overlay(1, &["backup", "--out", &backup, "--key-out", &key])?;
    cluster.overlay(1, &["node", "promote", "node-3"])?;
    cluster.wait_for_voters(1, 3)?;
    cluster.overlay(1, &["node", "demote", "node-2"])?;
    let restore = ["restore", "--yes", "--key-file", &key, &backup];
    let refusal = format!("still running: node-3 at {}", cluster.address(3)?);
    eventually(SETTLE_TIMEOUT, || {
        let (_, stderr) = cluster.expect_failure(1, &restore)?;
        ensure!(stderr.contains(&refusal), "{stderr}");
        Ok(())
    })?;
    cluster.agent_mut(3)?.stop()?;
    eventually(SETTLE_TIMEOUT, || cluster.overlay(1, &restore))?;

    // The backup lists node 3 as a worker, but that node has received the CA's key since.
    let output = run(&cluster, 1, &["node", "rm", "--force", "--yes", "node-3"])?;
    let replaces_root = output.stderr.contains("Do not join any hosts");
    ensure!(output.status.success() && replaces_root, "{output:?}");
    Ok(())
}

#[test]
fn managers_that_keep_their_quorum_step_down_after_a_restore() -> Result<()> {
    const NEW_HOST: u32 = 4;
    const LATE_VNI: &str = "7000";
    let mut cluster = Cluster::with_managers(spec_with_containers(&["a", "b", "c", "d"]), 3)?;
    cluster.overlay(NEW_HOST, &["leave", "--yes"])?;
    cluster.create_connected_network("green", &[], &["a", "c"])?;
    let (backup, key) = (lab_file(&cluster, "backup"), lab_file(&cluster, "key"));
    let output = run(
        &cluster,
        2,
        &["backup", "--out", &backup, "--key-out", &key],
    )?;
    ensure!(
        output.status.success() && output.stderr.is_empty(),
        "{output:?}"
    );
    cluster.create_connected_network("late", &[&format!("--opt=vni={LATE_VNI}")], &["b"])?;

    // The restore lists only the container whose network the backup lacks, and needs a confirmation.
    let restore = ["restore", "--force", "--key-file", &key, &backup];
    eventually(SETTLE_TIMEOUT, || {
        let (status, stderr) = cluster.expect_failure(1, &restore)?;
        let is_listed = stderr.contains("b in network late on node-2") && !stderr.contains("green");
        ensure!(status == 2 && is_listed, "{status}: {stderr}");
        Ok(())
    })?;

    cluster.lab.underlay.partition(&[1])?;
    cluster.overlay(1, &[&restore[..], &["--yes"]].concat())?;
    cluster.create_network_with_retry(2, "split", &[])?;
    cluster.lab.underlay.heal()?;
    for node in [2, 3] {
        wait_until_worker(&cluster, node)?;
        let networks = Vec::from_iter(network_names(&cluster, node)?);
        ensure!(networks == ["green"], "{networks:?}");
    }
    cluster.overlay(1, &["node", "promote", "node-2", "node-3"])?;
    (1..=3).try_for_each(|node| cluster.wait_for_voters(node, 3))?;
    cluster.wait_for_ping("a", "c", "green")?;
    check_orphaned_endpoint(&cluster, LATE_VNI)?;
    restore_as_in_the_manual(&mut cluster)?;

    // The managers do not know a new host, so only its join token makes them step down.
    let (backup, key) = (
        lab_file(&cluster, "second"),
        lab_file(&cluster, "second.key"),
    );
    cluster.overlay(1, &["backup", "--out", &backup, "--key-out", &key])?;
    let address = cluster.address(NEW_HOST)?.to_string();
    let restore = ["restore", "--force", "--yes", "--key-file", &key, &backup];
    let output = run(
        &cluster,
        NEW_HOST,
        &[&restore[..], &["--advertise", &address]].concat(),
    )?;
    let warns = output
        .stderr
        .contains("containers of node-1, node-2, node-3");
    ensure!(output.status.success() && warns, "{output:?}");
    eventually(SETTLE_TIMEOUT, || {
        let problems = cluster.status(NEW_HOST)?["problems"].to_string();
        let names_cause = problems.contains("rejected by node-1, node-2, node-3");
        ensure!(
            names_cause && !problems.contains("gossip_blocked"),
            "{problems}"
        );
        Ok(())
    })?;
    for node in 1..=3 {
        cluster.join(node, NEW_HOST, "worker")?;
        wait_until_worker(&cluster, node)?;
    }
    cluster.create_network_with_retry(NEW_HOST, "moved", &[])?;
    (1..=3).try_for_each(|node| cluster.wait_for_network(node, "moved"))
}

#[test]
fn node_that_is_silent_since_a_restart_blocks_network_removal_and_becomes_down() -> Result<()> {
    let mut cluster = Cluster::up(spec_with_containers(&["a", "b"]))?;
    cluster.create_connected_network("green", &[], &["b"])?;
    let file = unchanged_cluster_file(&cluster)?;
    cluster.overlay(2, &["apply", "--file", &file])?;

    // A worker without managers warns, and does not confirm a cluster file.
    cluster.agent_mut(1)?.kill()?;
    wait_for_quorum_state(&cluster, 2, false)?;
    let output = run(&cluster, 2, &["network", "ls"])?;
    ensure!(output.stderr.contains(STALE_WARNING), "{output:?}");
    let (_, stderr) = cluster.expect_failure(2, &["apply", "--file", &file])?;
    ensure!(stderr.contains("cannot compare"), "{stderr}");

    cluster.agent_mut(2)?.kill()?;
    cluster.agent_mut(1)?.start()?;
    let remove = ["network", "rm", "--yes", "green"];
    let (_, stderr) = cluster.expect_failure(1, &remove)?;
    let has_remedy = stderr.contains("node-2") && stderr.contains("`overlay node rm NODE`");
    ensure!(has_remedy, "{stderr}");
    cluster.overlay(1, &["network", "prune", "--yes"])?;
    ensure_invariant!(
        network_names(&cluster, 1)?.contains("green"),
        "a network in use was removed"
    );
    eventually(SETTLE_TIMEOUT, || {
        let node = find_node(&cluster, 1, 2)?;
        ensure!(node["status"] == "down", "{node}");
        Ok(())
    })?;
    cluster.overlay(1, &["node", "rm", "--yes", "node-2"])?;
    cluster.overlay(1, &remove).map(drop)
}

#[test]
fn agent_completes_an_interrupted_leave_when_it_starts() -> Result<()> {
    let mut cluster = Cluster::up(spec_with_containers(&["a", "b"]))?;
    let files = cluster.agent(2)?.state_dir().join("cluster");
    // The request waits for the paused manager, so the agent dies in the middle of it.
    cluster.agent(1)?.set_paused(true)?;
    let mut leave = cluster.command(2, &["leave", "--force", "--yes"])?;
    let leaving = thread::spawn(move || command::run(&mut leave, COMMAND_TIMEOUT));
    eventually(SETTLE_TIMEOUT, || Ok(fs::metadata(files.join("leaving"))?))?;
    cluster.agent_mut(2)?.kill()?;
    let output = leaving.join().ok().context("a thread panicked")??;
    ensure!(!output.status.success(), "{output:?}");
    cluster.agent(1)?.set_paused(false)?;

    cluster.agent_mut(2)?.start()?;
    eventually(SETTLE_TIMEOUT, || {
        let (status, node) = (cluster.status(2)?, find_node(&cluster, 1, 2)?);
        let has_left = status["state"] == "no_cluster" && node["status"] == "left";
        ensure!(
            has_left && !files.join("node.key").exists(),
            "{status} {node}"
        );
        Ok(())
    })?;
    // The new membership survives a restart.
    cluster.join(2, 1, "worker")?;
    cluster.agent_mut(2)?.stop()?;
    cluster.agent_mut(2)?.start()?;
    cluster.wait_until_healthy()
}

#[test]
fn lost_probes_of_a_node_without_leased_addresses_are_not_blamed_on_the_network() -> Result<()> {
    let mut cluster = Cluster::up(spec_with_containers(&["a", "b"]))?;
    cluster.create_connected_network("green", &[], &["a", "b"])?;
    cluster.agent_mut(2)?.stop()?;
    eventually(SETTLE_TIMEOUT, || {
        cluster.overlay(1, &["node", "rm", "--yes", "node-2"])
    })?;
    cluster.agent_mut(2)?.start()?;
    // The address stays blocked for the default grace period of the rotation.
    eventually(SETTLE_TIMEOUT, || cluster.join(2, 1, "worker"))?;
    eventually(SETTLE_TIMEOUT, || {
        let problems = cluster.status(2)?["problems"].to_string();
        let names_cause = problems.contains("no leased address") && !problems.contains("UDP");
        ensure!(names_cause, "{problems}");
        Ok(())
    })
}

#[test]
fn address_of_a_removed_node_is_released_when_another_node_needs_it() -> Result<()> {
    let mut cluster = Cluster::up(spec_with_containers(&["a", "b"]))?;
    cluster.overlay(1, &["keys", "policy", "--grace=5s"])?;
    cluster.create_network("green", &["--subnet=10.7.0.0/24"])?;
    let address = ["--ip=10.7.0.99"];
    cluster.attach("b", "green", &address)?;
    cluster.agent_mut(2)?.stop()?;
    eventually(SETTLE_TIMEOUT, || {
        cluster.overlay(1, &["node", "rm", "--yes", "node-2"])
    })?;
    eventually(SETTLE_TIMEOUT, || cluster.attach("a", "green", &address))?;
    eventually(SETTLE_TIMEOUT, || cluster.check_stable_epoch(1, 2..))
}
