//! Tests service load balancing while backends are added, removed and lost.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, ErrorKind},
    net::{IpAddr, SocketAddr, UdpSocket},
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use overlay_ebpf::abi::DropReason;
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT, resolve},
    ensure_invariant,
    lab::{
        Family, Netns, NodeSpec, Spec, WIRE, eventually,
        traffic::{Backend, Ping, Session, UdpClient},
    },
};
use rustix::net::{AddressFamily, SocketType, sockopt};
use serde_json::Value;

use crate::plain_gateways::SUBNETS;

const PORTS: [&str; 2] = ["--port=80:8080", "--port=53:8080/udp"];
/// Time after which a lost backend must receive no new connections.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(5);

/// A cluster with the network `blue` and the service `web`. Every container except `client` is a
/// backend.
pub struct ServiceFixture {
    backends: BTreeMap<String, Backend>,
    /// The IPv4 and IPv6 addresses of the service.
    pub addresses: [IpAddr; 2],
    pub cluster: Cluster,
}

impl ServiceFixture {
    pub fn start(nodes: &[&[&str]], network: &[&str]) -> Result<Self> {
        let node = |names: &[&str]| {
            let with = |node: NodeSpec, name: &&str| node.container(name, &[]);
            names.iter().fold(NodeSpec::new(), with)
        };
        let spec = nodes.iter().map(|names| node(names));
        Self::from_cluster(Cluster::up(spec.fold(Spec::new(), Spec::node))?, network)
    }

    fn from_cluster(cluster: Cluster, network: &[&str]) -> Result<Self> {
        cluster.create_network("blue", &[&SUBNETS, network].concat())?;
        let addresses = create_service(
            &cluster,
            "web",
            &[&PORTS[..], &["--selector=app=web"]].concat(),
        )?;
        let mut fixture = Self {
            backends: BTreeMap::new(),
            addresses,
            cluster,
        };
        let names = fixture
            .cluster
            .lab
            .all_containers()
            .map(|(name, _)| name.to_owned());
        for name in names.collect::<Vec<_>>() {
            fixture.attach(&name)?;
        }
        let all: Vec<&str> = fixture.backends.keys().map(String::as_str).collect();
        for backend in &all {
            fixture.cluster.wait_for_ping("client", backend, "blue")?;
        }
        fixture.wait_for_backends(&all)?;
        Ok(fixture)
    }

    fn attach(&mut self, name: &str) -> Result<()> {
        if name == "client" {
            return self.cluster.attach(name, "blue", &[]).map(drop);
        }
        let backend = Backend::start(self.cluster.lab.netns(name)?, name)?;
        self.backends.insert(name.to_owned(), backend);
        self.cluster
            .attach(name, "blue", &["--label=app=web"])
            .map(drop)
    }

    fn detach(&self, name: &str) -> Result<()> {
        let node = self.cluster.lab.container(name)?.node;
        self.cluster
            .overlay(node, &["endpoint", "detach", "blue", name])
            .map(drop)
    }

    pub fn client(&self) -> Result<&Netns> {
        self.cluster.lab.netns("client")
    }

    pub fn service_address(&self, port: u16) -> SocketAddr {
        (self.addresses[0], port).into()
    }

    /// Opens `connections` connections to the service, and returns how many each backend received.
    fn distribution(&self, connections: usize) -> Result<BTreeMap<String, usize>> {
        count_by_backend(self.client()?, self.service_address(80), connections)
    }

    /// Waits until new connections reach exactly `backends`.
    fn wait_for_backends(&self, backends: &[&str]) -> Result<()> {
        eventually(SETTLE_TIMEOUT, || {
            let distribution = self.distribution(20 * backends.len())?;
            ensure!(
                distribution.keys().eq(backends),
                "{distribution:?}, and not {backends:?}"
            );
            Ok(())
        })
    }

