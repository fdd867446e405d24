//! Tests hosts that route a LAN, and the routes that the other members install for it.

use std::{fs, net::UdpSocket, process::Command};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT},
    ensure_invariant,
    lab::{
        Netns, WIRE, command, eventually,
        traffic::{observed_source, wait_for_source},
    },
};

use super::{DB, apply, attach_host, expect_refusal, host};
use crate::{
    plain_gateways::{attach_both, cluster, datagram_arrives},
    plain_manual::procedure,
    plain_unreachable_routes::{RoutesUnit, wait_for_unreachable_routes},
};

/// Connects the namespace `d` to node 2 through the LAN 192.168.7.0/24, without a default route.
pub(super) fn add_lan(cluster: &Cluster) -> Result<&Netns> {
    let (router, machine) = (host(cluster, 2)?, cluster.lab.netns("d")?);
    router.ip(&format!(
        "link add lan type veth peer name lan netns {}",
        machine.name()
    ))?;
    for (netns, host) in [(router, 1), (machine, 5)] {
        netns.ip(&format!("addr add 192.168.7.{host}/24 dev lan"))?;
        netns.ip(&format!("addr add fd00:7::{host}/64 dev lan nodad"))?;
        netns.ip("link set lan up")?;
    }
    Ok(machine)
}

#[test]
fn learned_routes_are_not_stored_and_those_that_release_0_7_stored_are_removed() -> Result<()> {
    const MACHINE: [&str; 2] = ["192.168.7.5", "fd00:7::5"];
    let mut cluster = cluster(&["--opt=gateway"])?;
    add_lan(&cluster)?;
    host(&cluster, 2)?.ip("link set lan mtu 1280")?;
    attach_host(&cluster, 1, "")?;
    let lans = "--owns=192.168.7.0/24 --owns=fd00:7::/64";
    for subnet in ["192.168.7.0/25", "192.168.6.0/23"] {
        attach_host(
            &cluster,
            2,
            &format!("--ip={DB} --ip=fd00:9::202 --owns={subnet}"),
        )?;
    }
    attach_host(&cluster, 2, &format!("--ip={DB} --ip=fd00:9::202 {lans}"))?;
    let mut expected = vec![
        "10.0.9.0/24",
        "192.168.7.0/24",
        "fd00:7::/64",
        "fd00:9::/64",
    ];
    wait_for_unreachable_routes(&cluster, 1, &expected)?;
    let reaches_machine = |cluster: &Cluster| {
        let (one, machine) = (host(cluster, 1)?, cluster.lab.netns("d")?);
        wait_for_source(one, "192.168.7.5:80", machine, "192.168.7.1")?;
        wait_for_source(one, "[fd00:7::5]:80", machine, "fd00:7::1")
    };
    for (accepted, is_routed) in [
        ("none", false),
        ("192.168.0.0/16", true),
        ("192.168.7.0/25", false),
        ("all", true),
    ] {
        attach_host(&cluster, 1, &format!("--accept-routes={accepted}"))?;
        wait_for_lan_route(&cluster, is_routed)?;
    }
    reaches_machine(&cluster)?;

    // An IPv6 cache entry has the protocol of its route, so only that of an administrator's route
    // looks foreign.
    let one = host(&cluster, 1)?;
    one.ip("route add fd00:7::/64 via fd00:9::202 metric 100")?;
    learn_path_mtu(one, MACHINE)?;
    one.ip("route add fd00:7::6 via fd00:9::202 proto ra")?;
    // The fallback for this route shows that the agent has read the routing table again.
    one.ip(&format!("route add 192.168.7.77 via {DB}"))?;
    expected.insert(2, "192.168.7.77/32");
    wait_for_unreachable_routes(&cluster, 1, &expected)?;
    reaches_machine(&cluster)?;

    // Release 0.7 stored the first two lines for cache entries. The third guards a route of the
    // administrator that has disappeared.
    cluster.agent_mut(1)?.stop()?;
    let one = host(&cluster, 1)?;
    one.ip("route del fd00:7::/64 metric 100")?;
    let file = cluster.agent(1)?.state_dir().join("unreachable-routes");
    let lines = "192.168.7.5/32 10.0.9.0/24\nfd00:7::5/128 10.0.9.0/24\n10.20.0.7/32 10.0.9.0/24\n";
    fs::write(&file, fs::read_to_string(&file)? + lines)?;
    let path = file.display().to_string();
    let example = [
        ("/var/lib/overlay/unreachable-routes", path.as_str()),
        ("192.168.1.9", "192.168.7.5"),
    ];
    let [list] = procedure("../CHANGELOG.md", "Unreachable machines in a LAN", &example)?;
    list.check(&command::capture(
        Command::new("sh").args(["-c", &list.line]),
        SETTLE_TIMEOUT,
    )?)?;
    RoutesUnit::Packaged.run(&cluster, 1)?;
    for address in MACHINE {
        ensure!(one.ip(&format!("route get {address}")).is_err());
    }
    cluster.agent_mut(1)?.start()?;
    expected.insert(1, "10.20.0.7/32");
    wait_for_unreachable_routes(&cluster, 1, &expected)?;
    reaches_machine(&cluster)
}

