//! Checks of TCP source ports, and of their collisions.

use std::{
    fs,
    io::{Read as _, Write as _},
    net::{SocketAddr, TcpStream},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use overlay_ebpf::abi::map;
use overlay_tests::lab::Counters;
use rustix::net::sockopt;

use super::fixture::{Fixture, Path, Readiness, connect};

/// Time after which a closed connection has left the connection table.
const CLOSED_LIFETIME: Duration = Duration::from_millis(5500);
/// Number of ports that are reused for each pair of addresses.
const REUSED_PORTS: u16 = 8;

/// Both ends of a connection.
pub struct Connection {
    client: TcpStream,
    server: TcpStream,
}

impl Connection {
    pub fn open(path: &Path<'_>, port: u16, to: SocketAddr) -> Result<Self> {
        let client = path.client.netns.enter(|| connect(port, to))??;
        let (server, _) = path.listener.accept().context("accept")?;
        let connection = Self { client, server };
        connection.exchange()?;
        Ok(connection)
    }

    /// Sends a message in each direction. The server sends first, so that its packet cannot benefit
    /// from state that a packet of the client has just refreshed.
    pub fn exchange(&self) -> Result<()> {
        let name = format!(
            "{:?} to {:?}",
            self.client.local_addr(),
            self.client.peer_addr()
        );
        for (mut from, mut to) in [(&self.server, &self.client), (&self.client, &self.server)] {
            let mut received = vec![0; name.len()];
            let sent = from.write_all(name.as_bytes());
            sent.and_then(|()| to.read_exact(&mut received))
                .with_context(|| format!("exchange data from {name}"))?;
            ensure!(
                received == name.as_bytes(),
                "{name} received another connection's data"
            );
        }
        Ok(())
    }

    /// Closes the server's end first, which leaves the backend in TIME_WAIT.
    fn close(mut self) -> Result<()> {
        drop(self.server);
        ensure!(self.client.read(&mut [0])? == 0, "unexpected data");
        Ok(())
    }

    fn reset(self) -> Result<()> {
        Ok(sockopt::set_socket_linger(
            &self.client,
            Some(Duration::ZERO),
        )?)
    }
}

/// Runs `work`, and fails if the client had to send a SYN again.
fn without_repeated_syn(path: &Path<'_>, work: impl FnOnce() -> Result<()>) -> Result<()> {
    let count = || Counters::read(&path.client.netns)?.get("TcpExt TCPSynRetrans");
    let before = count()?;
    work()?;
    let repeated = count()? - before;
    ensure!(repeated == 0, "the client repeated {repeated} SYNs");
    Ok(())
}

pub fn source_port_is_kept(path: &Path<'_>) -> Result<()> {
    for (offset, to) in (0..).zip(path.services) {
        // The second round reuses each port for the same service, which is not a collision.
        for port in [700, 2000, 32_768, 50_000, 65_000].repeat(2) {
            let port = port + offset;
            let connection = Connection::open(path, port, to)?;
            let seen = connection.server.peer_addr()?;
            ensure!(
                seen == (path.client_ip, port).into(),
                "the backend sees port {port} to {to} as {seen}"
            );
            connection.close()?;
        }
    }
    Ok(())
}

/// Opens two connections from one port to different addresses of one server, in both orders.
pub fn connections_from_one_port_stay_apart(path: &Path<'_>) -> Result<()> {
    for (offset, [first, second]) in (0..).zip(path.address_pairs()) {
        for port in [3000 + offset, 51_000 + offset] {
            without_repeated_syn(path, || {
                let older = Connection::open(path, port, first)?;
                let newer = Connection::open(path, port, second)?;
                older.exchange()?;
                newer.exchange()?;
                newer.reset()?;
                older.exchange()?;
                older.reset()
            })
            .with_context(|| format!("port {port} to {first}, then to {second}"))?;
        }
    }
    Ok(())
}

/// Lets the kernel choose the ports of many short connections from a range that starts at 1024 and
/// that idle connections already use. The range is small, so that most of them collide.
pub fn idle_connections_survive_a_wide_port_range(path: &Path<'_>) -> Result<()> {
    const RANGE: &str = "net/ipv4/ip_local_port_range";
    let netns = &path.client.netns;
    let original = netns.sysctl(RANGE)?;
    let check = |range, [idle, busy]: [SocketAddr; 2]| {
        netns.set_sysctl(RANGE, range)?;
        let pool = (0..40).map(|_| Connection::open(path, 0, idle));
        let pool: Vec<_> = pool.collect::<Result<_>>()?;
        for _ in 0..100 {
            Connection::open(path, 0, busy)?.reset()?;
        }
        pool.into_iter()
            .try_for_each(|it| it.exchange().and_then(|()| it.reset()))
    };
    let result = check("1024 1087", [path.own, path.services[0]])
        .context("idle direct connections")
        .and_then(|()| {
            check("1100 1163", [path.services[0], path.own]).context("idle service connections")
        });
    netns.set_sysctl(RANGE, original.trim())?;
    result
}

/// The time at which the backends entered TIME_WAIT for the [`reused_ports`].
pub struct TimeWait(Instant);

/// Returns client ports, each with the address of its first and of its second connection.
fn reused_ports(path: &Path<'_>, first_port: u16) -> impl Iterator<Item = (u16, [SocketAddr; 2])> {
    let pairs = path.address_pairs().into_iter();
    (first_port..).zip(pairs.flat_map(|pair| (0..REUSED_PORTS).map(move |_| pair)))
}

fn open_and_close(path: &Path<'_>, first_port: u16, round: usize) -> Result<()> {
    without_repeated_syn(path, || {
        reused_ports(path, first_port).try_for_each(|(port, pair)| {
            Connection::open(path, port, pair[round])
                .and_then(Connection::close)
                .with_context(|| format!("port {port} to {pair:?}"))
        })
    })
    .with_context(|| format!("{path}: round {round}"))
}

pub fn leave_backends_in_time_wait(paths: &[Path<'_>]) -> Result<TimeWait> {
    paths
        .iter()
        .try_for_each(|path| open_and_close(path, 52_000, 0))?;
    Ok(TimeWait(Instant::now()))
}

impl TimeWait {
    /// Reuses ports for another address of the same server: first while the closed connections are
    /// still in the connection table, and then after they have left it. The backend's TIME_WAIT
    /// would reject about half of the SYNs that kept their port.
    pub fn reuse_ports(self, paths: &[Path<'_>]) -> Result<()> {
        for path in paths {
            path.discard_pending();
            open_and_close(path, 53_000, 0)?;
            open_and_close(path, 53_000, 1).context("immediately")?;
        }
        thread::sleep(CLOSED_LIFETIME.saturating_sub(self.0.elapsed()));
        paths
            .iter()
            .try_for_each(|path| open_and_close(path, 52_000, 1))
    }
}

/// Removes the maps that release 0.4 lacks, and takes the data plane over.
pub fn connections_of_release_0_4_survive_a_takeover(
    fixture: &Fixture,
    paths: &[Path<'_>],
) -> Result<()> {
    let open = |path: &Path<'_>| Connection::open(path, 54_000, path.services[0]);
    let connections: Vec<_> = paths.iter().map(open).collect::<Result<_>>()?;
    for name in [
        map::DEVICE_FLAGS,
        map::CLIENT_USAGE,
        map::TOTAL_USAGE,
        map::RECENT_TUPLES,
        map::EXTERNAL_CONNS,
        map::EXTERNAL_KEYS,
        map::SERVICE_RANGES,
        map::PUBLISHED_PORTS,
    ] {
        fs::remove_file(fixture.lab.node(1)?.map_path(name))?;
    }
    fixture.apply(1, Readiness::Ready)?;
    connections.iter().try_for_each(Connection::exchange)
}
