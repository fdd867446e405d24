//! Tests floating addresses with keepalived.

use std::{
    fs,
    net::{IpAddr, SocketAddr, TcpListener, TcpStream},
    path::PathBuf,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT},
    ensure_invariant,
    lab::{
        Netns, NodeSpec, Spec,
        command::{BackgroundProcess, send_signal},
        eventually, eventually_without_backoff,
    },
};
use rustix::process::Signal;

use crate::plain_gateways::{SUBNETS, datagram_arrives};

/// The floating addresses. VRRP uses multicast for the first two, and unicast for the third, whose
/// network does not deliver multicast.
const ADDRESSES: [&str; 3] = ["10.0.9.100", "fd00:9::100:0", "10.0.8.100"];

/// A container that runs keepalived and a TCP server.
struct Router {
    name: &'static str,
    /// The path of the configuration file, without its extension.
    files: PathBuf,
    listener: TcpListener,
    keepalived: Option<BackgroundProcess>,
}

impl Router {
    fn new(cluster: &Cluster, name: &'static str, priority: u8, peer: &str) -> Result<Self> {
        let unicast = format!("unicast_peer {{\n{}\n}}", cluster.lab.ip(peer, "red")?);
        let links = [("eth0", ""), ("eth0", ""), ("eth1", unicast.as_str())];
        let mut config = "global_defs {\nvrrp_version 3\n}\n".to_owned();
        for (id, (address, (interface, peers))) in (1..).zip(ADDRESSES.into_iter().zip(links)) {
            config += &format!(
                "vrrp_instance v{id} {{\ninterface {interface}\nvirtual_router_id {id}\n\
                 priority {priority}\nadvert_int 0.5\n{peers}\nvirtual_ipaddress {{\n{address}\n}}\n}}\n"
            );
        }
        let files = cluster.lab.directory().join(name);
        fs::write(files.with_extension("conf"), config)?;
        let netns = cluster.lab.netns(name)?;
        let listener = netns.enter(|| TcpListener::bind("[::]:80"))??;
        listener.set_nonblocking(true)?;
        Ok(Self {
            name,
            files,
            listener,
            keepalived: None,
        })
    }

    fn start(&mut self, cluster: &Cluster) -> Result<()> {
        let mut command = cluster.lab.netns(self.name)?.command("keepalived");
        command.args(["--dont-fork", "--log-console", "--no-syslog", "--vrrp"]);
        for (flag, extension) in [("-f", "conf"), ("-p", "pid"), ("-r", "vrrp")] {
            command.arg(flag).arg(self.files.with_extension(extension));
        }
        self.keepalived = Some(BackgroundProcess::spawn(&mut command)?);
        Ok(())
    }

    /// Stops keepalived, which resigns and removes the addresses.
    fn stop(&mut self) -> Result<()> {
        if let Some(process) = self.keepalived.take() {
            send_signal(process.pid(), Signal::TERM)?;
            process.wait(SETTLE_TIMEOUT)?;
        }
        Ok(())
    }

    /// Sends `signal` to the VRRP process.
    fn signal(&self, signal: Signal) -> Result<()> {
        let vrrp = fs::read_to_string(self.files.with_extension("vrrp"))?;
        send_signal(vrrp.trim().parse()?, signal)
    }

    /// Kills keepalived and its VRRP process. The addresses stay on the interfaces.
    fn kill(&mut self) -> Result<()> {
        if let Some(process) = &self.keepalived {
            send_signal(process.pid(), Signal::STOP)?;
            self.signal(Signal::KILL)?;
        }
        self.keepalived = None;
        for extension in ["pid", "vrrp"] {
            fs::remove_file(self.files.with_extension(extension))?;
        }
        Ok(())
    }

    /// Checks that the connections from `client` to `addresses` reach this container.
    fn check_serves(&self, client: &Netns, addresses: &[&str]) -> Result<()> {
        for address in addresses {
            let to = SocketAddr::new(address.parse::<IpAddr>()?, 80);
            let stream =
                client.enter(|| TcpStream::connect_timeout(&to, Duration::from_millis(100)))??;
            let port = stream.local_addr()?.port();
            eventually(Duration::from_millis(100), || {
                while self.listener.accept()?.1.port() != port {}
                Ok(())
            })
            .map_err(|_| anyhow::anyhow!("{address} does not lead to {}", self.name))?;
        }
        Ok(())
    }

    /// Checks the connections from a container and from a host.
    fn check_holds(&self, cluster: &Cluster) -> Result<()> {
        self.check_serves(cluster.lab.netns("client")?, &ADDRESSES)?;
        self.check_serves(&cluster.lab.node(3)?.netns, &ADDRESSES[..2])
    }

