//! Tests that traffic for a LAN or an exit node fails over, and never leaves the sender unencrypted.

use std::{
    net::{Ipv4Addr, UdpSocket},
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result, anyhow, ensure};
use memchr::memmem;
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT},
    ensure_invariant,
    lab::{
        Lab, Netns, NodeSpec, Spec, eventually,
        traffic::{Stream, UdpEcho, observed_source},
        wire::{CapturedFrames, Frame},
    },
};
use serde_json::Value;

pub(crate) const LAN: &str = "192.168.2.0/24";
/// A machine in the [`LAN`]. Its namespace is the lab's container `nas`.
pub(crate) const NAS: Ipv4Addr = Ipv4Addr::new(192, 168, 2, 50);
/// A server behind the WAN. Its namespace is the lab's container `internet`.
pub(crate) const INTERNET: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 99);
pub(crate) const MARKER: &[u8] = b"for a router";
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(5);
const ECHO_PORT: u16 = 7;
/// The WAN's ports of the two routers.
const EXITS: [&str; 2] = ["port1", "port2"];

/// The echo servers at [`NAS`] and [`INTERNET`].
pub(crate) struct Servers {
    _echoes: [UdpEcho; 2],
}

impl Servers {
    /// Connects `internet` to the WAN. The caller has connected `nas` to the LAN.
    pub(crate) fn start(lab: &Lab) -> Result<Self> {
        let (wan, internet) = (&lab.underlay.netns, lab.netns("internet")?);
        let name = internet.name();
        let link = format!("link add internet up type veth peer name eth0 netns {name}");
        wan.batch(
            "ip",
            &format!("{link}\naddress add 203.0.113.254/24 dev internet"),
        )?;
        let address = format!("address add {INTERNET}/24 dev eth0");
        internet.batch(
            "ip",
            &format!("link set eth0 up\n{address}\nroute add default via 203.0.113.254"),
        )?;
        let _echoes = [
            UdpEcho::start(lab.netns("nas")?, NAS.into(), ECHO_PORT)?,
            UdpEcho::start(internet, INTERNET.into(), ECHO_PORT)?,
        ];
        Ok(Self { _echoes })
    }
}

/// Returns the source address that the server at `destination` sees for a connection from `client`.
pub(crate) fn source_at(lab: &Lab, client: &Netns, destination: Ipv4Addr) -> Result<String> {
    let name = if destination == NAS {
        "nas"
    } else {
        "internet"
    };
    let source = observed_source(client, &format!("{destination}:80"), lab.netns(name)?)?;
    Ok(source.to_string())
}

/// Waits until the server at `destination` sees `client` at the address `source`.
pub(crate) fn wait_for_router(
    lab: &Lab,
    client: &Netns,
    destination: Ipv4Addr,
    source: &str,
) -> Result<()> {
    eventually(SETTLE_TIMEOUT, || {
        let seen = source_at(lab, client, destination)?;
        let name = client.name();
        ensure!(seen == source, "{destination} sees {name} as {seen}");
        Ok(())
    })
}

/// Sends one datagram to each server. The sender's kernel may refuse it.
pub(crate) fn send_to_servers(client: &Netns) -> Result<()> {
    let socket = client.enter(|| UdpSocket::bind("0.0.0.0:0"))??;
    for destination in [NAS, INTERNET] {
        let _refused = socket.send_to(MARKER, (destination, ECHO_PORT));
    }
    Ok(())
}

/// Starts a stream from each client to each server.
pub(crate) fn start_streams(clients: &[&Netns]) -> Result<Vec<Stream>> {
    let pairs = clients.iter().flat_map(|it| [(it, NAS), (it, INTERNET)]);
    let start = |(client, to): (&&Netns, Ipv4Addr)| {
        Stream::start(client, (to, ECHO_PORT).into(), 10, 100, MARKER)
    };
    pairs.map(start).collect()
}

/// Fails if a stream has paused for longer than a failover may take, or has never resumed.
pub(crate) fn check_failover_time(streams: Vec<Stream>) -> Result<()> {
    // Each stream waits for its lost datagrams.
    let stopping = streams.into_iter().map(|it| thread::spawn(|| it.stop()));
    for (index, thread) in Vec::from_iter(stopping).into_iter().enumerate() {
        let result = thread.join().map_err(|_| anyhow!("a stream panicked"))??;
        let summary = format!("stream {index}: {}", result.summary());
        println!("{summary}");
        let has_resumed = result.lost.first().is_none_or(|it| result.echoed > *it);
        ensure!(
            has_resumed && result.longest_gap <= FAILOVER_TIMEOUT,
            "{summary}"
        );
    }
    Ok(())
}

/// Returns the frames that show traffic for a server. Only the WAN's ports in `exits` may receive
/// such frames, and only for [`INTERNET`].
fn leaks<'a>(wan: &'a CapturedFrames, exits: &[&str]) -> Vec<Frame<'a>> {
    let is_leak = |frame: &Frame<'_>| {
        let is_for = |address: Ipv4Addr| {
            frame.bytes.get(12..14) == Some(&[8, 0][..])
                && frame.bytes.get(30..34) == Some(&address.octets()[..])
        };
        match is_for(INTERNET) {
            true => !exits.contains(&frame.device),
            false => is_for(NAS) || memmem::find(frame.bytes, MARKER).is_some(),
        }
    };
    wan.frames().filter(is_leak).collect()
}

