//! Tests that `overlay status` reports the senders and requests that keep failing, and ignores noise
//! from outside.

use std::{
    fs::File,
    io::Write as _,
    net::UdpSocket,
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT, query_dns},
    lab::{Netns, NodeSpec, Spec},
};
use serde_json::Value;

const HOST_ADDRESS: &str = "10.7.0.200";
/// Longer than the delay of each problem.
const DURATION: Duration = Duration::from_secs(11);
/// An address of the lab at which nothing listens.
const DEAD_RESOLVER: &str = "172.30.0.2";

/// Connects `netns` to `host` by a veth pair, with a default route. The host's end is a port of a new
/// bridge if `is_bridged` is set.
fn connect(host: &Netns, netns: &Netns, prefix: &str, is_bridged: bool) -> Result<()> {
    let (port, name) = (format!("port{}", u8::from(is_bridged)), netns.name());
    host.ip(&format!(
        "link add {port} up type veth peer name lan netns {name}"
    ))?;
    if is_bridged {
        host.ip("link add vms up type bridge")?;
        host.ip(&format!("link set {port} master vms"))?;
    }
    let device = if is_bridged { "vms" } else { &port };
    host.ip(&format!("address add {prefix}.1/24 dev {device}"))?;
    netns.ip(&format!("address add {prefix}.2/24 dev lan"))?;
    netns.ip("link set lan up")?;
    netns
        .ip(&format!("route add default via {prefix}.1"))
        .map(drop)
}

/// Sends one datagram from a new port.
fn send(netns: &Netns, source: &str, destination: &str) -> Result<()> {
    let send = || UdpSocket::bind((source, 0))?.send_to(b"lost", (destination, 9));
    Ok(netns.enter(send)?.map(drop)?)
}

fn start_cluster() -> Result<Cluster> {
    let names = ["a", "vm", "outsider"].into_iter();
    let node = names.fold(NodeSpec::new(), |node, name| node.container(name, &[]));
    let mut cluster = Cluster::new(Spec::new().node(node))?;
    let mut config = File::options()
        .append(true)
        .open(cluster.agent(1)?.config_path())?;
    writeln!(config, "[dns]\nupstream = [\"{DEAD_RESOLVER}\"]")?;
    cluster.form(1, &[])?;
    cluster.create_network("blue", &["--subnet", "10.7.0.0/24", "--opt", "gateway"])?;
    cluster.create_network("small", &["--subnet", "10.8.0.0/29"])?;
    cluster.overlay(
        1,
        &["endpoint", "attach", "blue", "--host", "--ip", HOST_ADDRESS],
    )?;
    // Without a published port, the gateway would not forward, and no rule would see the packets.
    cluster.attach("a", "blue", &["--publish", "8080:80"])?;
    let (lab, host) = (&cluster.lab, &cluster.lab.node(1)?.netns);
    host.set_sysctl("net/ipv4/ip_forward", "1")?;
    connect(host, lab.netns("vm")?, "172.30.0", true)?;
    connect(host, lab.netns("outsider")?, "198.51.100", false)?;
    lab.netns("a")?
        .ip(&format!("route add 172.30.0.0/24 via {HOST_ADDRESS}"))?;
    cluster.wait_until_healthy()?;
    Ok(cluster)
}

#[test]
fn status_names_what_keeps_failing_and_ignores_outsiders() -> Result<()> {
    let cluster = start_cluster()?;
    let (lab, host) = (&cluster.lab, &cluster.lab.node(1)?.netns);
    let endpoint = lab.ip("a", "blue")?.to_string();
    let reserve = || cluster.overlay(1, &["address", "reserve", "small"]);
    let reserved = Vec::from_iter((0..8).map_while(|_| reserve().ok()));
    let fail_once = || -> Result<()> {
        send(lab.netns("a")?, &endpoint, "172.30.0.2")?;
        send(lab.netns("vm")?, "0.0.0.0", &endpoint)?;
        send(lab.netns("outsider")?, "0.0.0.0", &endpoint)?;
        query_dns(lab.netns("a")?, "example.com.")?;
        ensure!(reserve().is_err(), "the network has a free address");
        Ok(())
    };
    fail_once()?;
    cluster
        .check_healthy(1)
        .context("a single failure has failed the status")?;
    let started = Instant::now();
    while started.elapsed() < DURATION {
        sleep(Duration::from_secs(2));
        fail_once()?;
    }

    for (code, texts) in [
        (
            "sender_isolated",
            &["endpoint a ", "no_egress", "blue --opt egress"][..],
        ),
        (
            "sender_blocked",
            &[
                "172.30.0.2 on the bridge vms",
                "not_from_network",
                "endpoint attach",
            ],
        ),
        ("dns_forwarding_failed", &[DEAD_RESOLVER, "dns.upstream"]),
        ("network_addresses_exhausted", &["network small"]),
    ] {
        let problem = cluster.wait_for_problem(1, code, SETTLE_TIMEOUT)?;
        let (text, has_remedy) = (problem.to_string(), problem["remedy"] != "");
        ensure!(
            has_remedy && texts.iter().all(|it| text.contains(it)),
            "{text}"
        );
    }
    let status = cluster.status(1)?;
    ensure!(
        !status["problems"].to_string().contains("198.51.100.2"),
        "{status}"
    );
    let packets = |reason: &str| {
        let mut drops = status["drops"].as_array().into_iter().flatten();
        drops
            .find(|it| it["reason"] == reason)
            .map(|it| &it["packets"])
            .and_then(Value::as_u64)
    };
    let rounds = packets("no_egress").context("no_egress is not counted")?;
    ensure!(packets("not_from_network") == Some(2 * rounds), "{status}");

    // A saved ruleset contains the recorded connections, and must still load at boot.
    let saved = host.run("nft", "list ruleset")?;
    ensure!(
        saved.contains(&format!("172.30.0.2 . {endpoint} . ")),
        "{saved}"
    );
    let file = lab.directory().join("saved.nft");
    std::fs::write(&file, saved)?;
    lab.netns("outsider")?
        .run("nft", &format!("-f {}", file.display()))?;

    cluster.overlay(1, &["address", "release", "small", reserved[0].trim()])?;
    cluster.overlay(1, &["endpoint", "detach", "blue", "a"])?;
    let problems = cluster.status(1)?["problems"].to_string();
    for text in ["network_addresses_exhausted", "no_egress"] {
        ensure!(!problems.contains(text), "{problems}");
    }
    Ok(())
}