    /// Waits until this container holds all addresses, at most until `limit` after `since`.
    fn expect_takeover(
        &self,
        cluster: &Cluster,
        event: &str,
        since: Instant,
        limit: Duration,
    ) -> Result<()> {
        eventually_without_backoff(SETTLE_TIMEOUT, || self.check_holds(cluster))?;
        let elapsed = since.elapsed();
        println!(
            "{event}: traffic moved to {} after {elapsed:.2?}",
            self.name
        );
        ensure!(elapsed < limit, "{event}: the failover took {elapsed:.2?}");
        Ok(())
    }
}

/// Node 1 is the only manager. It hosts `a`, node 2 hosts `b`, and node 3 hosts the clients.
fn cluster() -> Result<Cluster> {
    let node = |name| NodeSpec::new().container(name, &[]);
    let clients = node("client").container("other", &[]);
    let mut cluster = Cluster::up(Spec::new().node(node("a")).node(node("b")).node(clients))?;
    cluster.create_network(
        "blue",
        &[&SUBNETS[..], &["--opt=replicate", "--opt=gateway"]].concat(),
    )?;
    cluster.create_network("red", &["--subnet=10.0.8.0/24"])?;
    for arguments in [
        "vip --network=blue --ip=10.0.9.100 --ip=fd00:9::100:0 --selector=role=router",
        "vip --network=red --ip=10.0.8.100 --endpoint=a,b",
    ] {
        let arguments = format!("floating create {arguments}");
        cluster.overlay(1, &arguments.split(' ').collect::<Vec<_>>())?;
    }
    for container in ["a", "b", "client", "other"] {
        let is_router = matches!(container, "a" | "b");
        let label = if is_router {
            "--label=role=router"
        } else {
            "--label=role=client"
        };
        cluster.attach(container, "blue", &[label])?;
        cluster.attach(container, "red", &[])?;
    }
    for network in ["blue", "red"] {
        cluster.wait_for_ping("a", "b", network)?;
        cluster.wait_for_ping("client", "a", network)?;
    }
    Ok(cluster)
}

fn check_address_is_exclusive(cluster: &Cluster, holder: &Router) -> Result<()> {
    let (other, client) = (cluster.lab.netns("other")?, cluster.lab.netns("client")?);
    other.ip("address add 10.0.9.100/32 dev eth0")?;
    other.ip("address add 10.0.8.100/32 dev eth1")?;
    for (from, network) in [("10.0.9.100", "blue"), ("10.0.8.100", "red")] {
        let to = cluster.lab.ip("client", network)?.to_string();
        ensure_invariant!(
            !datagram_arrives(other, from, client, &to)?,
            "an endpoint outside the set sent from the floating address"
        );
    }
    eventually(Duration::from_secs(5), || holder.check_holds(cluster))?;
    for (arguments, message) in [
        (
            "service create web --network=red --ip=10.0.8.100",
            "is the floating address vip",
        ),
        (
            "address reserve red --ip=10.0.8.100",
            "is the floating address vip",
        ),
        (
            "floating create x --network=red --ip=10.0.8.100 --endpoint=a",
            "is the floating address vip",
        ),
        (
            "floating create x --network=red --ip=10.0.8.1 --endpoint=a",
            "not a valid floating address",
        ),
        (
            "floating create vip --network=red --endpoint=a",
            "already has a floating address",
        ),
        ("floating inspect vip", "several networks"),
    ] {
        let (_, output) = cluster.expect_failure(1, &arguments.split(' ').collect::<Vec<_>>())?;
        ensure!(output.contains(message), "{arguments}: {output}");
    }
    let shown = cluster.overlay(
        3,
        &[
            "floating",
            "inspect",
            "vip",
            "--network=red",
            "--format=table",
        ],
    )?;
    ensure!(
        shown.contains("unicast_peer") && !shown.contains("other"),
        "{shown}"
    );
    let listed = cluster.overlay(3, &["floating", "ls"])?;
    ensure!(listed.contains("a@node-1"), "{listed}");
    Ok(())
}