    /// Opens one connection to each backend, keyed by the backend's name.
    fn sessions(&self) -> Result<BTreeMap<String, Session>> {
        let sessions = (0..20 * self.backends.len()).map(|_| {
            let session = self
                .client()?
                .enter(|| Session::open(self.service_address(80)))??;
            Ok((session.greeting.backend.clone(), session))
        });
        sessions.collect()
    }

    /// Returns a UDP client whose datagrams the service forwards to `backend`.
    fn udp_client_for(&self, backend: &str) -> Result<UdpClient> {
        eventually(SETTLE_TIMEOUT, || {
            let udp_client = UdpClient::new(self.client()?, 0, self.service_address(53))?;
            ensure!(udp_client.request(b"who")?.backend == backend);
            Ok(udp_client)
        })
    }

    fn assert_drop_counted(&self, reason: DropReason) -> Result<()> {
        let shown = self.cluster.overlay_allowing_problems(1, &["status"])?;
        ensure!(shown.contains(reason.name()), "{reason:?}: {shown}");
        Ok(())
    }

    /// Returns the backends that the client's node lists, keyed by endpoint name.
    fn inspect_backends(&self) -> Result<BTreeMap<String, Value>> {
        let shown = get_web_service(&self.cluster)?;
        let backends = shown["backends"].as_array().into_iter().flatten();
        let named = |it: &Value| {
            (
                it["endpoint"].as_str().unwrap_or_default().to_owned(),
                it.clone(),
            )
        };
        Ok(backends.map(named).collect())
    }
}

/// Returns the service `web` from the API of node 1, which is cheaper to poll than the CLI.
pub fn get_web_service(cluster: &Cluster) -> Result<Value> {
    let body = cluster.agent(1)?.get_ok("/v1/services/blue/web")?;
    Ok(serde_json::from_str(&body)?)
}

fn create_service(cluster: &Cluster, name: &str, more: &[&str]) -> Result<[IpAddr; 2]> {
    let output = cluster.overlay(
        1,
        &[&["service", "create", name, "--network=blue"], more].concat(),
    )?;
    let addresses: Vec<IpAddr> = output.lines().map(str::parse).collect::<Result<_, _>>()?;
    addresses.try_into().ok().context(output)
}

fn count_by_backend(
    client: &Netns,
    to: SocketAddr,
    connections: usize,
) -> Result<BTreeMap<String, usize>> {
    client.enter(|| {
        let mut distribution = BTreeMap::new();
        for _ in 0..connections {
            *distribution
                .entry(Session::open(to)?.greeting.backend)
                .or_default() += 1;
        }
        Ok(distribution)
    })?
}

/// Opens an IPv4 connection from the source port `port`. Dropping the connection resets it, so the
/// port can be reused immediately.
fn session_from(client: &Netns, port: u16, to: SocketAddr) -> Result<Session> {
    let socket =
        client.enter(|| rustix::net::socket(AddressFamily::INET, SocketType::STREAM, None))??;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    sockopt::set_socket_linger(&socket, Some(Duration::ZERO))?;
    sockopt::set_socket_timeout(&socket, sockopt::Timeout::Send, Some(FAILOVER_TIMEOUT))?;
    rustix::net::bind(&socket, &SocketAddr::from(([0; 4], port)))?;
    rustix::net::connect(&socket, &to)?;
    Session::from_stream(socket.into())
}

/// Checks that `attempt` fails with `kind` within one second, before TCP would retransmit.
fn assert_fails_fast<T>(kind: ErrorKind, attempt: impl FnOnce() -> Result<T>) -> Result<()> {
    let started = Instant::now();
    let error = attempt().err().context("the attempt succeeded")?;
    let found = error.downcast_ref::<io::Error>().map(io::Error::kind);
    ensure!(found == Some(kind), "{error:#}");
    ensure!(
        started.elapsed() < Duration::from_secs(1),
        "after {:?}",
        started.elapsed()
    );
    Ok(())
}

