//! Tests the routing mesh, which publishes a service's ports on the nodes. The router between the
//! nodes acts as the external network.

use std::{
    fs,
    io::ErrorKind,
    net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use overlay_ebpf::abi::DropReason;
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT},
    ensure_invariant,
    lab::{
        Netns, NodeSpec, Spec, WIRE, command, eventually,
        traffic::{Backend, Greeting, Session, UdpClient},
    },
};
use rustix::net::{self, AddressFamily, SocketType, sockopt};

use crate::plain_gateways::{SUBNETS, datagram_arrives};

/// Time limit for traffic to start flowing after a change.
const TRAFFIC_TIMEOUT: Duration = Duration::from_secs(40);
/// The service `web`. Its port 81 is not published.
const CREATE_WEB: &str = "service create web --network=blue --ip=10.0.9.100 --ip=fd00:9::100 \
    --selector=app=web --port=80:8080 --port=80:8080/udp --port=81:9/udp --publish=8000:80 \
    --publish=8000:80/udp";

/// Starts two or three nodes with the network `blue`. Node 2 runs the only backend of `web`, `a`.
/// The other containers are not attached.
fn cluster(nodes: u32, options: &[&str], map_sizes: Option<&str>) -> Result<(Cluster, Backend)> {
    let node = |one, other| {
        let node = NodeSpec::new().dual();
        node.container(one, &[]).container(other, &[])
    };
    let spec = Spec::new().routed().node(node("b", "c"));
    let mut cluster = Cluster::new(spec.node(node("a", "d")).node(node("e", "far")))?;
    for node in 1..=nodes {
        // A new namespace inherits the test machine's setting.
        host(&cluster, node)?.set_sysctl("net/ipv4/ip_forward", "0")?;
        if let Some(sizes) = map_sizes {
            cluster
                .agent(node)?
                .configure_data_plane("map_sizes", sizes)?;
        }
        cluster.agent_mut(node)?.start()?;
        match node {
            1 => cluster.init(1, &[])?,
            _ => cluster.join(node, 1, "worker")?,
        };
    }
    cluster.create_network("blue", &[&SUBNETS, options].concat())?;
    run(&cluster, CREATE_WEB)?;
    let addresses = ["--label=app=web", "--ip=10.0.9.2", "--ip=fd00:9::2"];
    cluster.attach("a", "blue", &addresses)?;
    let backend = Backend::start(cluster.lab.netns("a")?, "a")?;
    Ok((cluster, backend))
}

fn host(cluster: &Cluster, node: u32) -> Result<&Netns> {
    Ok(&cluster.lab.node(node)?.netns)
}

const fn outside(cluster: &Cluster) -> &Netns {
    &cluster.lab.underlay.netns
}

/// Runs an `overlay` command on the manager.
fn run(cluster: &Cluster, line: &str) -> Result<String> {
    cluster.overlay(1, &Vec::from_iter(line.split_whitespace()))
}

fn assert_fails(cluster: &Cluster, line: &str, message: &str) -> Result<()> {
    let (_, error) = cluster.expect_failure(1, &Vec::from_iter(line.split_whitespace()))?;
    ensure!(error.contains(message), "{line}: {error}");
    Ok(())
}

fn nft(netns: &Netns, script: &str) -> Result<()> {
    command::capture_with_input(netns.command("nft").args(["-f", "-"]), script).map(drop)
}

/// Returns port 8000 of a node in both IP families, each with the router's address on that link.
fn ingress(node: u32) -> Result<[(String, IpAddr); 2]> {
    Ok([
        (
            format!("198.18.{node}.1:8000"),
            format!("198.18.{node}.254").parse()?,
        ),
        (
            format!("[2001:db8:0:{node}::1]:8000"),
            format!("2001:db8:0:{node}::ffff").parse()?,
        ),
    ])
}

