//! Tests that the traffic of Docker containers on an encrypted network never appears on the
//! underlay as cleartext. The test starts with the commands of the Compose quick start.

use std::fs;

use anyhow::{Result, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT, spec_with_containers},
    container_hosts::DockerHosts,
    lab::eventually,
    quick_start::QuickStart,
};

use crate::{docker_driver::one_cluster_swarm::docker, encrypted_network_change::update};

const PAYLOAD: &str = "the launch code is 0451";

#[test]
fn docker_container_traffic_is_always_encrypted() -> Result<()> {
    let spec = spec_with_containers(&["a", "b"]);
    let serve = format!("mkdir /w; echo {PAYLOAD} >/w/index.html; exec httpd -f -h /w");
    let mut guide = QuickStart::read("compose");
    guide.replace("nginx", &format!("box\n    command: [sh, -c, '{serve}']"))?;
    guide.replace("alpine", "box\n    container_name: db")?;
    guide.replace("docker compose", "docker compose -f /run/compose.yaml")?;
    let (mut cluster, hosts) = guide.create_docker_cluster(spec)?;
    for node in [1, 2] {
        fs::write(hosts.path(node, "/run/compose.yaml")?, guide.yaml()?)?;
    }
    let capture = cluster.lab.capture()?;
    guide.follow("Start the containers", &cluster, Some(&hosts))?;
    guide.follow("Verify", &cluster, Some(&hosts))?;
    let fetch = |host: &str| {
        let url = format!("http://{host}/");
        let body = hosts.exec(2, "db", &["wget", "-qO-", "-T5", &url])?;
        ensure!(body == PAYLOAD, "{body}");
        Ok(())
    };
    eventually(SETTLE_TIMEOUT, || fetch("web"))?;

    // Traffic continues through a key rotation and an agent outage. Names on other hosts do not
    // resolve during the outage, so use the address.
    cluster.overlay(1, &["keys", "rotate"])?;
    for _ in 0..10 {
        fetch("web")?;
    }
    cluster.agent_mut(2)?.kill()?;
    fetch("10.0.9.2")?;
    cluster.agent_mut(2)?.start()?;
    eventually(SETTLE_TIMEOUT, || fetch("web"))?;

    // The quick start enables egress. After a disconnect, packets for the network must not follow
    // the default route.
    let routes = hosts.exec(2, "db", &["ip", "route"])?;
    ensure!(routes.contains("default"), "{routes}");
    hosts.docker(2, &["network", "connect", "bridge", "db"])?;
    hosts.docker(2, &["network", "disconnect", "blue", "db"])?;
    let ping = hosts.exec_output(2, "db", &["ping", "-c1", "-W1", "10.0.9.2"])?;
    ensure!(
        ping.stderr.contains("unreachable"),
        "{}{}",
        ping.stdout,
        ping.stderr
    );

    let wire = capture.stop()?;
    wire.check_complete()?;
    ensure!(wire.esp_count() > 50, "{}", wire.summary());
    let cleartext = wire.count(|kind| format!("{kind:?}").contains("Vxlan"));
    overlay_tests::ensure_invariant!(cleartext == 0, "cleartext on the wire: {}", wire.summary());
    overlay_tests::ensure_invariant!(
        wire.count_containing(PAYLOAD.as_bytes()) == 0,
        "the payload is on the wire unencrypted"
    );

    check_egress_default(&cluster, &hosts)?;

    // With `--opt egress`, containers get a default route, and the status reports the egress.
    let open = [
        "--opt",
        "encrypted",
        "--opt",
        "egress",
        "--subnet",
        "10.0.8.0/24",
        "open",
    ];
    hosts.docker(
        1,
        &[&["network", "create", "-d", "ovl"], &open[..]].concat(),
    )?;
    eventually(SETTLE_TIMEOUT, || {
        // Use `--rm`, because a container that fails to start would block its name for the next
        // attempt.
        let run = ["run", "--rm", "-d", "--name=out", "--network=open", "box"];
        hosts.docker(1, &run).map(drop)
    })?;
    let routes = hosts.exec(1, "out", &["ip", "route"])?;
    ensure!(routes.contains("default"), "{routes}");
    let status = cluster.status(1)?;
    ensure!(status["encryption"]["egress"][0] == "open", "{status}");
    check_later_encryption(&cluster, &hosts)
}

/// Encrypts a network that Docker has created. Its container keeps its egress, also after a restart.
fn check_later_encryption(cluster: &Cluster, hosts: &DockerHosts) -> Result<()> {
    docker(
        hosts,
        1,
        "network create -d ovl --subnet 10.0.7.0/24 late",
        &[],
    )?;
    let run = "run -d --name=app --network=late --stop-signal=KILL box sleep 3600";
    docker(hosts, 1, run, &[])?;
    let text = update(cluster, "--encrypted late")?;
    ensure!(text.contains("keep their egress"), "{text}");
    let check = || {
        let seen = hosts.exec(1, "app", &["sh", "-c", "ip link; ip route"])?;
        ensure!(
            seen.contains(" mtu 1416 ") && seen.contains("default"),
            "{seen}"
        );
        Ok(())
    };
    eventually(SETTLE_TIMEOUT, check)?;
    docker(hosts, 1, "restart app", &[])?;
    check()
}

/// Follows the advice of the status in a cluster without egress by default. Leaves the setting off.
fn check_egress_default(cluster: &Cluster, hosts: &DockerHosts) -> Result<()> {
    let set = |value| cluster.overlay(1, &["network", "egress-default", value]);
    let has_egress =
        || Ok::<_, anyhow::Error>(hosts.exec(1, "job", &["ip", "route"])?.contains("default"));
    let publish = "run --rm --network=blue -p 8000:80 box true";
    set("off")?;
    docker(
        hosts,
        1,
        "run -d --name=job --network=blue --stop-signal=KILL box sleep 3600",
        &[],
    )?;
    ensure!(!has_egress()?);
    let (_, text) = hosts.docker_expect_failure(1, &Vec::from_iter(publish.split(' ')))?;
    ensure!(text.contains("overlay network egress-default on"), "{text}");
    cluster.wait_for_problem_text(1, "overlay network egress-default on")?;
    // The reminder does not make the command fail.
    eventually(SETTLE_TIMEOUT, || cluster.overlay(1, &["status"]))?;

    set("on")?;
    docker(hosts, 1, publish, &[])?;
    docker(hosts, 1, "restart job", &[])?;
    ensure!(has_egress()?);
    eventually(SETTLE_TIMEOUT, || {
        let status = cluster.status(1)?;
        ensure!(
            !status.to_string().contains("docker_egress_off"),
            "{status}"
        );
        ensure!(status["encryption"]["egress"][0] == "blue", "{status}");
        Ok(())
    })?;
    set("off").map(drop)
}
