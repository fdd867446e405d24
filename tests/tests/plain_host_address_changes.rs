//! Tests that nodes recover when their hosts boot without an address, change their address or swap
//! addresses, and that a cloned disk does not count as such a change. Also tests the errors for a
//! wrong advertised address and a wrong clock.

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT, spec_with_containers},
    lab::{Family, NodeSpec, Spec, WIRE, eventually},
};

use crate::{
    plain_manual::{check_promotion, procedure, run_inline},
    plain_reverted_disks::clone_disk,
};

fn connected_cluster(containers: &[&str]) -> Result<Cluster> {
    let mut cluster = Cluster::up(spec_with_containers(containers))?;
    cluster.create_connected_network("green", &["--subnet", "10.7.0.0/24"], containers)?;
    Ok(cluster)
}

/// Attaches and detaches a container on `node` until that node has restarted. No request may fail.
fn attach_during_restart(cluster: &mut Cluster, node: u32) -> Result<()> {
    let container = format!("extra{node}");
    let netns = cluster.lab.netns(&container)?.name().to_owned();
    let (offset, started) = (cluster.agent_mut(node)?.log_text().len(), Instant::now());
    while !cluster.agent_mut(node)?.log_text()[offset..].contains("node started") {
        ensure!(started.elapsed() < SETTLE_TIMEOUT, "no restart");
        let attach = ["endpoint", "attach", "green", "--netns", &netns];
        cluster.overlay(node, &[&attach[..], &["--name", &container]].concat())?;
        cluster.overlay(node, &["endpoint", "detach", "green", &container])?;
    }
    Ok(())
}

#[test]
fn worker_and_only_manager_survive_an_address_change() -> Result<()> {
    let host = |name: &str, extra: &str| NodeSpec::new().container(name, &[]).container(extra, &[]);
    let spec = Spec::new()
        .node(host("a", "extra1"))
        .node(host("b", "extra2"));
    let mut cluster = Cluster::up(spec)?;
    cluster.create_connected_network("green", &["--subnet", "10.7.0.0/16"], &["a", "b"])?;
    // The manager must stay unlocked while its node restarts on a new address.
    cluster.overlay(1, &["autolock", "on", "--quiet"])?;
    for (node, address) in [(2, "192.0.2.52"), (1, "192.0.2.51")] {
        let started = Instant::now();
        cluster.readdress(&[(node, address)])?;
        attach_during_restart(&mut cluster, node).with_context(|| cluster.diagnostics())?;
        eventually(SETTLE_TIMEOUT, || {
            let name = format!("node-{node}");
            ensure!(cluster.vtep_of(&name, 2)? == address);
            Ok(())
        })
        .with_context(|| cluster.diagnostics())?;
        cluster.wait_for_ping("a", "b", "green")?;
        println!("node {node} recovered after {:?}", started.elapsed());
    }
    cluster.create_network("later", &[])?;
    cluster.wait_for_network(2, "later")?;
    cluster.wait_until_healthy()?;

    // Move node 1 back to its original address manually.
    cluster
        .lab
        .node(1)?
        .netns
        .ip("addr add 192.0.2.1/24 dev wire0")?;
    let node = ["node", "update", "--advertise"];
    let (_, message) = cluster.expect_failure(1, &[&node[..], &["192.0.2.99", "self"]].concat())?;
    ensure!(message.contains("192.0.2.1, 192.0.2.51"), "{message}");
    let update = "overlay node update --advertise 192.0.2.1 self";
    let example = [("192.0.2.52 node-2", "192.0.2.1 self")];
    run_inline("operation.md", update, &example, &cluster, 1)?;
    eventually(SETTLE_TIMEOUT, || {
        ensure!(cluster.vtep_of("node-1", 2)? == "192.0.2.1");
        Ok(())
    })
    .with_context(|| cluster.diagnostics())?;
    cluster.wait_for_ping("b", "a", "green")?;

    // A new process must not inherit the key.
    cluster.agent_mut(1)?.kill()?;
    cluster.agent_mut(1)?.start()?;
    eventually(SETTLE_TIMEOUT, || {
        let status = cluster.status(1)?;
        ensure!(status["state"] == "locked", "{status}");
        Ok(())
    })
}

