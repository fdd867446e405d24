//! Tests the path of the connections that a route selects, on the sender's host and on the router.

use std::{net::UdpSocket, time::Duration};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT},
    ensure_invariant,
    lab::{
        Netns, eventually,
        traffic::{UdpEcho, observed_source, wait_for_source},
    },
};

use crate::{
    plain_gateways::{attach_both, cluster, datagram_arrives, namespaces},
    plain_replies::{exchange, open_tcp},
};

const PARTNER: &str = "203.0.113.9";
const PARTNER_HTTP: &str = "203.0.113.9:80";
const PARTNER_IPV6: &str = "[2001:db8:113::9]:80";
/// The address of the router's second uplink.
const FIXED: &str = "198.19.0.2";
const SENDER: &str = "198.18.1.1";
const SELECTED: &str = "--label=app=pay";

/// Gives node 2 a narrow second uplink with a source rule, and `c` a default route outside the overlay.
/// All reverse-path filters are strict.
fn build_links(cluster: &Cluster) -> Result<()> {
    let [_, _, sender, outside] = namespaces(cluster)?;
    let (router, c) = (&cluster.lab.node(2)?.netns, cluster.lab.netns("c")?);
    let (router_name, c_name) = (router.name(), c.name());
    outside.batch(
        "ip",
        &format!(
            "address add {PARTNER}/32 dev lo\naddress add 2001:db8:113::9/128 dev lo\n\
             address add 10.77.0.9/32 dev lo\nroute add {SENDER} dev port1 src {PARTNER}\n\
             link add second up type veth peer name second netns {router_name}\n\
             address add 198.19.0.1/24 dev second"
        ),
    )?;
    router.batch(
        "ip",
        &format!(
            "link set second up\naddress add {FIXED}/24 dev second\n\
             route add default via 198.19.0.1 mtu 1300 table 7\nrule add from {FIXED} lookup 7 pref 100"
        ),
    )?;
    sender.batch(
        "ip",
        &format!(
            "link add side up type veth peer name side netns {c_name}\n\
             address add 172.30.0.1/24 dev side\naddress add 192.0.2.77/32 dev lo\n\
             route add 172.30.0.2 dev side src 192.0.2.77"
        ),
    )?;
    let side = "link set side up\naddress add 172.30.0.2/24 dev side";
    c.batch("ip", &format!("{side}\nroute add default via 172.30.0.1"))?;
    for netns in [sender, router, outside] {
        netns.set_sysctl("net/ipv4/conf/all/rp_filter", "1")?;
    }
    Ok(())
}

fn wait_until_seen_as(client: &Netns, outside: &Netns, source: &str) -> Result<()> {
    eventually(SETTLE_TIMEOUT, || {
        let seen = observed_source(client, PARTNER_HTTP, outside)?.to_string();
        ensure!(seen == source, "{} is seen as {seen}", client.name());
        Ok(())
    })
}

fn wait_for_echo(socket: &UdpSocket) -> Result<()> {
    socket.set_read_timeout(Some(Duration::from_millis(300)))?;
    eventually(SETTLE_TIMEOUT, || {
        socket.send_to(b"ping", (PARTNER, 7))?;
        Ok(socket.recv(&mut [0; 4]).map(drop)?)
    })
}

fn check_counted(host: &Netns, reason: &str) -> Result<()> {
    let counter = host.run(
        "nft",
        &format!("list counter inet overlay_gateway {reason}"),
    )?;
    ensure!(!counter.contains("packets 0 "), "{counter}");
    Ok(())
}

/// Checks that a datagram from `a` to `to` does not arrive, and that `host` counts it as `reason`.
fn check_dropped(cluster: &Cluster, to: &str, host: &Netns, reason: &str) -> Result<()> {
    let [a, _, _, outside] = namespaces(cluster)?;
    let has_arrived = datagram_arrives(a, "10.0.9.2", outside, to)?;
    ensure_invariant!(!has_arrived, "{to} was reached despite {reason}");
    check_counted(host, reason)
}

/// Node 2 is the router. The route selects `a` and `c` on node 1 and `d` on the router, but not `b`.
#[test]
fn selected_connections_leave_through_the_router_or_not_at_all() -> Result<()> {
    let mut cluster = cluster(&["--opt=egress"])?;
    build_links(&cluster)?;
    attach_both(&mut cluster, &[SELECTED, "--publish=8080:80"])?;
    for container in ["c", "d"] {
        cluster.attach(container, "blue", &[SELECTED])?;
    }
    check_route(&cluster).with_context(|| cluster.diagnostics())
}

