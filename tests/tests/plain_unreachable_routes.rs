//! Tests the `unreachable` routes that keep a host's packets for containers off its default route,
//! even after the host loses its gateway, its agent or its membership.

use std::{fs, net::UdpSocket};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT},
    container_hosts::power,
    ensure_invariant,
    lab::{
        Netns,
        command::{self, BackgroundProcess},
        eventually,
        traffic::wait_for_source,
    },
};

use crate::plain_gateways::{
    attach_both, cluster, datagram_arrives, namespaces, single_node_cluster,
};
use crate::plain_replies::connect;

const PACKAGED_UNIT: &str = "systemd/overlay-routes.service";
const KUBERNETES_UNIT: &str = "examples/overlay-routes.service";

const NETWORK_SUBNETS: [&str; 2] = ["10.0.9.0/24", "fd00:9::/64"];
pub const OWNS_OPTIONS: [&str; 2] = ["--owns=10.20.0.0/24", "--owns=fd00:20::/64"];
/// The subnets of the network, and those that container `a` owns.
pub const ALL_SUBNETS: [&str; 4] = [
    NETWORK_SUBNETS[0],
    "10.20.0.0/24",
    NETWORK_SUBNETS[1],
    "fd00:20::/64",
];

/// The systemd unit that restores the `unreachable` routes at boot, in its Debian or Kubernetes
/// variant.
#[derive(Debug, Clone, Copy)]
pub enum RoutesUnit {
    Packaged,
    Kubernetes,
}

impl RoutesUnit {
    /// Runs the unit's `ExecStart` command on `node`, substituting the node's paths in the lab.
    pub fn run(self, cluster: &Cluster, node: u32) -> Result<()> {
        let agent = cluster.agent(node)?;
        let text = fs::read_to_string(match self {
            Self::Packaged => overlay_tests::packaging_path(PACKAGED_UNIT),
            Self::Kubernetes => overlay_tests::docs::path(KUBERNETES_UNIT),
        })?;
        let line = text.lines().find_map(|it| it.strip_prefix("ExecStart="));
        let mut line = line.context("the unit starts nothing")?.to_owned();
        for (installed, here) in [
            (
                "/usr/bin/overlay-agent",
                agent.release().with_file_name("overlay-agent"),
            ),
            ("/etc/overlay/overlay-agent.toml", agent.config_path()),
            ("/var/lib/overlay", agent.state_dir()),
        ] {
            line = line.replace(installed, &here.display().to_string());
        }
        let mut shell = cluster.lab.node(node)?.netns.command("sh");
        command::capture(shell.args(["-c", &line]), command::DEFAULT_TIMEOUT).map(drop)
    }
}

/// The destinations of a host's `unreachable` routes, IPv4 first.
fn unreachable_routes(host: &Netns) -> Result<Vec<String>> {
    let listed =
        host.ip("route show type unreachable")? + &host.ip("-6 route show type unreachable")?;
    let destinations = listed.lines().filter_map(|line| line.split(' ').nth(1));
    Ok(destinations.map(str::to_owned).collect())
}

/// Waits until `node` has `unreachable` routes for exactly `subnets`, both in the kernel and on
/// disk.
pub fn wait_for_unreachable_routes(cluster: &Cluster, node: u32, subnets: &[&str]) -> Result<()> {
    let file = cluster.agent(node)?.state_dir().join("unreachable-routes");
    eventually(SETTLE_TIMEOUT, || {
        let installed = unreachable_routes(&cluster.lab.node(node)?.netns)?;
        // `ip` prints a host route without its prefix length.
        let printed = subnets.iter().map(|it| it.trim_end_matches("/32"));
        ensure!(
            installed.iter().eq(printed),
            "node {node} has {installed:?}"
        );
        let text = fs::read_to_string(&file).unwrap_or_default();
        let stored = text.lines().filter_map(|line| line.split(' ').next());
        ensure!(
            stored.eq(subnets.iter().copied()),
            "node {node} stores {text:?}"
        );
        Ok(())
    })
    .with_context(|| cluster.diagnostics())
}