fn try_connect(client: &Netns, to: &str) -> Result<TcpStream> {
    let to: SocketAddr = to.parse()?;
    Ok(client.enter(|| TcpStream::connect_timeout(&to, Duration::from_secs(2)))??)
}

fn connect(client: &Netns, to: &str) -> Result<Session> {
    eventually(TRAFFIC_TIMEOUT, || {
        Session::from_stream(try_connect(client, to)?)
    })
    .with_context(|| format!("{} connects to {to}", client.name()))
}

fn wait_until_refused(client: &Netns, to: &str) -> Result<()> {
    eventually(TRAFFIC_TIMEOUT, || {
        let error = try_connect(client, to).err().context("connected")?;
        let kind = error.downcast_ref::<std::io::Error>().map(|it| it.kind());
        ensure!(kind == Some(ErrorKind::ConnectionRefused), "{error}");
        Ok(())
    })
    .with_context(|| format!("{to} is closed"))
}

fn request(client: &UdpClient, length: usize) -> Result<Greeting> {
    eventually(TRAFFIC_TIMEOUT, || client.request(&vec![7; length]))
        .with_context(|| format!("{client:?} sends {length} bytes"))
}

/// Starts a TCP connection from the address `from`. A non-blocking socket only sends its SYN.
fn connect_from(from: SocketAddr, to: SocketAddr, is_blocking: bool) -> Result<TcpStream> {
    let family = match from {
        SocketAddr::V4(_) => AddressFamily::INET,
        SocketAddr::V6(_) => AddressFamily::INET6,
    };
    let stream = TcpStream::from(net::socket(family, SocketType::STREAM, None)?);
    sockopt::set_socket_reuseaddr(&stream, true)?;
    stream.set_nonblocking(!is_blocking)?;
    stream.set_write_timeout(Some(TRAFFIC_TIMEOUT))?;
    net::bind(&stream, &from)?;
    match net::connect(&stream, &to) {
        Err(rustix::io::Errno::INPROGRESS) if !is_blocking => {}
        connected => connected?,
    }
    Ok(stream)
}

#[test]
fn backend_sees_external_clients_of_every_node() -> Result<()> {
    let (mut cluster, _backend) = cluster(3, &[], None)?;
    let outside = outside(&cluster);
    for node in [1, 2] {
        for (to, client) in ingress(node)? {
            let session = connect(outside, &to)?;
            ensure!(session.greeting.client == client, "{to}: {session:?}");
            session.echo(&vec![5; 2 << 20]).context(to.clone())?;
            let udp = UdpClient::new(outside, 0, to.parse()?)?;
            ensure!(request(&udp, 10)?.client == client, "{to}");
        }
        let host = host(&cluster, node)?;
        let own = connect(host, &format!("198.18.{node}.1:8000"))?;
        ensure!(own.greeting.client.to_string() == format!("198.18.{node}.1"));
        connect(host, &format!("[2001:db8:0:{node}::1]:8000"))?;
        connect(host, "127.0.0.1:8000")?.echo(&[1; 5000])?;
        wait_until_refused(host, "[::1]:8000")?;
    }
    check_full_size_packets(&cluster).context("full-size packets")?;
    check_one_client_port_through_two_nodes(&cluster).context("one client port")?;
    check_network_stays_isolated(&cluster).context("isolation")?;

    // Connections survive while the agents of both nodes are down, and their restart.
    let sessions = ingress(1)?.map(|(to, _)| connect(outside, &to));
    let sessions = sessions.into_iter().collect::<Result<Vec<_>>>()?;
    let echo = || sessions.iter().try_for_each(|it| it.echo(b"still there"));
    for node in [1, 2] {
        cluster.agent_mut(node)?.kill()?;
        echo()?;
        connect(self::outside(&cluster), "198.18.1.1:8000")?;
        cluster.agent_mut(node)?.start()?;
        cluster.wait_for_status_text(node, "8000:80/tcp", SETTLE_TIMEOUT)?;
        echo()?;
    }
    cluster.wait_until_healthy()?;
    for node in 1..=3 {
        // `dataplane show` succeeds only if the kernel matches the desired state.
        eventually(SETTLE_TIMEOUT, || {
            cluster.overlay(node, &["dataplane", "show"])
        })?;
    }
    echo()?;

    // A reboot loses the runtime state and the kernel state.
    cluster.agent_mut(3)?.stop()?;
    fs::remove_file(cluster.agent(3)?.run_dir().join("endpoints.json"))?;
    cluster.overlay(3, &["dataplane", "clear", "--yes"])?;
    cluster.agent_mut(3)?.start()?;
    connect(self::outside(&cluster), "198.18.3.1:8000")?;

    run(&cluster, "service update web --no-publish")?;
    for node in [1, 3] {
        cluster.wait_for_endpoints(node, &[])?;
        wait_until_refused(self::outside(&cluster), &format!("198.18.{node}.1:8000"))?;
    }
    let error = echo().err().context("a connection outlived its port")?;
    let kind = error.downcast_ref::<std::io::Error>().map(|it| it.kind());
    ensure!(kind == Some(ErrorKind::ConnectionReset), "{error}");
    eventually(SETTLE_TIMEOUT, || {
        let left = host(&cluster, 1)?.ip("route show table all")?;
        ensure!(
            !left.contains("10.0.9.") && !left.contains("ovlg"),
            "{left}"
        );
        Ok(())
    })
}