/// Leaves the addresses on both containers with the newer claims on `backup`, whose keepalived is
/// dead. The master never removes the addresses, so only its gratuitous ARP can take them back.
fn check_last_announcement_wins(
    cluster: &Cluster,
    master: &Router,
    backup: &mut Router,
    limit: Duration,
) -> Result<()> {
    master.signal(Signal::STOP)?;
    let superseded = eventually(SETTLE_TIMEOUT, || {
        backup.check_holds(cluster)?;
        let status = cluster.overlay_allowing_problems(1, &["status"])?;
        ensure!(ADDRESSES.iter().all(|it| status.contains(it)), "{status}");
        Ok(())
    })
    .and_then(|()| backup.kill());
    // The agent starts to listen at its next poll.
    std::thread::sleep(Duration::from_millis(300));
    let since = Instant::now();
    // keepalived finds the backup's advertisements in its socket, and responds with gratuitous ARP.
    master.signal(Signal::CONT)?;
    superseded?;
    master.expect_takeover(cluster, "gratuitous ARP", since, limit)?;
    backup.start(cluster)?;
    cluster.wait_until_healthy()
}

fn check_failovers(limit: Duration, is_long: bool) -> Result<()> {
    let mut cluster = cluster()?;
    let mut a = Router::new(&cluster, "a", 200, "b")?;
    let mut b = Router::new(&cluster, "b", 100, "a")?;
    a.start(&cluster)?;
    b.start(&cluster)?;
    eventually(SETTLE_TIMEOUT, || a.check_holds(&cluster))?;
    check_address_is_exclusive(&cluster, &a)?;

    let since = Instant::now();
    a.stop()?;
    b.expect_takeover(&cluster, "graceful stop", since, limit)?;
    let since = Instant::now();
    a.start(&cluster)?;
    a.expect_takeover(&cluster, "failback", since, limit)?;

    // The remaining nodes have no manager.
    let since = Instant::now();
    cluster.lab.underlay.partition(&[1])?;
    b.expect_takeover(&cluster, "host cut off", since, limit)?;
    let since = Instant::now();
    cluster.lab.underlay.heal()?;
    a.expect_takeover(&cluster, "split brain healed", since, limit)?;

    let since = Instant::now();
    a.kill()?;
    b.expect_takeover(&cluster, "keepalived killed", since, limit)?;
    // Container `a` still has the addresses. No agent restart may give them back to it.
    for node in 1..=if is_long { 3 } else { 1 } {
        cluster.agent_mut(node)?.stop()?;
        eventually(Duration::from_secs(2), || b.check_holds(&cluster))?;
        cluster.agent_mut(node)?.start()?;
        eventually(Duration::from_secs(2), || b.check_holds(&cluster))?;
    }
    eventually(SETTLE_TIMEOUT, || {
        let status = cluster.overlay_allowing_problems(1, &["status"])?;
        ensure!(
            status.contains("endpoint a has the floating address 10.0.8.100")
                && status.contains("unicast_peer"),
            "{status}"
        );
        cluster.check_healthy(2)?;
        cluster.check_healthy(3)
    })?;
    eventually(Duration::from_secs(2), || b.check_holds(&cluster))?;

    if is_long {
        // A newer claim loses once its host is unreachable.
        let since = Instant::now();
        cluster.lab.underlay.partition(&[2])?;
        a.expect_takeover(&cluster, "health checks failed", since, SETTLE_TIMEOUT)?;
        cluster.lab.underlay.heal()?;
        eventually(SETTLE_TIMEOUT, || b.check_holds(&cluster))?;
    }

    a.start(&cluster)?;
    eventually(SETTLE_TIMEOUT, || a.check_holds(&cluster))?;
    check_last_announcement_wins(&cluster, &a, &mut b, limit)?;

    let since = Instant::now();
    a.kill()?;
    for network in ["blue", "red"] {
        cluster.overlay(1, &["endpoint", "detach", network, "a"])?;
    }
    b.expect_takeover(&cluster, "container killed", since, limit)?;
    let alarms = cluster.overlay(2, &["events", "--filter=type=alarm"])?;
    ensure!(!alarms.contains("endpoint"), "{alarms}");

    cluster.overlay(1, &["floating", "rm", "--yes", "--network=red", "vip"])?;
    let (holder, client) = (cluster.lab.netns("b")?, cluster.lab.netns("client")?);
    let to = cluster.lab.ip("client", "red")?.to_string();
    eventually(SETTLE_TIMEOUT, || {
        ensure!(!datagram_arrives(holder, "10.0.8.100", client, &to)?);
        Ok(())
    })
}

/// The limit tolerates a loaded machine, but is shorter than the lifetime of a neighbour entry.
#[test]
fn floating_address_follows_keepalived_and_stays_within_its_set() -> Result<()> {
    check_failovers(Duration::from_secs(12), false)
}

#[test]
#[ignore = "needs an idle machine: run with --long"]
fn keepalived_fails_over_within_three_seconds() -> Result<()> {
    check_failovers(Duration::from_secs(3), true)
}