/// Routes the subnets of container `a` through a node's gateway, as its administrator would.
pub fn route_owned_subnets(cluster: &Cluster, node: u32) -> Result<()> {
    let host = &cluster.lab.node(node)?.netns;
    eventually(SETTLE_TIMEOUT, || {
        host.ip("route add 10.20.0.0/24 via 10.0.9.2")
    })?;
    eventually(SETTLE_TIMEOUT, || {
        host.ip("route add fd00:20::/64 via fd00:9::2")
    })?;
    wait_for_unreachable_routes(cluster, node, &ALL_SUBNETS)
}

#[test]
fn owned_subnet_stays_blocked_after_gateway_and_owner_are_removed() -> Result<()> {
    let mut cluster = cluster(&["--opt=gateway"])?;
    attach_both(&mut cluster, &OWNS_OPTIONS)?;
    route_owned_subnets(&cluster, 2)?;
    // An owned subnet is blocked only on hosts that route it through their gateway, so node 1 is
    // unaffected.
    wait_for_unreachable_routes(&cluster, 1, &NETWORK_SUBNETS)?;
    let (a, host) = (cluster.lab.netns("a")?, &cluster.lab.node(2)?.netns);
    a.ip("address add 10.20.0.5 dev lo")?;
    wait_for_source(host, "10.20.0.5:80", a, "10.0.9.253")?;

    for (node, endpoint) in [(1, "a"), (2, "b"), (1, "host-node-1"), (2, "host-node-2")] {
        cluster.overlay(node, &["endpoint", "detach", "blue", endpoint])?;
    }
    cluster.wait_for_endpoints(2, &[])?;
    cluster.agent_mut(2)?.stop()?;
    cluster.agent_mut(2)?.start()?;
    cluster.wait_until_healthy()?;
    let host = &cluster.lab.node(2)?.netns;
    for address in ["10.20.0.5", "fd00:20::5"] {
        let route = host.ip(&format!("route get {address}"));
        ensure_invariant!(route.is_err(), "{address} has a route: {route:?}");
    }

    // Remove one subnet from the file, as an administrator would to unblock it. Adding a route
    // triggers the reconciler, which rereads the file.
    let file = cluster.agent(2)?.state_dir().join("unreachable-routes");
    let text = fs::read_to_string(&file)?;
    let others = text.lines().filter(|line| !line.starts_with("10.20."));
    fs::write(&file, Vec::from_iter(others).join("\n"))?;
    host.ip("route add 203.0.113.0/24 dev lo")?;
    wait_for_unreachable_routes(
        &cluster,
        2,
        &[ALL_SUBNETS[0], ALL_SUBNETS[2], ALL_SUBNETS[3]],
    )?;
    let alarms = cluster.overlay(2, &["events", "--filter=type=alarm"])?;
    ensure!(alarms.trim().is_empty(), "{alarms}");

    eventually(SETTLE_TIMEOUT, || {
        cluster.overlay(1, &["network", "rm", "--yes", "blue"])
    })?;
    wait_for_unreachable_routes(&cluster, 2, &[])
}

/// Each item is the IP family's option, the router's address, and the address of container `b`.
const FAMILIES: [(&str, &str, &str); 2] = [
    ("-4", "198.18.1.254", "10.0.9.3"),
    ("-6", "2001:db8:0:1::ffff", "fd00:9::3"),
];

/// Checks that node 1 routes packets for `b` to its uplink, and that the packets are dropped.
fn check_filtered(host: &Netns) -> Result<()> {
    for (_, router, b) in FAMILIES {
        let route = host.ip(&format!("route get {b}"))?;
        ensure!(route.contains(router), "{route}");
        let sent = host.enter(|| UdpSocket::bind("[::]:0")?.send_to(b"secret", (b, 9)))?;
        ensure_invariant!(sent.is_err(), "a packet for {b} left through the uplink");
    }
    Ok(())
}

