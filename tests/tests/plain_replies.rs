//! Tests that replies from published ports return the way that the requests came, in containers
//! with several networks and on hosts with several uplinks, and that path MTU discovery works.

use std::{
    io::{Read as _, Write as _},
    net::{SocketAddr, TcpListener, TcpStream, UdpSocket},
    process::Command,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use overlay_dataplane::objects::routing_rule::table_of;
use overlay_tests::{
    cluster::{COMMAND_TIMEOUT, Cluster, SETTLE_TIMEOUT, previous_release},
    ensure_invariant,
    lab::{
        Netns, NodeSpec, Spec, command, eventually, overlay_binary,
        traffic::{observed_source, wait_for_source},
    },
};
use serde_json::{Value, json};

use crate::plain_gateways::{cluster, datagram_arrives, namespaces};

/// Node 1's addresses on its first uplink, each with the router's address on that link.
const HOST: [(&str, &str); 2] = [
    ("198.18.1.1", "198.18.1.254"),
    ("[2001:db8:0:1::1]", "2001:db8:0:1::ffff"),
];
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(1);

/// Exchanges a datagram of `length` bytes with a server on the wildcard address of port 5353.
fn check_udp(client: &Netns, to: &str, server: &Netns, length: usize) -> Result<()> {
    let any = match to.parse::<SocketAddr>()? {
        SocketAddr::V4(_) => "0.0.0.0",
        SocketAddr::V6(_) => "::",
    };
    let server = server.enter(|| UdpSocket::bind((any, 5353)))??;
    server.set_read_timeout(Some(RECEIVE_TIMEOUT))?;
    let mut buffer = vec![0; length];
    eventually(SETTLE_TIMEOUT, || {
        let client = client.enter(|| UdpSocket::bind((any, 0)))??;
        client.set_read_timeout(Some(RECEIVE_TIMEOUT))?;
        client.connect(to)?;
        client.send(&buffer)?;
        let (_, from) = server.recv_from(&mut buffer)?;
        server.send_to(&buffer, from)?;
        ensure!(client.recv(&mut buffer)? == length, "{to}");
        Ok(())
    })
    .with_context(|| format!("{} exchanges {length} bytes with {to}", client.name()))
}

/// Checks TCP port 8080 and UDP port 8053 at `host`.
fn check_ports(client: &Netns, (host, source): (&str, &str), server: &Netns) -> Result<()> {
    wait_for_source(client, &format!("{host}:8080"), server, source)?;
    check_udp(client, &format!("{host}:8053"), server, 100)
}

/// Runs the plugin as netavark does, for container `a` with the ports of [`check_ports`].
fn netavark(cluster: &Cluster, verb: &str, network: &str) -> Result<()> {
    netavark_with_routes(cluster, verb, network, &Value::Null)
}

fn netavark_with_routes(
    cluster: &Cluster,
    verb: &str,
    network: &str,
    routes: &Value,
) -> Result<()> {
    let port = |host: u16, container: u16, protocol: &str| json!({"host_ip": "", "host_port": host, "container_port": container, "protocol": protocol, "range": 1});
    let input = json!({
        "container_id": "0a", "container_name": "web",
        "port_mappings": [port(8080, 80, "tcp"), port(8053, 5353, "udp")],
        "network": {"name": network, "routes": routes, "options": {"socket": cluster.agent(1)?.socket()}},
        "network_options": {"interface_name": network},
    });
    let mut plugin = Command::new(overlay_binary()?.with_file_name("ovl"));
    plugin.arg(verb).arg(cluster.lab.netns("a")?.path());
    let output = command::run_with_input(&mut plugin, Some(&input.to_string()), COMMAND_TIMEOUT)?;
    ensure!(output.status.success(), "{verb} {network}: {output:?}");
    Ok(())
}

/// Returns the interfaces of the endpoints that publish ports on node 1.
fn publishers(cluster: &Cluster) -> Result<Vec<String>> {
    let endpoints: Value = serde_json::from_str(&cluster.agent(1)?.get_ok("/v1/endpoints")?)?;
    let endpoints = endpoints.as_array().into_iter().flatten();
    let publishing = endpoints.filter(|it| it["published"].get(0).is_some());
    Ok(publishing
        .filter_map(|it| Some(it["interface"].as_str()?.to_owned()))
        .collect())
}

/// Connects two namespaces with a veth pair named `name`. They get the addresses 1 and 2 of
/// 198.19.`number`.0/24 and 2001:db8:19:`number`::/64.
pub fn connect(first: &Netns, second: &Netns, name: &str, number: u8) -> Result<()> {
    let peer = second.name();
    first.ip(&format!(
        "link add {name} type veth peer name {name} netns {peer}"
    ))?;
    for (netns, host) in [(first, 1), (second, 2)] {
        netns.ip(&format!("address add 198.19.{number}.{host}/24 dev {name}"))?;
        netns.ip(&format!(
            "address add 2001:db8:19:{number}::{host}/64 dev {name} nodad"
        ))?;
        netns.ip(&format!("link set {name} up"))?;
    }
    Ok(())
}

/// Checks that the agent's rule from `source` to the main table skips no rule that is added later.
fn check_later_rules_apply(container: &Netns, source: &str) -> Result<()> {
    let jump = format!("32764:\tfrom {source} ");
    let wait_for = |has_jump: bool, is_reachable: bool| {
        eventually(SETTLE_TIMEOUT, || {
            let rules = container.ip("rule")?;
            let route = container.ip(&format!("route get 198.19.8.1 from {source}"));
            ensure!(
                rules.contains(&jump) == has_jump && route.is_ok() == is_reachable,
                "{rules}{route:?}"
            );
            Ok(())
        })
    };
    for (rule, has_jump, is_reachable) in [
        ("to 198.19.8.0/24 unreachable pref 32764", true, false),
        ("lookup 51820 pref 32765", false, true),
    ] {
        wait_for(true, true)?;
        container.ip(&format!("rule add {rule}"))?;
        wait_for(has_jump, is_reachable)?;
        container.ip(&format!("rule delete {rule}"))?;
    }
    Ok(())
}

fn check_no_drift(cluster: &Cluster) -> Result<()> {
    // `dataplane show` succeeds only if the kernel matches the desired state.
    eventually(SETTLE_TIMEOUT, || {
        cluster.overlay(1, &["dataplane", "show"])
    })?;
    let events = cluster.overlay(1, &["events", "--filter=type=alarm"])?;
    ensure!(events.trim().is_empty(), "{events}");
    Ok(())
}

#[test]
fn container_in_several_networks_publishes_its_ports_once() -> Result<()> {
    let mut cluster = cluster(&["--opt=gateway"])?;
    cluster.create_network("back", &["--subnet=10.0.7.0/24"])?;
    let shop = ["--subnet=10.0.8.0/24", "--subnet=fd00:8::/64"];
    cluster.create_network("shop", &[&shop[..], &["--opt=egress"]].concat())?;
    let check = |cluster: &Cluster, network: &str| {
        ensure!(publishers(cluster)? == [network]);
        let [a, _, _, outside] = namespaces(cluster)?;
        HOST.into_iter()
            .try_for_each(|host| check_ports(outside, host, a))
    };
    netavark(&cluster, "setup", "back")?;
    let warning = "port 8080:80/tcp of container web in network back is not published";
    cluster.wait_for_status_text(1, warning, SETTLE_TIMEOUT)?;
    netavark(&cluster, "setup", "blue")?;
    check(&cluster, "blue")?;

    // The default route belongs to the network with egress, although it was attached last.
    netavark(&cluster, "setup", "shop")?;
    let [a, _, host, outside] = namespaces(&cluster)?;
    a.set_sysctl("net/ipv4/conf/all/rp_filter", "1")?;
    wait_for_source(a, "198.18.1.254:80", outside, "198.18.1.1")?;
    check(&cluster, "blue")?;
    for (address, _) in HOST {
        check_udp(outside, &format!("{address}:8053"), a, 4000)?;
    }
    check_no_drift(&cluster)?;
    cluster.wait_until_status_lacks(1, warning, SETTLE_TIMEOUT)?;

    // A runtime's bridge takes over the default route, and a client on it uses the published port.
    connect(host, a, "bridge", 1)?;
    a.ip("route add default via 198.19.1.1")?;
    a.ip("route add default via 2001:db8:19:1::1")?;
    check(&cluster, "blue")?;
    wait_for_source(host, "198.19.1.1:8080", a, "198.19.1.1")?;
    check_udp(host, "198.19.1.2:5353", a, 100)?;
    check_udp(host, "[2001:db8:19:1::2]:5353", a, 100)?;

    cluster.agent_mut(1)?.kill()?;
    let [a, _, _, outside] = namespaces(&cluster)?;
    check_ports(outside, HOST[0], a)?;
    cluster.agent_mut(1)?.start()?;
    let [a, _, host, _] = namespaces(&cluster)?;
    check_udp(host, "198.19.1.2:5353", a, 100)?;
    netavark(&cluster, "teardown", "blue")?;
    check(&cluster, "shop")?;
    netavark(&cluster, "setup", "blue")?;
    check(&cluster, "shop")?;
    netavark(&cluster, "teardown", "shop")?;
    check(&cluster, "blue")?;

    // The container's own connections follow its default route, even through the same interface.
    let endpoint = cluster.attach("c", "blue", &["--ip=10.0.9.77"])?;
    let [a, _, _, outside] = namespaces(&cluster)?;
    let router = cluster.lab.netns("c")?;
    router.ip("address add 198.19.9.9/32 dev lo")?;
    a.ip("route replace default via 10.0.9.77")?;
    ensure!(
        datagram_arrives(a, "0.0.0.0", router, "198.19.9.9")?,
        "{endpoint}"
    );
    let local = a.enter(|| {
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        socket.connect("10.0.9.77:9")?;
        socket.local_addr()
    })??;
    let own = local.ip().to_string();
    ensure_invariant!(
        datagram_arrives(a, &own, router, "198.19.9.9")?,
        "a reply route replaced the container's default route"
    );
    check(&cluster, "blue")?;
    check_later_rules_apply(a, &own)?;
    a.ip("route delete default via 10.0.9.77")?;
    ensure_invariant!(
        !datagram_arrives(a, &own, outside, "198.18.1.254")?,
        "a reply route enabled egress"
    );
    netavark(&cluster, "teardown", "blue")?;
    ensure!(publishers(&cluster)?.is_empty());
    ensure!(observed_source(outside, "198.18.1.1:8080", a).is_err());
    eventually(SETTLE_TIMEOUT, || {
        let rules = a.ip("rule")? + &a.ip("-6 rule")?;
        ensure!(!rules.contains("suppress_ifgroup"), "rules remain: {rules}");
        Ok(())
    })
}

#[test]
fn podman_routes_that_reject_traffic_last_as_long_as_their_network() -> Result<()> {
    let mut cluster = cluster(&["--opt=egress"])?;
    cluster.create_network("red", &["--subnet=10.0.8.0/24"])?;
    let cases = [
        ("blackhole", "198.18.1.0/24"),
        ("unreachable", "10.77.0.0/16"),
        ("prohibit", "fd00:77::/64"),
    ];
    let routes = json!(cases.map(|(kind, to)| json!({"destination": to, "route_type": kind})));
    let expect = |cluster: &Cluster, count: usize| {
        let container = cluster.lab.netns("a")?;
        eventually(SETTLE_TIMEOUT, || {
            let listed = container.ip("route")? + &container.ip("-6 route")?;
            let counts = cases.map(|(kind, to)| listed.matches(&format!("{kind} {to}")).count());
            ensure!(counts == [count; 3], "expected {count} of each: {listed}");
            Ok(())
        })
    };
    for network in ["blue", "red"] {
        netavark_with_routes(&cluster, "setup", network, &routes)?;
    }
    expect(&cluster, 2)?;
    ensure!(
        cluster
            .lab
            .netns("a")?
            .ip("route get 198.18.1.254")
            .is_err()
    );
    check_no_drift(&cluster)?;
    cluster.agent_mut(1)?.kill()?;
    cluster.lab.netns("a")?.ip("link delete red")?;
    cluster.agent_mut(1)?.start()?;
    cluster.wait_for_warning(1, "red was deleted")?;
    expect(&cluster, 2)?;
    for (network, remaining) in [("red", 1), ("blue", 0)] {
        netavark_with_routes(&cluster, "teardown", network, &routes)?;
        expect(&cluster, remaining)?;
    }
    Ok(())
}

#[test]
fn replies_leave_through_the_uplink_of_the_request() -> Result<()> {
    let mut cluster = cluster(&["--opt=gateway"])?;
    let ports = ["--publish=8080:80", "--publish=8053:5353/udp"];
    cluster.attach("a", "blue", &ports)?;
    cluster.attach("c", "blue", &[])?;
    let [a, _, host, outside] = namespaces(&cluster)?;
    let state = || -> Result<String> {
        Ok(host.ip("rule")? + &host.ip("-6 rule")? + &host.run("nft", "list ruleset")?)
    };
    let with_one_uplink = state()?;
    ensure!(!with_one_uplink.contains("ct mark"), "{with_one_uplink}");

    // The second uplink's router is the only way to `client`.
    let (router, client) = (cluster.lab.netns("b")?, cluster.lab.netns("d")?);
    connect(host, router, "second", 2)?;
    connect(router, client, "far", 3)?;
    router.set_sysctl("net/ipv4/ip_forward", "1")?;
    router.set_sysctl("net/ipv6/conf/all/forwarding", "1")?;
    client.ip("route add default via 198.19.3.1")?;
    client.ip("route add default via 2001:db8:19:3::1")?;
    host.set_sysctl("net/ipv4/conf/second/rp_filter", "1")?;
    for route in ["198.18.1.254", "2001:db8:0:1::ffff"] {
        host.ip(&format!("route replace default via {route}"))?;
    }
    let routers = ["198.19.2.2", "2001:db8:19:2::2"];
    let far = [
        ("198.19.2.1", "198.19.3.2"),
        ("[2001:db8:19:2::1]", "2001:db8:19:3::2"),
    ];
    let check = || {
        for ((first, second), near) in HOST.into_iter().zip(far).zip(routers) {
            check_ports(client, second, a)?;
            check_ports(router, (second.0, near), a)?;
            check_ports(outside, first, a)?;
            // The datagram exceeds the overlay's MTU, so the client needs the host's ICMP error.
            check_udp(client, &format!("{}:8053", second.0), a, 1440)?;
        }
        client.ip("route flush cache")?;
        client.ip("-6 route flush cache")?;
        wait_for_source(host, "198.19.2.1:8080", a, "198.19.2.1")?;
        check_no_drift(&cluster)
    };
    let change_routes = |verb: &str, options: &str| {
        routers.into_iter().try_for_each(|via| {
            host.ip(&format!("route {verb} default via {via} {options}"))
                .map(drop)
        })
    };
    change_routes("add", "metric 2000")?;
    check()?;
    change_routes("delete", "metric 2000")?;

    let change_rules = |verb: &str| {
        host.ip(&format!("rule {verb} from 198.19.2.0/24 lookup 7 pref 100"))?;
        host.ip(&format!(
            "-6 rule {verb} from 2001:db8:19:2::/64 lookup 7 pref 100"
        ))
    };
    change_routes("add", "table 7")?;
    change_rules("add")?;
    check()?;

    // A route to the network in the administrator's table applies.
    host.ip("route add prohibit 10.0.9.0/24 table 7")?;
    eventually(SETTLE_TIMEOUT, || {
        ensure!(observed_source(router, "198.19.2.1:8080", a).is_err());
        Ok(())
    })?;
    host.ip("route delete prohibit 10.0.9.0/24 table 7")?;
    // The agent's rule must be back, or its absence would not show that the agent saw the next route.
    check_ports(router, (far[0].0, routers[0]), a)?;

    // So does a wider reject route, and a later reject rule if the table has no matching route.
    let check_blocked = || {
        eventually(SETTLE_TIMEOUT, || {
            let rules = host.ip("rule")?;
            ensure!(!rules.contains("to 10.0.9.0/24"), "{rules}");
            Ok(())
        })?;
        ensure!(observed_source(router, "198.19.2.1:8080", a).is_err());
        anyhow::Ok(())
    };
    host.ip("route add prohibit 10.0.0.0/8 table 7")?;
    check_blocked()?;
    host.ip("route delete prohibit 10.0.0.0/8 table 7")?;
    check_ports(router, (far[0].0, routers[0]), a)?;
    host.ip("rule add from 198.19.2.0/24 prohibit pref 200")?;
    change_routes("delete", "table 7")?;
    check_blocked()?;
    host.ip("rule delete pref 200")?;
    change_routes("add", "table 7")?;

    // The routing mesh uses the same paths. Its backend has rules only while it is published.
    let backend = cluster.lab.netns("c")?;
    let without_service = backend.ip("rule")? + &backend.ip("-6 rule")?;
    let service = "service create c --network=blue --port=80 --publish=8081:80";
    cluster.overlay(1, &Vec::from_iter(service.split(' ')))?;
    for (address, source) in far {
        wait_for_source(client, &format!("{address}:8081"), backend, source)?;
    }
    check_no_drift(&cluster)?;
    cluster.overlay(1, &["service", "rm", "--yes", "c"])?;
    eventually(SETTLE_TIMEOUT, || {
        let rules = backend.ip("rule")? + &backend.ip("-6 rule")?;
        ensure!(rules == without_service, "{rules}");
        Ok(())
    })?;

    // The administrator's connection marks and packet marks stay as they are.
    let firewall = "table inet admin {
        chain early { type filter hook prerouting priority -150;
            ip saddr 198.19.2.2 tcp dport 8080 ct mark set 5; ct mark 5 meta mark set 5; }
        chain like_firewalld { type filter hook prerouting priority 10;
            iifname second meta nfproto ipv6 tcp dport 80 fib saddr . mark . iif oif missing drop; }
        chain unmarked { type filter hook prerouting priority 20;
            iifname second meta nfproto ipv6 meta mark != 0 drop; }
        chain late { type filter hook postrouting priority 20000;
            ip saddr 198.19.2.2 tcp dport 80 ct mark != 5 drop; ct mark 5 meta mark != 5 drop;
            ct mark != 5 meta l4proto tcp meta mark != 0 drop; }
    }\n";
    command::capture_with_input(host.command("nft").args(["-f", "-"]), firewall)?;
    check_ports(router, (far[0].0, routers[0]), a)?;
    check_ports(client, far[0], a)?;
    check_ports(client, far[1], a)?;
    host.run("nft", "delete table inet admin")?;

    // An established connection keeps its uplink while another uplink appears.
    let listener = a.enter(|| TcpListener::bind("0.0.0.0:80"))??;
    let mut stream = client.enter(|| TcpStream::connect("198.19.2.1:8080"))??;
    stream.set_read_timeout(Some(SETTLE_TIMEOUT))?;
    let (mut accepted, _) = listener.accept()?;
    connect(host, router, "third", 4)?;
    host.ip("route add default via 198.19.4.2 metric 3000")?;
    eventually(SETTLE_TIMEOUT, || {
        ensure!(host.ip("rule")?.contains("32765"));
        Ok(())
    })?;
    accepted.write_all(b"reply")?;
    stream.read_exact(&mut [0; 5])?;

    host.ip("link delete third")?;
    change_rules("delete")?;
    eventually(SETTLE_TIMEOUT, || {
        let rules = host.ip("rule")? + &host.ip("-6 rule")?;
        ensure!(with_one_uplink.starts_with(&rules), "{rules}");
        ensure!(!state()?.contains("ct mark"));
        ensure!(host.sysctl("net/ipv4/conf/second/src_valid_mark")?.trim() == "0");
        Ok(())
    })
}