#[test]
fn two_hosts_recover_after_swapping_addresses() -> Result<()> {
    let cluster = connected_cluster(&["a", "b", "c"])?;
    let started = Instant::now();
    cluster.readdress(&[(2, "192.0.2.3"), (3, "192.0.2.2")])?;
    eventually(SETTLE_TIMEOUT, || {
        let both = [cluster.vtep_of("node-2", 1)?, cluster.vtep_of("node-3", 1)?];
        ensure!(both == ["192.0.2.3", "192.0.2.2"], "{both:?}");
        Ok(())
    })
    .with_context(|| cluster.diagnostics())?;
    cluster.wait_for_ping("b", "c", "green")?;
    cluster.wait_for_ping("c", "a", "green")?;
    println!("both are back after {:?}", started.elapsed());
    Ok(())
}

#[test]
fn cloned_disk_does_not_take_over_the_running_original() -> Result<()> {
    const COPY: u32 = 3;
    let mut cluster = Cluster::new(spec_with_containers(&["a", "b", "c"]))?;
    (1..=2).try_for_each(|node| cluster.agent_mut(node)?.start())?;
    cluster.init(1, &[])?;
    cluster.join(2, 1, "worker")?;
    cluster.create_connected_network("green", &["--subnet", "10.7.0.0/24"], &["a", "b"])?;
    let [leave, join] = procedure("operation.md", "Join a host again", &[])?;
    // The last copy starts while it cannot reach the original, so its node is already running.
    for (original, starts_isolated) in [(1, false), (2, false), (2, true)] {
        let address = cluster.address(original)?.to_string();
        clone_disk(&mut cluster, original, COPY)?;
        let rule = |cluster: &Cluster, verb: &str| -> Result<()> {
            let netns = &cluster.lab.node(COPY)?.netns;
            if starts_isolated {
                netns.ip(&format!("rule {verb} ipproto tcp prohibit"))?;
            }
            Ok(())
        };
        rule(&cluster, "add")?;
        cluster.agent_mut(COPY)?.start()?;
        rule(&cluster, "del")?;
        let remedy = cluster.wait_for_remedy(COPY, "node_cloned")?;
        ensure!(remedy.contains("`overlay leave --force`"), "{remedy}");
        if original == 1 {
            let (_, error) = cluster.expect_failure(COPY, &["restore", "--yes"])?;
            ensure!(error.contains("same node key"), "{error}");
            // The agent of the copy retries its start every second.
            cluster.agent_mut(original)?.stop()?;
            thread::sleep(Duration::from_secs(2));
            cluster.agent_mut(original)?.start()?;
        }
        ensure!(cluster.status(COPY)?["state"] == "stopped");
        leave.perform(&mut cluster)?;
        ensure!(cluster.vtep_of(&format!("node-{original}"), 2)? == address);
        cluster.wait_for_ping("a", "b", "green")?;
    }
    join.perform(&mut cluster)?;
    cluster.wait_for_network(COPY, "green")?;
    cluster.attach("c", "green", &[])?;
    cluster.wait_for_ping("c", "b", "green")?;
    cluster.wait_until_healthy()
}

#[test]
fn agent_started_before_its_host_has_an_address_recovers() -> Result<()> {
    let mut cluster = connected_cluster(&["a", "b"])?;
    cluster.agent_mut(2)?.stop()?;
    cluster.lab.node(2)?.netns.ip("addr flush dev wire0")?;
    cluster.agent_mut(2)?.start()?;
    eventually(SETTLE_TIMEOUT, || {
        let status = cluster.status(2)?;
        let problem = status["problems"][0]["message"]
            .as_str()
            .unwrap_or_default();
        ensure!(problem.contains("192.0.2.2"), "{status}");
        Ok(())
    })?;
    cluster
        .lab
        .node(2)?
        .netns
        .ip("addr add 192.0.2.2/24 dev wire0")?;
    cluster.wait_for_ping("a", "b", "green")?;
    cluster.wait_until_healthy()
}