#[test]
fn agent_restores_the_deleted_routes_of_a_gateway() -> Result<()> {
    let mut cluster = cluster(&["--opt=egress"])?;
    attach_both(&mut cluster, &[])?;
    let [a, b, host, outside] = namespaces(&cluster)?;
    for subnet in NETWORK_SUBNETS {
        host.ip(&format!("route delete {subnet}"))?;
    }
    wait_for_source(host, "10.0.9.3:80", b, "10.0.9.254")?;
    wait_for_source(host, "[fd00:9::3]:80", b, "fd00:9::ffff:ffff:ffff:fffe")?;
    wait_for_source(a, "198.18.1.254:80", outside, "198.18.1.1")?;
    cluster.wait_until_healthy()
}

#[test]
fn routing_rules_of_other_software_take_no_packet_for_a_container_outside() -> Result<()> {
    let mut cluster = cluster(&["--opt=egress"])?;
    attach_both(&mut cluster, &[])?;
    let [a, b, host, outside] = namespaces(&cluster)?;
    let change_rule = |host: &Netns, verb: &str, rule: &str| {
        let mut families = FAMILIES.iter();
        families.try_for_each(|it| host.ip(&format!("{} rule {verb} {rule}", it.0)).map(drop))
    };
    for (_, router, _) in FAMILIES {
        host.ip(&format!("route add default via {router} table 52"))?;
    }
    let without_vpn = host.ip("rule")?;
    // The rules of Tailscale's exit nodes, of VPNs that exempt their own packets, and of one user.
    for rule in [
        "pref 5270 lookup 52",
        "pref 100 not fwmark 0xca6c lookup 52",
        "pref 1 uidrange 0-0 lookup 52",
    ] {
        change_rule(host, "add", rule)?;
        wait_for_source(host, "10.0.9.3:80", b, "10.0.9.254")?;
        wait_for_source(host, "[fd00:9::3]:80", b, "fd00:9::ffff:ffff:ffff:fffe")?;
        wait_for_source(a, "198.18.1.254:80", outside, "198.18.1.1")?;
        wait_for_source(a, "[2001:db8:0:1::ffff]:80", outside, "2001:db8:0:1::1")?;
        cluster.wait_until_healthy()?;
        change_rule(host, "delete", rule)?;
        eventually(SETTLE_TIMEOUT, || {
            let rules = host.ip("rule")?;
            ensure!(rules == without_vpn, "{rules}");
            Ok(())
        })?;
    }

    // The traffic also passes if the agent takes its rules for mark rules, and keeps removing them.
    let log = cluster.agent(1)?.log_text();
    ensure!(!log.contains("for mark 0x0/0x0"), "{log}");

    // No rule can precede one with priority 0.
    change_rule(host, "add", "pref 0 lookup 52")?;
    check_filtered(host)?;
    eventually(SETTLE_TIMEOUT, || {
        let status = cluster.overlay_allowing_problems(1, &["status"])?;
        let remedy = |subnet| format!("route replace throw {subnet} table");
        let words = Vec::from_iter(status.split_whitespace()).join(" ");
        ensure!(
            NETWORK_SUBNETS.iter().all(|it| words.contains(&remedy(it))),
            "{status}"
        );
        Ok(())
    })?;
    for subnet in NETWORK_SUBNETS {
        host.ip(&format!("route replace throw {subnet} table 52"))?;
    }
    wait_for_source(host, "10.0.9.3:80", b, "10.0.9.254")?;
    cluster.wait_until_healthy()?;
    for subnet in NETWORK_SUBNETS {
        host.ip(&format!("route delete throw {subnet} table 52"))?;
    }

    // The filter holds after a boot without the agent, also for forwarded packets.
    cluster.agent_mut(1)?.kill()?;
    power::clear_volatile_state(&cluster, 1)?;
    RoutesUnit::Packaged.run(&cluster, 1)?;
    let [_, _, host, outside] = namespaces(&cluster)?;
    check_filtered(host)?;
    let client = cluster.lab.netns("c")?;
    connect(host, client, "lan", 2)?;
    client.ip("route add default via 198.19.2.1")?;
    host.set_sysctl("net/ipv4/ip_forward", "1")?;
    outside.ip("route add 198.19.2.0/24 via 198.18.1.1")?;
    host.ip("route add throw 198.19.2.0/24 table 52")?;
    for (address, is_forwarded) in [("10.0.8.3", true), ("10.0.9.3", false)] {
        outside.ip(&format!("address add {address} dev lo"))?;
        eventually(SETTLE_TIMEOUT, || {
            let has_arrived = datagram_arrives(client, "198.19.2.2", outside, address)?;
            ensure!(has_arrived == is_forwarded, "{address}");
            Ok(())
        })?;
    }
    cluster.overlay(1, &["dataplane", "clear", "--yes"])?;
    RoutesUnit::Packaged.run(&cluster, 1)?;
    let left = host.run("nft", "list tables")?;
    ensure!(!left.contains("overlay"), "{left}");
    Ok(())
}