fn assert_connection_refused(client: &Netns, address: IpAddr, [tcp, udp]: [u16; 2]) -> Result<()> {
    let refused = ErrorKind::ConnectionRefused;
    assert_fails_fast(refused, || {
        client.enter(|| Session::open((address, tcp).into()))?
    })?;
    assert_fails_fast(refused, || {
        UdpClient::new(client, 0, (address, udp).into())?.request(b"anybody")
    })
}

/// Checks that small and large TCP, UDP and ICMP packets reach `backend` in both IP families, and
/// that the backend sees `source` as the client's address.
pub fn check_service_traffic(
    client: &Netns,
    service: [IpAddr; 2],
    backend: &str,
    source: [IpAddr; 2],
    text: &[u8],
) -> Result<()> {
    for (address, source) in service.into_iter().zip(source) {
        let session = client.enter(|| Session::open((address, 80).into()))??;
        session.echo(&text.repeat((1 << 20) / text.len()))?;
        let udp_client = UdpClient::new(client, 0, (address, 53).into())?;
        let in_fragments = text.repeat(5000 / text.len());
        for greeting in [
            session.greeting,
            udp_client.request(text)?,
            udp_client.request(&in_fragments)?,
        ] {
            ensure!(
                (&*greeting.backend, greeting.client) == (backend, source),
                "{greeting:?}"
            );
        }
        for size in [56, 3000] {
            Ping::new(client, address)
                .size(size)
                .allow_fragmentation()
                .count(2)
                .expect_no_loss()?;
        }
    }
    Ok(())
}

pub fn container_addresses(cluster: &Cluster, container: &str) -> Result<[IpAddr; 2]> {
    let of = |family| cluster.lab.ip_for_family(container, "blue", family);
    Ok([of(Family::V4)?, of(Family::V6)?])
}

/// Checks that each of ten backends gets its share of 10,000 flows, within 15%. TCP selects a
/// backend in the same way, but needs four times as many packets.
fn check_even_shares(fixture: &ServiceFixture) -> Result<()> {
    let to = fixture.service_address(53);
    let mut shares = BTreeMap::<String, usize>::new();
    fixture.client()?.enter(|| {
        (10_000..20_000).try_for_each(|port| {
            let socket = UdpSocket::bind(SocketAddr::from(([0; 4], port)))?;
            socket.set_read_timeout(Some(SETTLE_TIMEOUT))?;
            socket.send_to(b"who", to)?;
            let mut name = [0; "web-0".len()];
            socket.recv(&mut name)?;
            *shares.entry(String::from_utf8(name.to_vec())?).or_default() += 1;
            anyhow::Ok(())
        })
    })??;
    let even = shares.values().filter(|it| (850..=1150).contains(*it));
    ensure!(even.count() == 10, "{shares:?}");
    Ok(())
}

