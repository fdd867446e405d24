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

const BLUE_GATEWAY: &str = "10.7.0.1";
const RED_GATEWAY: &str = "10.6.0.200";
const RED_BROADCAST: &str = "10.6.0.255";
const FOREIGN_MAC: &str = "02:00:00:00:00:99";
/// The delay of each problem.
const DELAY: Duration = Duration::from_secs(10);
/// Longer than the interval at which the firewall samples a sender.
const ROUND_INTERVAL: Duration = Duration::from_millis(2500);
/// More datagrams than the firewall can hold samples.
const FLOOD: usize = 5000;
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

/// Sends `count` datagrams of one flow.
fn send(netns: &Netns, source: &str, destination: &str, count: usize) -> Result<()> {
    let send = || {
        let socket = UdpSocket::bind((source, 4000))?;
        socket.set_broadcast(true)?;
        (0..count).try_for_each(|_| socket.send_to(b"lost", (destination, 9)).map(drop))
    };
    Ok(netns.enter(send)??)
}

fn start_cluster() -> Result<Cluster> {
    let names = ["a", "scanner", "nested", "vm", "outsider"].into_iter();
    let node = names.fold(NodeSpec::new(), |node, name| node.container(name, &[]));
    let mut cluster = Cluster::new(Spec::new().node(node))?;
    let mut config = File::options()
        .append(true)
        .open(cluster.agent(1)?.config_path())?;
    writeln!(config, "[dns]\nupstream = [\"{DEAD_RESOLVER}\"]")?;
    let host = &cluster.lab.node(1)?.netns;
    host.set_sysctl("net/ipv4/ip_forward", "1")?;
    let hook = "type nat hook prerouting priority dstnat";
    let rule = format!("ip daddr {BLUE_GATEWAY} udp dport 9 dnat to 172.30.0.2");
    host.run(
        "nft",
        &format!("table ip admin {{ chain ports {{ {hook} ; {rule} ; }} ; }}"),
    )?;
    cluster.form(1, &[])?;
    cluster.create_network("small", &["--subnet", "10.8.0.0/29"])?;
    for (network, subnet, host_address) in [
        // An attached host would forward the translated packets.
        ("blue", "10.7.0.0/24", None),
        ("red", "10.6.0.0/24", Some(RED_GATEWAY)),
        ("green", "10.5.0.0/24", None),
    ] {
        cluster.create_network(network, &["--subnet", subnet, "--opt", "gateway"])?;
        if let Some(address) = host_address {
            cluster.overlay(
                1,
                &["endpoint", "attach", network, "--host", "--ip", address],
            )?;
        }
    }
    cluster.attach("a", "blue", &[])?;
    cluster.attach("nested", "blue", &[])?;
    // Only a gateway with egress or a published port forwards.
    cluster.attach("scanner", "red", &["--publish", "8080:80"])?;
    let (lab, host) = (&cluster.lab, &cluster.lab.node(1)?.netns);
    connect(host, lab.netns("vm")?, "172.30.0", true)?;
    connect(host, lab.netns("outsider")?, "198.51.100", false)?;
    lab.netns("vm")?.ip("address add 172.30.0.3/24 dev lan")?;
    lab.netns("scanner")?
        .ip(&format!("route add 172.30.0.0/24 via {RED_GATEWAY}"))?;
    let nested = lab.netns("nested")?;
    nested.ip(&format!(
        "link add inner link eth0 address {FOREIGN_MAC} up type macvlan"
    ))?;
    nested.ip("address add 10.4.0.2/24 dev inner")?;
    cluster.wait_until_healthy()?;
    Ok(cluster)
}

/// Each row is a problem's code, followed by parts of its message and its remedy.
const EXPECTED: [&[&str]; 8] = [
    &[
        "sender_isolated",
        "endpoint a ",
        "translated_no_egress",
        "to 172.30.0.2",
        "blue --opt egress",
    ],
    &[
        "sender_isolated",
        "endpoint scanner ",
        "no_egress",
        "red --opt egress",
    ],
    &[
        "sender_isolated",
        "endpoint nested ",
        "SpoofedMac",
        FOREIGN_MAC,
        "--mac",
    ],
    &[
        "sender_blocked",
        "172.30.0.2 on the bridge vms",
        "not_from_network",
        "endpoint attach",
    ],
    &[
        "sender_blocked",
        "172.30.0.3 on the bridge vms",
        "unreachable_route",
        "endpoint attach",
    ],
    &[
        "sender_isolated",
        "this host ",
        "SpoofedAddress",
        "from 172.30.0.1",
        "--owns",
    ],
    &["dns_forwarding_failed", DEAD_RESOLVER, "dns.upstream"],
    &["network_addresses_exhausted", "network small"],
];