/// A length in bytes that exceeds every MTU, and fits into the sockets' buffers.
const LARGE: usize = 6000;

/// Connects to `to`, which leads to port 80 of `server`, and returns both ends.
pub fn open_tcp(client: &Netns, to: &str, server: &Netns) -> Result<[TcpStream; 2]> {
    let listener = server.enter(|| TcpListener::bind("[::]:80"))??;
    let to = to.parse()?;
    let stream = client.enter(|| TcpStream::connect_timeout(&to, SETTLE_TIMEOUT))??;
    Ok([stream, listener.accept()?.0])
}

pub fn exchange([one, other]: &[TcpStream; 2]) -> Result<()> {
    for (mut from, mut to) in [(one, other), (other, one)] {
        to.set_read_timeout(Some(SETTLE_TIMEOUT))?;
        from.write_all(&[0; LARGE])?;
        let received = to.read_exact(&mut [0; LARGE]);
        received.with_context(|| format!("no data arrives from {from:?}"))?;
    }
    Ok(())
}

/// Sends large packets between the containers `a` and `far`, in both directions and IP families.
/// Each check uses a new address of `far`, whose path MTU no earlier check can have learned.
/// `route` is the destination of the route from `a` to `far`.
fn check_path_mtu(cluster: &Cluster, route: &str, next_address: &mut u8) -> Result<()> {
    let (a, far) = (cluster.lab.netns("a")?, cluster.lab.netns("far")?);
    for (prefix, return_route) in [
        ("198.19.2.", "10.0.9.0/24 via 198.19.3.1"),
        ("2001:db8:19:2::", "fd00:9::/64 via 2001:db8:19:3::1"),
    ] {
        let socket = |host: u8, port| -> Result<String> {
            Ok(SocketAddr::new(format!("{prefix}{host}").parse()?, port).to_string())
        };
        let mut new_address = || -> Result<u8> {
            *next_address += 1;
            let own = format!("{prefix}{next_address}");
            far.ip(&format!("address add {own} dev narrow nodad"))?;
            // The large MSS hides the narrow link from TCP's handshake.
            far.ip(&format!(
                "route replace {prefix}1 dev narrow src {own} advmss 1440"
            ))?;
            far.ip(&format!("route replace {return_route} src {own}"))?;
            Ok(*next_address)
        };
        exchange(&open_tcp(a, &socket(new_address()?, 80)?, far)?)?;
        check_udp(a, &socket(new_address()?, 5353)?, far, LARGE)?;
        new_address()?;
        exchange(&open_tcp(far, &socket(1, 8080)?, a)?)?;
        // A UDP server on the wildcard address would reply through a more specific route.
        if route == "default" {
            new_address()?;
            check_udp(far, &socket(1, 8053)?, a, LARGE)?;
        }
    }
    Ok(())
}

