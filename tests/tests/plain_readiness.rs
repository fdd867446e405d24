//! Tests that services send connections only to ready backends.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{BufRead as _, BufReader, Write as _},
    net::{IpAddr, SocketAddr, TcpListener},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU16, AtomicUsize, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    SharedFixture,
    cluster::{Cluster, SETTLE_TIMEOUT, resolve},
    ensure_invariant,
    lab::{
        Netns, NodeSpec, RawSocket, Spec, eventually,
        traffic::{Backend, Session, UdpClient},
    },
    one_cluster,
};
use rustix::net::{AddressFamily, Shutdown, SocketType, sockopt};
use serde_json::Value;

use crate::{plain_gateways::SUBNETS, plain_services::get_web_service};

/// The state of a backend of `web` that runs no server.
const NOT_LISTENING: &str = "unreachable: not_listening: not listening on 8080/tcp, 8080/udp";

/// A cluster with the service `web`. The manager, node 1, has the client and backend `a`. Node 2
/// has backend `b`, and the containers `c` and `d`, which are not attached at first.
struct Fixture<'a> {
    cluster: &'a mut Cluster,
    addresses: Vec<IpAddr>,
}

impl<'a> Fixture<'a> {
    fn new(cluster: &'a mut Cluster) -> Result<Self> {
        cluster.reset()?;
        cluster.create_network("blue", &SUBNETS)?;
        cluster.attach("client", "blue", &[])?;
        let mut fixture = Self {
            cluster,
            addresses: Vec::new(),
        };
        let created = fixture
            .service("create web --network=blue --selector=app=web -p 80:8080 -p 53:8080/udp")?;
        fixture.addresses = created.lines().map(str::parse).collect::<Result<_, _>>()?;
        for name in ["a", "b"] {
            fixture.attach(name, &[])?;
            fixture.cluster.wait_for_ping("client", name, "blue")?;
            // A later "ready" then results from a check of the test's server.
            fixture.wait_for(name, NOT_LISTENING)?;
        }
        Ok(fixture)
    }

    fn attach(&mut self, name: &str, more: &[&str]) -> Result<()> {
        let arguments = [&["--label=app=web"], more].concat();
        self.cluster.attach(name, "blue", &arguments).map(drop)
    }

    fn detach(&self, name: &str) -> Result<()> {
        let node = self.cluster.lab.container(name)?.node;
        let arguments = ["endpoint", "detach", "blue", name];
        self.cluster.overlay(node, &arguments).map(drop)
    }

    fn netns(&self, name: &str) -> Result<&Netns> {
        self.cluster.lab.netns(name)
    }

    /// Starts a server, and waits until its backend is ready. Traffic alone does not show that,
    /// because a service without ready backends uses all of them, and does not retry refusals.
    fn serve(&self, name: &str) -> Result<Backend> {
        let server = Backend::start(self.netns(name)?, name)?;
        self.wait_for(name, "ready")?;
        Ok(server)
    }

    /// Runs `overlay service` on the manager.
    fn service(&self, line: &str) -> Result<String> {
        let arguments: Vec<_> = ["service"].into_iter().chain(line.split(' ')).collect();
        self.cluster.overlay(1, &arguments)
    }

    fn backend(&self, name: &str) -> Result<Value> {
        let shown = get_web_service(self.cluster)?;
        let mut backends = shown["backends"].as_array().into_iter().flatten();
        let backend = backends.find(|it| it["endpoint"] == name);
        backend.cloned().with_context(|| shown.to_string())
    }

    /// Waits until the manager describes a backend as `expected`, which is its state followed by
    /// any reason and message.
    fn wait_for(&self, name: &str, expected: &str) -> Result<()> {
        eventually(SETTLE_TIMEOUT, || {
            let backend = self.backend(name)?;
            let words = ["state", "reason", "message"].map(|it| backend[it].as_str());
            let found = words.into_iter().flatten().collect::<Vec<_>>().join(": ");
            ensure!(found == expected, "{name} is {found:?}, not {expected:?}");
            Ok(())
        })
    }

