//! Soak test in which an encrypted cluster carries service traffic through key rotations, container
//! churn and killed agents.
//!
//! The run consists of identical rounds. Each round ends with the cluster settled, so resource
//! usage is comparable between rounds. The agent of node 1 is never killed, because a restart would
//! hide a leak in the process.

use std::{
    io::{self, Write as _},
    net::{IpAddr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, anyhow, ensure};
use overlay_tests::{
    cluster::{Cluster, KernelObjects, SETTLE_TIMEOUT},
    ensure_invariant,
    lab::{
        Netns, NodeSpec, Spec, eventually,
        traffic::{Backend, Session, Stream, UdpEcho},
        wire::{Capture, FrameKind},
    },
};

/// The payload of all traffic, which must never be readable on the underlay.
const PAYLOAD: &[u8] = b"soak test payload";
const NODES: [u32; 3] = [1, 2, 3];
/// The node whose agent runs from the start of the test to its end.
const SURVIVOR: u32 = 1;
/// Number of containers that each node starts and removes in one round.
const JOBS_PER_NODE: u32 = 2;
/// Time between two new connections of one client.
const CONNECTION_INTERVAL: Duration = Duration::from_secs(1);
/// Time between two polls of the cluster. Polling is expensive in a VM.
const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// Maximum growth of the surviving agent's memory, in bytes, between the second and the last third
/// of the run. The first third is ignored, because bounded buffers are still filling.
const MEMORY_TOLERANCE: u64 = 512 << 10;
/// Maximum growth of the surviving agent's number of file descriptors. Some slack is needed because
/// peer connections open and close at any time.
const DESCRIPTOR_TOLERANCE: u64 = 2;

#[test]
fn one_round_sends_no_cleartext_leaks_no_kernel_object_and_loses_no_connection() -> Result<()> {
    let mut soak = Soak::start(Spec::new())?;
    soak.round(1).with_context(|| soak.cluster.diagnostics())?;
    soak.finish()
}

#[test]
#[ignore = "takes 30 minutes: cargo xtask test vm_soak --long"]
fn rotations_churn_and_killed_agents_leak_nothing_and_lose_no_connection() -> Result<()> {
    let minutes: u64 = match std::env::var("OVERLAY_SOAK_MINUTES") {
        Ok(minutes) => minutes.parse().context("parse OVERLAY_SOAK_MINUTES")?,
        Err(_) => 30,
    };
    // The agent's buffers, and so its memory, depend on the sizes of the maps.
    let mut soak = Soak::start(Spec::new().default_map_sizes())?;
    let started = Instant::now();
    let (mut memory, mut descriptors) = (Vec::new(), Vec::new());
    let mut rounds = 0;
    // Each third of the run needs at least one sample.
    while rounds < 3 || started.elapsed().as_secs() < 60 * minutes {
        rounds += 1;
        soak.round(rounds)
            .with_context(|| format!("round {rounds} failed\n{}", soak.cluster.diagnostics()))?;
        let (bytes, open) = soak.survivor_resources()?;
        report(&format!(
            "round {rounds} ended after {} s: node {SURVIVOR} has {} KiB of memory and {open} descriptors",
            started.elapsed().as_secs(),
            bytes >> 10,
        ));
        memory.push(bytes);
        descriptors.push(open);
    }
    soak.finish()?;
    assert_no_growth("bytes of memory", &memory, MEMORY_TOLERANCE)?;
    assert_no_growth("descriptors", &descriptors, DESCRIPTOR_TOLERANCE)
}

/// Prints a line immediately. The test harness would hold back the output of `println!`, and
/// discard it on success.
fn report(line: &str) {
    let _closed = writeln!(io::stderr(), "{line}");
}

/// Waits for a condition that takes many seconds to hold.
fn poll(condition: impl Fn() -> Result<()>) -> Result<()> {
    eventually(2 * SETTLE_TIMEOUT, || {
        condition().inspect_err(|_| thread::sleep(POLL_INTERVAL))
    })
}

/// Fails if the median of the last third of `samples` exceeds the median of the middle third by
/// more than `tolerance`.
fn assert_no_growth(metric: &str, samples: &[u64], tolerance: u64) -> Result<()> {
    let third = samples.len() / 3;
    let median = |end: usize| {
        let mut part = samples[end - third..end].to_vec();
        part.sort_unstable();
        part[third / 2]
    };
    let (middle, last) = (median(samples.len() - third), median(samples.len()));
    report(&format!(
        "{metric}: {middle} in the second third, {last} in the last third"
    ));
    ensure!(
        last <= middle + tolerance,
        "the agent of node {SURVIVOR} grew from {middle} to {last} {metric}: {samples:?}"
    );
    Ok(())
}

/// A cluster of three managers under load. Each node hosts a client and a backend of the service
/// `web` for the whole run.
struct Soak {
    clients: Vec<Client>,
    /// A stream of numbered datagrams between containers on the two nodes whose agents are killed.
    stream: Stream,
    _echo: UdpEcho,
    _backends: Vec<Backend>,
    web: SocketAddr,
    /// The service whose backends are the short-lived containers.
    jobs: SocketAddr,
    /// The capture of the current round.
    capture: Capture,
    esp_packets: u64,
    /// The kernel objects of each node before the first round.
    baseline: Vec<KernelObjects>,
    cluster: Cluster,
}

impl Soak {
    fn start(spec: Spec) -> Result<Self> {
        let node = |index| {
            NodeSpec::new()
                .container(&format!("client-{index}"), &[])
                .container(&format!("web-{index}"), &[])
        };
        let spec = NODES.map(node).into_iter().fold(spec, Spec::node);
        let mut cluster = Cluster::with_managers(spec, 3)?;
        let capture = cluster.lab.capture()?;
        cluster.create_network("blue", &["--opt=encrypted", "--subnet=10.0.9.0/24"])?;
        let (web, jobs) = (
            create_service(&cluster, "web")?,
            create_service(&cluster, "jobs")?,
        );
        let mut backends = Vec::new();
        for index in NODES {
            let name = format!("web-{index}");
            backends.push(Backend::start(cluster.lab.netns(&name)?, &name)?);
            cluster.attach(&name, "blue", &["--label=app=web"])?;
            cluster.attach(&format!("client-{index}"), "blue", &[])?;
        }
        cluster.wait_until_healthy()?;
        let mut clients = Vec::new();
        for index in NODES {
            let name = format!("client-{index}");
            for other in NODES {
                cluster.wait_for_ping(&name, &format!("web-{other}"), "blue")?;
            }
            clients.push(Client::start(cluster.lab.netns(&name)?, web)?);
        }
        let lab = &cluster.lab;
        let echo = UdpEcho::start(lab.netns("web-3")?, lab.ip("web-3", "blue")?, 7)?;
        let stream = Stream::start(lab.netns("client-2")?, echo.address, 10, 200, PAYLOAD)?;
        let baseline = lab.nodes.iter().map(KernelObjects::read);
        let baseline = baseline.collect::<Result<Vec<_>>>()?;
        report(&format!("node 1 starts with {:?}", baseline[0].0));
        Ok(Self {
            clients,
            stream,
            _echo: echo,
            _backends: backends,
            web,
            jobs,
            capture,
            esp_packets: 0,
            baseline,
            cluster,
        })
    }

    fn round(&mut self, round: u32) -> Result<()> {
        let epoch = self.cluster.epoch(SURVIVOR)? + 1;
        let jobs = self.start_jobs(round)?;
        // A node loses its traffic if its agent is down for longer than the grace period, and a
        // restart can take minutes in an overloaded VM. Use a long grace period until every node
        // has switched keys.
        self.set_grace("1h")?;
        self.cluster.overlay(SURVIVOR, &["keys", "rotate"])?;
        // The delay varies, so that the kill hits different steps of the rotation.
        thread::sleep(Duration::from_millis(
            [0, 300, 1500, 4000, 10_000][round as usize % 5],
        ));
        let victim = 2 + round % 2;
        self.cluster.agent_mut(victim)?.kill()?;
        thread::sleep(Duration::from_secs(1));
        self.cluster.agent_mut(victim)?.start()?;
        for (number, job) in jobs.into_iter().enumerate() {
            ensure_invariant!(
                job.session.echo(PAYLOAD).is_ok(),
                "{} lost its connection",
                job.name
            );
            // Detach only every second short-lived container. The others simply exit, and their
            // agent must detect that the namespace was deleted.
            if number % 2 == 0 {
                let detach = ["endpoint", "detach", "blue", &job.name];
                self.cluster.overlay(job.node, &detach)?;
            }
        }
        self.wait_for_switch(epoch)?;
        self.set_grace("3s")?;
        self.wait_until_settled(epoch)?;
        if let Some(failed) = self.clients.iter().position(Client::has_failed) {
            self.clients.remove(failed).stop()?;
        }
        // Start the next capture before stopping the current one, so that no frame is missed. Using
        // one capture per round limits memory use.
        let next = self.cluster.lab.capture()?;
        self.esp_packets += assert_only_ciphertext(std::mem::replace(&mut self.capture, next))?;
        Ok(())
    }

    /// Starts short-lived containers. Each is a client of `web` and a backend of `jobs`.
    fn start_jobs(&self, round: u32) -> Result<Vec<Job>> {
        let mut jobs = Vec::new();
        for node in NODES {
            let client = self.cluster.lab.netns(&format!("client-{node}"))?;
            for number in 0..JOBS_PER_NODE {
                let name = format!("job-{round}-{node}-{number}");
                let netns = Netns::new(&format!("{}-{name}", client.name()))?;
                let backend = Backend::start(&netns, &name)?;
                let attach = ["endpoint", "attach", "blue", "--label=app=jobs"];
                let identity = ["--netns", netns.name(), "--name", &name];
                self.cluster.overlay(node, &[attach, identity].concat())?;
                // TCP repeats the SYN until the backend's node has learned of the new endpoint.
                let session = netns.enter(|| Session::open(self.web))?;
                jobs.push(Job {
                    session: session.with_context(|| format!("{name} cannot connect"))?,
                    _backend: backend,
                    _netns: netns,
                    name,
                    node,
                });
            }
            client.enter(|| Session::open(self.jobs)?.echo(PAYLOAD))??;
        }
        Ok(jobs)
    }

    fn set_grace(&self, grace: &str) -> Result<()> {
        // The command fails while the managers elect a leader.
        let command = ["keys", "policy", "--grace", grace];
        poll(|| self.cluster.overlay(SURVIVOR, &command).map(drop))
    }

    /// Waits until every node sends to both of its peers with the keys of `epoch`.
    fn wait_for_switch(&self, epoch: u64) -> Result<()> {
        NODES.into_iter().try_for_each(|node| {
            poll(|| {
                let keys = self.cluster.json(node, &["keys", "status"])?;
                let has_switched = |peer: usize| keys["peers"][peer]["sends"]["epoch"] == epoch;
                ensure!(has_switched(0) && has_switched(1), "node {node}: {keys}");
                Ok(())
            })
        })
    }

    /// Waits until the key rotation has ended, and until no node has more kernel objects than
    /// before the first round.
    fn wait_until_settled(&self, epoch: u64) -> Result<()> {
        for (node, baseline) in self.cluster.lab.nodes.iter().zip(&self.baseline) {
            let is_settled = || {
                self.cluster.check_stable_epoch(node.index, epoch..=epoch)?;
                self.cluster.check_healthy(node.index)?;
                KernelObjects::read(node)?.check_no_growth(baseline)
            };
            poll(is_settled).with_context(|| format!("node {} does not settle", node.index))?;
        }
        Ok(())
    }

    /// Returns the surviving agent's memory in bytes and its number of file descriptors. Each value
    /// is the minimum of several readings, to exclude the brief usage of periodic tasks.
    fn survivor_resources(&self) -> Result<(u64, u64)> {
        let agent = self.cluster.agent(SURVIVOR)?;
        let (mut memory, mut descriptors) = (u64::MAX, u64::MAX);
        for _ in 0..10 {
            memory = memory.min(agent.anon_rss_bytes()?);
            descriptors = descriptors.min(agent.open_fd_count()? as u64);
            thread::sleep(Duration::from_millis(200));
        }
        Ok((memory, descriptors))
    }

    fn finish(self) -> Result<()> {
        let connections = self.clients.into_iter().map(Client::stop);
        let connections = connections.sum::<Result<u64>>()?;
        let datagrams = self.stream.stop()?;
        let esp_packets = self.esp_packets + assert_only_ciphertext(self.capture)?;
        report(&format!(
            "{connections} connections, {esp_packets} ESP packets, datagrams: {}",
            datagrams.summary()
        ));
        datagrams
            .expect_no_loss()
            .with_context(|| self.cluster.diagnostics())?;
        Ok(())
    }
}

/// Creates a service whose backends have the label `app=NAME`, and returns its address.
fn create_service(cluster: &Cluster, name: &str) -> Result<SocketAddr> {
    let selector = format!("--selector=app={name}");
    let options = ["--network=blue", "--port=80:8080", &selector];
    let output = cluster.overlay(1, &[["service", "create", name], options].concat())?;
    Ok((output.trim().parse::<IpAddr>()?, 80).into())
}

/// Fails unless all container traffic in the capture was encrypted. Returns the number of ESP
/// packets.
fn assert_only_ciphertext(capture: Capture) -> Result<u64> {
    let wire = capture.stop()?;
    wire.check_complete()?;
    let cleartext =
        wire.count(|kind| matches!(kind, FrameKind::Vxlan(_))) + wire.count_containing(PAYLOAD);
    ensure_invariant!(cleartext == 0, "cleartext on the wire: {}", wire.summary());
    let repeated = wire.repeated_nonces();
    ensure_invariant!(repeated.is_empty(), "repeated nonces: {repeated:?}");
    ensure!(
        wire.esp_count() > 0,
        "the capture has no ESP: {}",
        wire.summary()
    );
    Ok(wire.esp_count())
}

/// A short-lived container that exists for part of one round.
struct Job {
    name: String,
    node: u32,
    session: Session,
    _backend: Backend,
    _netns: Netns,
}

/// A client that keeps one connection to each backend of a service for the whole run, and also
/// opens short connections continuously.
struct Client {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<Result<Result<u64>>>>,
}

impl Client {
    fn start(netns: &Netns, service: SocketAddr) -> Result<Self> {
        let mut long_lived: Vec<Session> = Vec::new();
        eventually(SETTLE_TIMEOUT, || {
            let session = netns.enter(|| Session::open(service))??;
            if long_lived.iter().all(|it| it.greeting != session.greeting) {
                long_lived.push(session);
            }
            ensure!(
                long_lived.len() == NODES.len(),
                "only {long_lived:?} responded"
            );
            Ok(())
        })?;
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let thread = netns.spawn(move || {
            let payload = PAYLOAD.repeat(200);
            let mut opened = 0;
            for session in long_lived.iter().cycle() {
                if stopped.load(Ordering::Relaxed) {
                    break;
                }
                let backend = &session.greeting.backend;
                session
                    .echo(&payload)
                    .with_context(|| format!("the long-lived connection to {backend} broke"))?;
                Session::open(service)
                    .and_then(|new| new.echo(&payload))
                    .context("a new connection failed")?;
                opened += 1;
                thread::sleep(CONNECTION_INTERVAL);
            }
            Ok(opened)
        })?;
        Ok(Self {
            stop,
            thread: Some(thread),
        })
    }

    fn has_failed(&self) -> bool {
        self.thread.as_ref().is_some_and(JoinHandle::is_finished)
    }

    /// Returns the number of short connections, or fails if any connection was lost.
    fn stop(mut self) -> Result<u64> {
        self.stop.store(true, Ordering::Relaxed);
        let thread = self.thread.take().context("the client has no thread")?;
        thread.join().map_err(|_| anyhow!("a client panicked"))??
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}
