//! Makes etcd fail in the ways that leave its data intact.

use anyhow::{Result, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT, spec_with_containers},
    etcd::{Version, start_cluster},
    lab::eventually,
};

use super::{
    NETWORK, Traffic, changes::Changes, check_accepts_changes, check_refuses_changes, start,
    wait_for_networks,
};

#[test]
#[ignore = "starts two three-member etcd clusters: run with --long"]
fn no_confirmed_change_is_lost_when_etcd_loses_its_leader() -> Result<()> {
    for version in [Version::V3_4, Version::V3_5] {
        let spec = spec_with_containers(&["a", "b", "c"]);
        let (mut cluster, mut etcd, _) = start_cluster(spec, 2, version, 3)?;
        cluster.create_connected_network(NETWORK, &[], &["a", "c"])?;
        let traffic = Traffic::start(&cluster, "a", "c")?;
        let mut first = Changes::start(&cluster, 1, "first")?;
        let mut second = Changes::start(&cluster, 2, "second")?;
        first.wait_for_more(3)?;
        for _ in 0..3 {
            etcd.kill_leader()?;
            first.wait_for_more(3)?;
            second.wait_for_more(3)?;
            etcd.start()?;
        }
        let confirmed = [first.stop(), second.stop()].concat();

        // After a restart, the managers have only the changes that are in etcd.
        for node in [1, 2] {
            cluster.agent_mut(node)?.kill()?;
        }
        for node in [1, 2] {
            cluster.agent_mut(node)?.start()?;
        }
        check_accepts_changes(&cluster, 1, "last")?;
        for node in 1..=3 {
            cluster.wait_for_network(node, "last")?;
            wait_for_networks(&cluster, node, &confirmed)?;
        }
        traffic.expect_no_loss(&cluster)?;
    }
    Ok(())
}

#[test]
#[ignore = "waits for leases to expire: run with --long"]
fn changes_continue_after_the_leader_loses_its_lease() -> Result<()> {
    let (cluster, etcd, _) = start(&["a", "b"], 2, Version::V3_5)?;
    let mut changes = Changes::start(&cluster, 1, "revoked")?;
    for _ in 0..3 {
        eventually(SETTLE_TIMEOUT, || etcd.revoke_lease("/overlay/.leader"))?;
        changes.wait_for_more(5)?;
    }
    let mut confirmed = changes.stop();

    let leader = eventually(SETTLE_TIMEOUT, || cluster.leader(1))?;
    cluster.agent(leader)?.set_paused(true)?;
    let mut changes = Changes::start(&cluster, 3 - leader, "paused")?;
    changes.wait_for_more(3)?;
    cluster.agent(leader)?.set_paused(false)?;
    check_accepts_changes(&cluster, leader, "resumed")?;
    confirmed.extend(changes.stop());
    (1..=2).try_for_each(|node| wait_for_networks(&cluster, node, &confirmed))
}

fn check_outage_is_reported(cluster: &Cluster) -> Result<()> {
    cluster.wait_for_remedy(1, "store_unavailable")?;
    let status = cluster.status(1)?;
    ensure!(status["managers"]["quorum"] == false, "{status}");
    check_refuses_changes(cluster, 1)
}

#[test]
fn traffic_continues_while_etcd_is_down_or_frozen() -> Result<()> {
    let (mut cluster, mut etcd, _) = start(&["a", "b"], 1, Version::V3_5)?;
    let traffic = Traffic::start(&cluster, "a", "b")?;

    etcd.stop();
    check_outage_is_reported(&cluster)?;
    etcd.start()?;
    check_accepts_changes(&cluster, 1, "restarted")?;

    etcd.stop();
    cluster.agent_mut(1)?.kill()?;
    cluster.agent_mut(1)?.start()?;
    check_outage_is_reported(&cluster)?;
    etcd.start()?;
    check_accepts_changes(&cluster, 1, "both-restarted")?;

    // This case comes last, because a frozen etcd may commit the refused change when it resumes.
    etcd.set_frozen(true)?;
    check_outage_is_reported(&cluster)?;
    etcd.set_frozen(false)?;
    check_accepts_changes(&cluster, 1, "resumed")?;

    cluster.wait_for_network(2, "resumed")?;
    cluster.wait_until_healthy()?;
    traffic.expect_no_loss(&cluster)
}

#[test]
#[ignore = "fills the databases of two etcd releases: run with --long"]
fn cluster_recovers_from_a_compacted_or_full_etcd() -> Result<()> {
    for version in [Version::V3_4, Version::V3_5] {
        let (mut cluster, etcd, _) = start(&["a", "b", "c"], 2, version)?;
        let traffic = Traffic::start(&cluster, "a", "c")?;

        // The compaction removes the revisions that manager 2 has missed.
        cluster.lab.underlay.partition(&[2])?;
        cluster.wait_for_remedy(2, "store_unavailable")?;
        for network in ["missed", "also-missed"] {
            check_accepts_changes(&cluster, 1, network)?;
        }
        etcd.compact()?;
        cluster.lab.underlay.heal()?;
        check_accepts_changes(&cluster, 2, "compacted")?;
        cluster.wait_for_network(2, "missed")?;
        let log = cluster.agent(2)?.log_text();
        ensure!(!log.contains(" ERROR "), "{log}");

        etcd.fill()?;
        check_refuses_changes(&cluster, 1)?;
        let remedy = cluster.wait_for_remedy(1, "store_full")?;
        ensure!(remedy.contains("disarm"), "{remedy}");

        // A full etcd grants no lease, so the restarted managers have no leader.
        for node in [1, 2] {
            cluster.agent_mut(node)?.stop()?;
            cluster.agent_mut(node)?.start()?;
        }
        cluster.wait_for_remedy(1, "store_full")?;
        check_refuses_changes(&cluster, 2)?;
        etcd.free_and_disarm()?;
        check_accepts_changes(&cluster, 1, "freed")?;
        cluster.wait_for_network(3, "freed")?;
        cluster.wait_until_healthy()?;
        traffic.expect_no_loss(&cluster)?;
    }
    Ok(())
}
