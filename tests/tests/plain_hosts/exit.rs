//! Tests a host that sends its own connections through an exit node.

use std::{
    io::ErrorKind,
    net::{IpAddr, SocketAddr, TcpStream, UdpSocket},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT},
    container_hosts::power,
    ensure_invariant,
    lab::{
        Netns, WIRE, eventually,
        traffic::{UdpEcho, observed_source, wait_for_source},
    },
};
use socket2::SockRef;

use super::{DB, attach_host, expect_refusal, host, wait_until_closed};
use crate::{plain_gateways::cluster, plain_unreachable_routes::RoutesUnit};

/// The addresses of the namespace `c`, which is a machine on the internet.
const FAR: [&str; 2] = ["203.0.113.9", "2001:db8:f::9"];
/// The uplink addresses of the exit node, which is node 1.
const EXIT: [&str; 2] = ["198.18.1.1", "2001:db8:0:1::1"];
/// The uplink addresses of node 2.
const DIRECT: [&str; 2] = ["198.18.2.1", "2001:db8:0:2::1"];
const CREATE_ROUTE: &str = "route create world --network blue --via node-1";

fn at(address: &str, port: u16) -> Result<SocketAddr> {
    Ok(SocketAddr::new(address.parse()?, port))
}

fn overlay(cluster: &Cluster, node: u32, line: &str) -> Result<()> {
    let arguments = Vec::from_iter(line.split(' '));
    cluster.overlay(node, &arguments).map(drop)
}

fn connect_internet(cluster: &Cluster) -> Result<()> {
    let far = cluster.lab.netns("c")?;
    let commands = format!(
        "link add far up type veth peer name far netns {}
         address add 203.0.113.1/24 dev far
         address add 2001:db8:f::1/64 dev far nodad",
        far.name()
    );
    cluster.lab.underlay.netns.batch("ip", &commands)?;
    far.batch(
        "ip",
        "link set far up
         address add 203.0.113.9/24 dev far
         address add 2001:db8:f::9/64 dev far nodad
         route add default via 203.0.113.1
         route add default via 2001:db8:f::1",
    )
}

/// Connects the namespace `d` to node 2 like a container on Docker's bridge, with a published port.
fn connect_guest(cluster: &Cluster) -> Result<&Netns> {
    let (two, guest) = (host(cluster, 2)?, cluster.lab.netns("d")?);
    let commands = format!(
        "link add guests up type bridge
         address add 172.30.0.1/24 dev guests
         link add guest master guests up type veth peer name guest netns {}",
        guest.name()
    );
    two.batch("ip", &commands)?;
    guest.batch(
        "ip",
        "link set guest up\naddress add 172.30.0.2/24 dev guest\nroute add default via 172.30.0.1",
    )?;
    two.set_sysctl("net/ipv4/ip_forward", "1")?;
    two.run(
        "nft",
        "add table ip admin ; \
         add chain ip admin pre { type nat hook prerouting priority dstnat ; } ; \
         add rule ip admin pre tcp dport 8080 dnat to 172.30.0.2:80 ; \
         add chain ip admin post { type nat hook postrouting priority srcnat ; } ; \
         add rule ip admin post ip saddr 172.30.0.0/24 oifname != guests masquerade",
    )?;
    Ok(guest)
}

/// Waits until the machine on the internet sees `client` at `sources`, which start with IPv4.
fn wait_until_seen_as(cluster: &Cluster, client: &Netns, sources: &[&str]) -> Result<()> {
    let far = cluster.lab.netns("c")?;
    eventually(SETTLE_TIMEOUT, || {
        for (address, source) in FAR.iter().zip(sources) {
            let seen = observed_source(client, &at(address, 80)?.to_string(), far)?;
            ensure!(seen == source.parse::<IpAddr>()?, "{address} sees {seen}");
        }
        Ok(())
    })
    .with_context(|| cluster.diagnostics())
}

/// Checks that the host's own kernel refuses new connections.
fn check_rejected(client: &Netns) -> Result<()> {
    for address in FAR {
        let to = at(address, 80)?;
        let connected = client.enter(|| TcpStream::connect_timeout(&to, Duration::from_secs(4)))?;
        let kind = connected.err().map(|it| it.kind());
        let local_errors = [
            ErrorKind::HostUnreachable,
            ErrorKind::NetworkUnreachable,
            ErrorKind::AddrNotAvailable,
        ];
        ensure!(
            kind.is_some_and(|it| local_errors.contains(&it)),
            "{to}: {kind:?}"
        );
    }
    Ok(())
}

/// Traces from node 2's host, on the manager and on the host itself.
fn check_trace_shows_the_router(cluster: &Cluster) -> Result<()> {
    for node in [1, 2] {
        eventually(SETTLE_TIMEOUT, || {
            let trace = cluster.overlay_allowing_problems(node, &["trace", DB, FAR[0]])?;
            ensure!(trace.contains("leads through router node-1"), "{trace}");
            Ok(())
        })?;
    }
    // The exit node has a gateway, but its host is not attached.
    expect_refusal(
        cluster,
        2,
        "trace host-node-1 203.0.113.9",
        "is not a container or an attached host",
    )
}

