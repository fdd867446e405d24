//! Tests traffic that enters or leaves a network: gateways, egress, published ports, owned subnets
//! and nested tunnels.

use std::{
    io::ErrorKind,
    net::{TcpListener, UdpSocket},
    thread,
    time::Duration,
};

use anyhow::{Result, ensure};
use overlay_tests::{
    SharedFixture,
    cluster::{Cluster, SETTLE_TIMEOUT},
    ensure_invariant,
    lab::{
        Netns, NodeSpec, Spec, WIRE, command, eventually,
        traffic::{UdpEcho, UdpSink, observed_source, transfer, wait_for_source},
    },
    one_cluster,
};

use crate::plain_replies::{exchange, open_tcp};

pub const SUBNETS: [&str; 2] = ["--subnet=10.0.9.0/24", "--subnet=fd00:9::/64"];

/// Starts a cluster with the network `blue`. Node 1 has containers `a` and `c`, and node 2 has `b`
/// and `d`. The router between the nodes acts as the external network.
pub fn cluster(options: &[&str]) -> Result<Cluster> {
    let cluster = start_agents(2)?;
    create_blue(&cluster, options)?;
    Ok(cluster)
}

/// Like [`cluster`], but node 2 runs no agent.
pub fn single_node_cluster(options: &[&str]) -> Result<Cluster> {
    let cluster = start_agents(1)?;
    create_blue(&cluster, options)?;
    Ok(cluster)
}

fn start_agents(count: u32) -> Result<Cluster> {
    let node = |one, other| {
        NodeSpec::new()
            .dual()
            .container(one, &[])
            .container(other, &[])
    };
    let spec = Spec::new().routed().node(node("a", "c"));
    let mut cluster = Cluster::new(spec.node(node("b", "d")))?;
    cluster.agents.retain(|agent| agent.node <= count);
    cluster.form(1, &[])?;
    for node in &cluster.lab.nodes {
        // Disable forwarding explicitly, because a new namespace inherits the test machine's
        // setting.
        node.netns.set_sysctl("net/ipv4/ip_forward", "0")?;
    }
    Ok(cluster)
}

fn create_blue(cluster: &Cluster, options: &[&str]) -> Result<()> {
    cluster
        .create_network("blue", &[&SUBNETS, options].concat())
        .map(drop)
}

/// Attaches `a` as 10.0.9.2 with `options`, and `b` as 10.0.9.3.
pub fn attach_both(cluster: &mut Cluster, options: &[&str]) -> Result<()> {
    cluster.attach(
        "a",
        "blue",
        &[&["--ip=10.0.9.2", "--ip=fd00:9::2"], options].concat(),
    )?;
    cluster.attach("b", "blue", &["--ip=10.0.9.3", "--ip=fd00:9::3"])?;
    cluster.wait_for_ping("a", "b", "blue")
}

/// Returns the namespaces of container `a`, container `b`, node 1 and the external router, in that
/// order.
pub fn namespaces(cluster: &Cluster) -> Result<[&Netns; 4]> {
    let lab = &cluster.lab;
    Ok([
        lab.netns("a")?,
        lab.netns("b")?,
        &lab.node(1)?.netns,
        &lab.underlay.netns,
    ])
}

/// Returns whether a UDP datagram from address `from` in `client` reaches address `to` in `server`.
/// The return path is not tested.
pub fn datagram_arrives(client: &Netns, from: &str, server: &Netns, to: &str) -> Result<bool> {
    let sink = server.enter(|| UdpSocket::bind("[::]:9"))??;
    sink.set_read_timeout(Some(Duration::from_millis(500)))?;
    let sent = client.enter(|| UdpSocket::bind((from, 0))?.send_to(b"through", (to, 9)))?;
    // The sender's own firewall reports a drop as this error.
    if (sent.as_ref()).is_err_and(|it| it.kind() == ErrorKind::PermissionDenied) {
        return Ok(false);
    }
    sent?;
    Ok(sink.recv(&mut [0]).is_ok())
}

