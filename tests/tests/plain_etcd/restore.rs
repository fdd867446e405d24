//! Restores a cluster from a snapshot of etcd and the cluster key.

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::{SETTLE_TIMEOUT, spec_with_containers},
    etcd::{DEFAULT_PREFIX, Version, find_cluster_key, start_cluster},
    lab::eventually,
};

use super::{
    NETWORK, Traffic, check_accepts_changes, restore_from_etcd, wait_for_networks, wait_for_store,
};

#[test]
#[ignore = "restores a cluster twice: run with --long"]
fn snapshot_and_its_cluster_key_restore_the_cluster_on_a_new_host() -> Result<()> {
    const NEW_HOST: u32 = 4;
    let spec = spec_with_containers(&["a", "b", "c", "d"]);
    let (mut cluster, mut etcd, old_key) = start_cluster(spec, 1, Version::V3_5, 1)?;
    cluster.overlay(NEW_HOST, &["leave", "--yes"])?;
    cluster.create_connected_network(NETWORK, &[], &["b", "c"])?;
    let traffic = Traffic::start(&cluster, "b", "c")?;
    let old_snapshot = etcd.save_snapshot("old")?;
    let new_key = find_cluster_key(&cluster.overlay(1, &["store", "rotate-key"])?)?;
    ensure!(new_key != old_key, "the cluster key is unchanged");
    check_accepts_changes(&cluster, 1, "rotated")?;
    let new_snapshot = etcd.save_snapshot("new")?;
    cluster.agent_mut(1)?.kill()?;

    let address = cluster.address(NEW_HOST)?.to_string();
    let options = ["--advertise", &address, "--name", "node-1"];
    for (snapshot, wrong_key) in [(&old_snapshot, &new_key), (&new_snapshot, &old_key)] {
        etcd.restore_snapshot(snapshot)?;
        let head = etcd.get("/overlay/.head")?;
        let result = restore_from_etcd(&cluster, &etcd, NEW_HOST, wrong_key, &options);
        let error = result.err().context("a wrong key works")?.to_string();
        ensure!(
            error.contains("key") && !error.contains(wrong_key.as_str()),
            "{error}"
        );
        let status = cluster.status(NEW_HOST)?;
        ensure!(status["state"] == "no_cluster", "{status}");
        ensure!(etcd.get("/overlay/.head")? == head, "the store changed");
    }

    restore_from_etcd(&cluster, &etcd, NEW_HOST, &new_key, &options)?;
    wait_for_store(&cluster, NEW_HOST, Some(DEFAULT_PREFIX))?;
    check_accepts_changes(&cluster, NEW_HOST, "restored")?;
    let token = cluster.token(NEW_HOST, "worker")?;
    for node in [2, 3] {
        eventually(SETTLE_TIMEOUT, || {
            let status = cluster.status(node)?;
            ensure!(status["managers"]["quorum"] == false, "{status}");
            Ok(())
        })?;
        cluster.join_at(node, &address, &token)?;
    }
    let networks = [NETWORK, "rotated", "restored"].map(str::to_owned);
    for node in 2..=NEW_HOST {
        wait_for_networks(&cluster, node, &networks)?;
    }
    traffic.expect_no_loss(&cluster)?;

    // A snapshot from before the rotation still works with the key of its time.
    etcd.restore_snapshot(&old_snapshot)?;
    restore_from_etcd(&cluster, &etcd, NEW_HOST, &old_key, &options)?;
    check_accepts_changes(&cluster, NEW_HOST, "restored-again")?;
    let names = crate::plain_managers::network_names(&cluster, NEW_HOST)?;
    ensure!(
        names.contains(NETWORK) && !names.contains("rotated"),
        "{names:?}"
    );
    Ok(())
}