    /// Waits until new TCP connections reach exactly `expected`, and none is attempted elsewhere.
    fn wait_for_traffic(&self, expected: &[&str]) -> Result<()> {
        let to = SocketAddr::new(self.addresses[0], 80);
        let attempts = || {
            let unused = ["a", "b"].into_iter().filter(|it| !expected.contains(it));
            let totals = unused.map(|it| Ok(self.backend(it)?["connections"]["total"].clone()));
            totals.collect::<Result<Vec<_>>>()
        };
        eventually(SETTLE_TIMEOUT, || {
            let before = attempts()?;
            let reached: BTreeSet<String> = self.netns("client")?.enter(|| {
                let names = (0..40).map(|_| Ok(Session::open(to)?.greeting.backend));
                names.collect::<Result<_>>()
            })??;
            ensure!(reached.iter().eq(expected), "{reached:?}, not {expected:?}");
            ensure!(attempts()? == before, "an unused backend was tried");
            Ok(())
        })
    }

    fn restart_agent(&mut self, node: u32) -> Result<()> {
        self.cluster.agent_mut(node)?.kill()?;
        self.cluster.agent_mut(node)?.start()
    }
}

/// An HTTP server on IPv4 port 8081, which responds with `status`, or never if `status` is 0.
struct HealthServer {
    status: Arc<AtomicU16>,
    listener: TcpListener,
}

impl HealthServer {
    fn start(netns: &Netns) -> Result<Self> {
        let listener = netns.enter(|| TcpListener::bind("0.0.0.0:8081"))??;
        let status = Arc::new(AtomicU16::new(200));
        let (accepting, current) = (listener.try_clone()?, status.clone());
        thread::spawn(move || {
            let mut unanswered = Vec::new();
            while let Ok((stream, _)) = accepting.accept() {
                let lines = BufReader::new(&stream).lines().map_while(Result::ok);
                let request: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
                let status = match request.first().map(String::as_str) {
                    Some("GET /healthz?a=b HTTP/1.1") => current.load(Ordering::Relaxed),
                    _ => 404,
                };
                match status {
                    0 => unanswered.push(stream),
                    _ => drop(write!(
                        &stream,
                        "HTTP/1.1 {status} X\r\nLocation: /x\r\n\r\n"
                    )),
                }
            }
        });
        Ok(Self { status, listener })
    }

    fn respond_with(&self, status: u16) {
        self.status.store(status, Ordering::Relaxed);
    }
}

impl Drop for HealthServer {
    fn drop(&mut self) {
        let _closed = rustix::net::shutdown(&self.listener, Shutdown::Both);
    }
}

static CLUSTER: SharedFixture<Cluster> = SharedFixture::new(|| {
    let node = |names: &[&str]| {
        let with = |node: NodeSpec, name: &&str| node.container(name, &[]);
        names.iter().fold(NodeSpec::new(), with)
    };
    let spec = Spec::new().node(node(&["client", "a"]));
    Cluster::up(spec.node(node(&["b", "c", "d"])))
});

one_cluster! {
    CLUSTER:
    only_backends_that_listen_receive_connections,
    health_checks_and_drains_survive_agent_restarts,
    rolling_update_under_load_loses_no_request,
}