fn assert_no_route(netns: &Netns, to: &str) -> Result<()> {
    let routed = netns.enter(|| UdpSocket::bind("[::]:0")?.connect((to, 9)))?;
    ensure!(
        routed.is_err_and(|error| error.kind() == ErrorKind::HostUnreachable),
        "{to} is routed"
    );
    Ok(())
}

#[test]
fn gateway_connects_only_hosts_and_endpoints() -> Result<()> {
    let mut cluster = cluster(&["--opt=gateway"])?;
    eventually(SETTLE_TIMEOUT, || {
        assert_no_route(&cluster.lab.node(2)?.netns, "10.0.9.2")
    })?;
    attach_both(&mut cluster, &[])?;
    cluster.create_network("closed", &["--subnet=10.0.8.0/24"])?;
    cluster.attach("c", "closed", &[])?;
    cluster.wait_for_endpoints(1, &["a", "host-node-1", "c"])?;
    let [a, b, host, outside] = namespaces(&cluster)?;
    wait_for_source(host, "10.0.9.2:80", a, "10.0.9.254")?;
    wait_for_source(host, "10.0.9.3:80", b, "10.0.9.254")?;
    wait_for_source(host, "[fd00:9::3]:80", b, "fd00:9::ffff:ffff:ffff:fffe")?;
    wait_for_source(a, "10.0.9.1:80", host, "10.0.9.2")?;
    wait_for_source(a, "[fd00:9::1]:80", host, "fd00:9::2")?;
    wait_for_source(b, "10.0.9.1:80", &cluster.lab.node(2)?.netns, "10.0.9.3")?;
    wait_for_source(b, "10.0.9.254:80", host, "10.0.9.3")?;
    ensure!(observed_source(cluster.lab.netns("c")?, "10.0.8.1:80", host).is_err());
    // `dataplane show` succeeds only if the kernel matches the desired state.
    eventually(SETTLE_TIMEOUT, || {
        cluster.overlay(1, &["dataplane", "show"])
    })?;
    let events = cluster.overlay(1, &["events", "--filter=type=alarm"])?;
    ensure!(events.trim().is_empty(), "{events}");

    host.set_sysctl("net/ipv4/ip_forward", "1")?;
    a.ip("route add default via 10.0.9.1")?;
    outside.ip("route add 10.0.9.0/24 via 198.18.1.1")?;
    outside.ip("address add 10.0.9.77/32 dev lo")?;
    ensure_invariant!(
        !datagram_arrives(a, "10.0.9.2", outside, "198.18.1.254")?,
        "a container reached an external host without egress"
    );
    ensure_invariant!(
        !datagram_arrives(outside, "198.18.1.254", a, "10.0.9.2")?,
        "an external host reached a container"
    );
    ensure_invariant!(
        !datagram_arrives(outside, "10.0.9.77", host, "198.18.1.1")?,
        "an external host spoofed an endpoint's address"
    );
    ensure_invariant!(
        !datagram_arrives(outside, "198.18.1.254", host, "10.0.9.254")?,
        "an external host reached the gateway address"
    );

    cluster.agent_mut(1)?.kill()?;
    let [_, b, host, _] = namespaces(&cluster)?;
    wait_for_source(host, "10.0.9.3:80", b, "10.0.9.254")?;
    host.ip(&format!("link delete {}", gateway_device(host)?))?;
    assert_no_route(host, "10.0.9.3")?;
    assert_no_route(host, "fd00:9::3")?;
    cluster.agent_mut(1)?.start()?;
    let [_, b, host, _] = namespaces(&cluster)?;
    wait_for_source(host, "10.0.9.3:80", b, "10.0.9.254")
}

pub fn gateway_device(host: &Netns) -> Result<String> {
    let route = host.ip("route get 10.0.9.3")?;
    Ok(route
        .split(' ')
        .filter(|word| word.starts_with("ovlg"))
        .collect())
}