/// The datagrams fit the hosts' links, but exceed the network's MTU.
#[test]
fn large_datagrams_from_a_node_to_a_container_keep_the_path_mtu_between_the_nodes() -> Result<()> {
    let mut cluster = cluster(&["--opt=egress"])?;
    cluster.attach("a", "blue", &["--publish=8053:5353/udp"])?;
    cluster.attach("b", "blue", &[])?;
    cluster.wait_until_healthy()?;
    let (a, host) = (cluster.lab.netns("a")?, &cluster.lab.node(2)?.netns);
    let on_host = format!("{}:5353", cluster.address(2)?);
    for (client, to, server) in [(a, on_host.as_str(), host), (host, "198.18.1.1:8053", a)] {
        check_udp(client, to, server, 1472)?;
        let route = host.ip("route get 198.18.1.1")?;
        ensure!(!route.contains("mtu"), "after datagrams to {to}: {route}");
    }
    Ok(())
}

#[test]
fn container_with_published_ports_adapts_to_a_smaller_path_mtu() -> Result<()> {
    let node = NodeSpec::new().dual().container("a", &[]);
    let node = node.container("router", &[]).container("far", &[]);
    let release = previous_release().map_or_else(overlay_binary, Ok)?;
    let mut cluster = Cluster::with_release(Spec::new().routed().node(node), 1, &release)?;
    let options = [
        "--subnet=10.0.9.0/24",
        "--subnet=fd00:9::/64",
        "--opt=egress",
    ];
    cluster.create_network("blue", &options)?;
    cluster.attach(
        "a",
        "blue",
        &["--publish=8080:80", "--publish=8053:5353/udp"],
    )?;
    cluster.attach("router", "blue", &["--ip=10.0.9.77", "--ip=fd00:9::77"])?;
    cluster
        .agent_mut(1)?
        .restart_with_release(overlay_binary()?)?;

    let lab = &cluster.lab;
    let (a, far, host) = (lab.netns("a")?, lab.netns("far")?, &lab.node(1)?.netns);
    connect(host, far, "narrow", 2)?;
    for netns in [host, far] {
        netns.ip("link set narrow mtu 1300")?;
    }
    // The overlay would drop the packets that `router` forwards from `far`, so they use this link.
    connect(a, far, "back", 3)?;
    for netns in [a, far] {
        netns.set_sysctl("net/ipv4/conf/all/rp_filter", "2")?;
    }
    let next_address = &mut 9;
    check_path_mtu(&cluster, "default", next_address)
        .context("a default route through the gateway")?;

    // Another container in the network becomes the router, as a VPN client does.
    let router = lab.netns("router")?;
    router.set_sysctl("net/ipv4/ip_forward", "1")?;
    router.set_sysctl("net/ipv6/conf/all/forwarding", "1")?;
    connect(router, far, "tunnel", 4)?;
    router.ip("link set tunnel mtu 1300")?;
    router.ip("route add default via 198.19.4.2")?;
    router.ip("route add default via 2001:db8:19:4::2")?;
    // Replies reach the router until the agent has read the new routes. `far` would respond to
    // their untranslated source address with a reset.
    router.ip("rule add from 10.0.9.0/24 ipproto 6 sport 80 blackhole")?;
    router.ip("-6 rule add from fd00:9::/64 ipproto 6 sport 80 blackhole")?;
    for (v4, v6) in [
        ("default", "default"),
        ("198.19.2.0/24", "2001:db8:19:2::/64"),
    ] {
        let change_routes = |verb: &str| {
            a.ip(&format!("route {verb} {v4} via 10.0.9.77"))?;
            a.ip(&format!("route {verb} {v6} via fd00:9::77"))
        };
        let established = [
            open_tcp(far, "198.19.2.1:8080", a)?,
            open_tcp(far, "[2001:db8:19:2::1]:8080", a)?,
        ];
        change_routes("add")?;
        established.iter().rev().try_for_each(exchange)?;
        check_path_mtu(&cluster, v4, next_address).with_context(|| format!("a route to {v4}"))?;
        change_routes("delete")?;
    }
    check_no_drift(&cluster)?;
    check_workload_route_in_reply_table(a)
}

/// Checks that the workload's route stays, and that the agent still adds its other routes.
fn check_workload_route_in_reply_table(container: &Netns) -> Result<()> {
    let route: Value = serde_json::from_str(&container.ip("-j route get 10.0.9.77")?)?;
    let device = route[0]["dev"].as_str().context("no route")?;
    let link: Value = serde_json::from_str(&container.ip(&format!("-j link show {device}"))?)?;
    let table = table_of(serde_json::from_value(link[0]["ifindex"].clone())?);
    container.ip(&format!(
        "route add 198.19.7.0/24 via 10.0.9.78 table {table}"
    ))?;
    // The agent adds routes in descending order.
    for to in ["198.19.7.0/24", "198.19.6.0/24"] {
        container.ip(&format!("route add {to} via 10.0.9.77"))?;
    }
    eventually(SETTLE_TIMEOUT, || {
        let routes = container.ip(&format!("route show table {table}"))?;
        ensure_invariant!(routes.contains("198.19.7.0/24 via 10.0.9.78"), "{routes}");
        ensure!(routes.matches("198.19.7.0/24").count() == 1, "{routes}");
        ensure!(routes.contains("198.19.6.0/24"), "{routes}");
        Ok(())
    })
}
