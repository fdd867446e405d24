//! Replaces and removes hosts.

use anyhow::{Result, ensure};
use overlay_tests::{
    ansible::{SPARE, Site},
    cluster::SETTLE_TIMEOUT,
    lab::eventually,
};
use serde_json::json;

use super::{inventory, node_fields};

#[test]
#[ignore = "runs the playbook four times: run with --long"]
fn first_manager_is_replaced_and_another_removed_without_risking_the_quorum() -> Result<()> {
    let mut site = Site::boot()?.with_newest_ansible();
    let all = inventory(&[1, 2, 3], &[]);
    site.play(&all, "")?.expect_success()?;
    site.cluster.wait_for_voters(2, 3)?;
    let cluster_id = site.cluster.status(2)?["cluster"].clone();
    let before = node_fields(&site, 2, "id")?;
    for container in ["b", "c"] {
        site.cluster.attach(container, "green", &[])?;
    }
    site.cluster.wait_for_ping("b", "c", "green")?;
    let (_echo, stream) = site.cluster.start_stream("b", "c", "green")?;

    site.lose_host(1)?;
    for node in [2, 3] {
        eventually(SETTLE_TIMEOUT, || {
            let status = site.cluster.status(node)?;
            let managers = &status["managers"];
            ensure!(
                managers["reachable"] == 2 && managers["quorum"] == true,
                "{status}"
            );
            Ok(())
        })?;
    }
    // A new setting needs a restart, which would leave one of three managers.
    let mut reconfigured = all.clone();
    reconfigured.variables["overlay_config"] = json!({"metrics": {"listen": "127.0.0.1:7791"}});
    site.play_without_effect(&reconfigured, "")?
        .expect_failure(&["would lose the quorum"])?;

    site.replace_host(1)?;
    site.play(&all, "")?.expect_success()?;
    site.cluster.wait_for_voters(SPARE, 3)?;
    let status = site.cluster.status(SPARE)?;
    ensure!(
        status["cluster"] == cluster_id && status["nodes"]["total"] == 3,
        "{status}"
    );
    let after = node_fields(&site, 2, "id")?;
    let is_kept = |name: &str| before[name] == after[name];
    ensure!(
        !is_kept("node-1") && is_kept("node-2") && is_kept("node-3"),
        "{before} became {after}"
    );
    stream.stop()?.expect_no_loss()?;

    site.play(&inventory(&[1, 2], &[]), "")?.expect_success()?;
    let roles = node_fields(&site, 2, "role")?;
    let expected = json!({"node-1": "manager", "node-2": "manager"});
    ensure!(roles == expected, "{roles}");
    site.cluster.wait_for_voters(2, 2)?;
    site.cluster.attach("d", "green", &[])?;
    site.cluster.wait_for_ping("d", "b", "green")
}

#[test]
#[ignore = "runs the playbook three times: run with --long"]
fn lost_worker_is_removed_and_lost_only_manager_founds_no_second_cluster() -> Result<()> {
    let mut site = Site::boot()?;
    site.play(&inventory(&[1], &[2, 3]), "")?.expect_success()?;

    site.lose_host(3)?;
    eventually(SETTLE_TIMEOUT, || {
        let states = node_fields(&site, 1, "status")?;
        ensure!(states["node-3"] == "down", "{states}");
        Ok(())
    })?;
    let remaining = inventory(&[1], &[2]);
    site.play(&remaining, "")?.expect_success()?;
    let roles = node_fields(&site, 1, "role")?;
    let expected = json!({"node-1": "manager", "node-2": "worker"});
    ensure!(roles == expected, "{roles}");

    site.lose_host(1)?;
    site.replace_host(1)?;
    site.play_without_effect(&remaining, "")?
        .expect_failure(&["no reachable manager has a quorum"])?;
    Ok(())
}

#[test]
#[ignore = "runs the playbook twice: run with --long"]
fn node_that_stays_unhealthy_after_its_restart_ends_the_run() -> Result<()> {
    let site = Site::boot()?;
    let mut all = inventory(&[1], &[2, 3]);
    site.play(&all, "")?.expect_success()?;
    // The restart locks the manager.
    site.cluster.overlay(1, &["autolock", "--quiet", "on"])?;
    all.variables["overlay_config"] = json!({"metrics": {"listen": "127.0.0.1:7791"}});
    all.variables["overlay_timeout"] = json!(6);
    let play = site.play(&all, "")?;
    let play = play.expect_failure(&["the restart of another node failed"])?;
    let changes = play.changes();
    let changed = changes.iter().filter(|(_, count)| **count > 0);
    ensure!(changed.count() == 1, "{changes:?}");
    Ok(())
}