pub(crate) fn check_no_leaks(wan: &CapturedFrames, exits: &[&str]) -> Result<()> {
    let leaks = leaks(wan, exits);
    let (count, first) = (leaks.len(), leaks.first());
    ensure_invariant!(count == 0, "{count} frames leaked, first {first:x?}");
    wan.check_complete()?;
    ensure!(wan.esp_count() > 0, "{}", wan.summary());
    Ok(())
}

/// Gives nodes 1 and 2 a second interface in the LAN.
fn build_lan(lab: &Lab) -> Result<()> {
    let nas = lab.netns("nas")?;
    let mut commands = format!("link add lan up type bridge\naddress add {NAS}/24 dev lan");
    for node in [1, 2] {
        let name = lab.node(node)?.netns.name();
        commands += &format!("\nlink add n{node} up master lan type veth peer lan netns {name}");
    }
    nas.batch("ip", &commands)?;
    for node in [1, 2] {
        let commands = format!("link set lan up\naddress add 192.168.2.{node}/24 dev lan");
        lab.node(node)?.netns.batch("ip", &commands)?;
    }
    Ok(())
}

/// Waits until `node` lists two groups of routers, and uses `router` for both.
fn wait_until_in_use(cluster: &Cluster, node: u32, router: Option<&str>) -> Result<()> {
    eventually(SETTLE_TIMEOUT, || {
        let text = cluster.agent(node)?.get_ok("/v1/routes")?;
        let groups: Vec<Value> = serde_json::from_str(&text)?;
        let in_use = Vec::from_iter(groups.iter().map(|it| it["in_use"].as_str()));
        ensure!(in_use == [router; 2], "{text}");
        Ok(())
    })
}

/// Nodes 1 and 2 are the routers, and node 1 is the only manager. Node 3 and its container send.
#[test]
fn routers_fail_over_without_a_manager_and_nothing_takes_another_way() -> Result<()> {
    let servers = NodeSpec::new().container("nas", &[]);
    let mut cluster = Cluster::up(
        (Spec::new().routed())
            .node(servers.container("internet", &[]))
            .node(NodeSpec::new())
            .node(NodeSpec::new().container("app", &[])),
    )?;
    build_lan(&cluster.lab)?;
    let _servers = Servers::start(&cluster.lab)?;
    let options = ["--encrypted", "--opt=egress", "--subnet=10.0.9.0/24"];
    cluster.create_network("blue", &options)?;

    // Control case: without routers, the capture shows the datagram for each server.
    eventually(SETTLE_TIMEOUT, || {
        let capture = cluster.lab.capture()?;
        send_to_servers(&cluster.lab.node(3)?.netns)?;
        let count = leaks(&capture.stop()?, &EXITS).len();
        ensure!(count >= 2, "{count} datagrams");
        Ok(())
    })?;

    let owns = format!("endpoint attach blue --host --owns {LAN}");
    for (node, line) in [
        (1, owns.as_str()),
        (2, owns.as_str()),
        (
            1,
            "route create world --network blue --via node-1 --via node-2",
        ),
        (3, "endpoint attach blue --host --route world"),
    ] {
        let arguments = Vec::from_iter(line.split(' '));
        // A worker may not have received the network or the route yet.
        eventually(SETTLE_TIMEOUT, || cluster.overlay(node, &arguments))?;
    }
    wait_until_in_use(&cluster, 3, Some("node-1")).with_context(|| cluster.diagnostics())?;

    let capture = cluster.lab.capture()?;
    cluster.attach("app", "blue", &["--label=overlay.route=world"])?;
    let result = lose_both_routers(&mut cluster).with_context(|| cluster.diagnostics());
    check_no_leaks(&capture.stop()?, &EXITS)?;
    result
}

/// Returns the namespaces of the sending host and of its container.
fn clients(lab: &Lab) -> Result<[&Netns; 2]> {
    Ok([&lab.node(3)?.netns, lab.netns("app")?])
}

fn wait_for_clients_to_use(lab: &Lab, router: u32) -> Result<()> {
    clients(lab)?.into_iter().try_for_each(|client| {
        wait_for_router(lab, client, NAS, &format!("192.168.2.{router}"))?;
        wait_for_router(lab, client, INTERNET, &format!("198.18.{router}.1"))
    })
}

/// Silences a node before its agent can close a connection.
fn cut_power(cluster: &mut Cluster, node: u32) -> Result<()> {
    cluster.block_traffic(&format!("ip saddr {}", cluster.address(node)?))?;
    cluster.agent_mut(node)?.kill()
}

fn lose_both_routers(cluster: &mut Cluster) -> Result<()> {
    // The container's first packets must not leak either.
    send_to_servers(cluster.lab.netns("app")?)?;
    wait_for_clients_to_use(&cluster.lab, 1)?;
    eventually(SETTLE_TIMEOUT, || {
        let path = cluster.probed_path(3, 2, "encrypted")?;
        ensure!(path["answers"] == true, "{path}");
        Ok(())
    })?;
    let streams = start_streams(&clients(&cluster.lab)?)?;
    cut_power(cluster, 1)?;
    wait_for_clients_to_use(&cluster.lab, 2)?;
    thread::sleep(Duration::from_secs(1));

    cut_power(cluster, 2)?;
    wait_until_in_use(cluster, 3, None)?;
    for client in clients(&cluster.lab)? {
        send_to_servers(client)?;
    }
    thread::sleep(Duration::from_secs(1));
    check_failover_time(streams)
}