fn check_inbound_tcp(cluster: &Cluster) -> Result<()> {
    let (far, two) = (cluster.lab.netns("c")?, host(cluster, 2)?);
    for (address, source) in DIRECT.into_iter().zip(FAR) {
        wait_for_source(far, &at(address, 80)?.to_string(), two, source)?;
    }
    Ok(())
}

/// The server does not choose the source address of its replies.
fn check_inbound_udp(cluster: &Cluster) -> Result<()> {
    let _server = UdpEcho::start(host(cluster, 2)?, "::".parse()?, 7)?;
    for address in DIRECT {
        let client = (cluster.lab.netns("c")?).enter(|| UdpSocket::bind("[::]:0"))??;
        client.set_read_timeout(Some(Duration::from_secs(5)))?;
        client.connect(at(address, 7)?)?;
        for _ in 0..2 {
            client.send(b"request")?;
            let reply = client.recv(&mut [0; 8]);
            reply.with_context(|| format!("no UDP reply from {address}"))?;
        }
    }
    Ok(())
}

/// A datagram that arrives at the uplink must not take a client's flow off the route.
fn check_udp_client_keeps_its_route(cluster: &Cluster) -> Result<()> {
    let server = (cluster.lab.netns("c")?).enter(|| UdpSocket::bind((FAR[0], 3478)))??;
    let client = host(cluster, 2)?.enter(|| UdpSocket::bind("0.0.0.0:0"))??;
    for socket in [&server, &client] {
        socket.set_read_timeout(Some(Duration::from_secs(5)))?;
    }
    server.send_to(b"probe", (DIRECT[0], client.local_addr()?.port()))?;
    let (_, sender) = client.recv_from(&mut [0; 8])?;
    client.send_to(b"request", sender)?;
    let (_, seen) = server.recv_from(&mut [0; 8])?;
    ensure_invariant!(seen.ip().to_string() == EXIT[0], "the server sees {seen}");
    Ok(())
}

/// A monitor of the uplink binds the device, and has no source address for its route lookup.
fn check_bound_socket_leaves_directly(cluster: &Cluster) -> Result<()> {
    let server = (cluster.lab.netns("c")?).enter(|| UdpSocket::bind((FAR[0], 123)))??;
    server.set_read_timeout(Some(Duration::from_secs(5)))?;
    let client = host(cluster, 2)?.enter(|| UdpSocket::bind("0.0.0.0:0"))??;
    SockRef::from(&client).bind_device(Some(WIRE.as_bytes()))?;
    client.send_to(b"probe", server.local_addr()?)?;
    let received = server.recv_from(&mut [0; 8]);
    let (_, seen) = received.context("the datagram of a bound socket is lost")?;
    ensure!(seen.ip().to_string() == DIRECT[0], "the server sees {seen}");
    Ok(())
}

/// Checks that a route to the internet neither takes the traffic for the sender's guests nor opens the
/// exit node's LAN, however its destinations are written.
fn check_local_subnets_stay_local(cluster: &Cluster, guest: &Netns) -> Result<()> {
    const MACHINE: [(&str, &str); 2] = [
        ("192.168.8.5", "192.168.8.1"),
        ("2001:db8:8::5", "2001:db8:8::1"),
    ];
    let (one, two, machine) = (
        host(cluster, 1)?,
        host(cluster, 2)?,
        cluster.lab.netns("a")?,
    );
    one.ip(&format!(
        "link add home type veth peer name home netns {}",
        machine.name()
    ))?;
    for (netns, id) in [(one, 1), (machine, 5)] {
        let commands = format!(
            "link set home up
             address add 192.168.8.{id}/24 dev home
             address add 2001:db8:8::{id}/64 dev home nodad"
        );
        netns.batch("ip", &commands)?;
    }
    let halves = "--to=0.0.0.0/1 --to=128.0.0.0/1 --to=2000::/3";
    let named = "--to=192.168.8.0/24 --to=2001:db8:8::/48";
    overlay(cluster, 1, &format!("route update world {halves} {named}"))?;
    for (address, source) in MACHINE {
        wait_for_source(two, &at(address, 80)?.to_string(), machine, source)?;
    }
    wait_for_source(two, "172.30.0.2:80", guest, "172.30.0.1")?;
    for destinations in [halves, "--to=0.0.0.0/0 --to=::/0"] {
        overlay(cluster, 1, &format!("route update world {destinations}"))?;
        for (address, _) in MACHINE {
            wait_until_closed(two, &at(address, 80)?.to_string(), machine)?;
        }
        wait_until_seen_as(cluster, two, &EXIT)?;
    }
    Ok(())
}