#[test]
fn join_with_wrong_advertise_address_adds_no_node() -> Result<()> {
    let mut cluster = Cluster::new(spec_with_containers(&["a", "b"]))?;
    cluster.agent_mut(1)?.start()?;
    cluster.agent_mut(2)?.start()?;
    cluster.init(1, &[])?;
    let file = cluster.agent(2)?.config_path().with_file_name("token");
    fs::write(&file, cluster.token(1, "worker")?)?;
    fs::set_permissions(&file, fs::Permissions::from_mode(0o600))?;
    let token = file.display().to_string();
    let join = ["join", "--token-file", &token, "--name", "node-2"];
    let typo = ["--advertise", "192.0.2.22", "192.0.2.1"];
    let (_, message) = cluster.expect_failure(2, &[&join[..], &typo].concat())?;
    ensure!(
        message.contains("advertise one of this host's addresses: 192.0.2.2"),
        "{message}"
    );
    let nodes = cluster.json(1, &["node", "ls"])?;
    ensure!(
        nodes.as_array().is_some_and(|all| all.len() == 1),
        "{nodes}"
    );
    cluster.overlay(2, &[&join[..], &["192.0.2.1"]].concat())?;
    Ok(())
}

#[test]
fn ipv6_only_worker_joins_a_dual_stack_manager() -> Result<()> {
    let spec = Spec::new()
        .node(NodeSpec::new().dual().container("a", &[]))
        .node(NodeSpec::new().v6().container("b", &[]));
    let mut cluster = Cluster::new(spec)?;
    cluster.agent_mut(1)?.start()?;
    cluster.agent_mut(2)?.start()?;
    cluster.init(1, &[])?;
    // The manager's control address is its IPv4 address.
    let manager = cluster.lab.underlay.vtep(1, Family::V6)?.to_string();
    cluster.join_at(2, &manager, &cluster.token(1, "worker")?)?;
    cluster.create_connected_network("green", &["--subnet", "10.7.0.0/24"], &["a", "b"])?;
    cluster.wait_for_ping("a", "b", "green")
}

#[test]
fn large_clock_skew_is_reported() -> Result<()> {
    let mut cluster = Cluster::new(spec_with_containers(&["a", "b"]))?;
    cluster.agent_mut(1)?.start()?;
    cluster.init(1, &[])?;
    for days in [-30, 30, 1000] {
        cluster.agent_mut(2)?.set_clock_offset(days * 24 * 3600);
        cluster.agent_mut(2)?.start()?;
        let message = cluster
            .join(2, 1, "worker")
            .expect_err("a host with a wrong clock joined");
        let message = format!("{message:#}");
        // Either this host rejects the manager's certificate, or the manager rejects the request.
        let mentions_clock = message.contains("clock of this host")
            || message.contains("clocks of the joining host");
        ensure!(
            mentions_clock && !message.contains("Other("),
            "{days}: {message}"
        );
        cluster.agent_mut(2)?.stop()?;
    }
    // A manager with a wrong clock must be advised to check its clock. The other managers are
    // running, so advice to restart them would not help.
    cluster.agent_mut(2)?.set_clock_offset(0);
    cluster.agent_mut(2)?.start()?;
    cluster.join(2, 1, "manager")?;
    cluster.wait_for_voters(1, 2)?;
    cluster.agent_mut(2)?.stop()?;
    cluster.agent_mut(2)?.set_clock_offset(400 * 24 * 3600);
    cluster.agent_mut(2)?.start()?;
    // A manager reports a lost quorum only some seconds after its start.
    eventually(SETTLE_TIMEOUT, || {
        let status = cluster.status(2)?;
        ensure!(status["managers"]["quorum"] == false, "{status}");
        let problems = status["problems"].as_array().context("no problems")?;
        let problems = Vec::from_iter(problems.iter().filter(|it| it["code"] != "two_managers"));
        let is_about_clock = |it: &serde_json::Value| it["remedy"].to_string().contains("clock");
        ensure!(
            !problems.is_empty() && problems.into_iter().all(is_about_clock),
            "{status}"
        );
        Ok(())
    })
}