/// The network's MTU is below 1,500 bytes, and the path to `far` has an even lower one.
fn check_full_size_packets(cluster: &Cluster) -> Result<()> {
    let (outside, far) = (outside(cluster), cluster.lab.netns("far")?);
    // The first client does not set the DF flag.
    for (disable_discovery, to, length) in [
        ("1", "198.18.1.1:8000", 1472),
        ("0", "198.18.3.1:8000", 1472),
        ("0", "[2001:db8:0:3::1]:8000", 1452),
    ] {
        outside.set_sysctl("net/ipv4/ip_no_pmtu_disc", disable_discovery)?;
        let client = UdpClient::new(outside, 0, to.parse()?)?;
        request(&client, length)?;
        request(&client, 5000)?;
    }
    let name = far.name();
    for line in [
        format!("link add far up type veth peer name far netns {name}").as_str(),
        "address add 203.0.113.1/24 dev far",
        "address add 2001:db8:f::1/64 dev far nodad",
        "route add 203.0.113.2 dev far mtu lock 1300",
        "route add 2001:db8:f::2 dev far mtu lock 1300",
    ] {
        outside.ip(line)?;
    }
    for line in [
        "link set far up",
        "address add 203.0.113.2/24 dev far",
        "address add 2001:db8:f::2/64 dev far nodad",
        "route add default via 203.0.113.1",
        "route add default via 2001:db8:f::1",
    ] {
        far.ip(line)?;
    }
    for (to, _) in ingress(1)? {
        connect(far, &to)?.echo(&vec![3; 200_000]).context(to)?;
    }
    Ok(())
}

/// A load balancer can use one source port towards several nodes.
fn check_one_client_port_through_two_nodes(cluster: &Cluster) -> Result<()> {
    let from: SocketAddr = "198.18.1.254:20000".parse()?;
    let mut sessions = Vec::new();
    let udp = outside(cluster).enter(|| UdpSocket::bind(from))??;
    udp.set_read_timeout(Some(Duration::from_secs(5)))?;
    let nodes = [1, 3, 2].map(|node| SocketAddr::from(([198, 18, node, 1], 8000)));
    for to in nodes {
        connect(outside(cluster), &to.to_string())?;
        let stream = outside(cluster).enter(|| connect_from(from, to, true))??;
        sessions.push(Session::from_stream(stream)?);
    }
    for (session, to) in sessions.iter().zip(nodes).cycle().take(6) {
        ensure!(session.greeting.client == from.ip(), "{session:?}");
        session.echo(to.to_string().as_bytes())?;
        udp.send_to(b"which node", to)?;
        let (_, responder) = udp.recv_from(&mut [0; 100])?;
        ensure!(responder == to, "{responder} responded in place of {to}");
    }
    Ok(())
}