fn missing_problem(status: &Value) -> Option<&'static [&'static str]> {
    EXPECTED.into_iter().find(|texts| {
        let mut problems = status["problems"].as_array().into_iter().flatten();
        !problems.any(|it| {
            let problem = it.to_string();
            it["remedy"] != "" && texts.iter().all(|text| problem.contains(text))
        })
    })
}

#[test]
fn status_names_what_keeps_failing_and_ignores_outsiders() -> Result<()> {
    let cluster = start_cluster()?;
    let (lab, host) = (&cluster.lab, &cluster.lab.node(1)?.netns);
    let endpoint = lab.ip("a", "blue")?.to_string();
    let reserve = || cluster.overlay(1, &["address", "reserve", "small"]);
    let reserved = Vec::from_iter((0..8).map_while(|_| reserve().ok()));
    let fail_once = || -> Result<()> {
        send(lab.netns("a")?, &endpoint, BLUE_GATEWAY, 1)?;
        send(lab.netns("scanner")?, "0.0.0.0", "172.30.0.2", 1)?;
        send(lab.netns("nested")?, "0.0.0.0", "10.4.0.3", 1)?;
        send(lab.netns("vm")?, "172.30.0.2", &endpoint, 1)?;
        send(lab.netns("vm")?, "172.30.0.3", "10.5.0.9", 1)?;
        send(host, "172.30.0.1", &endpoint, 1)?;
        // Discovery protocols and outsiders cause only noise.
        send(host, "172.30.0.1", RED_BROADCAST, 1)?;
        send(lab.netns("outsider")?, "0.0.0.0", &endpoint, 1)?;
        send(lab.netns("outsider")?, "0.0.0.0", "10.5.0.9", 1)?;
        query_dns(lab.netns("a")?, "example.com.")?;
        ensure!(reserve().is_err(), "the network has a free address");
        Ok(())
    };
    fail_once()?;
    send(lab.netns("scanner")?, "0.0.0.0", "172.30.0.2", FLOOD)?;
    cluster
        .check_healthy(1)
        .context("a single failure has failed the status")?;
    let (deadline, mut rounds) = (Instant::now() + SETTLE_TIMEOUT + DELAY, 1);
    let status = loop {
        sleep(ROUND_INTERVAL);
        fail_once()?;
        rounds += 1;
        let status = cluster.status(1)?;
        match missing_problem(&status) {
            Some(texts) => ensure!(Instant::now() < deadline, "no {texts:?} in {status}"),
            None => break status,
        }
    };

    for noise in ["198.51.100.2", RED_BROADCAST] {
        ensure!(!status["problems"].to_string().contains(noise), "{status}");
    }
    for (reason, expected) in [
        ("translated_no_egress", rounds),
        ("no_egress", rounds + FLOOD),
        ("not_from_network", 2 * rounds),
        ("unreachable_route", 2 * rounds),
    ] {
        let mut drops = status["drops"].as_array().into_iter().flatten();
        let packets = drops
            .find(|it| it["reason"] == reason)
            .map(|it| &it["packets"]);
        ensure!(
            packets == Some(&expected.into()),
            "{reason} is not {expected}: {status}"
        );
    }

    // A saved ruleset contains the samples, and must still load at boot.
    let saved = host.run("nft", "list ruleset")?;
    ensure!(
        saved.contains(&format!("172.30.0.2 . {endpoint} ")),
        "{saved}"
    );
    let file = lab.directory().join("saved.nft");
    std::fs::write(&file, saved)?;
    lab.netns("outsider")?
        .run("nft", &format!("-f {}", file.display()))?;

    cluster.overlay(1, &["address", "release", "small", reserved[0].trim()])?;
    cluster.overlay(1, &["endpoint", "detach", "blue", "a"])?;
    let problems = cluster.status(1)?["problems"].to_string();
    for text in ["network_addresses_exhausted", "endpoint a "] {
        ensure!(!problems.contains(text), "{problems}");
    }
    Ok(())
}