fn check_other_software_comes_first(cluster: &Cluster) -> Result<()> {
    let two = host(cluster, 2)?;
    for (address, family) in FAR.into_iter().zip(["-4", "-6"]) {
        two.ip(&format!("{family} route add unreachable {address}"))?;
    }
    check_rejected(two)?;
    for (address, family) in FAR.into_iter().zip(["-4", "-6"]) {
        two.ip(&format!("{family} route del unreachable {address}"))?;
    }
    let announced = "198.51.100.0/24 via 198.18.2.254 proto dhcp";
    // The agent reports only the first subnet, and must skip the one that contains the host.
    let own = "198.18.0.0/21 via 198.18.2.254 proto dhcp";
    for route in [own, announced] {
        two.ip(&format!("route add {route}"))?;
    }
    cluster.wait_for_problem_text(2, "198.51.100.0/24 bypass")?;
    for route in [own, announced] {
        two.ip(&format!("route del {route}"))?;
    }
    // The kernel puts this rule behind the agent's, which have the same priority.
    two.ip("route add default via 198.18.2.254 table 52")?;
    two.ip("rule add pref 32765 lookup 52")?;
    wait_until_seen_as(cluster, two, &DIRECT[..1])?;
    cluster.wait_for_problem_text(2, "routing table 52")?;
    cluster.wait_for_remedy(2, "host_route_overridden")?;
    two.ip("rule del pref 32765 lookup 52")?;
    wait_until_seen_as(cluster, two, &EXIT)
}

fn check_nothing_is_left(cluster: &Cluster) -> Result<()> {
    let two = host(cluster, 2)?;
    wait_until_seen_as(cluster, two, &DIRECT)?;
    let file = cluster.agent(2)?.state_dir().join("exit-routing.json");
    eventually(SETTLE_TIMEOUT, || {
        let mut state = two.run("nft", "list tables")?;
        for objects in ["-4 rule", "-6 rule", "route show table all"] {
            state += &two.ip(objects)?;
        }
        let traces = ["overlay_exit", "0x1040", "28503"];
        ensure!(!traces.iter().any(|it| state.contains(it)), "{state}");
        ensure!(!file.exists(), "the next boot would restore the rules");
        Ok(())
    })
}

#[test]
fn host_and_its_guests_leave_only_through_the_exit_node() -> Result<()> {
    let mut cluster = cluster(&["--opt=gateway"])?;
    connect_internet(&cluster)?;
    let (two, guest) = (host(&cluster, 2)?, connect_guest(&cluster)?);
    two.set_sysctl("net/ipv4/conf/all/rp_filter", "1")?;
    wait_until_seen_as(&cluster, two, &DIRECT)?;
    overlay(&cluster, 1, CREATE_ROUTE)?;
    let options = format!("--ip={DB} --route=world --forward-bridges");
    eventually(SETTLE_TIMEOUT, || attach_host(&cluster, 2, &options))?;
    wait_until_seen_as(&cluster, two, &EXIT)?;
    wait_until_seen_as(&cluster, guest, &EXIT[..1])?;
    check_trace_shows_the_router(&cluster)?;

    check_inbound_tcp(&cluster)?;
    check_inbound_udp(&cluster)?;
    check_udp_client_keeps_its_route(&cluster)?;
    let (far, lan) = (cluster.lab.netns("c")?, &cluster.lab.underlay.netns);
    wait_for_source(far, "198.18.2.1:8080", guest, FAR[0])?;
    wait_for_source(two, "198.18.2.254:80", lan, DIRECT[0])?;
    check_bound_socket_leaves_directly(&cluster)?;
    check_local_subnets_stay_local(&cluster, guest)?;
    check_other_software_comes_first(&cluster)?;
    let alarms = cluster.overlay(2, &["events", "--filter=type=alarm"])?;
    ensure!(alarms.trim().is_empty(), "{alarms}");

    // After the boot, the agent must reach the manager while no route works.
    overlay(&cluster, 1, "route rm --yes world")?;
    eventually(SETTLE_TIMEOUT, || check_rejected(two))?;
    cluster.agent_mut(2)?.kill()?;
    power::clear_volatile_state(&cluster, 2)?;
    let rejected = check_rejected(host(&cluster, 2)?);
    ensure_invariant!(rejected.is_ok(), "without the gateway: {rejected:?}");
    power::clear_policy_routing(host(&cluster, 2)?)?;
    RoutesUnit::Packaged.run(&cluster, 2)?;
    let rejected = check_rejected(host(&cluster, 2)?);
    ensure_invariant!(rejected.is_ok(), "after a boot: {rejected:?}");
    check_inbound_tcp(&cluster)?;
    cluster.agent_mut(2)?.start()?;
    overlay(&cluster, 1, CREATE_ROUTE)?;
    wait_until_seen_as(&cluster, host(&cluster, 2)?, &EXIT)?;

    cluster.agent_mut(1)?.stop()?;
    attach_host(&cluster, 2, "--route=none")?;
    check_nothing_is_left(&cluster)?;
    cluster.agent_mut(1)?.start()?;
    eventually(SETTLE_TIMEOUT, || attach_host(&cluster, 2, "--route=world"))?;
    eventually(SETTLE_TIMEOUT, || {
        overlay(&cluster, 1, "node rm --force --yes node-2")
    })?;
    let remedy = cluster.wait_for_remedy(2, "host_route_blocked")?;
    ensure!(remedy.contains("overlay leave --force"), "{remedy}");
    check_rejected(host(&cluster, 2)?)?;
    overlay(&cluster, 2, "leave --force --yes")?;
    check_nothing_is_left(&cluster)
}
