//! Tests each endpoint's quota in the connection table, and its report in `overlay status`.

use std::{
    fs,
    io::{self, ErrorKind},
    net::{IpAddr, SocketAddr, UdpSocket},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use overlay_ebpf::{
    abi::{ConnectionKeys, DropReason, Ip},
    packet::{ip_protocol::UDP, tuple::Tuple},
};
use overlay_tests::{
    cluster::{Cluster, KernelObjects, SETTLE_TIMEOUT},
    ensure_invariant,
    lab::{
        NodeSpec, Spec, eventually,
        traffic::{Backend, Session, UdpClient},
    },
};

use crate::plain_gateways::SUBNETS;

const CAPACITY: u16 = 1024;

/// Starts a node whose backend `web` serves the clients `first`, `second` and `quiet`. Returns the
/// service's IPv4 and IPv6 addresses too.
fn start() -> Result<(Cluster, Backend, Vec<IpAddr>)> {
    let names = ["web", "first", "second", "quiet"];
    let node = names
        .iter()
        .fold(NodeSpec::new(), |node, name| node.container(name, &[]));
    let mut cluster = Cluster::new(Spec::new().default_map_sizes().node(node))?;
    cluster.agent(1)?.enable_metrics()?;
    let config = cluster.agent(1)?.config_path();
    let sizes =
        format!("\n[data_plane.map_sizes]\nconnections = {CAPACITY}\nexternal_connections = 96\n");
    fs::write(&config, fs::read_to_string(&config)? + &sizes)?;
    cluster.agent_mut(1)?.start()?;
    cluster.init(1, &[])?;
    cluster.create_network("blue", &SUBNETS)?;
    let backend = Backend::start(cluster.lab.netns("web")?, "web")?;
    for name in names {
        cluster.attach(name, "blue", &[])?;
    }
    let created = cluster.overlay(1, &["service", "create", "web", "--network=blue"])?;
    let addresses = created.lines().map(str::parse).collect::<Result<_, _>>()?;
    Ok((cluster, backend, addresses))
}

/// Opens `count` connections, alternating between the service's addresses.
fn open(cluster: &Cluster, client: &str, service: &[IpAddr], count: usize) -> Result<Vec<Session>> {
    let addresses = service.iter().cycle().take(count);
    let open = |address: &IpAddr| Session::open(SocketAddr::new(*address, 8080));
    let sessions: Result<_> = cluster
        .lab
        .netns(client)?
        .enter(|| addresses.map(open).collect())?;
    sessions.with_context(|| format!("{client} cannot open {count} connections"))
}

/// Opens one UDP flow from each of `ports`.
fn flood(
    cluster: &Cluster,
    client: &str,
    service: IpAddr,
    mut ports: impl Iterator<Item = u16> + Send,
) -> Result<()> {
    let any: IpAddr = match service {
        IpAddr::V4(_) => [0; 4].into(),
        IpAddr::V6(_) => [0; 16].into(),
    };
    let send = |port| {
        UdpSocket::bind((any, port))?
            .send_to(b"flow", (service, 8080))
            .map(drop)
    };
    Ok(cluster
        .lab
        .netns(client)?
        .enter(|| ports.try_for_each(send))??)
}

/// Checks that the status reports the quota of exactly the `expected` endpoints, in this order.
fn check_named(cluster: &Cluster, expected: &[&str]) -> Result<()> {
    let status = cluster.status(1)?;
    let problems = status["problems"].as_array().into_iter().flatten();
    let named: Vec<_> = problems
        .filter(|it| it["code"] == "service_quota_reached")
        .collect();
    ensure!(
        named.len() == expected.len(),
        "expected {expected:?}: {}",
        status["problems"]
    );
    for (problem, name) in named.iter().zip(expected) {
        let has = |field: &str, text: &str| problem[field].to_string().contains(text);
        ensure!(
            has("message", &format!("endpoint {name} in network blue"))
                && has("subjects", name)
                && has("remedy", "map_sizes.connections"),
            "expected {name}: {problem}"
        );
    }
    Ok(())
}

#[test]
fn greedy_endpoints_are_limited_and_named_while_neighbours_connect() -> Result<()> {
    let (mut cluster, _backend, service) = start()?;
    let mut sessions = eventually(SETTLE_TIMEOUT, || open(&cluster, "first", &service, 10))?;
    check_named(&cluster, &[])?;

    let ports = 2000..2000 + 2 * CAPACITY;
    flood(&cluster, "first", service[0], ports.clone())?;
    let refused = open(&cluster, "first", &service, 50)
        .err()
        .context("first has no quota")?;
    let kind = refused.downcast_ref::<io::Error>().map(io::Error::kind);
    ensure!(kind == Some(ErrorKind::ConnectionRefused), "{refused:#}");
    sessions.extend(open(&cluster, "quiet", &service, 20).context("with one greedy endpoint")?);
    check_named(&cluster, &["first"])?;
    let shown = cluster.overlay_allowing_problems(1, &["status"])?;
    ensure!(shown.contains(DropReason::ServiceQuota.name()), "{shown}");

    // The first flood is repeated so that its flows do not expire.
    flood(&cluster, "first", service[0], ports.clone())?;
    flood(&cluster, "second", service[1], ports)?;
    check_named(&cluster, &["first", "second"])?;
    let metrics = cluster.scrape(1)?;
    let value = |series: &str| -> Option<f64> {
        metrics
            .lines()
            .find_map(|line| line.strip_prefix(series)?.trim().parse().ok())
    };
    ensure!(
        value(r#"overlay_map_entries{map="connections"}"#) > Some(900.0)
            && value(r#"overlay_map_entries{map="external_conns"}"#) == Some(0.0)
            && value(r#"overlay_map_capacity{map="external_conns"}"#) == Some(96.0),
        "{metrics}"
    );
    // The table is now about 95 % full.
    sessions.extend(open(&cluster, "quiet", &service, 20).with_context(|| {
        let drops = cluster.status(1).map(|status| status["drops"].to_string());
        format!("with two greedy endpoints, and the drops {drops:?}")
    })?);
    for session in &sessions {
        ensure_invariant!(
            session.echo(b"still there").is_ok(),
            "a connection is broken"
        );
    }

    for name in ["first", "second"] {
        cluster.overlay(1, &["endpoint", "detach", "blue", name])?;
    }
    eventually(SETTLE_TIMEOUT, || cluster.check_healthy(1))?;
    check_named(&cluster, &[])?;
    // The entries of the detached endpoints are freed even while no agent is running.
    cluster.agent_mut(1)?.kill()?;
    eventually(SETTLE_TIMEOUT, || {
        while sessions.len() < 200 {
            sessions.extend(open(&cluster, "quiet", &service, 1)?);
        }
        Ok(())
    })
}

/// Returns a function from a source port to the first two buckets of `client`'s UDP flow.
fn buckets(cluster: &Cluster, client: &str, service: IpAddr) -> Result<impl Fn(u16) -> [u64; 2]> {
    let ip = |address| match address {
        IpAddr::V4(it) => Ip {
            bytes: it.to_ipv6_mapped().octets(),
        },
        IpAddr::V6(it) => Ip { bytes: it.octets() },
    };
    let link = cluster.lab.netns(client)?.ip("-json link show eth0")?;
    let link: serde_json::Value = serde_json::from_str(&link)?;
    let tuple = Tuple {
        source: ip(cluster.lab.ip(client, "blue")?),
        destination: ip(service),
        device: serde_json::from_value(link[0]["link_index"].clone())?,
        source_port: 0,
        destination_port: 8080,
        protocol: UDP.into(),
    };
    let length = u64::from(ConnectionKeys::length(CAPACITY.into()));
    Ok(move |source_port| {
        let hash = Tuple {
            source_port,
            ..tuple
        }
        .hash();
        [hash, hash.rotate_left(16)].map(|it| (u64::from(it) * length) >> 32)
    })
}

#[test]
fn neighbour_connects_although_two_buckets_of_its_key_are_full() -> Result<()> {
    const PORT: u16 = 5000;
    let (cluster, _backend, service) = start()?;
    let _session = eventually(SETTLE_TIMEOUT, || open(&cluster, "first", &service, 1))?;
    let of_first = buckets(&cluster, "first", service[0])?;
    for bucket in buckets(&cluster, "quiet", service[0])?(PORT) {
        let ports = (2000..).filter(|port| of_first(*port)[0] == bucket);
        flood(
            &cluster,
            "first",
            service[0],
            ports.take(ConnectionKeys::WAYS as usize),
        )?;
    }
    let to = SocketAddr::new(service[0], 8080);
    let client = UdpClient::new(cluster.lab.netns("quiet")?, PORT, to)?;
    // The timeout ends before the flows of `first` expire.
    // Only the first datagram creates an entry. The second one must find it.
    for _ in 0..2 {
        eventually(Duration::from_secs(10), || client.request(b"hello"))?;
    }
    let metrics = cluster.scrape(1)?;
    ensure!(
        metrics.contains("overlay_map_entries{map=\"connections\"} 34.0\n"),
        "expected one TCP connection, 32 flows of first and one flow of quiet: {metrics}"
    );
    Ok(())
}

#[test]
fn quota_counter_of_a_removed_endpoint_is_deleted() -> Result<()> {
    let (mut cluster, _backend, service) = start()?;
    let expect_counters = |cluster: &Cluster, expected: usize| {
        let found = KernelObjects::read(cluster.lab.node(1)?)?.0["entries of map client_usage"];
        ensure!(found == expected, "{found} counters instead of {expected}");
        Ok(())
    };
    for client in ["first", "second"] {
        eventually(SETTLE_TIMEOUT, || open(&cluster, client, &service, 2))?;
    }
    expect_counters(&cluster, 2)?;
    cluster.overlay(1, &["endpoint", "detach", "blue", "first"])?;
    // A restart avoids the wait for the next periodic search.
    cluster.agent_mut(1)?.kill()?;
    cluster.agent_mut(1)?.start()?;
    eventually(SETTLE_TIMEOUT, || expect_counters(&cluster, 1))
}
