//! Tests that the traffic of Docker containers on an encrypted network never appears on the
//! underlay as cleartext. The test starts with the commands of the Compose quick start.

use std::fs;

use anyhow::{Result, ensure};
use overlay_tests::{
    cluster::{SETTLE_TIMEOUT, spec_with_containers},
    lab::eventually,
    quick_start::QuickStart,
};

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

    // The network has no egress by default. After a disconnect, packets for the network must not
    // follow the bridge's default route either.
    let routes = hosts.exec(2, "db", &["ip", "route"])?;
    ensure!(!routes.contains("default"), "{routes}");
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
    Ok(())
}