/// The network has no `gateway` option, so only the published ports connect it to anything.
fn check_network_stays_isolated(cluster: &Cluster) -> Result<()> {
    let (outside, a) = (outside(cluster), cluster.lab.netns("a")?);
    let [one, two] = [host(cluster, 1)?, host(cluster, 2)?];
    let routes = a.ip("route")? + &a.ip("-6 route")?;
    ensure!(!routes.contains("via"), "{routes}");
    let route = two.ip("route get 10.0.9.100")?;
    let device = route.split(' ').find(|word| word.starts_with("ovlg"));
    let device = device.context("no route to the service")?;
    two.ip(&format!("route add 10.0.9.2 dev {device}"))?;
    let sent = two.enter(|| UdpSocket::bind("198.18.2.1:0")?.send_to(b"in", "10.0.9.2:9"))?;
    ensure_invariant!(
        sent.is_err_and(|error| error.kind() == ErrorKind::PermissionDenied),
        "a host sent a packet to a container"
    );
    ensure_invariant!(
        try_connect(two, "10.0.9.100:80").is_err(),
        "a host reached the service's address"
    );
    a.ip("route add default via 10.0.9.100")?;
    for (server, to) in [(two, "198.18.2.1"), (outside, "198.18.2.254")] {
        ensure_invariant!(
            !datagram_arrives(a, "10.0.9.2", server, to)?,
            "a container reached {to}"
        );
    }
    a.ip("route delete default")?;
    two.ip(&format!("route delete 10.0.9.2 dev {device}"))?;

    // The backend's node decides which ports accept external clients, whatever a peer forwards.
    nft(
        one,
        "table ip own { chain ports { type nat hook prerouting priority -100;
            udp dport 9 dnat to 10.0.9.100:81; udp dport 7 dnat to 10.0.9.100:80; }; }",
    )?;
    request(&UdpClient::new(outside, 0, "198.18.1.1:7".parse()?)?, 10)?;
    ensure_invariant!(
        !datagram_arrives(outside, "198.18.1.254", a, "198.18.1.1")?,
        "an external client reached a port that is not published"
    );
    nft(one, "delete table ip own")?;

    // An external client cannot use an address of the network.
    run(cluster, "service update web --publish-add=9:81/udp")?;
    eventually(TRAFFIC_TIMEOUT, || {
        ensure!(datagram_arrives(outside, "198.18.1.254", a, "198.18.1.1")?);
        Ok(())
    })?;
    outside.ip("address add 10.0.9.77/32 dev lo")?;
    ensure_invariant!(
        !datagram_arrives(outside, "10.0.9.77", a, "198.18.1.1")?,
        "an external client used an address of the network"
    );
    outside.ip("address delete 10.0.9.77/32 dev lo").map(drop)
}

