//! Tests egress for the machines behind an owned subnet.

use std::{net::UdpSocket, time::Duration};

use anyhow::{Result, ensure};
use overlay_tests::{
    cluster::SETTLE_TIMEOUT,
    ensure_invariant,
    lab::{
        Netns, WIRE, command, eventually,
        traffic::{observed_source, transfer, wait_for_source},
    },
};

use crate::plain_gateways::{datagram_arrives, gateway_device, namespaces, single_node_cluster};

/// Connects `machine` to `router` as 10.20.0.5 and fd00:20::5.
fn connect_machine(router: &Netns, machine: &Netns) -> Result<()> {
    let name = machine.name();
    router.ip(&format!(
        "link add lan up type veth peer name lan netns {name}"
    ))?;
    machine.ip("link set lan up")?;
    for (netns, host) in [(router, 1), (machine, 5)] {
        netns.ip(&format!("address add 10.20.0.{host}/24 dev lan"))?;
        netns.ip(&format!("address add fd00:20::{host}/64 dev lan nodad"))?;
    }
    machine.ip("route add default via 10.20.0.1")?;
    machine.ip("route add default via fd00:20::1")?;
    router.set_sysctl("net/ipv4/ip_forward", "1")?;
    router.set_sysctl("net/ipv6/conf/all/forwarding", "1")
}

fn wait_for_egress(machine: &Netns, outside: &Netns) -> Result<()> {
    wait_for_source(machine, "198.18.2.254:80", outside, "198.18.1.1")?;
    wait_for_source(
        machine,
        "[2001:db8:0:2::ffff]:80",
        outside,
        "2001:db8:0:1::1",
    )
}

/// Opens a UDP flow from `machine`, and returns the server's socket, connected to the client.
fn open_flow(machine: &Netns, outside: &Netns) -> Result<UdpSocket> {
    let server = outside.enter(|| UdpSocket::bind("198.18.2.254:0"))??;
    server.set_read_timeout(Some(Duration::from_secs(5)))?;
    let to = server.local_addr()?;
    machine.enter(|| UdpSocket::bind("0.0.0.0:0")?.send_to(b"?", to))??;
    server.connect(server.recv_from(&mut [0])?.1)?;
    Ok(server)
}

/// Sends a reply, and checks that the host has never sent a packet for the subnet to its uplink.
fn assert_reply_does_not_leak(server: &UdpSocket, outside: &Netns) -> Result<()> {
    server.send(b"!")?;
    std::thread::sleep(Duration::from_millis(200));
    let counted = outside.run("nft", "list table ip leaks")?;
    ensure_invariant!(
        counted.contains("packets 0 "),
        "a reply followed the default route"
    );
    Ok(())
}

#[test]
fn owned_subnet_gets_egress_but_no_control_over_the_hosts_routing() -> Result<()> {
    let mut cluster = single_node_cluster(&["--opt=egress"])?;
    let owns = [
        "--owns=10.20.0.0/24",
        "--owns=fd00:20::/64",
        "--owns=198.18.1.128/25",
    ];
    cluster.attach("a", "blue", &owns)?;
    let ([a, _, host, outside], machine) = (namespaces(&cluster)?, cluster.lab.netns("c")?);
    connect_machine(a, machine)?;
    // The administrator's own marks and fallback route must not interfere.
    let marks = "table inet admin { chain marks { type filter hook prerouting priority -150; \
                 meta mark set 5; ct mark set ct mark or 6; }; }\n";
    command::capture_with_input(host.command("nft").args(["-f", "-"]), marks)?;
    for mode in ["2", "1"] {
        host.set_sysctl("net/ipv4/conf/all/rp_filter", mode)?;
        wait_for_egress(machine, outside)?;
    }
    host.ip("route add unreachable 10.20.0.0/24 metric 9999")?;
    wait_for_egress(machine, outside)?;
    host.ip("route delete unreachable 10.20.0.0/24 metric 9999")?;
    for to in ["198.18.2.254", "2001:db8:0:2::ffff"] {
        transfer(machine, outside, to.parse()?, 1 << 20, b"out")?;
    }
    for to in ["10.20.0.5", "fd00:20::5"] {
        let route = host.ip(&format!("route get {to}"))?;
        ensure_invariant!(
            route.contains(WIRE),
            "an endpoint changed the host's route: {route}"
        );
    }
    ensure_invariant!(
        !datagram_arrives(machine, "10.20.0.5", host, "198.18.1.1")?,
        "a machine reached the host from an address that the host routes elsewhere"
    );
    a.ip("address add 198.18.1.200/32 dev lo")?;
    ensure_invariant!(
        !datagram_arrives(a, "198.18.1.200", outside, "198.18.2.254")?,
        "an endpoint sent from an address of the host's LAN"
    );
    let status = cluster.overlay_allowing_problems(1, &["status"])?;
    ensure!(
        status.contains("198.18.1.128/25 have no egress"),
        "{status}"
    );
    let events = cluster.overlay(1, &["events", "--filter=type=alarm"])?;
    ensure!(!events.contains("routing rule"), "{events}");

    host.ip("rule delete priority 32750")?;
    wait_for_egress(machine, outside)?;
    let leaks = "table ip leaks { chain count { type filter hook prerouting priority -400; \
                 ip daddr 10.20.0.0/24 counter; }; }\n";
    command::capture_with_input(outside.command("nft").args(["-f", "-"]), leaks)?;
    host.set_sysctl("net/ipv4/ip_forward", "1")?;
    host.set_sysctl("net/ipv4/conf/all/rp_filter", "0")?;

    cluster.agent_mut(1)?.kill()?;
    let ([_, _, host, outside], machine) = (namespaces(&cluster)?, cluster.lab.netns("c")?);
    wait_for_egress(machine, outside)?;
    let server = open_flow(machine, outside)?;
    host.ip(&format!("link delete {}", gateway_device(host)?))?;
    assert_reply_does_not_leak(&server, outside)?;

    cluster.agent_mut(1)?.start()?;
    let ([_, _, host, outside], machine) = (namespaces(&cluster)?, cluster.lab.netns("c")?);
    wait_for_egress(machine, outside)?;
    let server = open_flow(machine, outside)?;
    cluster.overlay(1, &["endpoint", "detach", "blue", "a"])?;
    eventually(SETTLE_TIMEOUT, || {
        let left = host.ip("rule")? + &host.ip("-6 rule")? + &host.ip("route show table all")?;
        ensure!(!left.contains("28500"), "{left}");
        Ok(())
    })?;
    assert_reply_does_not_leak(&server, outside)?;
    ensure!(observed_source(machine, "198.18.2.254:80", outside).is_err());
    Ok(())
}
