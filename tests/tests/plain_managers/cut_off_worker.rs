//! Checks the reports of a worker that has lost its paths to healthy managers.

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT, node_name},
    lab::eventually,
};
use serde_json::{Value, json};

const WORKER: u32 = 4;

/// Cuts the worker off from the leader, and then from a second manager too. The cluster must have
/// three managers, and a network with a container on each node.
pub fn check(cluster: &Cluster) -> Result<()> {
    cluster.wait_until_healthy()?;
    eventually(SETTLE_TIMEOUT, || {
        let text = cluster.overlay(WORKER, &["status"])?;
        let managers = "3 of 3 reachable directly or through other nodes";
        ensure!(text.contains(managers), "{text}");
        Ok(())
    })?;
    let leader = eventually(SETTLE_TIMEOUT, || cluster.leader(1))?;
    let [second, third] = [leader % 3 + 1, (leader + 1) % 3 + 1];
    let worker = cluster.address(WORKER)?;
    let mut cut_off = Vec::new();
    for manager in [leader, second] {
        let address = cluster.address(manager)?;
        // This rule is added to the earlier one.
        cluster.block_traffic(&format!(
            "ip saddr . ip daddr {{ {worker} . {address}, {address} . {worker} }}"
        ))?;
        cut_off.push(manager);
        wait_without_guesses(cluster, |status| check_blocked_paths(status, &cut_off))?;
    }

    // The managers are indeed healthy, and the worker gets their changes from the third one.
    cluster.overlay(third, &["network", "create", "cut-off"])?;
    wait_without_guesses(cluster, |_| {
        let known = super::network_names(cluster, WORKER)?;
        ensure!(known.contains("cut-off"), "the worker knows {known:?}");
        Ok(())
    })
}

/// Waits until the worker's status passes `is_reached`. A guess ends the wait with an error.
fn wait_without_guesses(
    cluster: &Cluster,
    is_reached: impl Fn(&Value) -> Result<()>,
) -> Result<()> {
    let waited = eventually(SETTLE_TIMEOUT, || {
        let status = cluster.status(WORKER)?;
        match check_no_guess(&status, &cluster.json(WORKER, &["node", "ls"])?) {
            Ok(()) => is_reached(&status).map(Ok),
            Err(guess) => Ok(Err(guess)),
        }
    });
    waited.flatten().with_context(|| cluster.diagnostics())
}

/// Fails if the worker claims that a manager is down, or that the managers lack a quorum. Gossip still
/// reaches every manager through the others. A worker never knows a manager's role in Raft.
fn check_no_guess(status: &Value, nodes: &Value) -> Result<()> {
    let mut problems = status["problems"].as_array().into_iter().flatten();
    ensure!(
        status["managers"]["quorum"] == true
            && status["nodes"]["down"] == 0
            && problems.all(|it| it["code"] == "path_blocked"),
        "{status}"
    );
    let all = nodes.as_array().into_iter().flatten();
    let managers = all.filter(|it| it["role"] == "manager");
    let states = Vec::from_iter(managers.map(|it| json!([it["status"], it["manager_status"]])));
    ensure!(states == vec![json!(["ready", "unknown"]); 3], "{nodes}");
    Ok(())
}

/// Fails unless the problems name exactly the managers that are `cut_off`.
fn check_blocked_paths(status: &Value, cut_off: &[u32]) -> Result<()> {
    let problems = status["problems"].to_string();
    let is_correct = |node| problems.contains(&node_name(node)) == cut_off.contains(&node);
    ensure!(
        (1..=3).all(is_correct),
        "cut off from {cut_off:?}: {status}"
    );
    Ok(())
}