#[test]
fn cluster_accepts_changes_after_a_long_outage_once_the_time_is_confirmed() -> Result<()> {
    let mut cluster = Cluster::up(spec_with_containers(&["a", "b"]))?;
    (1..=2).try_for_each(|node| cluster.agent_mut(node)?.stop())?;
    for node in 1..=2 {
        cluster.agent_mut(node)?.set_clock_offset(20 * 24 * 3600);
        cluster.agent_mut(node)?.start()?;
    }
    let confirm = "overlay confirm-time";
    eventually(SETTLE_TIMEOUT, || {
        let (_, message) = cluster.expect_failure(1, &["network", "create", "refused"])?;
        ensure!(message.contains(confirm), "{message}");
        Ok(())
    })?;
    run_inline("reference/operation.md", confirm, &[], &cluster, 1)?;
    cluster.create_connected_network("green", &[], &["a", "b"])?;
    check_promotion(&cluster, 1, 2)
}

#[test]
#[ignore = "waits for duplicate address detection: run with --long"]
fn host_joins_while_its_address_is_tentative_and_learns_of_its_removal() -> Result<()> {
    let node = || NodeSpec::new().v6();
    let spec = Spec::new()
        .node(node())
        .node(node().container("b", &[]))
        .node(node());
    let mut cluster = Cluster::new(spec)?;
    for node in 1..=3 {
        cluster.agent_mut(node)?.start()?;
    }
    cluster.init(1, &[])?;
    let (manager, token) = (cluster.address(1)?.to_string(), cluster.token(1, "worker")?);
    for node in [2, 3] {
        let (netns, address) = (
            &cluster.lab.node(node)?.netns,
            cluster.address(node)?.to_string(),
        );
        netns.set_sysctl(&format!("net/ipv6/conf/{WIRE}/accept_dad"), "1")?;
        netns.set_sysctl(&format!("net/ipv6/conf/{WIRE}/dad_transmits"), "2")?;
        netns.ip(&format!("addr del {address}/64 dev {WIRE}"))?;
        netns.ip(&format!("addr add {address}/64 dev {WIRE}"))?;
        ensure!(netns.ip("addr show tentative")?.contains(&address));
        let options = if node == 2 {
            &[][..]
        } else {
            &["--advertise", &address]
        };
        cluster.join_with_options(node, &manager, &token, options)?;
        ensure!(cluster.vtep_of(&format!("node-{node}"), 1)? == address);
    }

    cluster.create_network("green", &["--subnet", "10.7.0.0/24"])?;
    cluster.attach("b", "green", &[])?;
    cluster.overlay(1, &["node", "rm", "--force", "--yes", "node-2"])?;
    let netns = cluster.lab.netns("b")?.name();
    let attach = [
        "endpoint",
        "attach",
        "green",
        "--name",
        "late",
        "--netns",
        netns,
        "--interface",
        "eth1",
    ];
    eventually(SETTLE_TIMEOUT, || {
        ensure!(cluster.status(2)?["state"] == "evicted");
        Ok(())
    })?;
    let (_, error) = cluster.expect_failure(2, &attach)?;
    ensure!(
        error.contains("was removed from the cluster and cannot attach endpoints"),
        "{error}"
    );
    Ok(())
}
