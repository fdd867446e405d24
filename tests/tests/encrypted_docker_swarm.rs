//! Tests the commands of the Docker Swarm quick start on three hosts, with encryption.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT, spec_with_containers},
    container_hosts::DockerHosts,
    ensure_invariant,
    lab::eventually,
    quick_start::QuickStart,
};

use crate::docker_driver::one_cluster_swarm::{SERVER, docker, get};

const PAYLOAD: &str = "launch-code-0451";
/// Three Docker daemons share the guest's only CPU, and need minutes to start a task on a busy host.
const SWARM_TIMEOUT: Duration = SETTLE_TIMEOUT.saturating_mul(3);

/// Waits until each host's published port reaches all three tasks. Every host is its own client,
/// so the underlay carries only the hops between the hosts.
fn wait_for_all_tasks(cluster: &Cluster, hosts: &DockerHosts) -> Result<()> {
    (1..=3).try_for_each(|node| {
        eventually(SWARM_TIMEOUT, || {
            let pages = (0..20).map(|_| get(cluster, (node, node), "/"));
            let pages = pages.collect::<Result<BTreeSet<_>>>()?;
            let is_complete = pages.len() == 3 && pages.iter().all(|it| it.starts_with(PAYLOAD));
            ensure!(is_complete, "node {node}: {pages:?}");
            Ok(())
        })
        .with_context(|| {
            let inspect = ["service", "inspect", "--format=table", "web"];
            let backends = cluster.overlay_allowing_problems(node, &inspect);
            let tasks = docker(hosts, node, "service ps --no-trunc web", &[]);
            let [backends, tasks] =
                [backends, tasks].map(|it| it.unwrap_or_else(|it| it.to_string()));
            format!("{backends}\n{tasks}\n{}", cluster.diagnostics())
        })
    })
}

#[test]
fn swarm_service_stays_encrypted_through_a_rotation_and_a_change_of_leader() -> Result<()> {
    let spec = spec_with_containers(&["a", "b", "c"]);
    let mut guide = QuickStart::read("swarm");
    guide.replace("curl ", "curl -fsSm5 --noproxy * ")?;
    guide.replace("the only peer is", "all 2 peers are")?;
    let (cluster, mut hosts) = guide.create_docker_cluster(spec)?;
    guide.follow("Enable the driver", &cluster, Some(&hosts))?;
    hosts.enable_swarm(&cluster, 3)?;
    // Only node 1 manages the cluster, and node 2 leads the swarm.
    hosts.form_swarm(&cluster, &[2, 1, 3])?;
    let capture = cluster.lab.capture()?;
    let network = guide.arguments("docker network create ")?;
    docker(&hosts, 2, &format!("network create {network}"), &[])?;
    let service = guide.arguments("docker service create ")?;
    let options = service.strip_suffix(" nginx").context("another image")?;
    let create = format!("service create -d --no-resolve-image --stop-signal=KILL {options}");
    // The swarm's own traffic has TLS, so the payload must not appear there either.
    let payload = format!("--env=V={PAYLOAD}");
    docker(&hosts, 2, &create, &[&payload, "box", "sh", "-c", SERVER])?;
    wait_for_all_tasks(&cluster, &hosts)?;
    guide.follow("Verify", &cluster, Some(&hosts))?;
    let (_, text) = hosts.docker_expect_failure(2, &["run", "--network=my-net", "box", "true"])?;
    ensure!(text.contains("not manually attachable"), "{text}");

    cluster.overlay(1, &["keys", "rotate"])?;
    for _ in 0..20 {
        get(&cluster, (3, 3), "/")?;
    }
    hosts.stop(2)?;
    eventually(SWARM_TIMEOUT, || {
        let nodes = docker(&hosts, 1, "node ls", &[])?;
        let leader = nodes.lines().find(|line| line.contains("Leader"));
        ensure!(leader.is_some_and(|it| !it.contains("node-2")), "{nodes}");
        Ok(())
    })?;
    hosts.start(2, &[])?;
    wait_for_all_tasks(&cluster, &hosts)?;
    let task = hosts.wait_for_task(2, "web")?;
    let page = hosts.exec(2, &task, &["wget", "-qO-", "web"])?;
    ensure!(page.starts_with(PAYLOAD), "{page}");

    let wire = capture.stop()?;
    wire.check_complete()?;
    ensure!(wire.esp_count() > 500, "{}", wire.summary());
    ensure_invariant!(
        wire.count_containing(PAYLOAD.as_bytes()) == 0,
        "the payload is on the wire unencrypted"
    );
    Ok(())
}