fn only_backends_that_listen_receive_connections(cluster: &mut Cluster) -> Result<()> {
    const CLOSED: &str = "unreachable: not_listening: not listening on 8080/tcp";
    let fixture = Fixture::new(cluster)?;
    let problems = || anyhow::Ok(fixture.cluster.status(1)?["problems"].to_string());
    let (client, to) = (
        fixture.netns("client")?,
        SocketAddr::new(fixture.addresses[0], 80),
    );
    eventually(SETTLE_TIMEOUT, || {
        ensure!(client.enter(|| Session::open(to).is_err())?, "no refusal");
        let reported = problems()?;
        ensure!(
            reported.contains("make its containers listen"),
            "{reported}"
        );
        Ok(())
    })?;
    let a = fixture.serve("a")?;
    ensure!(!problems()?.contains("service_no_backend"));
    fixture.wait_for_traffic(&["a"])?;
    // A client has been served since the refusal, so an idle service is not reported again.
    drop(a);
    fixture.wait_for("a", &format!("{CLOSED}, 8080/udp"))?;
    ensure!(!problems()?.contains("service_no_backend"));
    let _a = fixture.serve("a")?;
    fixture.wait_for_traffic(&["a"])?;
    let listed = fixture.service("ls")?;
    ensure!(
        listed.contains("1/2") && listed.contains("1 not listening"),
        "{listed}"
    );
    // The members of a clustered application must find each other before they are ready.
    ensure!(resolve(fixture.netns("client")?, "tasks.web")?.len() == 2);
    eventually(SETTLE_TIMEOUT, || {
        let events = fixture
            .cluster
            .overlay(1, &["events", "--filter=type=service"])?;
        ensure!(events.contains("reason=not_listening"), "{events}");
        Ok(())
    })?;

    fixture.service("update web -p 80:8080")?;
    let b = fixture.netns("b")?;
    let listen = |address: &str| anyhow::Ok(b.enter(|| TcpListener::bind(address))??);
    let ipv4 = listen("0.0.0.0:8080")?;
    fixture.wait_for("b", "ready: not listening on 8080/tcp over IPv6")?;
    ipv4.set_nonblocking(true)?;
    ensure!(ipv4.accept().is_err(), "the check opened a connection");
    drop(ipv4);
    let _loopback = listen("127.0.0.1:8080")?;
    fixture.wait_for("b", CLOSED)?;
    let ipv6 =
        b.enter(|| rustix::net::socket(AddressFamily::INET6, SocketType::STREAM, None))??;
    sockopt::set_ipv6_v6only(&ipv6, true)?;
    rustix::net::bind(&ipv6, &"[::]:8080".parse::<SocketAddr>()?)?;
    rustix::net::listen(&ipv6, 1)?;
    fixture.wait_for("b", "ready: not listening on 8080/tcp over IPv4")?;
    fixture.wait_for_traffic(&["a"])?;
    drop(ipv6);

    fixture.service("update web --all-ports")?;
    fixture.wait_for(
        "b",
        "unreachable: not_listening: not listening on any port of the service",
    )?;
    let _other_port = listen("[::]:9000")?;
    fixture.wait_for("b", "ready")?;

    // A sidecar proxy or a virtual machine serves the port without a socket on it.
    fixture.service("update web -p 80:8080")?;
    fixture.wait_for("b", CLOSED)?;
    let rule = "type nat hook prerouting priority -100; tcp dport 8080 redirect to :9000;";
    b.run(
        "nft",
        &format!("table inet sidecar {{ chain inbound {{ {rule} }}; }}"),
    )?;
    fixture.wait_for("b", "ready")?;
    // A capture does not serve the port.
    let _capture = RawSocket::open(b, "eth0")?;
    b.run("nft", "flush table inet sidecar")?;
    fixture.wait_for("b", CLOSED)?;
    let chains = "chain divert { tcp dport 8080 tproxy to :9000; }; \
                  chain mangle { type filter hook prerouting priority -150; jump divert; };";
    match b.run("nft", &format!("table inet sidecar {{ {chains} }}")) {
        Ok(_) => {
            fixture.wait_for("b", "ready")?;
            b.run("nft", "flush table inet sidecar")?;
            fixture.wait_for("b", CLOSED)?;
        }
        // The kernel was built without TPROXY.
        Err(error) if format!("{error:#}").contains("No such file or directory") => {}
        Err(error) => return Err(error),
    }
    b.ip("link add link eth0 name guest type macvtap")
        .or_else(|_| b.ip("tuntap add guest mode tap"))?;
    fixture.wait_for("b", "ready")
}

