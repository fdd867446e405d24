//! Compares the time that one change takes with the Raft log and with etcd. Both clusters run side by
//! side on one file system, and the changes alternate between them.

use std::{
    io::{Write as _, stdout},
    path::PathBuf,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use overlay_tests::{
    cluster::{COMMAND_TIMEOUT, Cluster, SETTLE_TIMEOUT, spec_with_containers},
    etcd::{DEFAULT_PREFIX, Etcd, Version, arguments},
    http,
    lab::eventually,
};
use serde_json::json;

use super::NETWORK;

const WARM_UP_CHANGES: usize = 20;
const MEASURED_CHANGES: usize = 300;
const MAX_RATIO: f64 = 2.0;

#[test]
#[ignore = "a benchmark: run with --long"]
fn change_takes_at_most_twice_as_long_with_etcd() -> Result<()> {
    let mut missed = Vec::new();
    for version in [Version::V3_4, Version::V3_5] {
        for containers in [&["a"][..], &["a", "b", "c"]] {
            let [raft, etcd] = measure(containers, version)?;
            let ratio = etcd.as_secs_f64() / raft.as_secs_f64();
            let result = format!(
                "managers and members: {}, Raft: {raft:.2?}, etcd {version:?}: {etcd:.2?}, ratio: \
                 {ratio:.2}",
                containers.len()
            );
            // The test harness shows `println!` output only on failure, so write to stdout directly.
            writeln!(stdout(), "{result}")?;
            missed.extend((ratio > MAX_RATIO).then_some(result));
        }
    }
    ensure!(missed.is_empty(), "{missed:#?}");
    Ok(())
}

/// Returns the median time of a change with the Raft log and with etcd. Each cluster has one
/// manager per container, and etcd has as many members.
fn measure(containers: &[&str], version: Version) -> Result<[Duration; 2]> {
    let mut on_raft = Cluster::new(spec_with_containers(containers).default_map_sizes())?;
    let mut on_etcd = Cluster::new(spec_with_containers(containers).default_map_sizes())?;
    let etcd = Etcd::up(&on_etcd.lab, version, containers.len())?;
    let location = etcd.location(DEFAULT_PREFIX);
    let sockets = [
        prepare(&mut on_raft, &[])?,
        prepare(&mut on_etcd, &arguments(&["--store"], &location))?,
    ];
    let before = etcd.revision()?;
    let path = format!("/v1/networks/{NETWORK}");
    let mut times = [Vec::new(), Vec::new()];
    for number in 0..WARM_UP_CHANGES + MEASURED_CHANGES {
        let body = json!({"description": format!("change {number}")}).to_string();
        // The clusters take turns to go first, so that other load affects both alike.
        for side in [number % 2, 1 - number % 2] {
            // Starting the CLI would take longer than the commit, and would hide the difference.
            let started = Instant::now();
            let response =
                http::request(&sockets[side], "PATCH", &path, Some(&body), COMMAND_TIMEOUT)?;
            times[side].push(started.elapsed());
            ensure!(response.status == 200, "{response:?}");
        }
    }
    let writes = etcd.revision()? - before;
    ensure!(writes >= MEASURED_CHANGES as u64, "{writes} writes in etcd");
    Ok(times.map(|mut all| {
        let measured = &mut all[WARM_UP_CHANGES..];
        measured.sort_unstable();
        measured[measured.len() / 2]
    }))
}

/// Makes all nodes managers, creates a network, and returns the API socket of the leader.
fn prepare(cluster: &mut Cluster, init_args: &[&str]) -> Result<PathBuf> {
    for agent in &cluster.agents {
        agent.use_default_log_level()?;
    }
    let managers = u32::try_from(cluster.agents.len())?;
    cluster.form(managers, init_args)?;
    cluster.create_network(NETWORK, &[])?;
    cluster.wait_until_healthy()?;
    let leader = eventually(SETTLE_TIMEOUT, || cluster.leader(1))?;
    Ok(cluster.agent(leader)?.socket())
}
