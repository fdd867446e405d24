//! Tests that a connection with the LAN of another host stays on the path on which it started.

use std::{
    io::{Read as _, Write as _},
    net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT},
    ensure_invariant,
    lab::{Netns, WIRE, eventually, traffic::wait_for_source},
};

use super::{DB, attach_host, forwarding::add_bridge, host, lans::add_lan};
use crate::plain_gateways::{cluster, datagram_arrives};

const TIMEOUT: Duration = Duration::from_secs(2);
const MEMBER: &str = "--ip=10.0.9.201 --ip=fd00:9::201";
const ROUTER: &str = "--ip=fd00:9::202 --owns=192.168.7.0/24 --owns=fd00:7::/64";

/// The addresses of one IP family.
struct Addresses {
    flag: &'static str,
    lan: &'static str,
    /// A machine in the LAN, and the router's address there.
    machine: [&'static str; 2],
    /// Node 1's address on its uplink.
    uplink: &'static str,
    /// Node 1's overlay address.
    overlay: &'static str,
}

const FAMILIES: [Addresses; 2] = [
    Addresses {
        flag: "-4",
        lan: "192.168.7.0/24",
        machine: ["192.168.7.5", "192.168.7.1"],
        uplink: "198.18.1.1",
        overlay: "10.0.9.201",
    },
    Addresses {
        flag: "-6",
        lan: "fd00:7::/64",
        machine: ["fd00:7::5", "fd00:7::1"],
        uplink: "2001:db8:0:1::1",
        overlay: "fd00:9::201",
    },
];

fn at(address: &str, port: u16) -> Result<SocketAddr> {
    Ok((address.parse::<IpAddr>()?, port).into())
}

/// Returns both ends of a connection to `to`, which must lead to port 80 of `server`.
fn connect(client: &Netns, to: SocketAddr, server: &Netns) -> Result<[TcpStream; 2]> {
    let listener = server.enter(|| TcpListener::bind("[::]:80"))??;
    let stream = eventually(SETTLE_TIMEOUT, || {
        let stream = client.enter(|| TcpStream::connect_timeout(&to, TIMEOUT))?;
        stream.with_context(|| format!("{} connects to {to}", client.name()))
    })?;
    listener.set_nonblocking(true)?;
    Ok([stream, eventually(TIMEOUT, || Ok(listener.accept()?.0))?])
}

/// The server sends first, so a new conntrack entry has the wrong direction.
fn exchange([client, server]: &[TcpStream; 2]) -> Result<()> {
    for (mut from, mut to) in [(server, client), (client, server)] {
        from.write_all(b"x")?;
        to.set_read_timeout(Some(SETTLE_TIMEOUT))?;
        (to.read_exact(&mut [0])).with_context(|| format!("{to:?} receives nothing"))?;
    }
    Ok(())
}

/// Checks a UDP server on all addresses, unless the kernel's nftables cannot find sockets.
fn check_unbound_udp(client: &Netns, address: &str, server: &Netns) -> Result<()> {
    let probe = "add table inet t { chain c { socket wildcard 1 ; } ; } ; delete table inet t";
    if client.run("nft", probe).is_err() {
        return Ok(());
    }
    let socket = server.enter(|| UdpSocket::bind("[::]:5353"))??;
    socket.set_read_timeout(Some(TIMEOUT))?;
    eventually(SETTLE_TIMEOUT, || {
        let client = client.enter(|| UdpSocket::bind("[::]:0"))??;
        client.set_read_timeout(Some(TIMEOUT))?;
        client.connect(at(address, 5353)?)?;
        client.send(b"request")?;
        socket.send_to(b"reply", socket.recv_from(&mut [0])?.1)?;
        let received = client.recv(&mut [0]);
        received.with_context(|| format!("no UDP reply from {address}"))
    })
    .map(drop)
}

/// Gives node 1 the bridge container `c` with the port 8080, and strict reverse-path filters.
fn add_guest(cluster: &Cluster) -> Result<&Netns> {
    let (one, guest) = (host(cluster, 1)?, cluster.lab.netns("c")?);
    add_bridge(one, guest)?;
    one.ip("addr add fd00:30::1/64 dev guests nodad")?;
    guest.ip("addr add fd00:30::2/64 dev guest nodad")?;
    guest.ip("route add default via fd00:30::1")?;
    one.set_sysctl("net/ipv6/conf/all/forwarding", "1")?;
    one.set_sysctl("net/ipv4/conf/all/rp_filter", "1")?;
    one.run(
        "nft",
        "add table inet admin { chain pre { type nat hook prerouting priority -100 ; \
         tcp dport 8080 dnat ip to 172.30.0.2:80 ; tcp dport 8080 dnat ip6 to [fd00:30::2]:80 ; } ; \
         chain post { type nat hook postrouting priority 100 ; \
         iifname guests oifname != ovlg* masquerade ; } ; \
         chain strict { type filter hook prerouting priority 10 ; \
         meta nfproto ipv6 meta l4proto tcp fib saddr . mark . iif oif missing drop ; } ; }",
    )?;
    Ok(guest)
}

/// Connects the LAN's machine to the external router too, as in a VPC. The machine reaches only the
/// overlay's addresses through node 2.
fn add_vpc(cluster: &Cluster) -> Result<&Netns> {
    let (machine, outside) = (add_lan(cluster)?, &cluster.lab.underlay.netns);
    outside.ip(&format!(
        "link add vpc up type veth peer name vpc netns {}",
        machine.name()
    ))?;
    machine.ip("link set vpc up")?;
    machine.set_sysctl("net/ipv4/conf/all/rp_filter", "0")?;
    for (netns, host) in [(outside, 1), (machine, 2)] {
        netns.ip(&format!("addr add 169.254.7.{host}/24 dev vpc"))?;
        netns.ip(&format!("addr add fe80::{host}/64 dev vpc nodad"))?;
    }
    for line in [
        "192.168.7.0/24 via 169.254.7.2",
        "fd00:7::/64 via fe80::2 dev vpc",
    ] {
        outside.ip(&format!("route add {line}"))?;
    }
    for line in [
        "default via 169.254.7.1 src 192.168.7.5",
        "default via fe80::1 dev vpc",
        "10.0.9.0/24 via 192.168.7.1",
        "fd00:9::/64 via fd00:7::1",
    ] {
        machine.ip(&format!("route add {line}"))?;
    }
    Ok(machine)
}

/// Checks the connections between the machine and node 1 that do not use the overlay.
fn check_direct(cluster: &Cluster, it: &Addresses) -> Result<()> {
    let (one, lab) = (host(cluster, 1)?, &cluster.lab);
    let (machine, guest) = (lab.netns("d")?, lab.netns("c")?);
    for (port, server) in [(80, one), (8080, guest)] {
        let to = at(it.uplink, port)?.to_string();
        wait_for_source(machine, &to, server, it.machine[0])?;
    }
    exchange(&connect(machine, at(it.uplink, 8081)?, lab.netns("a")?)?)?;
    check_unbound_udp(machine, it.uplink, one)
}

/// Checks the machine's connections to node 1's overlay address.
fn check_through_router(cluster: &Cluster, it: &Addresses) -> Result<()> {
    let (one, machine) = (host(cluster, 1)?, cluster.lab.netns("d")?);
    for (port, server) in [(80, one), (8080, cluster.lab.netns("c")?)] {
        let to = at(it.overlay, port)?.to_string();
        wait_for_source(machine, &to, server, it.machine[0])?;
    }
    check_unbound_udp(machine, it.overlay, one)
}

/// Drops and counts the packets from overlay addresses that reach the external router.
fn watch_for_leaks(cluster: &Cluster) -> Result<impl Fn() -> Result<()>> {
    let outside = &cluster.lab.underlay.netns;
    outside.run(
        "nft",
        "add table inet leaks { chain pre { type filter hook prerouting priority -400 ; \
         ip saddr 10.0.9.0/24 counter drop ; ip6 saddr fd00:9::/64 counter drop ; } ; }",
    )?;
    Ok(move || {
        let listing = outside.run("nft", "list table inet leaks")?;
        ensure_invariant!(listing.matches("packets 0 ").count() == 2, "{listing}");
        Ok(())
    })
}

/// Adds the rules of wg-quick, whose table has the uplink in place of a tunnel.
fn check_with_vpn(cluster: &Cluster, it: &Addresses, router: &str) -> Result<()> {
    let (one, flag) = (host(cluster, 1)?, it.flag);
    for line in [
        format!("route add default via {router} table 52"),
        "rule add pref 101 not fwmark 52 lookup 52".to_owned(),
        "rule add pref 100 lookup main suppress_prefixlength 0".to_owned(),
    ] {
        one.ip(&format!("{flag} {line}"))?;
    }
    one.set_sysctl("net/ipv4/conf/all/src_valid_mark", "1")?;
    check_direct(cluster, it)?;
    let route = one.ip(&format!("route get {} mark 0x4c000000", it.machine[0]))?;
    ensure_invariant!(route.contains("table 52"), "the VPN is overridden: {route}");
    let to = at(it.machine[0], 80)?.to_string();
    wait_for_source(one, &to, cluster.lab.netns("d")?, it.machine[1])
}

#[test]
fn announced_lan_keeps_its_direct_connections_with_a_member() -> Result<()> {
    let mut cluster = cluster(&["--opt=gateway"])?;
    let container = ["--ip=10.0.9.2", "--ip=fd00:9::2", "--publish=8081:80"];
    add_guest(&cluster)?;
    cluster.attach("a", "blue", &container)?;
    attach_host(&cluster, 1, MEMBER)?;
    let (one, guest) = (host(&cluster, 1)?, cluster.lab.netns("c")?);
    let (machine, check_leaks) = (add_vpc(&cluster)?, watch_for_leaks(&cluster)?);
    let mut older = Vec::new();
    for it in &FAMILIES {
        older.push(connect(machine, at(it.uplink, 80)?, one)?);
        older.push(connect(machine, at(it.uplink, 8080)?, guest)?);
        older.push(connect(one, at(it.machine[0], 80)?, machine)?);
        older.push(connect(guest, at(it.machine[0], 80)?, machine)?);
    }

    attach_host(&cluster, 2, &format!("--ip={DB} {ROUTER}"))?;
    for it in &FAMILIES {
        let to = at(it.machine[0], 80)?.to_string();
        eventually(SETTLE_TIMEOUT, || {
            let routes = one.ip(&format!("{} route show {}", it.flag, it.lan))?;
            ensure!(routes.contains("via"), "{routes}");
            Ok(())
        })?;
        wait_for_source(one, &to, machine, it.machine[1])?;
        wait_for_source(guest, &to, machine, it.uplink)?;
        check_direct(&cluster, it)?;
        check_through_router(&cluster, it)?;
    }
    older.iter().try_for_each(exchange)?;

    // A request for a port without a socket on all addresses diverts nothing.
    let stranger = machine.enter(|| UdpSocket::bind("0.0.0.0:40000"))??;
    let server = one.enter(|| UdpSocket::bind("10.0.9.201:5353"))??;
    stranger.send_to(b"request", "198.18.1.1:5353")?;
    stranger.set_read_timeout(Some(TIMEOUT))?;
    server.send_to(b"secret", "192.168.7.5:40000")?;
    let (_, sender) = stranger.recv_from(&mut [0])?;
    ensure_invariant!(sender.ip() == IpAddr::from([192, 168, 7, 1]), "{sender}");
    drop(server);

    attach_host(&cluster, 1, "--forward-bridges")?;
    for it in &FAMILIES {
        eventually(SETTLE_TIMEOUT, || {
            let to = at(it.machine[0], 80)?.to_string();
            wait_for_source(guest, &to, machine, it.machine[1])
        })?;
    }
    older.iter().try_for_each(exchange)?;

    attach_host(&cluster, 2, "--reset")?;
    for it in &FAMILIES {
        eventually(SETTLE_TIMEOUT, || {
            let routes = one.ip(&format!("{} route show {}", it.flag, it.lan))?;
            ensure!(!routes.contains("via"), "{routes}");
            Ok(())
        })?;
        check_direct(&cluster, it)?;
    }
    for (client, source, to) in [(one, "::", "fd00:7::5"), (guest, "0.0.0.0", "192.168.7.5")] {
        let leaks = datagram_arrives(client, source, machine, to).is_ok_and(|it| it);
        ensure_invariant!(!leaks, "{} reaches {to} without a router", client.name());
    }

    attach_host(&cluster, 2, &format!("--ip={DB} {ROUTER}"))?;
    for (it, router) in FAMILIES.iter().zip(["198.18.1.254", "2001:db8:0:1::ffff"]) {
        check_with_vpn(&cluster, it, router)?;
    }
    check_leaks()
}

#[test]
fn member_without_a_route_to_a_lan_replies_through_the_router() -> Result<()> {
    let cluster = cluster(&["--opt=gateway"])?;
    add_guest(&cluster)?;
    attach_host(&cluster, 1, &format!("{MEMBER} --accept-routes=none"))?;
    let (one, machine) = (host(&cluster, 1)?, add_vpc(&cluster)?);
    let check_leaks = watch_for_leaks(&cluster)?;
    attach_host(&cluster, 2, &format!("--ip={DB} {ROUTER}"))?;
    for it in &FAMILIES {
        check_through_router(&cluster, it)?;
        wait_for_source(one, &at(it.machine[0], 80)?.to_string(), machine, it.uplink)?;
    }

    // Node 1 now stands inside the LAN, and refuses the worker's grant.
    let wait_for_rule = |is_expected| {
        eventually(SETTLE_TIMEOUT, || {
            let rules = one.ip("rule show to 192.168.7.0/24")?;
            ensure!(rules.contains("10.0.9.201") == is_expected, "{rules}");
            Ok(())
        })
    };
    one.ip(&format!("route add 192.168.7.0/24 dev {WIRE}"))?;
    wait_for_rule(false)?;
    attach_host(&cluster, 1, "--accept-routes=all")?;
    check_through_router(&cluster, &FAMILIES[0])?;
    ensure!(one.ip("route get 192.168.7.5")?.contains(WIRE));
    one.ip("route add blackhole 192.168.7.5")?;
    wait_for_rule(false)?;
    check_leaks()
}
