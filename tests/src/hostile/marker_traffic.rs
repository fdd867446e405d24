//! Background traffic that keeps sending a known plaintext marker between two containers, even
//! while their network is broken.

use std::{
    io::{ErrorKind, Read as _, Write as _},
    net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};

use anyhow::{Result, ensure};
use rustix::net::sockopt::set_tcp_user_timeout;

use crate::lab::{Family, Lab, eventually};

/// The plaintext that only containers on the encrypted network send. Payloads repeat it without
/// gaps, so that every packet contains a complete copy.
pub const MARKER: &[u8] = b"<<cleartext of the encrypted network>>";

/// The destination port for each address family.
const UDP_PORTS: [u16; 2] = [4241, 4242];
const TCP_PORT: u16 = 4243;
/// Interval between datagrams. It is short enough to expose faults, and long enough for an emulated
/// machine to capture every packet.
const SEND_INTERVAL: Duration = Duration::from_millis(40);
/// Interval between TCP writes, and between the TCP receiver's checks for data and for the stop flag.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Number of datagrams of each flow that [`MarkerTraffic::wait_until_sent`] waits for.
const OBSERVED_ROUNDS: u64 = 8;
const DATAGRAM_SIZE: usize = 200;
/// Size of one TCP write. It spans several segments, so that the containers send GSO packets.
const TCP_CHUNK_SIZE: usize = 4 << 10;

/// Traffic between two containers: UDP in both directions over IPv4 and IPv6, and one TCP flow. It
/// stops when dropped.
#[derive(Debug)]
pub struct MarkerTraffic {
    stop: Arc<AtomicBool>,
    paused: Arc<AtomicBool>,
    flows: Vec<Flow>,
    /// Number of datagrams that each flow has tried to send.
    rounds: Arc<AtomicU64>,
    /// Number of bytes received over TCP.
    tcp_bytes: Arc<AtomicU64>,
}

/// A UDP flow in one direction and of one address family.
#[derive(Debug)]
struct Flow {
    name: String,
    received: Arc<AtomicU64>,
}

/// Both ends of a [`Flow`].
struct FlowSockets {
    sender: UdpSocket,
    receiver: UdpSocket,
    to: SocketAddr,
    received: Arc<AtomicU64>,
}

impl MarkerTraffic {
    /// Starts the traffic. The network's data plane need not be applied yet.
    pub fn start(lab: &Lab, one: &str, other: &str, network: &str) -> Result<Self> {
        let stop = Arc::new(AtomicBool::new(false));
        let paused = Arc::new(AtomicBool::new(false));
        let (mut flows, mut sockets) = (Vec::new(), Vec::new());
        for (from, to) in [(one, other), (other, one)] {
            for (port, family) in UDP_PORTS.into_iter().zip(Family::BOTH) {
                let bind = |container: &str, port: u16| -> Result<UdpSocket> {
                    let address = SocketAddr::from((family.unspecified(), port));
                    let socket = lab.netns(container)?.enter(|| UdpSocket::bind(address))??;
                    socket.set_nonblocking(true)?;
                    Ok(socket)
                };
                let received = Arc::new(AtomicU64::new(0));
                sockets.push(FlowSockets {
                    sender: bind(from, 0)?,
                    receiver: bind(to, port)?,
                    to: SocketAddr::new(lab.ip_for_family(to, network, family)?, port),
                    received: Arc::clone(&received),
                });
                let name = format!("{from} → {to} {family:?}");
                flows.push(Flow { name, received });
            }
        }
        let rounds = Arc::new(AtomicU64::new(0));
        thread::spawn({
            let (rounds, stop, paused) = (rounds.clone(), stop.clone(), paused.clone());
            move || exchange_udp(&sockets, &rounds, &stop, &paused)
        });
        let tcp_bytes = Arc::new(AtomicU64::new(0));
        let (server, client) = (Arc::clone(&stop), Arc::clone(&stop));
        let received = Arc::clone(&tcp_bytes);
        lab.netns(other)?
            .spawn(move || receive_tcp(&received, &server))?;
        let ip = lab.ip_for_family(other, network, Family::V4)?;
        let pausing = Arc::clone(&paused);
        lab.netns(one)?
            .spawn(move || send_tcp(ip, &client, &pausing))?;
        Ok(Self {
            stop,
            paused,
            flows,
            rounds,
            tcp_bytes,
        })
    }

    /// Runs `work` while the traffic is paused. A capture can only drain while the underlay is
    /// quiet.
    pub fn while_paused<T>(&self, work: impl FnOnce() -> T) -> T {
        self.set_paused(true);
        thread::sleep(4 * SEND_INTERVAL);
        let result = work();
        self.set_paused(false);
        result
    }

    pub fn set_paused(&self, paused: bool) {
        self.paused.store(paused, Ordering::Relaxed);
    }