fn check_route(cluster: &Cluster) -> Result<()> {
    let [a, b, sender, outside] = namespaces(cluster)?;
    let (c, d) = (cluster.lab.netns("c")?, cluster.lab.netns("d")?);
    let router = &cluster.lab.node(2)?.netns;
    let _echo = UdpEcho::start(outside, PARTNER.parse()?, 7)?;
    let bind = |netns: &Netns| netns.enter(|| UdpSocket::bind("0.0.0.0:0"));
    let earlier_flows = [bind(a)??, bind(d)??];
    earlier_flows.iter().try_for_each(wait_for_echo)?;

    let create = format!("route create pay --network=blue --via=node-2={FIXED} --selector=app=pay");
    cluster.overlay(1, &Vec::from_iter(create.split(' ')))?;
    for selected in [a, c, d] {
        wait_until_seen_as(selected, outside, FIXED)?;
    }
    wait_for_source(b, PARTNER_HTTP, outside, "198.18.2.1")?;
    let router_ipv6 = observed_source(router, PARTNER_IPV6, outside)?.to_string();
    wait_for_source(a, PARTNER_IPV6, outside, &router_ipv6)?;
    earlier_flows.iter().try_for_each(wait_for_echo)?;
    check_counted(sender, "route_changed")?;
    exchange(&open_tcp(a, PARTNER_HTTP, outside)?)?;

    // The host's LAN and the replies to inbound connections keep their paths.
    wait_for_source(a, "198.18.1.254:80", outside, SENDER)?;
    wait_for_source(outside, &format!("{SENDER}:8080"), a, PARTNER)?;
    wait_for_source(sender, "172.30.0.2:80", c, "192.0.2.77")?;
    check_dropped(cluster, "10.77.0.9", router, "route_not_served")?;

    // The kernel numbers the rules of wg-quick below the agent's.
    sender.batch(
        "ip",
        "route add 198.18.2.1 via 198.18.1.254\nroute add default dev side table 51820\n\
         rule add not fwmark 51820 table 51820\nrule add table main suppress_prefixlength 0",
    )?;
    wait_until_seen_as(a, outside, FIXED)?;
    sender.batch(
        "ip",
        "rule del table 51820\nrule del suppress_prefixlength 0",
    )?;

    sender.ip("rule add from 10.0.9.2 lookup main pref 10")?;
    check_dropped(cluster, PARTNER, sender, "route_diverted")?;

    // The workload's own default route takes precedence.
    let has_rules = || Ok::<_, anyhow::Error>(c.ip("rule show")?.contains("from 0.0.0.0 "));
    ensure!(has_rules()?);
    c.batch(
        "ip",
        "link add vpn up type veth peer name vpn-end\nroute replace default dev vpn",
    )?;
    // A change on the host starts a check, which also inspects the containers.
    sender.ip("rule del pref 10")?;
    eventually(SETTLE_TIMEOUT, || {
        ensure!(!has_rules()?, "the rules override the workload's route");
        Ok(())
    })?;

    for node in [1, 2] {
        eventually(SETTLE_TIMEOUT, || {
            cluster.overlay(node, &["dataplane", "show"])
        })?;
        let alarms = cluster.overlay(node, &["events", "--filter=type=alarm"])?;
        ensure!(alarms.trim().is_empty(), "{alarms}");
    }

    router.ip(&format!("address del {FIXED}/24 dev second"))?;
    let has_arrived = datagram_arrives(a, "10.0.9.2", outside, PARTNER)?;
    ensure_invariant!(!has_arrived, "the router has used another address");

    cluster.overlay(1, &["route", "rm", "-y", "pay"])?;
    wait_until_seen_as(a, outside, SENDER)?;
    earlier_flows.iter().try_for_each(wait_for_echo)?;
    eventually(SETTLE_TIMEOUT, || {
        let left = sender.ip("rule show")? + &sender.ip("route show table all")?;
        ensure!(
            !left.contains("fwmark") && !left.contains("unreachable default"),
            "{left}"
        );
        Ok(())
    })
}
