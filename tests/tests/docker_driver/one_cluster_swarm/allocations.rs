//! Tests the networks and tasks that the swarm fails to allocate.

use std::{
    fs,
    io::{BufRead as _, BufReader, Read as _, Write as _},
    os::unix::net::UnixListener,
};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::{SETTLE_TIMEOUT, check_problem_text},
    lab::eventually,
};
use serde_json::json;

use super::{docker, with_swarm};

/// Refuses the next call that the plugin forwards to `relay`, and returns the head of its request.
fn refuse_call(relay: &UnixListener) -> Result<String> {
    let (mut docker, _) = relay.accept()?;
    let (mut request, mut head) = (BufReader::new(&docker), String::new());
    while request.read_line(&mut head)? > "\r\n".len() {}
    let length = head
        .lines()
        .find_map(|it| it.strip_prefix("Content-Length: "));
    request.read_exact(&mut vec![0; length.unwrap_or("0").parse()?])?;
    docker.write_all(b"HTTP/1.0 200 OK\r\n\r\n{\"Err\": \"the plugin is starting\"}")?;
    Ok(head)
}

/// The real failure lasts only a moment, so the test responds in place of the leader's agent.
#[test]
fn swarm_retries_a_failed_allocation() -> Result<()> {
    with_swarm(|cluster, hosts| {
        let leader = eventually(SETTLE_TIMEOUT, || {
            let is_leader = |node: &u32| {
                let listed = hosts.api(*node, "GET", &format!("/nodes/node-{node}"), None);
                listed.is_ok_and(|it| it["ManagerStatus"]["Leader"] == true)
            };
            (1..=2).find(is_leader).context("the swarm has no leader")
        })?;
        cluster.agent_mut(leader)?.stop()?;
        let path = hosts.path(leader, "/run/docker/plugins/ovl-swarm/agent.sock")?;
        let _absent = fs::remove_file(&path);
        let relay = UnixListener::bind(&path)?;
        relay.set_nonblocking(true)?;
        docker(hosts, leader, "network create -d ovl:latest late", &[])?;
        eventually(SETTLE_TIMEOUT, || {
            ensure!(refuse_call(&relay)?.contains("AllocateNetwork"));
            Ok(())
        })?;
        drop(relay);
        cluster.agent_mut(leader)?.start()?;
        eventually(SETTLE_TIMEOUT, || {
            cluster.overlay(1, &["network", "inspect", "late"])?;
            let services = hosts.api(leader, "GET", "/services", None)?;
            ensure!(services[0].is_null(), "{services}");
            Ok(())
        })
    })
}

#[test]
#[ignore = "waits up to 40 seconds for two listings of the tasks: run with --long"]
fn tasks_without_a_free_address_are_reported() -> Result<()> {
    const CODE: &str = "docker_swarm_task_unallocated";
    with_swarm(|cluster, hosts| {
        // No node satisfies the constraint, so no container starts. The tasks of `idle` have their
        // addresses, and are not reported.
        for (name, subnet, replicas) in [("idle", "10.0.8.0/29", 1), ("full", "10.0.9.0/29", 8)] {
            let create = "network create -d ovl:latest --subnet";
            docker(hosts, 2, create, &[subnet, &format!("{name}-net")])?;
            let task = json!({
                "ContainerSpec": {"Image": "box"},
                "Networks": [{"Target": format!("{name}-net")}],
                "Placement": {"Constraints": ["node.hostname==nowhere"]},
            });
            let mode = json!({"Replicated": {"Replicas": replicas}});
            let service = json!({"Name": name, "TaskTemplate": task, "Mode": mode});
            hosts.api(2, "POST", "/services/create", Some(&service))?;
        }
        for node in [1, 2] {
            let problem = cluster.wait_for_problem(node, CODE, SETTLE_TIMEOUT)?;
            let message = problem["message"].as_str().context("no message")?;
            ensure!(message.ends_with("network full-net: full"), "{problem}");
            check_problem_text(&cluster.status(node)?, "idle", false)?;
        }
        Ok(())
    })
}
