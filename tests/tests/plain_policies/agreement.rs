//! Compares the packets on many paths with `overlay policy explain`, the [model](super::model), and
//! the output of `overlay policy suggest`. The Kubernetes tests use this module too.

use std::{
    fs::File,
    io::ErrorKind,
    net::{IpAddr, SocketAddr, TcpStream, UdpSocket},
    os::fd::AsFd as _,
    path::PathBuf,
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    http,
    lab::{Netns, eventually},
};
use rand::{SeedableRng as _, rngs::StdRng};
use rustix::thread::move_into_link_name_space;
use serde_json::Value;

use super::{
    model::{Rules, Seen},
    probes::{CHANGE_TIMEOUT, CONNECT_TIMEOUT, DENIAL_TIMEOUT, slowdown},
};

/// The rounds take turns to isolate the clients, the servers, and both.
const ROUNDS: usize = 6;
/// Time limit for a round after another one has failed.
const SHORT_TIMEOUT: Duration = Duration::from_secs(4);
/// The pause between the connections on one path while `suggest` runs.
const TRAFFIC_INTERVAL: Duration = Duration::from_millis(300);
/// A TCP port without a listener, whose reset shows that a SYN has arrived.
pub const CLOSED_PORT: u16 = 9;
/// Like [`CLOSED_PORT`], but no [`Path`] leads there.
const UNOBSERVED_PORT: u16 = 7;

/// A container, a node or an external host that opens connections.
pub struct Client {
    /// The source for `overlay policy explain`.
    pub name: String,
    pub netns: File,
}

impl Client {
    pub fn new(name: &str, netns: &Netns) -> Result<Self> {
        let (name, netns) = (name.to_owned(), File::open(netns.path())?);
        Ok(Self { name, netns })
    }

    /// Moves the calling thread into the client's namespace, and returns whether a SYN arrives.
    fn reaches(&self, to: SocketAddr, timeout: Duration) -> Result<bool> {
        move_into_link_name_space(self.netns.as_fd(), None)?;
        let Err(error) = TcpStream::connect_timeout(&to, timeout) else {
            return Ok(true);
        };
        let is_closed = matches!(to.port(), CLOSED_PORT | UNOBSERVED_PORT);
        match error.kind() {
            ErrorKind::ConnectionRefused if is_closed => Ok(true),
            ErrorKind::TimedOut | ErrorKind::HostUnreachable => Ok(false),
            _ => Err(error.into()),
        }
    }

    /// Returns a path on which no rules apply.
    pub fn path(&self, name: &'static str, target: impl Into<SocketAddr>) -> Path<'_> {
        Path {
            name,
            client: self,
            target: target.into(),
            egress: None,
            ingress: None,
        }
    }
}

/// A way from a client to a server.
pub struct Path<'a> {
    name: &'static str,
    client: &'a Client,
    target: SocketAddr,
    /// The destination for the client's egress rules, if any apply.
    egress: Option<Seen>,
    /// The source for the server's ingress rules, if any apply.
    ingress: Option<Seen>,
}

impl Path<'_> {
    pub fn egress_sees(mut self, seen: Seen) -> Self {
        self.egress = Some(seen);
        self
    }

    /// Says that the client's rules see the address and port to which it connects.
    pub fn egress_sees_target(self) -> Self {
        let seen = Seen::host(&[self.target.ip()], self.target.port());
        self.egress_sees(seen)
    }

    pub fn ingress_sees(mut self, seen: Seen) -> Self {
        self.ingress = Some(seen);
        self
    }
}

/// Returns the address of a host's gateway, from which the host connects to `endpoint`.
pub fn gateway_address(host: &Netns, endpoint: IpAddr) -> Result<IpAddr> {
    host.enter(|| -> Result<IpAddr> {
        let any = if endpoint.is_ipv4() { "0.0.0.0" } else { "::" };
        let socket = UdpSocket::bind((any, 0))?;
        socket.connect((endpoint, CLOSED_PORT))?;
        Ok(socket.local_addr()?.ip())
    })?
}

/// The paths in one cluster.
pub struct Paths<'a> {
    pub all: Vec<Path<'a>>,
    pub network: &'static str,
    /// The socket of the agent that explains the paths.
    pub agent: PathBuf,
    /// The labels `app` of the clients and of the servers.
    pub client_apps: &'static [&'static str],
    pub server_apps: &'static [&'static str],
}