#[test]
fn published_ports_follow_labels_and_addresses_and_never_take_a_used_port() -> Result<()> {
    let (mut cluster, _backend) = cluster(3, &["--opt=gateway"], None)?;
    for (line, message) in [
        (
            "create db --publish=8000:5432",
            "of service web in network blue",
        ),
        ("create db --publish=7990-8010:7990-8010", "of service web"),
        ("create db --publish=7790:80", "the overlay uses that port"),
        (
            "create db --publish=4789:80/udp",
            "the overlay uses that port",
        ),
        ("create db --publish-on=edge=yes", "add --publish"),
        (
            "update web --publish-add=8001:8080",
            "not a port of the service",
        ),
        ("update web --port=81", "not a port of the service"),
        (
            "update web --publish-rm=8001:80",
            "does not publish 8001:80/tcp",
        ),
    ] {
        assert_fails(&cluster, &format!("service {line}"), message)?;
    }
    let line = "network create red --opt=publish=db:8000:5432";
    assert_fails(&cluster, line, "of service web in network blue")?;
    ensure!(run(&cluster, "network ls -q")?.trim() == "blue");
    for line in ["service ls", "service inspect web --format=table"] {
        ensure!(run(&cluster, line)?.contains("8000:80/udp"), "{line}");
    }
    cluster.expect_attach_failure("b", "blue", &["--publish=8000:80"], "service web publishes")?;

    // A connection survives when its node gets the first endpoint, and so a gateway with addresses.
    let session = connect(outside(&cluster), "198.18.3.1:8000")?;
    cluster.attach("e", "blue", &["--publish=8002:80"])?;
    session.echo(b"still there")?;
    connect(host(&cluster, 3)?, "10.0.9.100:80")?;
    connect(cluster.lab.netns("e")?, "10.0.9.1:8000")?;
    cluster.create_network("red", &["--subnet=10.0.8.0/24", "--opt=gateway"])?;
    assert_fails(&cluster, "service create db", "select one with --network")?;
    cluster.attach("c", "red", &[])?;
    connect(cluster.lab.netns("c")?, "10.0.8.1:8000")?;
    check_used_ports_stay_with_their_users(&cluster).context("used ports")?;

    // A UDP client that never pauses follows the port when it is added and removed.
    let (outside, one) = (outside(&cluster), host(&cluster, 1)?);
    let udp = UdpClient::new(outside, 0, "198.18.1.1:8053".parse()?)?;
    let resolver = one.enter(|| UdpSocket::bind("0.0.0.0:8053"))??;
    ensure!(udp.request(b"early").is_err());
    drop(resolver);
    run(&cluster, "service update web --publish-add=8053:80/udp")?;
    request(&udp, 10)?;
    run(&cluster, "service update web --publish-rm=8053:80/udp")?;
    ensure!(udp.request(b"late").is_err());

    // A range leaves out the overlay's own port, which is not a conflict.
    run(
        &cluster,
        "service update web --port=70-89 --publish=7780-7799:70-89",
    )?;
    cluster.wait_for_status_text(2, "7780-7799:70-89/tcp", SETTLE_TIMEOUT)?;
    eventually(SETTLE_TIMEOUT, || cluster.check_healthy(2))?;

    // A range forwards each port by its position.
    run(
        &cluster,
        "service update web --port=70-89:8070-8089 --publish=8110-8114:78-82",
    )?;
    connect(outside, "198.18.1.1:8112")?;
    wait_until_refused(outside, "198.18.1.1:8111")?;

    run(
        &cluster,
        "node update node-3 --label-add=edge=yes --availability=drain",
    )?;
    run(
        &cluster,
        "service update web --publish=8000:80 --publish-on=edge=yes",
    )?;
    connect(outside, "198.18.3.1:8000")?;
    wait_until_refused(outside, "198.18.1.1:8000")?;
    run(
        &cluster,
        "service create db --network=blue --publish=8000:1 --publish-on=edge=no",
    )?;
    run(&cluster, "service rm --yes db")?;
    run(&cluster, "node update node-1 --label-add=edge=yes")?;
    connect(outside, "198.18.1.1:8000")?;

    // The address moves between the nodes, as it would with keepalived.
    run(
        &cluster,
        "service update web --publish=192.0.2.80:8000:80 --publish-on-all",
    )?;
    wait_until_refused(outside, "198.18.1.1:8000")?;
    for node in [1, 3] {
        let host = host(&cluster, node)?;
        host.ip(&format!("address add 192.0.2.80/32 dev {WIRE}"))?;
        outside.ip(&format!("route replace 192.0.2.80 via 198.18.{node}.1"))?;
        connect(outside, "192.0.2.80:8000")?;
        host.ip(&format!("address delete 192.0.2.80/32 dev {WIRE}"))?;
    }
    Ok(())
}

