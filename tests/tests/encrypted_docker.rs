//! Tests that the traffic of Docker containers on an encrypted network never appears on the
//! underlay as cleartext.

use anyhow::{Result, ensure};
use overlay_tests::{
    cluster::{SETTLE_TIMEOUT, spec_with_containers},
    container_hosts::{DockerHosts, DockerRelease},
    lab::eventually,
};

const PAYLOAD: &str = "the launch code is 0451";

#[test]
fn docker_container_traffic_is_always_encrypted() -> Result<()> {
    let spec = spec_with_containers(&["a", "b"]);
    let (mut cluster, hosts) = DockerHosts::with_cluster(spec, &[DockerRelease::Newest])?;
    let encrypted = ["--opt", "encrypted", "--subnet", "10.0.9.0/24"];
    let create = [
        &["network", "create", "-d", "ovl"],
        &encrypted[..],
        &["blue"],
    ]
    .concat();
    hosts.docker(1, &create)?;
    hosts.wait_for_network(2, "blue")?;
    let capture = cluster.lab.capture()?;
    let serve = format!("mkdir /w; echo {PAYLOAD} >/w/index.html; exec httpd -f -h /w");
    let web = [
        "run",
        "-d",
        "--name=web",
        "--network=blue",
        "box",
        "sh",
        "-c",
        &serve,
    ];
    hosts.docker(1, &web)?;
    hosts.docker(2, &["run", "-d", "--name=db", "--network=blue", "box"])?;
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