#[test]
fn unreachable_routes_survive_eviction_and_are_removed_by_leave_and_clear() -> Result<()> {
    let mut cluster = cluster(&["--opt=gateway"])?;
    attach_both(&mut cluster, &[])?;
    cluster.overlay(1, &["node", "rm", "--force", "--yes", "node-2"])?;
    let host = &cluster.lab.node(2)?.netns;
    eventually(SETTLE_TIMEOUT, || {
        ensure!(
            !host.ip("link")?.contains("ovlg"),
            "the gateway still exists"
        );
        Ok(())
    })?;
    // Stop the agent to make sure that it has finished its current reconciliation.
    cluster.agent_mut(2)?.stop()?;
    wait_for_unreachable_routes(&cluster, 2, &NETWORK_SUBNETS)?;
    cluster.agent_mut(2)?.start()?;
    wait_for_unreachable_routes(&cluster, 2, &NETWORK_SUBNETS)?;
    cluster.overlay(2, &["leave", "--force", "--yes"])?;
    wait_for_unreachable_routes(&cluster, 2, &[])?;

    // Simulate a reboot after which the systemd unit has run but the agent has not.
    cluster.agent_mut(1)?.kill()?;
    power::clear_volatile_state(&cluster, 1)?;
    RoutesUnit::Kubernetes.run(&cluster, 1)?;
    wait_for_unreachable_routes(&cluster, 1, &NETWORK_SUBNETS)?;
    cluster.overlay(1, &["dataplane", "clear", "--yes"])?;
    RoutesUnit::Packaged.run(&cluster, 1)?;
    wait_for_unreachable_routes(&cluster, 1, &[])
}

#[test]
fn unreachable_routes_survive_a_damaged_state_file_line_and_networkd_start() -> Result<()> {
    let mut cluster = single_node_cluster(&["--opt=gateway"])?;
    wait_for_unreachable_routes(&cluster, 1, &NETWORK_SUBNETS)?;
    cluster.agent_mut(1)?.kill()?;
    power::clear_volatile_state(&cluster, 1)?;
    let file = cluster.agent(1)?.state_dir().join("unreachable-routes");
    fs::write(&file, format!("damaged\n{}", fs::read_to_string(&file)?))?;
    let error = RoutesUnit::Packaged
        .run(&cluster, 1)
        .err()
        .context("no error")?;
    ensure!(format!("{error:#}").contains("line 1 of"), "{error:#}");

    // Add routes with the protocol number that release 0.4 used. systemd-networkd treats them as
    // foreign and removes them, so their removal shows that its cleanup has finished.
    let host = &cluster.lab.node(1)?.netns;
    host.ip("route add unreachable 10.99.0.0/24 proto 111")?;
    host.ip("route add unreachable fd00:99::/64 proto 111")?;
    run_networkd(host, || {
        let routes = unreachable_routes(host)?;
        ensure!(routes == NETWORK_SUBNETS, "{routes:?}");
        Ok(())
    })
}