/// On node 1, processes listen on published ports. On node 3, endpoint `e` publishes port 8002.
fn check_used_ports_stay_with_their_users(cluster: &Cluster) -> Result<()> {
    let (outside, one) = (outside(cluster), host(cluster, 1)?);
    let listen = |netns: &Netns, at: &str| -> Result<TcpListener> {
        let listener = netns.enter(|| TcpListener::bind(at))??;
        listener.set_nonblocking(true)?;
        Ok(listener)
    };
    let assert_accepts = |listener: &TcpListener, to: &str| {
        let _stream = try_connect(outside, to)?;
        eventually(Duration::from_secs(5), || Ok(listener.accept()?)).context(to.to_owned())
    };
    let early = listen(one, "0.0.0.0:8001")?;
    run(
        cluster,
        "service update web --publish-add=8001:80 --publish-add=8002:80",
    )?;
    assert_accepts(&early, "198.18.1.1:8001")?;
    cluster.wait_for_status_text(1, "a process listens on 8001/tcp", SETTLE_TIMEOUT)?;
    connect(outside, "198.18.3.1:8001")?;
    connect(outside, "[2001:db8:0:1::1]:8001")?;
    drop(early);
    connect(outside, "198.18.1.1:8001")?;

    // After a boot, a server can start later than the agent.
    let late = listen(one, "198.18.1.1:8002")?;
    cluster.wait_for_status_text(
        1,
        "a process listens on 198.18.1.1:8002/tcp",
        SETTLE_TIMEOUT,
    )?;
    eventually(TRAFFIC_TIMEOUT, || assert_accepts(&late, "198.18.1.1:8002"))?;
    connect(one, "127.0.0.1:8002")?;

    cluster.wait_for_status_text(3, "an endpoint publishes 8002:80/tcp", SETTLE_TIMEOUT)?;
    let endpoint = listen(cluster.lab.netns("e")?, "0.0.0.0:80")?;
    assert_accepts(&endpoint, "198.18.3.1:8002").map(drop)
}

#[test]
fn syn_flood_on_a_published_port_does_not_affect_other_connections() -> Result<()> {
    // The quota is exact in a table of 64 entries, and therefore the same on both nodes.
    let sizes = Some("{ connections = 256, external_connections = 64 }");
    let (mut cluster, _backend) = cluster(2, &[], sizes)?;
    cluster.attach("b", "blue", &[])?;
    cluster.attach("d", "blue", &["--label=app=other"])?;
    let _other = Backend::start(cluster.lab.netns("d")?, "d")?;
    run(
        &cluster,
        "service create other --network=blue --selector=app=other --port=80:8080 --publish=8001:80",
    )?;
    let (outside, b) = (outside(&cluster), cluster.lab.netns("b")?);
    let established = [
        connect(outside, "198.18.1.1:8000")?,
        connect(b, "10.0.9.100:80")?,
    ];
    // The flooding address never sees a response, so its connections stay half-open.
    outside.ip("address add 192.0.2.66/32 dev lo")?;
    nft(
        outside,
        "table ip deaf { chain responses { type filter hook input priority 0;
            ip daddr 192.0.2.66 counter drop; }; }",
    )?;
    let [published, service]: [SocketAddr; 2] =
        ["198.18.1.1:8000".parse()?, "10.0.9.100:80".parse()?];
    for round in 0..10 {
        outside.enter(|| {
            (0..400).try_for_each(|number| {
                let from = ([192, 0, 2, 66], 10_000 + round * 400 + number);
                connect_from(from.into(), published, false).map(drop)
            })
        })??;
        for (client, to) in [(b, service), (outside, published)] {
            let opened = client.enter(|| Session::open(to))?;
            ensure_invariant!(
                opened.is_ok(),
                "{to} is unreachable during a flood: {opened:?}"
            );
        }
        established.iter().try_for_each(|it| it.echo(b"flooded"))?;
    }
    let listing = outside.run("nft", "list table ip deaf")?;
    let mut words = listing.split_whitespace().skip_while(|it| *it != "packets");
    let responses: u32 = words.nth(1).context("no counter")?.parse()?;
    ensure!(responses > 128, "the flood got only {responses} responses");
    check_full_external_table(&cluster, published, service)
}

