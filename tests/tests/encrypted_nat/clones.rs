//! Tests a copy of a disk whose original is behind NAT, where the copy cannot reach it.

use std::fs;

use anyhow::Result;
use overlay_tests::lab::Nat;

use super::fixture::{TIMEOUT, connect, public_node_and_sites, run, wait_for_nat_routes};
use crate::plain_reverted_disks::clone_disk;

#[test]
fn copy_in_another_site_runs_only_after_the_original_has_stopped() -> Result<()> {
    let (original, copy) = (2, 3);
    run(
        public_node_and_sites(&[Nat::Symmetric, Nat::PortPreserving]),
        |cluster| {
            (1..=2).try_for_each(|node| cluster.agent_mut(node)?.start())?;
            cluster.init(1, &[])?;
            cluster.join(original, 1, "worker")?;
            let pairs = connect(cluster, "blue", &[1, original])?;
            wait_for_nat_routes(cluster, &pairs)?;
            pairs[0].wait_for_traffic(cluster, TIMEOUT)?;

            // A disk that is copied right after the join has no routes yet.
            for lacks_routes in [true, false] {
                clone_disk(cluster, original, copy)?;
                if lacks_routes {
                    let state = cluster.agent(copy)?.state_dir();
                    fs::write(state.join("cluster/routes.json"), "{}")?;
                }
                cluster.agent_mut(copy)?.start()?;
                cluster.wait_for_problem(copy, "node_cloned", TIMEOUT)?;
                pairs[0].wait_for_traffic(cluster, TIMEOUT)?;
            }

            cluster.agent_mut(original)?.stop()?;
            cluster.agent_mut(copy)?.stop()?;
            cluster.agent_mut(copy)?.start()?;
            cluster.create_network("green", &[])?;
            cluster.wait_for_network(copy, "green")
        },
    )
}