#[test]
fn service_balances_evenly_over_ten_backends() -> Result<()> {
    let names: Vec<String> = (0..10).map(|number| format!("web-{number}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let here = [&["client"], &names[..4]].concat();
    let mut fixture = ServiceFixture::start(&[&here, &names[4..]], &[])?;
    let before = fixture.inspect_backends()?;
    let distribution = fixture.distribution(300)?;
    ensure!(distribution.len() == 10, "{distribution:?}");
    let count =
        |backend: &Value, field: &str| backend["connections"][field].as_u64().unwrap_or(u64::MAX);
    for (name, now) in fixture.inspect_backends()? {
        let opened = count(&now, "total") - count(&before[&name], "total");
        ensure!(
            opened == distribution[&name] as u64,
            "{name}: {opened}, and not {distribution:?}"
        );
    }
    let sessions = fixture.sessions()?;
    eventually(SETTLE_TIMEOUT, || {
        let backends = fixture.inspect_backends()?;
        ensure!(
            backends.values().all(|it| count(it, "open") == 1),
            "{backends:?}"
        );
        Ok(())
    })?;

    ensure!(resolve(fixture.client()?, "web")? == [fixture.addresses[0]]);
    ensure!(resolve(fixture.client()?, "tasks.web")?.len() == 10);
    let listed = fixture.cluster.overlay(2, &["service", "ls"])?;
    ensure!(
        listed.contains("53:8080/udp,80:8080/tcp") && listed.contains("10/10"),
        "{listed}"
    );
    fixture.cluster.agent(1)?.enable_metrics()?;
    fixture.cluster.agent_mut(1)?.stop()?;
    fixture.cluster.agent_mut(1)?.start()?;
    eventually(SETTLE_TIMEOUT, || {
        let metrics = fixture.cluster.scrape(1)?;
        let open = r#"overlay_service_open_connections{network="blue",service="web",endpoint="web-7",host="node-2"} 1"#;
        ensure!(metrics.contains(open), "{metrics}");
        fixture.cluster.overlay(1, &["dataplane", "show"])
    })?;
    fixture.wait_for_backends(&names)?;
    check_even_shares(&fixture)?;
    fixture
        .cluster
        .overlay(1, &["service", "update", "web", "--affinity=client"])?;
    let sticky = fixture.distribution(50)?;
    ensure!(sticky.len() == 1, "{sticky:?}");
    let chosen = sticky.keys().next().context("a backend")?;
    let mut others = names.iter().filter(|name| *name != chosen);
    others
        .by_ref()
        .take(5)
        .try_for_each(|name| fixture.detach(name))?;
    ensure!(fixture.distribution(50)? == sticky && fixture.udp_client_for(chosen).is_ok());
    fixture.detach(chosen)?;
    eventually(SETTLE_TIMEOUT, || {
        let moved = fixture.distribution(50)?;
        ensure!(moved.len() == 1 && !moved.contains_key(chosen), "{moved:?}");
        let events = fixture
            .cluster
            .overlay(1, &["events", "--filter=type=service"])?;
        let is_reported = |line: &str| {
            ["state=gone", "total=", &format!("endpoint={chosen}")]
                .iter()
                .all(|it| line.contains(it))
        };
        ensure!(
            events.lines().any(is_reported) && events.contains("update"),
            "{events}"
        );
        Ok(())
    })?;
    others.try_for_each(|name| sessions[*name].echo(b"still there"))
}

#[test]
fn all_packet_types_reach_local_and_remote_backends() -> Result<()> {
    let mut fixture = ServiceFixture::start(&[&["client", "near"], &["far"]], &["--opt=gateway"])?;
    let (cluster, client) = (&fixture.cluster, fixture.client()?);
    let source = container_addresses(cluster, "client")?;
    let near = create_service(cluster, "near", &PORTS)?;
    let far = create_service(cluster, "Far", &[PORTS[0], PORTS[1], "--port=9/udp"])?;
    check_service_traffic(client, near, "near", source, b"on one host")?;
    check_service_traffic(client, far, "far", source, b"on another")?;
    check_service_traffic(cluster.lab.netns("near")?, near, "near", near, b"to itself")?;
    let host = &cluster.lab.node(1)?.netns;
    check_service_traffic(host, far, "far", host_addresses()?, b"from a host")?;
    for (address, own) in far.into_iter().zip(container_addresses(cluster, "far")?) {
        // A closed port on the backend (UDP 9) and a port that the service does not have must both
        // be refused immediately.
        assert_connection_refused(client, address, [81, 9])?;
        assert_connection_refused(client, address, [53, 80])?;
        // The backend is still reachable at its own address.
        client
            .enter(|| Session::open((own, 8080).into()))??
            .echo(b"directly")?;
    }

    fixture.assert_drop_counted(DropReason::ServiceNoPort)?;

    // Connections from one client port through two services to the same backend must not collide.
    let twin = create_service(cluster, "twin", &[PORTS[0], "--selector=app=web"])?[0];
    fixture.detach("near")?;
    // The port is below the ephemeral range, which the earlier connections have used.
    let from_one_port = |address: IpAddr| session_from(client, 4000, (address, 80).into());
    let both = [from_one_port(far[0])?, from_one_port(twin)?];
    both.iter().try_for_each(|session| session.echo(b"apart"))?;

    // Reduce the path MTU below the network's MTU. The client must learn the smaller MTU for the
    // service's address.
    fixture.cluster.agent_mut(1)?.kill()?;
    let host = &fixture.cluster.lab.node(1)?.netns;
    let peer = fixture.cluster.address(2)?;
    host.ip(&format!("route add {peer} dev {WIRE} mtu lock 1400"))?;
    // The data plane caches the old route for up to 17 ms.
    thread::sleep(Duration::from_millis(100));
    for address in far {
        let client = fixture.client()?;
        client
            .enter(|| Session::open((address, 80).into()))??
            .echo(&[7; 100_000])?;
        let route = client.ip(&format!("route get {address}"))?;
        ensure!(route.contains("mtu 1350"), "{route}");
    }
    Ok(())
}

fn host_addresses() -> Result<[IpAddr; 2]> {
    Ok([
        "10.0.9.254".parse()?,
        "fd00:9::ffff:ffff:ffff:fffe".parse()?,
    ])
}

#[test]
fn connections_survive_backend_changes_agent_restarts_and_drain() -> Result<()> {
    let mut fixture = ServiceFixture::start(&[&["client", "a"], &["b", "late"]], &[])?;
    fixture.detach("late")?;
    fixture.wait_for_backends(&["a", "b"])?;
    let (sessions, udp_client) = (fixture.sessions()?, fixture.udp_client_for("b")?);
    // This service selects its only backend by name. The BPF maps store no names, so a restarted
    // agent cannot recover the selection from them.
    let alone = SocketAddr::new(create_service(&fixture.cluster, "b", &[])?[0], 8080);
    let stop = std::sync::Arc::new(AtomicBool::new(false));
    let clients = fixture.client()?.spawn({
        let (stop, web) = (stop.clone(), fixture.service_address(80));
        move || {
            let started = Instant::now();
            while !stop.load(Ordering::Relaxed) && started.elapsed() < 5 * SETTLE_TIMEOUT {
                Session::open(web)?.echo(b"new")?;
                Session::open(alone)?.echo(b"new")?;
                thread::sleep(Duration::from_millis(20));
            }
            anyhow::Ok(())
        }
    })?;
    let assert_sticky = || {
        ensure_invariant!(
            udp_client.request(b"again")?.backend == "b",
            "the UDP flow moved to another backend"
        );
        sessions
            .values()
            .try_for_each(|session| session.echo(b"again"))
    };
    let done = (|| {
        fixture.cluster.agent_mut(2)?.kill()?;
        thread::sleep(FAILOVER_TIMEOUT + Duration::from_secs(1));
        assert_sticky()?;
        fixture.cluster.agent_mut(2)?.start()?;
        fixture.cluster.agent_mut(1)?.stop()?;
        fixture.cluster.agent_mut(1)?.start()?;
        assert_sticky()?;
        fixture
            .cluster
            .attach("late", "blue", &["--label=app=web"])?;
        fixture.wait_for_backends(&["a", "b", "late"])?;
        assert_sticky()?;
        fixture.cluster.overlay(1, &["node", "drain", "node-2"])?;
        fixture.wait_for_backends(&["a"])?;
        ensure!(fixture.inspect_backends()?["b"]["state"] == "drained");
        assert_sticky()
    })();
    stop.store(true, Ordering::Relaxed);
    let clients = clients.join().expect("no panic");
    done.and(clients?.context("a client connection failed"))
}

#[test]
fn lost_backends_are_skipped_and_empty_service_fails_fast() -> Result<()> {
    let fixture = ServiceFixture::start(&[&["client", "a"], &["b"], &["c"]], &[])?;
    let (cluster, client) = (&fixture.cluster, fixture.client()?);
    let assert_excluded = |lost: &str, since: Instant| {
        thread::sleep(FAILOVER_TIMEOUT.saturating_sub(since.elapsed()));
        let before = fixture.inspect_backends()?;
        let distribution = fixture.distribution(40)?;
        // Check that the lost backend's counters are unchanged. A connection that tried this
        // backend first would still succeed through another backend, so only the counters reveal
        // the attempt.
        ensure!(
            before.get(lost) == fixture.inspect_backends()?.get(lost),
            "{lost} still receives connections: {before:?}"
        );
        ensure!(!distribution.contains_key(lost), "{distribution:?}");
        Ok(())
    };
    let (udp_client, sessions) = (fixture.udp_client_for("b")?, fixture.sessions()?);
    let mut to_b = (2000..2100).filter_map(|port| {
        Some((
            port,
            session_from(client, port, fixture.service_address(80)).ok()?,
        ))
    });
    let to_b = to_b.find(|(_, session)| session.greeting.backend == "b");
    let (port, lost) = to_b.context("no connection to b")?;
    cluster.block_traffic(&format!("ip saddr {} udp dport 4789", cluster.address(2)?))?;
    assert_excluded("b", Instant::now())?;
    ensure!(
        fixture.inspect_backends()?["b"]["state"] == "unreachable"
            && udp_client.request(b"moved")?.backend != "b"
    );
    // Suppress the client's RST, so that the connection table keeps the stale entry for this port.
    let rule = format!("type filter hook output priority 0; tcp sport {port} tcp flags rst drop;");
    client.run(
        "nft",
        &format!("table ip quiet {{ chain output {{ {rule} }}; }}"),
    )?;
    drop(lost);
    ensure!(
        session_from(client, port, fixture.service_address(80))?
            .greeting
            .backend
            != "b"
    );
    cluster.unblock_traffic()?;
    fixture.wait_for_backends(&["a", "b", "c"])?;
    sessions["b"].echo(b"the path is back")?;

    cluster.lab.underlay.partition(&[3])?;
    let cut = Instant::now();
    // Until the failure is detected, a retransmitted SYN is sent to another backend.
    fixture.distribution(6)?;
    assert_excluded("c", cut)?;

    let udp_client = fixture.udp_client_for("b")?;
    fixture.detach("b")?;
    assert_excluded("b", Instant::now())?;
    ensure!(udp_client.request(b"moved")?.backend == "a");
    assert_fails_fast(ErrorKind::ConnectionReset, || {
        sessions["b"].echo(b"anybody")
    })?;
    fixture.detach("a")?;
    for address in fixture.addresses {
        assert_connection_refused(client, address, [80, 53])?;
    }
    assert_fails_fast(ErrorKind::ConnectionRefused, || {
        udp_client.request(b"anybody")
    })?;
    fixture.assert_drop_counted(DropReason::ServiceNoConnection)?;
    fixture.assert_drop_counted(DropReason::ServiceNoBackend)
}

#[test]
fn invalid_or_conflicting_services_are_rejected_with_a_reason() -> Result<()> {
    let mut fixture =
        ServiceFixture::start(&[&["client", "a"], &["b"]], &["--opt=service=db,Cache"])?;
    let cluster = &fixture.cluster;
    let (web, own) = (fixture.addresses[0], cluster.lab.ip("b", "blue")?);
    for (node, line, status, message) in [
        (1, "create web --network blue", 1, "has a service named web"),
        (
            1,
            "create a.b --network blue",
            2,
            "is not a valid service name",
        ),
        (1, "create x --network red", 1, "network red does not exist"),
        (2, "create x --network blue", 1, "manager"),
        (1, "create x --network blue -p 0", 2, "such as 80:8080"),
        (
            1,
            "create x --network blue -p 80 -p 80:81",
            2,
            "service port 80/tcp is specified twice",
        ),
        (
            1,
            "create x --network blue --ip 10.9.9.9",
            2,
            "is not a valid service address",
        ),
        (
            1,
            &format!("create x --network blue --ip {web}"),
            1,
            "of service web",
        ),
        (
            1,
            &format!("create x --network blue --ip {own}"),
            1,
            "leased to node node-2 for its endpoints",
        ),
        (1, "update web", 2, "--affinity"),
        (1, "rm --yes nobody", 1, "service nobody does not exist"),
    ] {
        let arguments: Vec<_> = ["service"].into_iter().chain(line.split(' ')).collect();
        let (found, output) = cluster.expect_failure(node, &arguments)?;
        ensure!(
            found == status && output.contains(message),
            "{line}: {found}, {output}"
        );
    }
    let listed = cluster.overlay(2, &["service", "ls", "-q"])?;
    ensure!(listed.lines().eq(["cache", "db", "web"]), "{listed}");
    cluster.create_network("red", &["--subnet=10.0.8.0/24", "--opt=service=web"])?;
    ensure!(
        cluster
            .expect_failure(1, &["service", "inspect", "web"])?
            .1
            .contains("select one with --network")
    );
    cluster.overlay(1, &["network", "rm", "--yes", "red"])?;

    // A service's address is never allocated to a node, even when the node exhausts the subnet.
    let reserve = ["address", "reserve", "blue"];
    cluster.create_network("small", &["--subnet=10.0.7.0/28", "--opt=service=one"])?;
    let one = cluster.json(1, &["service", "inspect", "one"])?[0]["addresses"][0].clone();
    let all = (0..16).map_while(|_| cluster.overlay(1, &[reserve[0], reserve[1], "small"]).ok());
    let all: BTreeSet<String> = all.map(|it| it.trim().to_owned()).collect();
    ensure!(
        all.len() == 12 && !all.contains(one.as_str().unwrap_or_default()),
        "{one} and {all:?}"
    );
    let (_, output) =
        cluster.expect_failure(1, &["service", "create", "two", "--network=small"])?;
    ensure!(
        output.contains("no address in 10.0.7.0/28 is free"),
        "{output}"
    );
    fixture.detach("b")?;
    let named = format!("--ip={web}");
    fixture
        .cluster
        .expect_attach_failure("b", "blue", &[&named], "the address of service web")?;
    fixture.cluster.expect_attach_failure(
        "b",
        "blue",
        &["--mac=02:73:76:63:00:00"],
        "choose another",
    )?;

    // An open connection survives a service update. After the service is removed, an endpoint can
    // use its address immediately.
    fixture.wait_for_backends(&["a"])?;
    let sessions = fixture.sessions()?;
    fixture
        .cluster
        .overlay(1, &["service", "update", "web", "--all-ports"])?;
    sessions["a"].echo(b"after a change")?;
    ensure!(
        count_by_backend(fixture.client()?, fixture.service_address(8080), 1)?.contains_key("a")
    );
    fixture
        .cluster
        .overlay(1, &["service", "rm", "--yes", "web"])?;
    assert_fails_fast(ErrorKind::ConnectionReset, || {
        sessions["a"].echo(b"after the end")
    })?;
    eventually(SETTLE_TIMEOUT, || {
        fixture.cluster.attach("b", "blue", &[&named])
    })?;
    let reached = eventually(Duration::from_secs(10), || {
        count_by_backend(fixture.client()?, fixture.service_address(8080), 1)
    })?;
    ensure!(reached.contains_key("b"), "{reached:?}");
    Ok(())
}

#[test]
#[ignore = "relabels nodes and restarts agents: run with --long"]
fn service_prefers_ready_backends_in_the_clients_site() -> Result<()> {
    let nodes = ["client", "a", "b", "c"].map(|name| NodeSpec::new().container(name, &[]));
    let spec = nodes.into_iter().fold(Spec::new().routed(), Spec::node);
    let mut fixture = ServiceFixture::from_cluster(Cluster::up(spec)?, &[])?;
    let run = |fixture: &ServiceFixture, line: &str| {
        let arguments = Vec::from_iter(line.split(' '));
        fixture.cluster.overlay(1, &arguments)
    };
    let (sessions, udp_client) = (fixture.sessions()?, fixture.udp_client_for("b")?);
    run(&fixture, "node update node-2 --label-add site=east")?;
    run(&fixture, "node update node-3 --label-add site=west")?;
    run(
        &fixture,
        "service update web --prefer site --publish 8000:80",
    )?;
    udp_client.request(b"keep the flow from expiring")?;
    // The client's node has no site yet.
    fixture.wait_for_backends(&["a", "b", "c"])?;

    run(&fixture, "node update node-1 --label-add site=east")?;
    fixture.wait_for_backends(&["a"])?;
    let shown = fixture.cluster.json(1, &["service", "inspect", "web"])?;
    ensure!(shown[0]["prefer"] == "site", "{shown}");
    let standby = &fixture.inspect_backends()?["b"];
    ensure!(
        standby["state"] == "ready" && standby["message"] == "on standby: not in this node's site",
        "{standby}"
    );
    ensure!(
        udp_client.request(b"again")?.backend == "b",
        "the UDP flow moved"
    );
    sessions.values().try_for_each(|it| it.echo(b"again"))?;

    // The routing mesh uses the site of the node that receives the connection.
    let outside = &fixture.cluster.lab.underlay.netns;
    for (node, backend) in [(1, "a"), (3, "b")] {
        let published = SocketAddr::new(fixture.cluster.address(node)?, 8000);
        eventually(SETTLE_TIMEOUT, || {
            let distribution = count_by_backend(outside, published, 20)?;
            ensure!(distribution.keys().eq([backend]), "{distribution:?}");
            Ok(())
        })?;
    }

    for node in [1, 2] {
        fixture.cluster.agent_mut(node)?.stop()?;
        fixture.cluster.agent_mut(node)?.start()?;
        let started = Instant::now();
        while started.elapsed() < FAILOVER_TIMEOUT {
            let distribution = fixture.distribution(10)?;
            ensure!(
                distribution.keys().eq(["a"]),
                "node {node}: {distribution:?}"
            );
            thread::sleep(Duration::from_millis(50));
        }
    }

    run(&fixture, "service drain web a")?;
    fixture.wait_for_backends(&["b", "c"])?;
    run(&fixture, "service activate web a")?;
    fixture.wait_for_backends(&["a"])?;

    let source = fixture.cluster.address(2)?;
    (fixture.cluster).block_traffic(&format!("ip saddr {source} udp dport 4789"))?;
    eventually(SETTLE_TIMEOUT, || {
        ensure!(fixture.inspect_backends()?["a"]["state"] == "unreachable");
        Ok(())
    })?;
    fixture.wait_for_backends(&["b", "c"])?;
    fixture.cluster.unblock_traffic()?;
    fixture.wait_for_backends(&["a"])?;

    run(&fixture, "node update node-4 --label-add site=east")?;
    fixture.wait_for_backends(&["a", "c"])?;
    run(&fixture, "node update node-2 --label-rm site")?;
    fixture.wait_for_backends(&["c"])?;

    // A client with session affinity follows the preference when its own node changes the site.
    run(&fixture, "service update web --affinity client")?;
    fixture.wait_for_backends(&["c"])?;
    run(&fixture, "node update node-1 --label-add site=west")?;
    fixture.wait_for_backends(&["b"])?;

    run(&fixture, "service update web --affinity none --prefer any")?;
    fixture.wait_for_backends(&["a", "b", "c"])?;
    sessions.values().try_for_each(|it| it.echo(b"still there"))
}