fn health_checks_and_drains_survive_agent_restarts(cluster: &mut Cluster) -> Result<()> {
    const FAILED: &str = "unreachable: health_check_failed: the health check";
    const DRAINED: &str = "drained: drained: drained by an operator";
    let mut fixture = Fixture::new(cluster)?;
    let _servers = [fixture.serve("a")?, fixture.serve("b")?];
    let a = HealthServer::start(fixture.netns("a")?)?;
    let b = HealthServer::start(fixture.netns("b")?)?;
    a.respond_with(302);
    b.respond_with(503);
    fixture.service("update web --health=http:8081/healthz?a=b")?;
    fixture.wait_for("b", &format!("{FAILED} returned status 503"))?;
    fixture.wait_for_traffic(&["a"])?;
    // The restarted agent gets no response for two seconds, and must keep the last result.
    b.respond_with(0);
    fixture.cluster.agent_mut(2)?.kill()?;
    fixture.wait_for_traffic(&["a"])?;
    fixture.cluster.agent_mut(2)?.start()?;
    let mut was_ready = false;
    eventually(SETTLE_TIMEOUT, || {
        let backend = fixture.backend("b")?;
        was_ready |= backend["state"] == "ready";
        ensure!(
            backend["message"] == "the health check timed out",
            "{backend}"
        );
        Ok(())
    })?;
    ensure!(!was_ready, "the restart made an unhealthy backend ready");
    drop(a);
    fixture.wait_for("a", &format!("{FAILED} failed to connect"))?;
    fixture.wait_for_traffic(&["a", "b"])?;
    fixture.service("update web --health=none")?;
    fixture.wait_for("b", "ready")?;

    let flow = eventually(SETTLE_TIMEOUT, || {
        let to = SocketAddr::new(fixture.addresses[0], 53);
        let flow = UdpClient::new(fixture.netns("client")?, 0, to)?;
        ensure!(flow.request(b"who")?.backend == "b");
        Ok(flow)
    })?;
    fixture.service("drain web b")?;
    ensure!(fixture.backend("b")?["state"] == "drained");
    for node in [2, 1] {
        fixture.restart_agent(node)?;
        fixture.wait_for("b", DRAINED)?;
        fixture.wait_for_traffic(&["a"])?;
        ensure!(flow.request(b"again")?.backend == "b", "the UDP flow moved");
    }
    let address = fixture.cluster.lab.ip("b", "blue")?;
    eventually(SETTLE_TIMEOUT, || {
        fixture.service(&format!("activate web {address}"))
    })?;
    fixture.wait_for_traffic(&["a", "b"])?;
    let (_, error) = fixture
        .cluster
        .expect_failure(1, &["service", "drain", "web", "client"])?;
    ensure!(
        error.contains("service web has no backend client"),
        "{error}"
    );

    // A later endpoint with the same name, address and MAC address is not drained.
    fixture.service("drain web b")?;
    fixture.detach("b")?;
    fixture.attach("b", &[&format!("--ip={address}")])?;
    fixture.wait_for_traffic(&["a", "b"])
}

fn rolling_update_under_load_loses_no_request(cluster: &mut Cluster) -> Result<()> {
    let mut fixture = Fixture::new(cluster)?;
    let mut servers = BTreeMap::from([("a", fixture.serve("a")?), ("b", fixture.serve("b")?)]);
    fixture.wait_for_traffic(&["a", "b"])?;
    let (stop, served) = (
        Arc::new(AtomicBool::new(false)),
        Arc::new(AtomicUsize::new(0)),
    );
    // A backend that closes its listener resets the connections in its accept queue, which no load
    // balancer can prevent. The client holds this lock during a request, so the queue is empty.
    let between_requests = Arc::new(std::sync::Mutex::new(()));
    let client = fixture.netns("client")?.spawn({
        let (stop, served, lock) = (stop.clone(), served.clone(), between_requests.clone());
        let (addresses, started) = (fixture.addresses.clone(), Instant::now());
        move || {
            while !stop.load(Ordering::Relaxed) && started.elapsed() < 5 * SETTLE_TIMEOUT {
                for &address in &addresses {
                    let _request = lock.lock();
                    let session = Session::open((address, 80).into());
                    session.context(address)?.echo(b"request")?;
                    served.fetch_add(1, Ordering::Relaxed);
                }
                thread::sleep(Duration::from_millis(2));
            }
            anyhow::Ok(())
        }
    })?;
    let updated = [("a", "c"), ("b", "d")]
        .into_iter()
        .try_for_each(|(old, new)| {
            fixture.attach(new, &[])?;
            fixture.wait_for(new, NOT_LISTENING)?;
            servers.insert(new, fixture.serve(new)?);
            {
                let _paused = between_requests.lock();
                servers.remove(old);
            }
            fixture.wait_for(old, NOT_LISTENING)?;
            fixture.detach(old)
        });
    stop.store(true, Ordering::Relaxed);
    let requests = client.join().expect("no panic")?;
    ensure_invariant!(
        requests.is_ok(),
        "a request failed: {:?}\n{}{}",
        requests.map_err(|error| format!("{error:#}")),
        fixture.service("inspect web")?,
        fixture.cluster.overlay_allowing_problems(1, &["status"])?
    );
    ensure!(
        served.load(Ordering::Relaxed) >= 20,
        "only {served:?} requests"
    );
    updated
}
