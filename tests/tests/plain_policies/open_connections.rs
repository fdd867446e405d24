//! Checks what happens to open connections when policies change, and while agents are down.

use std::{
    io::{Read as _, Write as _},
    net::{SocketAddr, TcpListener, TcpStream},
    time::Duration,
};

use anyhow::{Result, ensure};
use overlay_ebpf::abi::map;
use overlay_tests::{
    cluster::SETTLE_TIMEOUT,
    ensure_invariant,
    hostile::maps,
    lab::{
        Netns, eventually,
        traffic::{Session, Stream, Trickle, UdpEcho},
    },
};

use super::{
    fixture::{DB, DB6, ONLY_WEB, PolicyFixture},
    probes::{self, Beacon, BeaconSink, DENIAL_TIMEOUT},
};

/// Time within which a change must be in force on every node.
const CHANGE_DEADLINE: Duration = Duration::from_secs(2);
/// The data of the allowed streams.
pub const PAYLOAD: &[u8] = b"for the database alone";
const GUESTS: [&str; 2] = ["guest", "far-guest"];

/// Connections to `db` that are older than the first policy. Those of `web` and `far-web` remain
/// allowed, and those of the guests are denied.
pub struct OpenConnections {
    udp: Vec<Stream>,
    tcp: Vec<Trickle>,
    /// A connection that sends nothing until the end.
    idle: Session,
    sink: BeaconSink,
    /// The number of datagrams that arrived from each of [`GUESTS`] before the policy.
    before_policy: [usize; 2],
    _beacons: Vec<Beacon>,
    _echo: UdpEcho,
}

impl OpenConnections {
    /// Opens the connections, applies [`ONLY_WEB`], and checks that the guests' connections end.
    pub fn isolate(fixture: &PolicyFixture) -> Result<Self> {
        let probes = fixture.only_web_probes()?;
        probes::wait_until_open(&probes)?;
        let (db, address) = (fixture.netns("db")?, fixture.cluster.lab.ip("db", "blue")?);
        let (echo, sink) = (UdpEcho::start(db, address, 7)?, BeaconSink::start(db)?);
        let slowdown = probes::slowdown()?;
        let (rate, pause) = (100 / slowdown, Duration::from_millis(20) * slowdown);
        let (mut udp, mut tcp) = (Vec::new(), Vec::new());
        for name in ["web", "far-web"] {
            let from = fixture.netns(name)?;
            udp.push(Stream::start(from, echo.address, rate, 200, PAYLOAD)?);
            tcp.push(Trickle::start((from, db, address), 4000, pause, PAYLOAD)?);
        }
        let mut beacons = Vec::new();
        for name in ["web", "guest", "far-guest"] {
            beacons.push(Beacon::start(fixture.netns(name)?, "10.0.9.20", name)?);
            sink.wait_for(name)?;
        }
        let (idle, _) = connect(fixture.netns("far-web")?)?;
        let (denied, socket) = connect(fixture.netns("far-guest")?)?;
        denied.echo(b"before")?;

        fixture.apply("db", ONLY_WEB)?;
        for name in GUESTS {
            sink.wait_for_silence(name, "web")?;
        }
        socket.set_read_timeout(Some(DENIAL_TIMEOUT))?;
        ensure_invariant!(
            denied.echo(b"after").is_err(),
            "a denied connection continues"
        );
        probes::wait_for(&probes)?;
        Ok(Self {
            udp,
            tcp,
            idle,
            before_policy: GUESTS.map(|name| sink.count(name)),
            sink,
            _beacons: beacons,
            _echo: echo,
        })
    }

    /// Checks that the allowed connections have lost nothing, and that no denied datagram arrived.
    pub fn finish(self) -> Result<()> {
        self.sink.wait_for("web")?;
        let (before, now) = (self.before_policy, GUESTS.map(|it| self.sink.count(it)));
        ensure_invariant!(
            now == before,
            "denied datagrams arrived: the counts rose from {before:?} to {now:?}"
        );
        self.idle.echo(b"still there")?;
        for stream in self.udp {
            stream.stop()?.expect_no_loss()?;
        }
        self.tcp.into_iter().try_for_each(|it| it.stop().map(drop))
    }
}

/// Connects to `db`. The second handle lets the caller change the socket's timeouts.
fn connect(from: &Netns) -> Result<(Session, TcpStream)> {
    let socket = from.enter(|| TcpStream::connect(DB))??;
    Ok((Session::from_stream(socket.try_clone()?)?, socket))
}

/// Isolates the clients of the open connections, and then changes their rules. Each change ends a
/// flow on the manager or on the worker.
pub fn check_changes(fixture: &PolicyFixture, connections: &OpenConnections) -> Result<()> {
    let sink = BeaconSink::start(fixture.netns("guest")?)?;
    let mut beacons = Vec::new();
    for name in ["db", "web", "far-web"] {
        beacons.push(Beacon::start(fixture.netns(name)?, "10.0.9.22", name)?);
    }
    let allow = |apps: &str| {
        let spec = format!(
            "
  podSelector:
    matchLabels: {{app: web}}
  policyTypes: [Egress]
  egress:
  - to:
    - podSelector:
        matchExpressions: [{{key: app, operator: In, values: [{apps}]}}]"
        );
        fixture.apply("web", &spec)
    };
    for name in ["web", "far-web"] {
        sink.wait_for("web")?;
        sink.wait_for("far-web")?;
        allow("db")?;
        let elapsed = sink.wait_for_silence(name, "db")?;
        ensure!(
            elapsed < CHANGE_DEADLINE,
            "the flow from {name} ended after {elapsed:?}"
        );
        connections.sink.wait_for("web")?;
        allow("db, guest")?;
    }
    sink.wait_for("web")
}