/// Tries all paths at the same time. Each path comes with its expected verdict.
fn send(paths: &[(&Path<'_>, bool)]) -> Vec<Result<bool>> {
    thread::scope(|scope| {
        let threads = Vec::from_iter(paths.iter().map(|&(path, is_allowed)| {
            let timeout = match is_allowed {
                true => CONNECT_TIMEOUT,
                false => DENIAL_TIMEOUT,
            };
            scope.spawn(move || path.client.reaches(path.target, timeout))
        }));
        let results = threads.into_iter().map(|it| it.join().expect("no panic"));
        results.collect()
    })
}

fn describe(verdict: Result<bool>) -> String {
    match verdict {
        Ok(true) => "allowed".to_owned(),
        Ok(false) => "denied".to_owned(),
        Err(error) => format!("failed ({error:#})"),
    }
}

impl Paths<'_> {
    fn explain(&self, path: &Path<'_>) -> Result<Value> {
        let query = format!(
            "/v1/policies/explain?network={}&source={}&destination={}&port={}",
            self.network,
            path.client.name,
            path.target.ip(),
            path.target.port()
        );
        let response = http::request(&self.agent, "GET", &query, None, CHANGE_TIMEOUT)?;
        Ok(serde_json::from_str(&response.body)?)
    }

    /// Waits until the packets and `explain` have the expected verdicts. The error lists every path
    /// on which they differ.
    fn wait_for(&self, expected: &[(&Path<'_>, bool)], timeout: Duration) -> Result<()> {
        eventually(timeout * slowdown()?, || {
            let mut mismatches = Vec::new();
            for (&(path, is_allowed), reached) in expected.iter().zip(send(expected)) {
                let explanation = self.explain(path)?;
                let explained = explanation["allowed"].as_bool().context("no verdict");
                let [model, packets, explained] =
                    [Ok(is_allowed), reached, explained].map(describe);
                if packets != model || explained != model {
                    mismatches.push(format!(
                        "{} from {} to {}: model {model}, packets {packets}, explain {explained}\n  \
                         egress rules see {:?}\n  ingress rules see {:?}\n  {explanation}",
                        path.name, path.client.name, path.target, path.egress, path.ingress
                    ));
                }
            }
            ensure!(mismatches.is_empty(), "\n{}", mismatches.join("\n"));
            Ok(())
        })
    }

    fn all_allowed(&self) -> Vec<(&Path<'_>, bool)> {
        self.all.iter().map(|it| (it, true)).collect()
    }

    /// Waits until all paths work. This shows that only a policy can make them fail later.
    pub fn wait_until_open(&self) -> Result<()> {
        (self.wait_for(&self.all_allowed(), CHANGE_TIMEOUT)).context("without policies")
    }

    /// Passes random policies to `apply`, and compares the verdicts. The caller must remove the
    /// policies `egress` and `ingress`.
    pub fn check_random_policies(&self, apply: impl Fn(&[Value]) -> Result<()>) -> Result<()> {
        // `cargo xtask test` sets the seed of all property tests.
        let seed: u64 = std::env::var("PROPTEST_RNG_SEED").map_or(Ok(1), |it| it.parse())?;
        println!("the seed of the random policies is {seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        self.wait_until_open()?;
        // The rules of each direction also get the addresses that only the other direction sees.
        let both = self.all.iter().flat_map(|it| [&it.egress, &it.ingress]);
        let pool: Vec<&Seen> = both.flatten().collect();
        let mut failures = Vec::new();
        for round in 0..ROUNDS {
            let [egress, ingress] = [1, 0].map(|open_round| match round % 3 == open_round {
                true => Rules::default(),
                false => Rules::draw(&mut rng, &pool),
            });
            let policies = [
                egress.to_policy("Egress", self.client_apps),
                ingress.to_policy("Ingress", self.server_apps),
            ];
            apply(&policies)?;
            let expected = Vec::from_iter(self.all.iter().map(|it| {
                (
                    it,
                    egress.allow(it.egress.as_ref()) && ingress.allow(it.ingress.as_ref()),
                )
            }));
            let timeout = match failures.is_empty() {
                true => CHANGE_TIMEOUT,
                false => SHORT_TIMEOUT,
            };
            if let Err(error) = self.wait_for(&expected, timeout) {
                let [egress, ingress] = policies;
                failures.push(format!("round {round}:\n{egress}\n{ingress}\n{error:#}"));
            }
        }
        ensure!(
            failures.is_empty(),
            "seed {seed}: {}",
            failures.join("\n\n")
        );
        Ok(())
    }

    /// Uses all paths while `suggest` runs, and passes its output to `apply`. All paths must still
    /// work, but another port of `server` must not. The caller must remove the policies.
    pub fn check_suggested_policies(
        &self,
        server: IpAddr,
        suggest: impl FnOnce() -> Result<String>,
        apply: impl FnOnce(&str) -> Result<()>,
    ) -> Result<()> {
        self.wait_until_open()?;
        let mut expected = self.all_allowed();
        let yaml = thread::scope(|scope| {
            let (running, stopped) = mpsc::channel::<()>();
            let traffic = &expected;
            scope.spawn(move || {
                while stopped.recv_timeout(TRAFFIC_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    send(traffic);
                }
            });
            let yaml = suggest();
            drop(running);
            yaml
        })?;
        let client = self.all.first().context("no path")?.client;
        let unobserved = client.path("another port", (server, UNOBSERVED_PORT));
        self.wait_for(&[(&unobserved, true)], CHANGE_TIMEOUT)?;
        apply(&yaml)?;
        expected.push((&unobserved, false));
        self.wait_for(&expected, CHANGE_TIMEOUT).context(yaml)
    }
}
