//! UDP echo and sink servers that run inside a network namespace.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use anyhow::{Context as _, Result};
use rustix::net::sockopt;

use super::POLL_INTERVAL;
use crate::lab::Netns;

/// A UDP echo server that stops when dropped.
#[derive(Debug)]
pub struct UdpEcho {
    _server: Server,
    pub address: SocketAddr,
}

impl UdpEcho {
    /// Starts the server on `ip` and `port` in `netns`.
    pub fn start(netns: &Netns, ip: IpAddr, port: u16) -> Result<Self> {
        let address = SocketAddr::new(ip, port);
        let socket = bind(netns, address)?;
        let _server = serve(socket, |socket, datagram, from| {
            // The client counts a failed send as a lost datagram.
            let _lost = socket.send_to(datagram, from);
        });
        Ok(Self { _server, address })
    }
}

/// A UDP server that records every datagram. It stops when dropped.
#[derive(Debug)]
pub struct UdpSink {
    _server: Server,
    datagrams: Arc<Mutex<Vec<Datagram>>>,
}

/// A datagram that a [`UdpSink`] has received.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Datagram {
    pub from: SocketAddr,
    pub payload: Vec<u8>,
}

impl UdpSink {
    /// Listens on `port` of the wildcard address, and joins the multicast `groups` on `interface`.
    /// The socket is IPv6 if any group is.
    pub fn start(netns: &Netns, port: u16, interface: &str, groups: &[IpAddr]) -> Result<Self> {
        let ipv6 = groups.iter().any(IpAddr::is_ipv6);
        let any: IpAddr = if ipv6 {
            Ipv6Addr::UNSPECIFIED.into()
        } else {
            Ipv4Addr::UNSPECIFIED.into()
        };
        let socket = bind(netns, SocketAddr::new(any, port))?;
        for group in groups {
            // Join by the interface's address or index. `ip maddr` only handles link-layer groups,
            // and std cannot join by interface name.
            let joined = match group {
                IpAddr::V4(group) => {
                    let own = first_ipv4(netns, interface)?;
                    socket.join_multicast_v4(group, &own)
                }
                IpAddr::V6(group) => {
                    socket.join_multicast_v6(group, interface_index(netns, interface)?)
                }
            };
            joined.with_context(|| format!("join {group} on {interface} in {}", netns.name()))?;
        }
        let datagrams = Arc::new(Mutex::new(Vec::new()));
        let received = Arc::clone(&datagrams);
        let _server = serve(socket, move |_, datagram, from| {
            received
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .push(Datagram {
                    from,
                    payload: datagram.to_vec(),
                });
        });
        Ok(Self { _server, datagrams })
    }

    /// Returns the datagrams received so far.
    pub fn received(&self) -> Vec<Datagram> {
        self.datagrams
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }
}

/// A thread that serves a socket. The port is free again as soon as the server has been dropped.
#[derive(Debug)]
struct Server {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        let _panicked = self.thread.take().map(JoinHandle::join);
    }
}

/// Enlarges a socket's receive buffer, so that delivered datagrams are not dropped while the
/// receiving thread waits for a CPU. The default buffer holds about 100 decrypted datagrams, which
/// is two seconds of a [`super::Stream`].
pub(super) fn enlarge_receive_buffer(socket: &UdpSocket) -> io::Result<()> {
    const BUFFER_SIZE: usize = 8 << 20;
    sockopt::set_socket_recv_buffer_size_force(socket, BUFFER_SIZE)?;
    Ok(())
}

fn bind(netns: &Netns, address: SocketAddr) -> Result<UdpSocket> {
    netns
        .enter(|| {
            let socket = UdpSocket::bind(address)?;
            socket.set_read_timeout(Some(POLL_INTERVAL))?;
            enlarge_receive_buffer(&socket)?;
            Ok::<_, io::Error>(socket)
        })?
        .with_context(|| format!("listen on {address} in {}", netns.name()))
}

fn serve(
    socket: UdpSocket,
    mut handle: impl FnMut(&UdpSocket, &[u8], SocketAddr) + Send + 'static,
) -> Server {
    let stop = Arc::new(AtomicBool::new(false));
    let stopped = Arc::clone(&stop);
    let thread = thread::spawn(move || {
        let mut buffer = vec![0; 65536];
        while !stopped.load(Ordering::Relaxed) {
            match socket.recv_from(&mut buffer) {
                Ok((length, from)) => handle(&socket, &buffer[..length], from),
                Err(error)
                    if matches!(
                        error.kind(),
                        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut
                    ) => {}
                // The error comes from an ICMP message about an earlier reply.
                Err(_) => thread::sleep(Duration::from_millis(1)),
            }
        }
    });
    Server {
        stop,
        thread: Some(thread),
    }
}

fn first_ipv4(netns: &Netns, interface: &str) -> Result<Ipv4Addr> {
    let text = netns.ip(&format!("-o -4 addr show dev {interface}"))?;
    text.split_whitespace()
        .skip_while(|word| *word != "inet")
        .nth(1)
        .and_then(|prefix| prefix.split('/').next()?.parse().ok())
        .with_context(|| format!("no IPv4 address in `{text}`"))
}

fn interface_index(netns: &Netns, interface: &str) -> Result<u32> {
    let text = netns.ip(&format!("-o link show dev {interface}"))?;
    text.split(':')
        .next()
        .and_then(|number| number.trim().parse().ok())
        .with_context(|| format!("no index in `{text}`"))
}