    /// Waits until every UDP flow has sent several more datagrams, whether or not they arrive.
    pub fn wait_until_sent(&self) -> Result<()> {
        let target = self.rounds.load(Ordering::Relaxed) + OBSERVED_ROUNDS;
        eventually(Duration::from_secs(60), || {
            ensure!(
                self.rounds.load(Ordering::Relaxed) >= target,
                "the containers send nothing"
            );
            Ok(())
        })
    }

    /// Waits until every UDP flow delivers new datagrams.
    pub fn wait_for_udp(&self, timeout: Duration) -> Result<()> {
        let counts = || -> Vec<u64> {
            let load = |flow: &Flow| flow.received.load(Ordering::Relaxed);
            self.flows.iter().map(load).collect()
        };
        let before = counts();
        eventually(timeout, || {
            for ((flow, before), now) in self.flows.iter().zip(&before).zip(counts()) {
                ensure!(now > before + 3, "nothing arrives: {}", flow.name);
            }
            Ok(())
        })
    }

    /// Waits until TCP delivers more than one chunk of new data, which shows that GSO packets pass.
    pub fn wait_for_tcp(&self, timeout: Duration) -> Result<()> {
        let before = self.tcp_bytes.load(Ordering::Relaxed);
        eventually(timeout, || {
            let now = self.tcp_bytes.load(Ordering::Relaxed);
            ensure!(now > before + TCP_CHUNK_SIZE as u64, "no TCP arrives");
            Ok(())
        })
    }

    /// Returns the number of datagrams received so far, summed over all flows.
    pub fn datagrams_received(&self) -> u64 {
        let load = |flow: &Flow| flow.received.load(Ordering::Relaxed);
        self.flows.iter().map(load).sum()
    }
}

impl Drop for MarkerTraffic {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

fn marker_payload(length: usize) -> Vec<u8> {
    MARKER.iter().copied().cycle().take(length).collect()
}

/// Sends and receives all flows on one thread, because each wake-up is expensive in a guest.
fn exchange_udp(flows: &[FlowSockets], rounds: &AtomicU64, stop: &AtomicBool, paused: &AtomicBool) {
    let datagram = marker_payload(DATAGRAM_SIZE);
    let mut buffer = [0_u8; DATAGRAM_SIZE + 1];
    while !stop.load(Ordering::Relaxed) {
        if paused.load(Ordering::Relaxed) {
            thread::sleep(SEND_INTERVAL);
            continue;
        }
        for flow in flows {
            // Sending fails while the interface or route is missing.
            let _lost = flow.sender.send_to(&datagram, flow.to);
        }
        thread::sleep(SEND_INTERVAL);
        for flow in flows {
            while let Ok(length) = flow.receiver.recv(&mut buffer) {
                let is_intact = buffer[..length] == datagram[..];
                flow.received.fetch_add(is_intact.into(), Ordering::Relaxed);
            }
        }
        rounds.fetch_add(1, Ordering::Relaxed);
    }
}

fn receive_tcp(received: &AtomicU64, stop: &AtomicBool) -> Result<()> {
    let listener = TcpListener::bind((Family::V4.unspecified(), TCP_PORT))?;
    listener.set_nonblocking(true)?;
    let mut connections: Vec<TcpStream> = Vec::new();
    let mut buffer = vec![0; 65536];
    while !stop.load(Ordering::Relaxed) {
        if let Ok((stream, _)) = listener.accept() {
            stream.set_nonblocking(true)?;
            connections.push(stream);
        }
        connections.retain_mut(|stream| match stream.read(&mut buffer) {
            Ok(0) => false,
            Ok(length) => {
                received.fetch_add(length as u64, Ordering::Relaxed);
                true
            }
            Err(error) => error.kind() == ErrorKind::WouldBlock,
        });
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Sends the marker over TCP. Reconnects when the connection stalls, because TCP's exponential
/// backoff would delay recovery.
fn send_tcp(ip: IpAddr, stop: &AtomicBool, paused: &AtomicBool) {
    const STALL_MILLISECONDS: u32 = 2000;
    let address = SocketAddr::new(ip, TCP_PORT);
    let chunk = marker_payload(TCP_CHUNK_SIZE);
    while !stop.load(Ordering::Relaxed) {
        let Ok(mut stream) = TcpStream::connect_timeout(&address, Duration::from_secs(1)) else {
            thread::sleep(POLL_INTERVAL);
            continue;
        };
        if set_tcp_user_timeout(&stream, STALL_MILLISECONDS).is_err() {
            continue;
        }
        while !stop.load(Ordering::Relaxed) {
            if !paused.load(Ordering::Relaxed) && stream.write_all(&chunk).is_err() {
                break;
            }
            thread::sleep(POLL_INTERVAL);
        }
    }
}