#[test]
fn host_attachment_survives_reboot_and_network_removal_cleans_up() -> Result<()> {
    let mut cluster = cluster(&["--opt=egress"])?;
    let host = &cluster.lab.node(1)?.netns;
    host.ip(&format!("address add 10.0.9.1/32 dev {WIRE}"))?;
    cluster.expect_attach_failure(
        "a",
        "blue",
        &[],
        "gateway address 10.0.9.1 is in use on wire0",
    )?;
    cluster
        .lab
        .node(1)?
        .netns
        .ip(&format!("address delete 10.0.9.1/32 dev {WIRE}"))?;
    for _twice in 0..2 {
        cluster.overlay(1, &["endpoint", "attach", "blue", "--host"])?;
    }
    // Simulate a reboot by removing the runtime state and the kernel state.
    cluster.agent_mut(1)?.stop()?;
    std::fs::remove_file(cluster.agent(1)?.run_dir().join("endpoints.json"))?;
    cluster.overlay(1, &["dataplane", "clear", "--yes"])?;
    cluster.agent_mut(1)?.start()?;
    cluster.attach("b", "blue", &["--ip=10.0.9.3"])?;
    let [_, b, host, _] = namespaces(&cluster)?;
    wait_for_source(host, "10.0.9.3:80", b, "10.0.9.254")?;
    cluster.overlay(1, &["endpoint", "detach", "blue", "host-node-1"])?;
    let (_, output) = cluster.expect_failure(2, &["endpoint", "detach", "blue", "host-node-2"])?;
    ensure!(output.contains("detach those endpoints first"), "{output}");
    cluster.overlay(2, &["endpoint", "detach", "blue", "b"])?;
    cluster.wait_for_endpoints(1, &[])?;
    eventually(Duration::from_secs(40), || {
        cluster.overlay(1, &["network", "rm", "--yes", "blue"])
    })?;
    for node in &cluster.lab.nodes {
        cluster.wait_for_endpoints(node.index, &[])?;
        eventually(SETTLE_TIMEOUT, || {
            let netns = &node.netns;
            let left = netns.ip("link")?
                + &netns.ip("route show table all")?
                + &netns.run("nft", "list ruleset")?;
            ensure!(
                !left.contains("ovlg") && !left.contains("unreachable 10.0.9."),
                "{left}"
            );
            ensure!(
                netns
                    .sysctl(&format!("net/ipv4/conf/{WIRE}/forwarding"))?
                    .trim()
                    == "0"
            );
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn egress_reaches_outside_hosts_but_no_other_network() -> Result<()> {
    let mut cluster = cluster(&["--opt=egress"])?;
    cluster.create_network("closed", &["--subnet=10.0.8.0/24"])?;
    cluster.attach("d", "closed", &["--owns=10.20.0.0/24"])?;
    attach_both(&mut cluster, &[])?;
    let [a, b, host, outside] = namespaces(&cluster)?;
    wait_for_source(a, "198.18.2.254:80", outside, "198.18.1.1")?;
    wait_for_source(a, "[2001:db8:0:2::ffff]:80", outside, "2001:db8:0:1::1")?;
    wait_for_source(a, "198.18.1.1:80", host, "10.0.9.2")?;
    wait_for_source(a, "10.0.9.3:80", b, "10.0.9.2")?;
    transfer(a, outside, "198.18.2.254".parse()?, 1 << 20, b"out")?;
    outside.ip("address add 10.0.8.5/32 dev lo")?;
    outside.ip("route add 10.0.9.0/24 via 198.18.1.1")?;
    let vxlan = UdpSink::start(outside, 4789, "port1", &[])?;
    a.enter(|| UdpSocket::bind("0.0.0.0:0")?.send_to(&[8; 60], "198.18.1.254:4789"))??;
    eventually(SETTLE_TIMEOUT, || {
        ensure!(datagram_arrives(a, "10.0.9.2", outside, "198.18.1.254")?);
        Ok(())
    })?;
    ensure_invariant!(
        vxlan.received().is_empty(),
        "an endpoint sent VXLAN from its host's address"
    );
    ensure_invariant!(
        !datagram_arrives(a, "10.0.9.2", outside, "10.0.8.5")?,
        "a packet for another network left through egress"
    );
    outside.ip("address add 10.20.0.5/32 dev lo")?;
    ensure_invariant!(
        !datagram_arrives(a, "10.0.9.2", outside, "10.20.0.5")?,
        "a packet for an owned subnet of another network left through egress"
    );
    ensure_invariant!(
        !datagram_arrives(outside, "198.18.1.254", a, "10.0.9.2")?,
        "an external host reached a container"
    );

    // The host must not forward unrelated traffic until the administrator enables `ip_forward`.
    let lan = cluster.lab.netns("c")?;
    host.ip(&format!(
        "link add lan up type veth peer name lan netns {}",
        lan.name()
    ))?;
    host.ip("address add 203.0.113.1/24 dev lan")?;
    for line in [
        "link set lan up",
        "address add 203.0.113.2/24 dev lan",
        "route add default via 203.0.113.1",
    ] {
        lan.ip(line)?;
    }
    outside.ip("route add 203.0.113.0/24 via 198.18.1.1")?;
    wait_for_source(a, "203.0.113.2:80", lan, "203.0.113.1")?;
    ensure!(!datagram_arrives(
        outside,
        "198.18.1.254",
        lan,
        "203.0.113.2"
    )?);
    host.set_sysctl("net/ipv4/ip_forward", "1")?;
    wait_for_source(outside, "203.0.113.2:80", lan, "198.18.1.254")
}

#[test]
fn published_ports_keep_source_ip_and_survive_restarts_and_firewall_reloads() -> Result<()> {
    let mut cluster = single_node_cluster(&["--opt=gateway"])?;
    cluster.attach(
        "a",
        "blue",
        &[
            "--ip=10.0.9.2",
            "--publish=8080:80",
            "--publish=127.0.0.1:8081:80",
        ],
    )?;
    let assert_reachable = |cluster: &Cluster| {
        let [a, _, _, outside] = namespaces(cluster)?;
        wait_for_source(outside, "198.18.1.1:8080", a, "198.18.1.254")?;
        wait_for_source(outside, "[2001:db8:0:1::1]:8080", a, "2001:db8:0:1::ffff")
    };
    assert_reachable(&cluster)?;
    let [a, _, host, outside] = namespaces(&cluster)?;
    wait_for_source(host, "198.18.1.1:8080", a, "198.18.1.1")?;
    ensure!(observed_source(outside, "198.18.1.1:8081", a).is_err());
    for (client, address) in [(host, "127.0.0.1:8081"), (a, "198.18.1.1:8080")] {
        eventually(SETTLE_TIMEOUT, || observed_source(client, address, a))?;
    }
    ensure_invariant!(
        !datagram_arrives(a, "10.0.9.2", outside, "198.18.1.254")?,
        "a published port enabled egress"
    );
    for listing in [&["endpoint", "ls"][..], &["status"]] {
        let output = cluster.overlay_allowing_problems(1, listing)?;
        ensure!(output.contains("127.0.0.1:8081:80/tcp"), "{output}");
    }
    // Replace the ruleset as a firewalld reload does, and add a drop policy as ufw and Docker do.
    let firewall = "flush ruleset
        table inet firewalld { chain forward { type filter hook forward priority 10; reject; }; }
        table ip filter { chain FORWARD { type filter hook forward priority 0; policy drop; }; }\n";
    command::capture_with_input(host.command("nft").args(["-f", "-"]), firewall)?;
    assert_reachable(&cluster)?;
    cluster.agent_mut(1)?.kill()?;
    assert_reachable(&cluster)?;
    cluster.agent_mut(1)?.start()?;
    cluster.wait_until_healthy()?;
    assert_reachable(&cluster)
}

static CLUSTER: SharedFixture<Cluster> = SharedFixture::new(|| start_agents(2));

one_cluster! {
    CLUSTER:
    active_udp_flow_follows_a_republished_port,
    conflicting_ports_and_subnets_are_rejected_without_leaks,
    endpoint_may_use_only_addresses_in_its_owned_subnet,
    a_tunnel_between_containers_carries_large_packets,
    tcp_of_a_nested_container_needs_no_icmp,
}

fn active_udp_flow_follows_a_republished_port(cluster: &mut Cluster) -> Result<()> {
    cluster.reset()?;
    create_blue(cluster, &["--opt=egress"])?;
    let client = cluster
        .lab
        .underlay
        .netns
        .enter(|| UdpSocket::bind("0.0.0.0:0"))??;
    client.set_read_timeout(Some(Duration::from_millis(200)))?;
    for container in ["a", "c"] {
        cluster.attach(container, "blue", &["--publish=5353:7/udp"])?;
        let _echo = UdpEcho::start(
            cluster.lab.netns(container)?,
            cluster.lab.ip(container, "blue")?,
            7,
        )?;
        eventually(Duration::from_secs(20), || {
            client.send_to(container.as_bytes(), "198.18.1.1:5353")?;
            let mut reply = [0];
            client.recv(&mut reply)?;
            ensure!(reply == container.as_bytes());
            Ok(())
        })?;
        cluster.overlay(1, &["endpoint", "detach", "blue", container])?;
        client.send_to(b"-", "198.18.1.1:5353")?;
    }
    Ok(())
}

fn conflicting_ports_and_subnets_are_rejected_without_leaks(cluster: &mut Cluster) -> Result<()> {
    cluster.reset()?;
    create_blue(cluster, &["--opt=gateway"])?;
    cluster.create_network("closed", &["--subnet=10.0.8.0/24"])?;
    cluster.attach("a", "blue", &["-p8080:80", "--owns=10.20.0.0/24"])?;
    let _program = cluster
        .lab
        .node(1)?
        .netns
        .enter(|| TcpListener::bind("127.0.0.1:2222"))??;
    for (container, options, message) in [
        (
            "c",
            "-p198.18.1.1:8080:81",
            "conflicts with 8080:80/tcp of endpoint a",
        ),
        (
            "c",
            "-p81:80 -p81:82",
            "conflicts with 81:80/tcp of endpoint c",
        ),
        ("c", "-p2222:22", "in use by another process on this host"),
        ("c", "-p4789:1/udp", "the overlay's own tunnels"),
        (
            "c",
            "-p203.0.113.9:80:80",
            "an IP address that this host does not have",
        ),
        ("c", "-p80", "such as 8080:80"),
        (
            "c",
            "--owns=10.20.0.128/25",
            "overlaps 10.20.0.0/24 of endpoint a",
        ),
        (
            "b",
            "--owns=10.20.0.0/16",
            "overlaps 10.20.0.0/24 of endpoint a on node-1",
        ),
        ("c", "--owns=10.0.9.64/26", "of network blue"),
        ("c", "--owns=10.0.8.0/25", "of network closed"),
        ("c", "--owns=0.0.0.0/0", "special-purpose addresses"),
    ] {
        cluster.expect_attach_failure(
            container,
            "blue",
            &options.split(' ').collect::<Vec<_>>(),
            message,
        )?;
    }
    check_late_rejection_removes_the_gateway(cluster)?;
    cluster.expect_attach_failure("b", "closed", &["--owns=10.20.0.0/25"], "of endpoint a")?;
    cluster.expect_attach_failure("c", "closed", &["-p81:80"], "--opt gateway")?;
    cluster.overlay(1, &["endpoint", "detach", "blue", "a"])?;
    cluster.attach("b", "blue", &["--owns=10.20.0.0/16"])?;
    cluster.attach("c", "blue", &["-p8080:80"])?;
    cluster.wait_until_healthy()
}

/// Delays the manager's rejection of a subnet until the gateway sync of node 2, which runs every
/// second, has seen the endpoint.
fn check_late_rejection_removes_the_gateway(cluster: &Cluster) -> Result<()> {
    let netns = cluster.lab.netns("b")?.name();
    let attach = format!("endpoint attach blue --name=b --netns={netns} --owns=10.20.0.0/16");
    let mut attach = cluster.command(2, &Vec::from_iter(attach.split(' ')))?;
    cluster.agent(1)?.set_paused(true)?;
    let attach = command::BackgroundProcess::spawn(&mut attach)?;
    eventually(SETTLE_TIMEOUT, || {
        let names = cluster.endpoint_names(2)?;
        ensure!(names.iter().any(|it| it == "b"), "{names:?}");
        Ok(())
    })?;
    thread::sleep(Duration::from_millis(1500));
    cluster.agent(1)?.set_paused(false)?;
    let output = attach.wait(SETTLE_TIMEOUT)?;
    let left = cluster.endpoint_names(2)?;
    ensure!(
        !output.status.success() && left.is_empty(),
        "{output:?} leaves {left:?}"
    );
    Ok(())
}

fn endpoint_may_use_only_addresses_in_its_owned_subnet(cluster: &mut Cluster) -> Result<()> {
    cluster.reset()?;
    create_blue(cluster, &[])?;
    attach_both(cluster, &["--owns=10.20.0.0/24", "--owns=fd00:20::/64"])?;
    cluster.attach("c", "blue", &["--ip=10.0.9.4", "--ip=fd00:9::4"])?;
    cluster.agent_mut(1)?.stop()?;
    cluster.agent_mut(1)?.start()?;
    let ([a, b, ..], c) = (namespaces(cluster)?, cluster.lab.netns("c")?);
    for (source, to, is_owned) in [
        ("10.20.0.0", "10.0.9.3", true),
        ("10.20.0.255", "10.0.9.3", true),
        ("10.20.1.0", "10.0.9.3", false),
        ("10.19.255.255", "10.0.9.3", false),
        ("fd00:20::5", "fd00:9::3", true),
        ("fd00:20:0:1::", "fd00:9::3", false),
    ] {
        a.ip(&format!("address add {source} dev lo nodad"))?;
        eventually(
            if is_owned {
                SETTLE_TIMEOUT
            } else {
                Duration::ZERO
            },
            || {
                ensure!(
                    datagram_arrives(a, source, b, to)? == is_owned,
                    "from {source}"
                );
                Ok(())
            },
        )?;
    }
    ensure!(cluster.overlay(1, &["status"])?.contains("SpoofedAddress"));
    wait_for_source(b, "10.20.0.255:80", a, "10.0.9.3")?;
    wait_for_source(c, "[fd00:20::5]:80", a, "fd00:9::4")?;
    c.ip("address add 10.20.0.7 dev lo")?;
    ensure_invariant!(
        !datagram_arrives(c, "10.20.0.7", b, "10.0.9.3")?,
        "another endpoint sent from the owned subnet"
    );
    ensure!(
        cluster
            .overlay(2, &["endpoint", "ls", "--all"])?
            .contains("10.20.0.0/24")
    );
    cluster.create_network("later", &["--subnet=fd00:20::/48"])?;
    eventually(SETTLE_TIMEOUT, || {
        ensure!(
            !b.ip("-6 route")?.contains("fd00:20:"),
            "a route into another network remains"
        );
        Ok(())
    })?;
    cluster.overlay(1, &["endpoint", "detach", "blue", "a"])?;
    eventually(SETTLE_TIMEOUT, || {
        ensure!(
            !b.ip("route")?.contains("10.20."),
            "the route was not removed"
        );
        Ok(())
    })?;
    b.ip("route add default dev lo")?;
    ensure_invariant!(
        b.ip("route get 10.20.0.5").is_err(),
        "packets for the subnet follow the default route"
    );
    Ok(())
}

fn a_tunnel_between_containers_carries_large_packets(cluster: &mut Cluster) -> Result<()> {
    cluster.reset()?;
    create_blue(cluster, &[])?;
    attach_both(cluster, &[])?;
    check_nested_tunnel(cluster, b"in two tunnels")
}

/// Imitates Docker in Docker: `c` is behind NAT in `a`, on a link with an MTU of 1,500 bytes.
fn tcp_of_a_nested_container_needs_no_icmp(cluster: &mut Cluster) -> Result<()> {
    const NAT: &str = "table inet nested {
        chain out { type nat hook postrouting priority 100; oifname eth0 masquerade; }
        chain in { type nat hook prerouting priority -100;
            iifname eth0 tcp dport 80 dnat ip to 172.17.0.2
            iifname eth0 tcp dport 80 dnat ip6 to fd00:17::2
        }
    }\n";
    const NO_ICMP: &str = "table inet nested { chain in { type filter hook input priority 0;
        icmp type destination-unreachable drop; icmpv6 type packet-too-big drop; }; }\n";
    cluster.reset()?;
    create_blue(cluster, &["--opt=egress"])?;
    attach_both(cluster, &["--publish=8080:80"])?;
    let ([a, _, _, outside], nested) = (namespaces(cluster)?, cluster.lab.netns("c")?);
    let peer = format!("peer name docker0 netns {}", nested.name());
    a.ip(&format!("link add docker0 mtu 1500 type veth {peer}"))?;
    for (netns, host) in [(a, 1), (nested, 2)] {
        netns.ip("link set docker0 up")?;
        netns.ip(&format!("address add 172.17.0.{host}/16 dev docker0"))?;
        netns.ip(&format!("address add fd00:17::{host}/64 dev docker0 nodad"))?;
        // Neighbour discovery for forwarded packets needs a link-local address.
        netns.ip(&format!("address add fe80::{host}/64 dev docker0 nodad"))?;
    }
    for (router, forwarding) in [
        ("172.17.0.1", "net/ipv4/ip_forward"),
        ("fd00:17::1", "net/ipv6/conf/all/forwarding"),
    ] {
        nested.ip(&format!("route add default via {router}"))?;
        a.set_sysctl(forwarding, "1")?;
    }
    let rules = [(a, NAT), (nested, NO_ICMP), (outside, NO_ICMP)];
    for (netns, table) in rules {
        command::capture_with_input(netns.command("nft").args(["-f", "-"]), table)?;
    }
    let result = [
        (nested, "198.18.1.254:80", outside),
        (nested, "[2001:db8:0:1::ffff]:80", outside),
        (outside, "198.18.1.1:8080", nested),
        (outside, "[2001:db8:0:1::1]:8080", nested),
    ]
    .into_iter()
    .try_for_each(|(client, to, server)| {
        eventually(SETTLE_TIMEOUT, || observed_source(client, to, server))?;
        exchange(&open_tcp(client, to, server)?)
    });
    for (netns, _) in rules {
        netns.run("nft", "delete table inet nested")?;
    }
    a.ip("link delete docker0")?;
    result
}

pub fn check_nested_tunnel(cluster: &Cluster, text: &'static [u8]) -> Result<()> {
    let [a, b, ..] = namespaces(cluster)?;
    for (netns, own, other) in [(a, 2, 3), (b, 3, 2)] {
        netns.ip(&format!(
            "link add inner up type vxlan id 7 remote 10.0.9.{other} dstport 4789 dev eth0"
        ))?;
        netns.ip(&format!("address add 10.77.0.{own}/24 dev inner"))?;
    }
    transfer(a, b, "10.77.0.3".parse()?, 2 << 20, text)?;
    let drops = cluster.status(1)?["drops"].to_string();
    ensure!(!drops.contains("EncapFailed"), "{drops}");
    Ok(())
}