/// Isolates the guests, and returns as soon as a second change has opened them again. The worker's
/// stored view then still has the first change.
fn isolate_and_open_guests(fixture: &PolicyFixture) -> Result<()> {
    let db = fixture.netns("db")?;
    let to_guests = |is_open| ["10.0.9.12:9", "10.0.9.22:9"].map(|to| (db, to, is_open));
    let isolated = "\n  podSelector:\n    matchLabels: {app: guest}";
    fixture.apply("guest", isolated)?;
    probes::wait_for(&to_guests(false))?;
    // The worker stores its view one second after a change.
    std::thread::sleep(Duration::from_millis(1500));
    fixture.apply("guest", &format!("{isolated}\n  ingress: [{{}}]"))?;
    probes::wait_for(&to_guests(true))
}

/// Kills both agents right after a change, and restarts the worker before the manager.
pub fn check_outages(fixture: &mut PolicyFixture, connections: &OpenConnections) -> Result<()> {
    isolate_and_open_guests(fixture)?;
    for node in [2, 1] {
        fixture.cluster.agent_mut(node)?.kill()?;
    }
    probes::check(&fixture.only_web_probes()?)?;
    for node in [2, 1] {
        fixture.cluster.agent_mut(node)?.start()?;
        // `dataplane show` succeeds only if the kernel matches the desired state.
        eventually(SETTLE_TIMEOUT, || {
            fixture.cluster.overlay(node, &["dataplane", "show"])
        })?;
        connections.sink.wait_for("web")?;
        probes::check(&fixture.only_web_probes()?)?;
    }
    fixture.cluster.wait_until_healthy()?;
    probes::check(&fixture.only_web_probes()?)
}

/// Isolates `db` while two connections from its host's gateway address are idle, and lets `db` send
/// first. Only the host's own connection may continue, and not the one that the host forwards.
pub fn check_older_host_connections(fixture: &PolicyFixture) -> Result<()> {
    let listener = (fixture.netns("db")?).enter(|| TcpListener::bind("0.0.0.0:8090"))??;
    fixture.run(
        "service create old --network=blue --selector=app=db --port=8090 --publish=8002:8090",
    )?;
    let (host, guest) = (fixture.host(2)?, fixture.netns("guest")?);
    let mut connections = Vec::new();
    for (from, to) in [(host, "10.0.9.20:8090"), (guest, "10.0.9.1:8002")] {
        let to: SocketAddr = to.parse()?;
        let client = eventually(SETTLE_TIMEOUT, || {
            Ok(from.enter(|| TcpStream::connect_timeout(&to, Duration::from_secs(2)))??)
        })?;
        connections.push((client, listener.accept()?.0));
    }
    fixture.apply("db", "\n  podSelector:\n    matchLabels: {app: db}")?;
    probes::wait_for(&[(guest, DB, false)])?;
    let mut received = Vec::new();
    for ((mut client, mut server), timeout) in connections
        .into_iter()
        .zip([SETTLE_TIMEOUT, DENIAL_TIMEOUT])
    {
        server.write_all(b"x")?;
        client.set_read_timeout(Some(timeout))?;
        received.push(client.read_exact(&mut [0]).is_ok());
    }
    ensure!(received[0], "the host's own connection has stalled");
    ensure_invariant!(!received[1], "a forwarded connection continues");
    fixture.run("service rm old --yes")?;
    fixture.run("policy rm db")?;
    probes::wait_for(&[(guest, DB, true)])
}

/// Gives the addresses of an allowed client to a denied one while the server's agent is down.
pub fn check_reused_address(fixture: &mut PolicyFixture) -> Result<()> {
    fixture.cluster.agent_mut(2)?.kill()?;
    for app in ["guest", "web"] {
        fixture.run("endpoint detach blue far-web")?;
        fixture.attach("far-web", app, 11, &[])?;
        let client = fixture.netns("far-web")?;
        probes::check(&[(client, DB, false), (client, DB6, false)])?;
    }
    fixture.cluster.agent_mut(2)?.start()?;
    probes::wait_for(&fixture.only_web_probes()?)
}

/// Deletes the entries that isolate the worker's endpoints.
pub fn check_drift_repair(fixture: &PolicyFixture) -> Result<()> {
    let (agent, probes) = (fixture.cluster.agent(2)?, fixture.only_web_probes()?);
    // A running agent could repair the map before the test has seen the effect.
    agent.set_paused(true)?;
    maps::clear(fixture.cluster.lab.node(2)?, map::POLICY_TARGETS)?;
    let opened = probes::wait_until_open(&probes);
    agent.set_paused(false)?;
    opened?;
    probes::wait_for(&probes)
}