#[test]
fn routing_rules_survive_networkd_start_also_after_an_upgrade() -> Result<()> {
    let mut cluster = single_node_cluster(&["--opt=egress"])?;
    cluster.attach(
        "a",
        "blue",
        &[&OWNS_OPTIONS[..], &["--publish=8080:80"]].concat(),
    )?;
    let own_objects = |cluster: &Cluster| {
        let host = &cluster.lab.node(1)?.netns;
        let all = host.ip("rule")? + &host.ip("-6 rule")? + &host.ip("route show table 28500")?;
        anyhow::Ok(all + &host.ip("-6 route show table 28500")?)
    };
    let expected = eventually(SETTLE_TIMEOUT, || {
        let found = own_objects(&cluster)?;
        ensure!(
            found.contains("10.20.0.0/24") && found.contains("fd00:20::/64"),
            "{found}"
        );
        Ok(found)
    })?;

    // Release 0.6 installed the objects in this form.
    cluster.agent_mut(1)?.kill()?;
    let host = &cluster.lab.node(1)?.netns;
    let route = host
        .ip("route show table 28500")?
        .replace("proto kernel", "proto 111");
    host.ip(&format!("route replace table 28500 {}", route.trim()))?;
    host.ip("rule del pref 32750")?;
    host.ip("rule add pref 32750 fwmark 0x4f000000/0xff000000 lookup 28500 protocol 111")?;
    cluster.agent_mut(1)?.start()?;
    let check = |cluster: &Cluster| {
        let found = own_objects(cluster)?;
        ensure!(found == expected, "{found}, not {expected}");
        Ok(())
    };
    eventually(SETTLE_TIMEOUT, || check(&cluster))?;

    cluster.agent_mut(1)?.kill()?;
    let host = &cluster.lab.node(1)?.netns;
    // The removal of these objects shows that the cleanup of systemd-networkd has finished.
    host.ip("rule add pref 100 to 10.99.0.0/24 lookup 28500 protocol 111")?;
    host.ip("route add unreachable 10.99.0.0/24 table 28500 proto 111")?;
    run_networkd(host, || check(&cluster))
}

/// Starts systemd-networkd on `host`, lets it configure a link, and waits until `check` passes.
fn run_networkd(host: &Netns, check: impl Fn() -> Result<()>) -> Result<()> {
    // With a read-only /sys, networkd does not wait for udev.
    let script = "mount -t tmpfs tmpfs /run; mount -t tmpfs tmpfs /etc/systemd; mount -t sysfs sysfs /sys
        mount -o remount,bind,ro /sys; mkdir -p /run/systemd/network
        printf '[Match]\nName=lan\n[Network]\nAddress=203.0.113.1/24\n' >/run/systemd/network/lan.network
        exec /lib/systemd/systemd-networkd";
    let mut networkd = host.command("unshare");
    let networkd = BackgroundProcess::spawn(networkd.args(["--mount", "sh", "-ec", script]))?;
    // Create the link only after networkd has started. Without udev, networkd configures existing
    // links before it has read the routes.
    let state = format!("/proc/{}/root/run/systemd/netif/state", networkd.pid());
    eventually(SETTLE_TIMEOUT, || {
        let name = fs::read_to_string(format!("/proc/{}/comm", networkd.pid()))?;
        ensure!(name.starts_with("systemd-network"), "{name}");
        Ok(fs::metadata(&state)?)
    })?;
    host.ip("link add lan up type veth peer name lan-peer")?;
    host.ip("link set lan-peer up")?;
    eventually(SETTLE_TIMEOUT, || {
        ensure!(host.ip("address show lan")?.contains("203.0.113.1"));
        check()
    })
}
