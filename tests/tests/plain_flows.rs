//! Tests cluster-wide traffic monitoring with `overlay flows`, `overlay top` and
//! `overlay status --cluster`.

use std::{
    io::Write as _,
    net::{SocketAddr, TcpStream, UdpSocket},
    process::Command,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use overlay_api::{
    EventCode, Subject,
    event::Event,
    flow::{Flow, FlowEncryption, HandshakeFailure, Verdict},
    overview::Overview,
};
use overlay_ebpf::abi::{CountedFlowKey, map};
use overlay_kernel::bpf::CountedFlows;
use overlay_tests::{
    cluster::{COMMAND_TIMEOUT, Cluster, SETTLE_TIMEOUT, node_name, spec_with_containers},
    lab::{
        NodeSpec, Spec, WIRE,
        command::{self, BackgroundProcess},
        eventually,
        traffic::{Backend, PacedFlow, Session, UdpClient, UdpSink},
    },
};
use rustix::process::Signal;
use serde_json::Value;

use crate::plain_services::ServiceFixture;

/// Time allowed for all hosts to start counting flows and report them.
const FLOW_TIMEOUT: Duration = Duration::from_secs(20);
const MEGABYTE: u32 = 1_000_000;

/// Starts `overlay flows --follow`, which keeps flow monitoring enabled on all hosts until the
/// process is dropped.
fn start_flow_monitor(cluster: &Cluster, node: u32) -> Result<BackgroundProcess> {
    let monitor = BackgroundProcess::spawn(&mut cluster.command(node, &["flows", "--follow"])?)?;
    list_flows(cluster, node, &[])?;
    Ok(monitor)
}

fn list_flows(cluster: &Cluster, node: u32, filters: &[&str]) -> Result<Vec<Flow>> {
    let filters = filters.iter().flat_map(|filter| ["--filter", filter]);
    let arguments: Vec<_> = ["flows", "--duration=0s"]
        .into_iter()
        .chain(filters)
        .collect();
    Ok(serde_json::from_value(cluster.cli_json(node, &arguments)?)?)
}

/// Waits until exactly one flow matches `filters` and that flow satisfies `check`.
fn wait_for_flow(
    cluster: &Cluster,
    node: u32,
    filters: &[&str],
    check: impl Fn(&Flow) -> bool,
) -> Result<Flow> {
    eventually(FLOW_TIMEOUT, || {
        match &list_flows(cluster, node, filters)?[..] {
            [flow] if check(flow) => Ok(flow.clone()),
            found => anyhow::bail!("{filters:?}: {found:#?}"),
        }
    })
}

fn dump_map(cluster: &Cluster, node: u32, map: &str) -> Result<Vec<Value>> {
    let mut dump = Command::new("bpftool");
    dump.args(["--json", "map", "dump", "pinned"])
        .arg(cluster.lab.node(node)?.map_path(map));
    Ok(serde_json::from_str(&command::capture(
        &mut dump,
        COMMAND_TIMEOUT,
    )?)?)
}

fn interrupt(running: BackgroundProcess) -> Result<command::Output> {
    command::send_signal(running.pid(), Signal::INT)?;
    running.wait(COMMAND_TIMEOUT)
}

#[test]
fn flows_report_names_verdicts_and_accurate_counters() -> Result<()> {
    let fixture = ServiceFixture::start(&[&[], &["client"], &["far"]], &[])?;
    let (cluster, client) = (&fixture.cluster, fixture.client()?);
    let far = cluster.lab.ip("far", "blue")?;
    // Put this flow into the BPF flow cache before monitoring starts. It must be counted afterwards
    // nevertheless.
    let early = UdpClient::new(client, 4000, (far, 8080).into())?;
    early.request(b"early")?;
    ensure!(
        dump_map(cluster, 2, map::COUNTED_FLOWS)?.is_empty(),
        "flows are counted without a monitor"
    );
    let monitor = start_flow_monitor(cluster, 1)?;

    for _ in 0..10 {
        early.request(&[0; 100])?;
    }
    let datagrams = wait_for_flow(cluster, 1, &["port=4000"], |it| it.server.packets == 10)?;
    let sent = &datagrams.client;
    ensure!(
        sent.packets == 10 && sent.bytes == 10 * (14 + 20 + 8 + 100),
        "{datagrams:?}"
    );
    ensure!(datagrams.protocol == "udp" && datagrams.encryption == FlowEncryption::Plain);
    cluster
        .lab
        .ping("client", "far", "blue")?
        .count(3)
        .expect_no_loss()?;
    wait_for_flow(cluster, 3, &["protocol=icmp", "source=client"], |it| {
        it.server.packets == 3
    })?;

    // Check a service flow in each IP family, querying a host that has neither the client nor the
    // server.
    for address in fixture.addresses {
        let session = client.enter(|| Session::open((address, 80).into()))??;
        session.echo(&[1; 300_000])?;
        let filter = format!("service={address}");
        let found = wait_for_flow(cluster, 1, &[&filter], |it| it.server.bytes > 300_000)?;
        let service = found.service.as_ref().context("no service")?;
        ensure!(
            (found.client.title(), found.client.node.clone())
                == ("client".into(), Some(node_name(2)))
                && (found.server.title(), found.server.port) == ("far".into(), 8080)
                && (service.name.as_deref(), service.port) == (Some("web"), 80)
                && (300_000..330_000).contains(&found.client.bytes)
                && found.client.packets >= 300_000 / 1450
                && (found.verdict, found.closed) == (Verdict::Forwarded, false),
            "{found:#?}"
        );
        drop(session);
        wait_for_flow(cluster, 2, &[&filter], |it| it.closed)?;
    }

    let refused = client.enter(|| Session::open(fixture.service_address(81)))?;
    ensure!(refused.is_err(), "port 81 accepted a connection");
    let found = wait_for_flow(cluster, 3, &["verdict=dropped"], |_| true)?;
    let drop = found.drop.as_ref().context("no reason")?;
    ensure!(
        (&*drop.reason, &drop.node) == ("ServiceNoPort", &node_name(2)),
        "{found:?}"
    );
    let table = cluster.overlay(1, &["flows", "-d0s", "--filter", "destination=web"])?;
    for expected in [
        "web:80",
        "far:8080",
        "forwarded, closed",
        "on node-2, service has no such port",
    ] {
        ensure!(
            table.contains(expected) && !table.contains(":4000"),
            "{expected}: {table}"
        );
    }
    for (filter, expected) in [
        ("colour=red", "verdict"),
        ("verdict=lost", "dropped"),
        ("port=web", "number"),
        ("network=bleu", "use one of blue"),
        ("source=10.0.9", "names no endpoint"),
    ] {
        let (status, error) = cluster.expect_failure(1, &["flows", "-d0s", "--filter", filter])?;
        ensure!(status == 2 && error.contains(expected), "{status}: {error}");
    }

    // A packet with a spoofed source must not be listed as a flow from that address.
    client.ip("address add 10.0.9.77/32 dev eth0")?;
    let forged = client.enter(|| UdpSocket::bind("10.0.9.77:77"))??;
    forged.send_to(b"x", (far, 8080))?;
    ensure!(list_flows(cluster, 1, &["port=77"])?.is_empty());

    check_failed_handshakes(&fixture)?;
    check_retransmits_match_kernel(&fixture)?;
    let followed = interrupt(monitor)?;
    ensure!(followed.status.success(), "{followed:?}");
    ensure!(
        followed
            .stdout
            .contains("udp client:4000 > far:8080 forwarded"),
        "{followed:?}"
    );
    eventually(FLOW_TIMEOUT, || {
        early.request(b"late")?;
        ensure!(
            dump_map(cluster, 2, map::COUNTED_FLOWS)?.is_empty(),
            "flows are still counted after the monitor exited"
        );
        Ok(())
    })
}

fn check_failed_handshakes(fixture: &ServiceFixture) -> Result<()> {
    let (cluster, far) = (&fixture.cluster, fixture.cluster.lab.ip("far", "blue")?);
    let silence = "add table inet silent; add chain inet silent input { type filter hook input priority 0; }; \
                   add rule inet silent input tcp dport 7002 drop";
    cluster.lab.netns("far")?.run("nft", silence)?;
    for (port, failure, text) in [
        (7001, HandshakeFailure::Refused, "refused by the server"),
        (
            7002,
            HandshakeFailure::Unanswered,
            "no response from the server",
        ),
    ] {
        let connect =
            || TcpStream::connect_timeout(&(far, port).into(), Duration::from_millis(1500));
        ensure!(fixture.client()?.enter(connect)?.is_err());
        let (port, subnet) = (format!("port={port}"), format!("destination={far}/24"));
        wait_for_flow(cluster, 1, &[&port, &subnet], |it| {
            it.handshake_failure == Some(failure)
        })?;
        let table = cluster.overlay(1, &["flows", "-d0s", "--filter", &port])?;
        ensure!(table.contains(text), "{table}");
    }
    Ok(())
}

/// Adds delay and then packet loss to a TCP connection, and checks the reported round-trip time and
/// retransmission count.
fn check_retransmits_match_kernel(fixture: &ServiceFixture) -> Result<()> {
    let (cluster, client) = (&fixture.cluster, fixture.client()?);
    let far = SocketAddr::new(cluster.lab.ip("far", "blue")?, 8080);
    let filters = ["protocol=tcp 8080", "destination=far"];
    let own = || -> Result<Flow> {
        let all = list_flows(cluster, 1, &filters)?.into_iter();
        let direct = all.filter(|flow| flow.service.is_none());
        direct.into_iter().next().context("no flow")
    };
    let resent = || -> Result<u64> {
        let counters = client.run("nstat", "-asz TcpRetransSegs")?;
        Ok(counters
            .split_whitespace()
            .nth(2)
            .context("no counter")?
            .parse()?)
    };
    let before = resent()?;
    let session = client.enter(|| Session::open(far))??;
    // At this rate, the token bucket delays each 1,000-byte segment by about 40 ms.
    let host = &cluster.lab.node(2)?.netns;
    host.run(
        "tc",
        &format!("qdisc replace dev {WIRE} root tbf rate 220kbit burst 1600 limit 100000"),
    )?;
    for _ in 0..40 {
        session.echo(&[2; 1000])?;
    }
    host.run("tc", &format!("qdisc del dev {WIRE} root"))?;
    let slow = own()?;
    let round_trip = slow
        .client
        .round_trip_microseconds
        .context("no round trip")?;
    ensure!((25_000..150_000).contains(&round_trip), "{slow:#?}");

    cluster.block_traffic("udp dport 4789 meta length > 1000 numgen inc mod 10 0")?;
    for _ in 0..10 {
        session.echo(&[3; 8000])?;
    }
    cluster.unblock_traffic()?;
    eventually(FLOW_TIMEOUT, || {
        let (counted, resent) = (own()?.client.retransmits, resent()? - before);
        ensure!(
            resent > 0 && counted == Some(resent),
            "counted {counted:?} of {resent} retransmissions"
        );
        Ok(())
    })
}

#[test]
fn flows_beyond_map_capacity_are_counted_per_endpoint_pair() -> Result<()> {
    let mut cluster = Cluster::up(spec_with_containers(&["a", "b"]))?;
    cluster.create_connected_network("green", &[], &["a", "b"])?;
    let to = cluster.lab.ip("b", "green")?;
    let _monitor = start_flow_monitor(&cluster, 1)?;
    let socket = cluster
        .lab
        .netns("a")?
        .enter(|| UdpSocket::bind("0.0.0.0:61000"))??;
    // Suspend the agent, which would otherwise remove entries while the test fills the map.
    cluster.agent(1)?.set_paused(true)?;
    let counted = CountedFlows::open(cluster.lab.node(1)?.pins())?;
    counted.context("no maps")?.enable_for(COMMAND_TIMEOUT)?;
    let more = 500;
    // One sender can use three quarters of the map.
    for port in 1..=CountedFlowKey::MOST / 4 * 3 + more {
        socket.send_to(b"x", (to, port as u16))?;
    }
    let pairs = dump_map(&cluster, 1, map::COUNTED_PAIRS);
    cluster.agent(1)?.set_paused(false)?;
    let pairs = pairs?;
    let is_udp = |entry: &&Value| entry["formatted"]["key"]["protocol"] == 17;
    let ends = &pairs.iter().find(is_udp).context("no pair")?["formatted"]["value"]["ends"];
    let counted = (0..2)
        .filter_map(|end| ends[end]["packets"].as_u64())
        .sum::<u64>();
    // Allow a small excess, because pings and ICMP errors also occupy a few map entries.
    ensure!(
        (more..=more + 10).contains(&(counted as usize)),
        "{pairs:?}"
    );

    let _sink = UdpSink::start(cluster.lab.netns("b")?, 60_000, "eth0", &[])?;
    eventually(FLOW_TIMEOUT, || {
        socket.send_to(b"x", (to, 60_000))?;
        ensure!(
            list_flows(&cluster, 1, &["port=60000"])?.len() == 1,
            "the flow map is still full"
        );
        Ok(())
    })
}

#[test]
fn top_and_status_show_all_hosts_from_a_worker() -> Result<()> {
    let second = NodeSpec::new()
        .container("db", &[])
        .container("cache", &[])
        .container("vault", &[]);
    let spec = spec_with_containers(&["shop"])
        .node(second)
        .node(NodeSpec::new().container("report", &[]));
    let mut cluster = Cluster::up(spec)?;
    cluster.create_connected_network("green", &[], &["shop", "db", "cache", "report"])?;
    let _db = Backend::start(cluster.lab.netns("db")?, "db")?;
    let db = SocketAddr::new(cluster.lab.ip("db", "green")?, 8080);
    let traffic = [
        PacedFlow::start(cluster.lab.netns("shop")?, db, MEGABYTE)?,
        PacedFlow::start(cluster.lab.netns("cache")?, db, MEGABYTE / 10)?,
    ];
    eventually(FLOW_TIMEOUT, || {
        let top = cluster.json(3, &["top", "--once"])?;
        let of = |number: usize| &top["containers"][number];
        let sends = |number: usize, share: f64| {
            let rate = of(number)["per_second"]["sent_bytes"]
                .as_f64()
                .unwrap_or_default();
            (0.85..1.2).contains(&(rate / f64::from(MEGABYTE) / share))
        };
        let partner = &of(0)["partners"][0];
        ensure!(
            [0, 1, 2].map(|it| of(it)["name"].as_str()) == ["db", "shop", "cache"].map(Some)
                && sends(0, 1.1)
                && sends(1, 1.0)
                && sends(2, 0.1)
                && (&partner["name"], &partner["node"]) == (&"shop".into(), &"node-1".into())
                && of(1)["encryption"][0] == "plain"
                && of(2)["encryption"][0] == "local",
            "{top:#}"
        );
        Ok(())
    })?;
    drop(traffic);
    let _trickle = PacedFlow::start(cluster.lab.netns("shop")?, db, 1000)?;
    check_top_on_terminal(&cluster)?;
    check_worker_cannot_see_hidden_network(&mut cluster)?;

    let traffic = PacedFlow::start(cluster.lab.netns("shop")?, db, MEGABYTE)?;
    let host = &cluster.lab.node(1)?.netns;
    host.run(
        "tc",
        &format!("qdisc replace dev {WIRE} root tbf rate 2mbit burst 5000 limit 5000"),
    )?;
    eventually(FLOW_TIMEOUT, || {
        let status = cluster.overlay_allowing_problems(3, &["status", "--cluster"])?;
        let is_reported =
            status.contains(&format!("Bottleneck:  node-1: the queues of {WIRE} drop"));
        ensure!(is_reported && status.contains("% of 10Gbit/s"), "{status}");
        Ok(())
    })?;
    host.run("tc", &format!("qdisc del dev {WIRE} root"))?;
    eventually(SETTLE_TIMEOUT, || {
        cluster.overlay(3, &["status", "--cluster"])
    })?;
    drop(traffic);

    cluster.agent_mut(1)?.stop()?;
    cluster.lab.underlay.partition(&[2])?;
    let started = Instant::now();
    let output = command::run(
        &mut cluster.command(3, &["status", "--cluster"])?,
        COMMAND_TIMEOUT,
    )?;
    ensure!(
        started.elapsed() < Duration::from_secs(2),
        "{:?}",
        started.elapsed()
    );
    for expected in [
        "1 of 3 responding; NO RESPONSE from node-1, node-2",
        "cannot reach the agent on node-1",
        "node-2 does not respond at",
    ] {
        ensure!(
            output.status.code() == Some(1) && output.stdout.contains(expected),
            "{output:?}"
        );
    }
    // Node 2 is cut off. The stopped agent of node 1 may still return.
    let expected = format!("no response from node-2 at {}:", cluster.address(2)?);
    cluster.wait_for_problem_text(3, &expected)
}

/// Ends `overlay top` with a key and with a signal. Both must leave the terminal as it was.
fn check_top_on_terminal(cluster: &Cluster) -> Result<()> {
    let top = cluster.command(3, &["top"])?;
    for (keys, seconds) in [("s/zz\\rq", 60), ("s/zz\\r", 4)] {
        let line = format!(
            "stty rows 24 cols 80; stty -g; timeout --foreground --preserve-status {seconds} {}; \
             echo \"exit $?\"; stty -g",
            command::display(&top)
        );
        let mut shell = Command::new("sh");
        shell.envs(
            top.get_envs()
                .filter_map(|(name, value)| Some((name, value?))),
        );
        let typed = format!("(sleep 3; printf '{keys}'; sleep 2) | script -qec \"$0\" /dev/null");
        let drawn = command::capture(shell.args(["-c", &typed, &line]), COMMAND_TIMEOUT)?;
        let lines = Vec::from_iter(drawn.lines());
        ensure!(
            lines.first() == lines.last(),
            "the terminal's mode has changed: {drawn:?}"
        );
        for expected in [
            "CONTAINER",
            "shop",
            "q quit",
            "Filter:",
            "\x1b[?1049l\x1b[?25hexit 0",
        ] {
            ensure!(drawn.contains(expected), "no {expected:?} in {drawn:?}");
        }
    }
    Ok(())
}

fn check_worker_cannot_see_hidden_network(cluster: &mut Cluster) -> Result<()> {
    cluster.overlay(1, &["node", "update", "node-3", "--label-add", "zone=far"])?;
    cluster.create_connected_network(
        "guarded",
        &["--constraint", "node.zone!=far"],
        &["shop", "vault"],
    )?;
    let _monitor = start_flow_monitor(cluster, 1)?;
    let _vault = Backend::start(cluster.lab.netns("vault")?, "vault")?;
    let vault = SocketAddr::new(cluster.lab.ip("vault", "guarded")?, 8080);
    let _traffic = PacedFlow::start(cluster.lab.netns("shop")?, vault, 1000)?;
    for node in [1, 2] {
        wait_for_flow(cluster, node, &["network=guarded", "protocol=tcp"], |it| {
            it.server.title() == "vault"
        })?;
    }
    for command in [
        &["flows", "-d0s"][..],
        &["top", "--once"],
        &["top", "--since", "1m"],
        &["status", "--cluster"],
    ] {
        let output = cluster.cli_json(3, command)?.to_string();
        ensure!(
            !output.contains("guarded") && !output.contains("vault"),
            "{output}"
        );
    }
    check_worker_cannot_see_hidden_repairs(cluster)
}

/// Checks that a worker cannot see the repair event of an endpoint in a network that is hidden from
/// that worker. The event's message contains only the endpoint's device name, not the network's
/// name.
fn check_worker_cannot_see_hidden_repairs(cluster: &Cluster) -> Result<()> {
    let host = node_name(cluster.lab.container("vault")?.node);
    let events = |node| -> Result<Vec<Event>> {
        let overview: Overview =
            serde_json::from_value(cluster.cli_json(node, &["status", "--cluster"])?)?;
        let found = overview.hosts.into_iter().find(|it| it.name == host);
        Ok(found
            .and_then(|it| it.report)
            .context("the host did not respond")?
            .events)
    };
    let is_repair = |event: &Event| event.code == EventCode::KERNEL_STATE_REPAIRED;
    let device = overlay_tests::lab::checks::host_device(&cluster.lab, "vault", "guarded")?;
    let node = cluster.lab.node(cluster.lab.container("vault")?.node)?;
    node.netns.ip(&format!("link set {device} down"))?;
    let manager_events = eventually(Duration::from_secs(60), || {
        let events = events(1)?;
        ensure!(events.iter().any(is_repair), "{events:#?}");
        Ok(events)
    })?;
    let vault = Subject::endpoint("guarded", "vault");
    let is_about_vault = |event: &Event| event.subjects.contains(&vault);
    ensure!(
        manager_events.iter().any(is_about_vault),
        "{manager_events:#?}"
    );
    let worker_events = eventually(FLOW_TIMEOUT, || events(3))?;
    ensure!(
        !worker_events.is_empty()
            && !worker_events
                .iter()
                .any(|it| is_repair(it) || is_about_vault(it)),
        "{worker_events:#?}"
    );
    Ok(())
}

#[test]
#[ignore = "measures up to 100 agents: `cargo xtask test plain_flows --long --release`"]
fn overview_of_a_large_cluster_takes_under_two_seconds() -> Result<()> {
    // A hundred idle agents of a debug build can saturate two CPUs.
    let is_optimized = overlay_tests::is_optimized();
    let hosts = if is_optimized { 100 } else { 32 };
    let spec = (0..hosts).fold(Spec::new().default_map_sizes(), |spec, _| {
        spec.node(NodeSpec::new())
    });
    let cluster = Cluster::up(spec)?;
    let query = |node| -> Result<(Duration, usize)> {
        // Wait until the connections and measurements of the previous query have expired.
        thread::sleep(Duration::from_secs(12));
        let started = Instant::now();
        let overview = cluster.cli_json(node, &["status", "--cluster"])?;
        let time = started.elapsed();
        let overview: Overview = serde_json::from_value(overview)?;
        let responses = overview
            .hosts
            .iter()
            .filter_map(|host| host.report.as_ref())
            .count();
        // The test harness shows `println!` output only on failure, so write to stdout directly.
        writeln!(
            std::io::stdout(),
            "node {node}: {responses} responses in {time:?}"
        )?;
        Ok((time, responses))
    };
    let mut results = vec![(query(1)?, 0), (query(hosts - 1)?, 0)];
    cluster.lab.underlay.partition(&[5, hosts / 2])?;
    // Wait for gossip about the partition to settle, because it keeps all agents on this
    // machine busy.
    thread::sleep(Duration::from_secs(20));
    results.push((query(hosts)?, 2));
    for ((time, responses), unreachable) in results {
        ensure!(
            time < Duration::from_secs(2) && responses + unreachable == cluster.agents.len(),
            "{responses} in {time:?}"
        );
    }
    Ok(())
}
