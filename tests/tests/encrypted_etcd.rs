//! Tests key rotations in a cluster that keeps its state in etcd.

use anyhow::{Context as _, Result};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT, spec_with_containers},
    etcd::{DEFAULT_PREFIX, Etcd, Version, arguments},
    lab::{
        eventually,
        traffic::{Stream, UdpEcho},
    },
};

use crate::encrypted_cluster::{
    PAYLOAD, assert_encrypted, connect_encrypted, wait_for_stable_epoch,
};

fn rotate(cluster: &Cluster) -> Result<()> {
    let next = cluster.epoch(1)? + 1;
    cluster.overlay(1, &["keys", "rotate"])?;
    wait_for_stable_epoch(cluster, next)
}

#[test]
#[ignore = "runs etcd in a guest: run with --long"]
fn rotations_moves_and_a_rollback_lose_no_packet_and_repeat_no_nonce() -> Result<()> {
    let containers = ["a", "b"];
    let cluster = Cluster::up(spec_with_containers(&containers))?;
    let cluster = connect_encrypted(cluster, &containers)?;
    let mut etcd = Etcd::up(&cluster.lab, Version::V3_5, 1)?;
    let location = etcd.location(DEFAULT_PREFIX);
    let capture = cluster.lab.capture()?;
    let echo = UdpEcho::start(cluster.lab.netns("b")?, cluster.lab.ip("b", "blue")?, 7)?;
    let stream = Stream::start(cluster.lab.netns("a")?, echo.address, 10, 200, PAYLOAD)?;

    cluster.overlay(1, &arguments(&["store", "move"], &location))?;
    rotate(&cluster)?;
    let snapshot = etcd.save_snapshot("old-epoch")?;
    rotate(&cluster)?;

    // The snapshot contains the keys of a retired epoch.
    etcd.restore_snapshot(&snapshot)?;
    eventually(SETTLE_TIMEOUT, || cluster.overlay(1, &["store", "repair"]))?;
    cluster.wait_until_healthy()?;
    rotate(&cluster)?;

    cluster.overlay(1, &["store", "move", "raft"])?;
    rotate(&cluster)?;
    stream
        .stop()?
        .expect_no_loss()
        .with_context(|| cluster.diagnostics())?;
    assert_encrypted(&capture.stop()?)
}