/// Sends long datagrams to an IPv4 and an IPv6 address, until `sender` knows their path MTU.
fn learn_path_mtu(sender: &Netns, addresses: [&str; 2]) -> Result<()> {
    for (family, address) in ["-4", "-6"].into_iter().zip(addresses) {
        eventually(SETTLE_TIMEOUT, || {
            sender.enter(|| UdpSocket::bind("[::]:0")?.send_to(&[0; 1300], (address, 9)))??;
            let cache = sender.ip(&format!("{family} route show cache"))?;
            ensure!(cache.contains(address), "no path MTU for {address}");
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn member_learns_the_path_mtu_from_a_hop_behind_the_router() -> Result<()> {
    let cluster = cluster(&["--opt=gateway"])?;
    let hop = add_lan(&cluster)?;
    hop.set_sysctl("net/ipv4/ip_forward", "1")?;
    hop.set_sysctl("net/ipv6/conf/all/forwarding", "1")?;
    hop.batch(
        "ip",
        "link add narrow mtu 1280 up type veth peer name far mtu 1280
         link set far up
         address add 192.168.8.1/24 dev narrow
         address add fd00:8::1/64 dev narrow nodad
         route add default via 192.168.7.1
         route add default via fd00:7::1",
    )?;
    host(&cluster, 2)?.batch(
        "ip",
        "route add 192.168.8.0/24 via 192.168.7.5\nroute add fd00:8::/64 via fd00:7::5",
    )?;
    attach_host(&cluster, 1, "--ip=10.0.9.201")?;
    let lans = "--owns=192.168.8.0/24 --owns=fd00:8::/64";
    for (option, source, machines) in [
        ("", "192.168.7.1", ["192.168.8.5", "fd00:8::5"]),
        ("--no-snat", "10.0.9.201", ["192.168.8.6", "fd00:8::6"]),
    ] {
        attach_host(&cluster, 2, &format!("{lans} {option}"))?;
        eventually(SETTLE_TIMEOUT, || {
            wait_for_source(host(&cluster, 1)?, "192.168.8.1:80", hop, source)
        })?;
        learn_path_mtu(host(&cluster, 1)?, machines)?;
    }
    Ok(())
}

/// Waits until node 1 has a route through the overlay to the LAN of [`add_lan`], or has none.
fn wait_for_lan_route(cluster: &Cluster, is_routed: bool) -> Result<()> {
    eventually(SETTLE_TIMEOUT, || {
        let routes = host(cluster, 1)?.ip("route show 192.168.7.0/24")?;
        ensure!(routes.contains("ovlg") == is_routed, "{routes}");
        ensure!(routes.contains("unreachable") == is_routed, "{routes}");
        Ok(())
    })
}

fn wait_until_no_datagram(from: &Netns, source: &str, to: &Netns, address: &str) -> Result<()> {
    eventually(SETTLE_TIMEOUT, || {
        let arrives = datagram_arrives(from, source, to, address)?;
        ensure!(!arrives, "a packet for {address} bypasses the overlay");
        Ok(())
    })
}

/// Gives node 1 its own link to the LAN that node 2 routes, and removes the link again.
fn check_member_inside_lan(cluster: &Cluster) -> Result<()> {
    let (one, container) = (host(cluster, 1)?, cluster.lab.netns("a")?);
    one.ip(&format!("route add 192.168.7.0/24 dev {WIRE} metric 7"))?;
    // The pass that withdraws the container's route also updates the node's problems.
    eventually(SETTLE_TIMEOUT, || {
        let routes = container.ip("route show 192.168.7.0/24")?;
        ensure!(!routes.contains("via"), "{routes}");
        Ok(())
    })?;
    wait_for_lan_route(cluster, false)?;
    let problems = cluster.status(1)?["problems"].to_string();
    ensure!(!problems.contains("reaches directly"), "{problems}");
    one.ip(&format!("route del 192.168.7.0/24 dev {WIRE} metric 7"))?;
    wait_for_lan_route(cluster, true)
}

#[test]
fn cluster_file_attaches_a_host_that_routes_its_lan() -> Result<()> {
    let mut cluster = cluster(&["--opt=gateway"])?;
    attach_both(&mut cluster, &[])?;
    let machine = add_lan(&cluster)?;
    let file = |router: &str| {
        format!(
            "relays: [node-1]\nhosts:\n- {{node: node-1, network: blue, addresses: [10.0.9.201]}}\n\
             - {{node: node-2, network: blue, {router}}}"
        )
    };
    for (fields, reason) in [
        ("addresses: [10.0.9.201]", "would both have"),
        ("name: host-node-1", "would both have the name"),
        ("addresses: [10.0.8.1]", "cannot have the address"),
        ("owns: [10.0.9.0/25]", "overlaps"),
    ] {
        let error = apply(&cluster, &["apply"], &file(fields))
            .err()
            .context(fields)?;
        ensure!(format!("{error:#}").contains(reason), "{error:#}");
    }
    let text = file("name: router, owns: [192.168.7.0/24, 'fd00:7::/64', 198.18.0.0/24]");
    ensure!(apply(&cluster, &["apply"], &text)?.lines().count() == 3);
    ensure!(
        apply(&cluster, &["apply"], &text)?.is_empty(),
        "the second run has changes"
    );

    let (one, two, outside) = (
        host(&cluster, 1)?,
        host(&cluster, 2)?,
        &cluster.lab.underlay.netns,
    );
    // Until then, the host's packets follow its default route.
    eventually(SETTLE_TIMEOUT, || {
        let routes = one.ip("route show 192.168.7.0/24")?;
        ensure!(routes.contains("ovlg"), "{routes}");
        Ok(())
    })?;
    for client in [one, cluster.lab.netns("a")?, cluster.lab.netns("b")?] {
        wait_for_source(client, "192.168.7.5:80", machine, "192.168.7.1")?;
        wait_for_source(client, "[fd00:7::5]:80", machine, "fd00:7::1")?;
    }
    ensure!(
        one.ip("route show 198.18.0.0/24")?.contains("ovlg"),
        "the cluster file does not approve a public range"
    );
    expect_refusal(
        &cluster,
        2,
        "endpoint attach blue --host --name other",
        "cluster file",
    )?;

    let lan = one.ip("route show 192.168.7.0/24")?;
    ensure_invariant!(lan.contains("unreachable"), "no fallback: {lan}");
    // A VPN has the subnet in its own table.
    for (verb, is_routed) in [("add", false), ("del", true)] {
        one.ip(&format!("route {verb} 192.168.7.9 dev {WIRE} table 52"))?;
        eventually(SETTLE_TIMEOUT, || {
            let routes = one.ip("route show 192.168.7.0/24")?;
            ensure!(
                routes.lines().count() == 2 * usize::from(is_routed),
                "{routes}"
            );
            Ok(())
        })?;
    }

    machine.ip("route add default via 192.168.7.1")?;
    wait_for_source(machine, "10.0.9.201:80", one, "192.168.7.5")?;
    let underlay = cluster.address(2)?;
    outside.ip("addr add 192.168.7.6/32 dev lo")?;
    outside.ip(&format!("route add 10.0.9.0/24 via {underlay}"))?;
    two.set_sysctl("net/ipv4/conf/all/rp_filter", "0")?;
    let is_spoofed = datagram_arrives(outside, "192.168.7.6", one, "10.0.9.201")?;
    ensure_invariant!(
        !is_spoofed,
        "the router accepts its LAN's addresses from the WAN"
    );
    let server = format!("{}:80", cluster.address(1)?);
    ensure_invariant!(
        observed_source(machine, &server, one).is_err(),
        "the LAN has egress"
    );

    // The address 192.168.7.6 stands for a neighbouring subnet behind the default route.
    let own_address = cluster.address(1)?.to_string();
    let rp_filter = "net/ipv4/conf/all/rp_filter";
    one.set_sysctl(rp_filter, "1")?;
    eventually(SETTLE_TIMEOUT, || {
        ensure!(datagram_arrives(outside, "192.168.7.6", one, &own_address)?);
        ensure!(datagram_arrives(one, &own_address, outside, "192.168.7.6")?);
        Ok(())
    })?;
    one.set_sysctl(rp_filter, "0")?;
    for source in ["10.0.9.201", "0.0.0.0"] {
        let leaks = datagram_arrives(one, source, outside, "192.168.7.6")?;
        ensure_invariant!(!leaks, "a packet from {source} bypasses the overlay");
    }
    one.run(
        "nft",
        "add table ip admin { chain post { type nat hook postrouting priority 100 ; \
         udp dport 9 snat to 10.0.9.201 ; } ; }",
    )?;
    let leaks = datagram_arrives(one, &own_address, outside, "192.168.7.6")?;
    ensure_invariant!(!leaks, "NAT lets an overlay address bypass the overlay");
    one.run(
        "nft",
        "flush table ip admin ; \
         add chain ip admin out { type nat hook output priority -100 ; } ; \
         add rule ip admin out udp dport 9 dnat to 192.168.7.6",
    )?;
    let translated = cluster.address(2)?.to_string();
    wait_until_no_datagram(one, "0.0.0.0", outside, &translated)?;
    one.run("nft", "delete table ip admin")?;
    one.ip("route add unreachable 192.168.0.0/16")?;
    wait_until_no_datagram(one, &own_address, outside, "192.168.7.6")?;
    one.ip("route del unreachable 192.168.0.0/16")?;
    check_member_inside_lan(&cluster)?;

    let filtered = file("name: router, owns: [192.168.7.0/24], enforce_policies: true");
    apply(&cluster, &["apply"], &filtered)?;
    eventually(SETTLE_TIMEOUT, || {
        let text = cluster.overlay(1, &["policy", "explain", "a", "192.168.7.5", "80"])?;
        ensure!(text.contains("is behind host node-2"), "{text}");
        Ok(())
    })?;

    apply(&cluster, &["apply"], &file("state: absent"))?;
    for lan in ["192.168.7.0/24", "fd00:7::/64", "198.18.0.0/24"] {
        eventually(SETTLE_TIMEOUT, || {
            cluster.overlay(1, &["network", "release-lan", "blue", lan])
        })?;
    }
    eventually(SETTLE_TIMEOUT, || {
        let routes = one.ip("route show 192.168.7.0/24")?;
        ensure!(routes.is_empty(), "the claim outlives its grant: {routes}");
        cluster.wait_for_endpoints(2, &["b", "host-node-2"])
    })?;
    cluster.wait_until_healthy()
}
