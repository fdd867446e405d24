//! Traffic that shows which connections the policies allow.

use std::{
    io::ErrorKind,
    net::{SocketAddr, TcpStream, UdpSocket},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    ensure_invariant,
    lab::{Netns, eventually, traffic::UdpSink},
};

/// A TCP port without a listener, whose reset shows that a SYN has arrived. It is also the UDP port
/// of every [`BeaconSink`].
const DISCARD_PORT: u16 = 9;
/// Time without a response after which a connection counts as denied.
pub const DENIAL_TIMEOUT: Duration = Duration::from_millis(300);
/// Time limit for an allowed connection, with room for one retransmission.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Time limit for a change to take effect on a busy machine.
pub const CHANGE_TIMEOUT: Duration = Duration::from_secs(40);
const BEACON_INTERVAL: Duration = Duration::from_millis(5);

/// A TCP connection attempt: the client, the server's address, and whether it must succeed.
pub type Probe<'a> = (&'a Netns, &'a str, bool);

fn reaches(&(from, to, is_allowed): &Probe<'_>) -> Result<bool> {
    let to: SocketAddr = to.parse()?;
    let timeout = match is_allowed {
        true => CONNECT_TIMEOUT,
        false => DENIAL_TIMEOUT,
    };
    let Err(error) = from.enter(|| TcpStream::connect_timeout(&to, timeout))? else {
        return Ok(true);
    };
    match error.kind() {
        ErrorKind::ConnectionRefused if to.port() == DISCARD_PORT => Ok(true),
        // A host sends "time exceeded" for a packet that it must not forward.
        ErrorKind::TimedOut | ErrorKind::HostUnreachable => Ok(false),
        _ => Err(error).with_context(|| format!("{} connects to {to}", from.name())),
    }
}

/// Runs all probes concurrently, and fails unless each has its expected result.
fn run(probes: &[Probe<'_>], is_invariant: bool) -> Result<()> {
    let results = thread::scope(|scope| {
        let threads = Vec::from_iter(probes.iter().map(|it| scope.spawn(move || reaches(it))));
        let results = threads.into_iter().map(|it| it.join().expect("no panic"));
        results.collect::<Result<Vec<_>>>()
    })?;
    let mut wrong = Vec::new();
    for (&(from, to, is_allowed), has_reached) in probes.iter().zip(results) {
        let from = from.name();
        ensure_invariant!(
            !is_invariant || is_allowed || !has_reached,
            "{from} reaches {to}, which a policy denies"
        );
        match (is_allowed, has_reached) {
            (true, false) => wrong.push(format!("{from} does not reach {to}")),
            (false, true) => wrong.push(format!("{from} reaches {to}")),
            _ => {}
        }
    }
    ensure!(wrong.is_empty(), "{}", wrong.join(", "));
    Ok(())
}

/// Checks the probes once, against rules that are already in force.
pub fn check(probes: &[Probe<'_>]) -> Result<()> {
    run(probes, true)
}

/// Waits until all probes have their expected results at the same time.
pub fn wait_for(probes: &[Probe<'_>]) -> Result<()> {
    eventually(CHANGE_TIMEOUT, || run(probes, false))
}

/// Waits until all probes succeed. This shows that only a policy can make them fail later.
pub fn wait_until_open(probes: &[Probe<'_>]) -> Result<()> {
    wait_for(&Vec::from_iter(
        probes.iter().map(|&(from, to, _)| (from, to, true)),
    ))
}

/// Returns the divisor for the rates of background flows, which would saturate a guest's CPU.
pub fn slowdown() -> Result<u32> {
    Ok(if overlay_tests::lab::in_test_vm()? {
        4
    } else {
        1
    })
}

/// A UDP flow that repeats a name and expects no reply. It stops when dropped.
pub struct Beacon(Arc<AtomicBool>);

impl Beacon {
    /// Starts sending to the IPv4 address `to`, even if `from` has no interface yet.
    pub fn start(from: &Netns, to: &str, name: &'static str) -> Result<Self> {
        let to = SocketAddr::new(to.parse()?, DISCARD_PORT);
        let socket = from.enter(|| UdpSocket::bind("0.0.0.0:0"))??;
        let stop = Arc::new(AtomicBool::new(false));
        let interval = BEACON_INTERVAL * slowdown()?;
        let beacon = Self(stop.clone());
        thread::spawn(move || {
            while !stop.load(Ordering::Relaxed) {
                let _no_route = socket.send_to(name.as_bytes(), to);
                thread::sleep(interval);
            }
        });
        Ok(beacon)
    }
}

impl Drop for Beacon {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Receives the datagrams of [`Beacon`]s.
pub struct BeaconSink(UdpSink);

impl BeaconSink {
    pub fn start(netns: &Netns) -> Result<Self> {
        UdpSink::start(netns, DISCARD_PORT, "eth0", &[]).map(Self)
    }

    pub fn count(&self, name: &str) -> usize {
        let received = self.0.received();
        let named = received.iter().filter(|it| it.payload == name.as_bytes());
        named.count()
    }

    /// Waits for another 20 datagrams of the beacon `name`.
    pub fn wait_for(&self, name: &str) -> Result<()> {
        let before = self.count(name);
        eventually(CHANGE_TIMEOUT, || {
            ensure!(self.count(name) >= before + 20, "{name} does not arrive");
            Ok(())
        })
    }

    /// Waits until the beacon `name` has stopped arriving while `control` continues. Returns the
    /// time from the call until the last datagram was noticed.
    pub fn wait_for_silence(&self, name: &str, control: &str) -> Result<Duration> {
        let started = Instant::now();
        loop {
            let (before, elapsed) = (self.count(name), started.elapsed());
            self.wait_for(control)?;
            if self.count(name) == before {
                return Ok(elapsed);
            }
            ensure!(elapsed < CHANGE_TIMEOUT, "{name} still arrives");
        }
    }
}
