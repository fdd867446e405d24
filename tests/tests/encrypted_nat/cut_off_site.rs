//! Tests hosts that reboot while their site cannot reach a manager.

use std::time::Duration;

use anyhow::{Result, ensure};
use overlay_tests::{
    cluster::{Cluster, resolve},
    container_hosts::power,
    lab::{Nat, NodeSpec, SiteSpec, Spec, eventually},
};

use super::fixture::{
    Pair, TIMEOUT, connect, container, in_site, run, settle, wait_for_nat_routes, with_nodes,
};

/// Time within which two members must recover from a power cut.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

#[test]
fn rebooted_host_gets_the_epoch_secret_from_its_neighbour() -> Result<()> {
    let site = Spec::new().site(SiteSpec::new(Nat::PortPreserving));
    let spec = with_nodes(site, [NodeSpec::new(), in_site(1, 10), in_site(1, 11)]);
    run(spec, |cluster| {
        cluster.form(1, &[])?;
        let pairs = connect(cluster, "blue", &[2, 3])?;
        wait_for_nat_routes(cluster, &pairs)?;
        settle(cluster, &pairs)?;
        cluster.lab.underlay.site(1)?.set_offline(true)?;

        reboot(cluster, 3)?;
        cluster.attach(&container(3), "blue", &[])?;
        check_traffic_and_names(cluster, &pairs[0])?;

        // Without its neighbour, the node can neither fetch nor unseal the secret.
        cluster.agent_mut(2)?.kill()?;
        power::clear_volatile_state(cluster, 2)?;
        reboot(cluster, 3)?;
        cluster.wait_for_problem(3, "epoch_secrets_unavailable", TIMEOUT)?;
        let status = cluster.overlay_allowing_problems(3, &["status"])?;
        ensure!(
            status.contains("no reachable node has the secret of key epoch")
                && !status.contains("traffic continues"),
            "{status}"
        );
        ensure!(cluster.expect_failure(3, &["status"])?.0 == 1);
        check_recovery_from_a_power_cut(cluster, &pairs[0])
    })
}

/// Starts node 2 while no node in the site has the secret in memory.
fn check_recovery_from_a_power_cut(cluster: &mut Cluster, pair: &Pair) -> Result<()> {
    cluster.agent_mut(2)?.start()?;
    for node in [2, 3] {
        cluster.attach(&container(node), "blue", &[])?;
    }
    check_traffic_and_names(cluster, pair)
}

fn check_traffic_and_names(cluster: &Cluster, pair: &Pair) -> Result<()> {
    for pair in pair.directions() {
        pair.wait_for_traffic(cluster, RECOVERY_TIMEOUT)?;
        pair.transfer(cluster)?;
        let client = cluster.lab.netns(&container(pair.from))?;
        let address = pair.destination(cluster)?;
        eventually(RECOVERY_TIMEOUT, || {
            let found = resolve(client, &container(pair.to))?;
            ensure!(found == [address], "{pair:?} resolves to {found:?}");
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
#[ignore = "takes about 40 seconds: `cargo xtask test encrypted_nat --long`"]
fn host_that_missed_an_eviction_and_its_rotation_regains_traffic_without_a_manager() -> Result<()> {
    let site = Spec::new().site(SiteSpec::new(Nat::PortPreserving));
    let workers = [10, 11, 12].map(|host| in_site(1, host));
    let spec = with_nodes(site, std::iter::once(NodeSpec::new()).chain(workers));
    run(spec, |cluster| {
        cluster.form(1, &[])?;
        let pairs = connect(cluster, "blue", &[2, 3, 4])?;
        wait_for_nat_routes(cluster, &pairs)?;
        settle(cluster, &pairs)?;
        let old_epoch = cluster.epoch(3)?;

        cluster.agent_mut(3)?.stop()?;
        power::clear_volatile_state(cluster, 3)?;
        cluster.agent_mut(4)?.kill()?;
        cluster.overlay(1, &["node", "rm", "--force", "--yes", "node-4"])?;
        eventually(TIMEOUT, || cluster.check_stable_epoch(2, old_epoch + 1..))?;
        cluster.lab.underlay.site(1)?.set_offline(true)?;

        cluster.agent_mut(3)?.start()?;
        eventually(TIMEOUT, || {
            let status = cluster.status(3)?;
            ensure!(
                status["nodes"]["total"] == 3,
                "node 3 has not removed the evicted node: {status}"
            );
            Ok(())
        })?;
        cluster.attach(&container(3), "blue", &[])?;
        for pair in pairs[0].directions() {
            pair.wait_for_traffic(cluster, TIMEOUT)?;
            pair.transfer(cluster)?;
        }
        ensure!(
            cluster.epoch(3)? == old_epoch,
            "a manager has updated the view of node 3"
        );

        cluster.lab.underlay.site(1)?.set_offline(false)?;
        eventually(TIMEOUT, || cluster.check_stable_epoch(3, old_epoch + 1..))?;
        let status = cluster.status(3)?;
        ensure!(status["nodes"]["total"] == 3, "{status}");
        pairs[0].transfer(cluster)
    })
}

/// Restarts the agent of `node` without the host's kernel state and runtime files.
fn reboot(cluster: &mut Cluster, node: u32) -> Result<()> {
    cluster.agent_mut(node)?.stop()?;
    power::clear_volatile_state(cluster, node)?;
    cluster.agent_mut(node)?.start()
}