/// Uses up the quota of `web` for external connections with established ones, which are never
/// evicted.
fn check_full_external_table(
    cluster: &Cluster,
    published: SocketAddr,
    service: SocketAddr,
) -> Result<()> {
    // The backend's node has its own table. If that one is full, the attempt times out.
    let open = |_| TcpStream::connect_timeout(&published, Duration::from_millis(200)).ok();
    let sessions: Vec<_> = outside(cluster).enter(|| (0..70).filter_map(open).collect())?;
    ensure!(
        (33..=48).contains(&sessions.len()),
        "{} connections",
        sessions.len()
    );
    cluster.lab.netns("b")?.enter(|| Session::open(service))??;
    connect(outside(cluster), "198.18.1.1:8001")?;
    cluster.wait_for_status_text(1, DropReason::ExternalTableFull.name(), SETTLE_TIMEOUT)?;
    cluster.wait_for_status_text(1, "service web in network blue holds", SETTLE_TIMEOUT)?;
    cluster.wait_for_status_text(1, "map_sizes.external_connections", SETTLE_TIMEOUT)?;
    // Only the ingress node counts an external client's connection.
    let counted = |node| {
        let shown = cluster.json(node, &["service", "inspect", "web"])?;
        let open = shown[0]["backends"][0]["connections"]["open"].as_u64();
        open.with_context(|| shown.to_string())
    };
    let counts = [counted(1)?, counted(2)?];
    ensure!(
        counts[0] >= sessions.len() as u64 && counts[1] == 0,
        "{counts:?}"
    );
    drop(sessions);
    cluster.wait_until_status_lacks(1, "map_sizes.external_connections", TRAFFIC_TIMEOUT)
}

#[test]
fn node_that_rejoins_with_a_new_index_replaces_its_ingress_gateway() -> Result<()> {
    let mut cluster = Cluster::new((1..=3).fold(Spec::new(), |it, _| it.node(NodeSpec::new())))?;
    (1..=3).try_for_each(|node| cluster.agent_mut(node)?.start())?;
    let wait_for_gateway = |cluster: &Cluster, manager: u32| {
        eventually(SETTLE_TIMEOUT, || {
            let listed = cluster.json(manager, &["endpoint", "ls", "--all"])?;
            let mut endpoints = listed.as_array().into_iter().flatten();
            let has_gateway = endpoints.any(|it| it["node"] == "node-2" && it["gateway"] == true);
            ensure!(has_gateway, "node 2 has no gateway: {listed}");
            Ok(())
        })
    };
    cluster.init(1, &[])?;
    cluster.create_network("blue", &[])?;
    cluster.overlay(
        1,
        &["service", "create", "web", "--port=80", "--publish=8000:80"],
    )?;
    let file = |name: &str| cluster.lab.directory().join(name).display().to_string();
    let (backup, key) = (file("backup"), file("key"));
    cluster.overlay(1, &["backup", "--out", &backup, "--key-out", &key])?;
    cluster.join(2, 1, "worker")?;
    wait_for_gateway(&cluster, 1)?;

    // The backup lacks node 2, so the new manager takes that node's index.
    cluster.agent_mut(1)?.kill()?;
    let advertise = format!("--advertise={}", cluster.address(3)?);
    cluster.overlay(
        3,
        &["restore", "--yes", "--key-file", &key, &advertise, &backup],
    )?;
    eventually(SETTLE_TIMEOUT, || cluster.join(2, 3, "worker"))?;
    wait_for_gateway(&cluster, 3)
}
