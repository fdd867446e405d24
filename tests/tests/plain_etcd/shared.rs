//! Runs scenarios of `plain_managers` on a cluster that keeps its state in etcd.

use anyhow::Result;
use overlay_tests::{
    cluster::spec_with_containers,
    etcd::{Version, start_cluster},
};

use crate::plain_managers::{self, connect_three_nodes, partition_the_leader};

#[test]
#[ignore = "repeats a test with etcd: run with --long"]
fn partitioned_leader_commits_nothing_and_catches_up_after_healing() -> Result<()> {
    let spec = spec_with_containers(&["a", "b", "c", "d"]);
    let (cluster, _etcd, _) = start_cluster(spec, 3, Version::V3_5, 1)?;
    partition_the_leader(cluster, "etcd")
}

#[test]
#[ignore = "repeats a test with etcd: run with --long"]
fn node_that_left_can_rejoin_with_the_same_name() -> Result<()> {
    let spec = spec_with_containers(&["a", "b", "c"]);
    let (cluster, _etcd, _) = start_cluster(spec, 1, Version::V3_4, 1)?;
    plain_managers::node_that_left_can_rejoin_with_the_same_name(&mut connect_three_nodes(cluster)?)
}

#[test]
#[ignore = "repeats a test with etcd: run with --long"]
fn evicted_node_is_notified_and_rejoins_only_with_a_new_token() -> Result<()> {
    let spec = spec_with_containers(&["a", "b", "c"]);
    let (cluster, _etcd, _) = start_cluster(spec, 1, Version::V3_5, 1)?;
    plain_managers::evicted_node_is_notified_and_rejoins_only_with_a_new_token(
        &mut connect_three_nodes(cluster)?,
    )
}
