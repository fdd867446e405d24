//! Sends probes and DNS queries. Each function uses the calling thread's network namespace, so it
//! must run in [`Netns::run`](overlay_kernel::namespaces::netns::Netns::run).

use std::{
    io,
    net::{self, IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use etherparse::{IcmpEchoHeader, Icmpv4Header, Icmpv4Type, Icmpv6Header, Icmpv6Type};
use overlay_api::trace::{TracePort, TraceProtocol};
use overlay_diagnostics::{
    lookup::{Lookup, decode_response, encode_query},
    trace::{ProbeOutcome, ProbeReport},
};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::{
    io::Interest,
    net::{TcpSocket, UdpSocket},
    time::{Instant, timeout},
};

/// Long enough for one retransmission of a SYN.
const PROBE_TIMEOUT: Duration = Duration::from_millis(2500);
/// Shorter, because most UDP servers do not reply to an empty datagram.
const UDP_TIMEOUT: Duration = Duration::from_secs(1);
const DNS_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_DATAGRAM_LEN: usize = 1500;

fn any_address(like: IpAddr) -> SocketAddr {
    match like {
        IpAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        IpAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    }
}

/// Binds a TCP and a UDP server socket, which the runtime of another thread can adopt.
pub fn bind_servers(address: SocketAddr) -> io::Result<(net::TcpListener, net::UdpSocket)> {
    let tcp = net::TcpListener::bind(address)?;
    let udp = net::UdpSocket::bind(address)?;
    tcp.set_nonblocking(true)?;
    udp.set_nonblocking(true)?;
    Ok((tcp, udp))
}

pub async fn connect_udp(to: SocketAddr) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind(any_address(to.ip())).await?;
    socket.connect(to).await?;
    Ok(socket)
}

/// Receives a datagram, or the error that an ICMP message has caused.
pub async fn receive(socket: &UdpSocket, buffer: &mut [u8]) -> io::Result<usize> {
    let error = async {
        socket.ready(Interest::ERROR).await?;
        Err(socket
            .take_error()?
            .unwrap_or_else(|| io::Error::other("the socket failed")))
    };
    tokio::select! {
        biased;
        received = socket.recv(buffer) => received,
        error = error => error,
    }
}

/// Sends one probe that carries no data. If `from` is given and the kernel selects another source
/// address, nothing is sent.
pub async fn probe(from: Option<IpAddr>, to: IpAddr, port: TracePort) -> ProbeReport {
    let (to, started, mut local) = (SocketAddr::new(to, port.number), Instant::now(), None);
    let result = match port.protocol {
        TraceProtocol::Tcp => timeout(PROBE_TIMEOUT, probe_tcp(from, to, &mut local)).await,
        TraceProtocol::Udp => timeout(UDP_TIMEOUT, probe_udp(from, to, &mut local)).await,
        TraceProtocol::Icmp => timeout(PROBE_TIMEOUT, probe_icmp(from, to, &mut local)).await,
    };
    let outcome = match result {
        Err(_) => ProbeOutcome::NoResponse,
        Ok(Ok(())) => ProbeOutcome::Answered {
            microseconds: u64::try_from(started.elapsed().as_micros()).unwrap_or(u64::MAX),
        },
        Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => ProbeOutcome::Refused,
        Ok(Err(_)) if local.is_none() && connect_udp(to).await.is_err() => ProbeOutcome::NoRoute,
        Ok(Err(error)) => ProbeOutcome::Error(error.to_string()),
    };
    ProbeReport { local, outcome }
}

fn check_source(required: Option<IpAddr>, selected: IpAddr) -> io::Result<()> {
    if required.is_some_and(|it| it != selected) {
        return Err(io::Error::other("the route has another source address"));
    }
    Ok(())
}

async fn probe_tcp(
    from: Option<IpAddr>,
    to: SocketAddr,
    local: &mut Option<SocketAddr>,
) -> io::Result<()> {
    // Binding first reveals the source port even if the connection fails.
    let source = connect_udp(to).await?.local_addr()?.ip();
    check_source(from, source)?;
    let socket = if to.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };
    socket.bind(SocketAddr::new(source, 0))?;
    *local = Some(socket.local_addr()?);
    socket.connect(to).await.map(drop)
}

async fn probe_udp(
    from: Option<IpAddr>,
    to: SocketAddr,
    local: &mut Option<SocketAddr>,
) -> io::Result<()> {
    let socket = connect_udp(to).await?;
    check_source(from, socket.local_addr()?.ip())?;
    *local = Some(socket.local_addr()?);
    socket.send(&[]).await?;
    receive(&socket, &mut [0; 1]).await.map(drop)
}

async fn probe_icmp(
    from: Option<IpAddr>,
    to: SocketAddr,
    local: &mut Option<SocketAddr>,
) -> io::Result<()> {
    let echo = IcmpEchoHeader {
        id: rand::random(),
        seq: 1,
    };
    // The kernel computes the checksum only for ICMPv6.
    let (protocol, request) = match to {
        SocketAddr::V4(_) => {
            let header = Icmpv4Header::with_checksum(Icmpv4Type::EchoRequest(echo), &[]);
            (Protocol::ICMPV4, header.to_bytes().to_vec())
        }
        SocketAddr::V6(_) => {
            let header = Icmpv6Header::new(Icmpv6Type::EchoRequest(echo));
            (Protocol::ICMPV6, header.to_bytes().to_vec())
        }
    };
    // A container's `ping_group_range` usually forbids ping sockets.
    let socket = Socket::new(
        Domain::for_address(to),
        Type::RAW.nonblocking(),
        Some(protocol),
    )?;
    socket.connect(&to.into())?;
    let socket = UdpSocket::from_std(socket.into())?;
    check_source(from, socket.local_addr()?.ip())?;
    // Flows have the identifier in place of the client's port.
    *local = Some(SocketAddr::new(socket.local_addr()?.ip(), echo.id));
    socket.send(&request).await?;
    let mut buffer = [0; MAX_DATAGRAM_LEN];
    loop {
        let len = receive(&socket, &mut buffer).await?;
        // The reply has no data, so its header ends the packet. Its type differs from the request's.
        if buffer[..len]
            .last_chunk::<8>()
            .is_some_and(|it| it[4..] == request[4..] && it[0] != request[0])
        {
            return Ok(());
        }
    }
}

/// Looks up `name` at `server`. Sends an AAAA query only if `families` includes IPv6 and the name
/// has no IPv4 address.
pub async fn resolve(server: SocketAddr, name: &str, families: &[IpAddr]) -> Lookup {
    for is_ipv6 in [false, true] {
        if families.iter().any(|it| it.is_ipv6() == is_ipv6) {
            match timeout(DNS_TIMEOUT, query(server, name, is_ipv6)).await {
                Ok(Ok(Lookup::NotFound)) => {}
                Ok(Ok(lookup)) => return lookup,
                Ok(Err(_)) | Err(_) => return Lookup::NoResponse,
            }
        }
    }
    Lookup::NotFound
}

async fn query(server: SocketAddr, name: &str, is_ipv6: bool) -> io::Result<Lookup> {
    let id = rand::random();
    let Some(query) = encode_query(id, name, is_ipv6) else {
        return Ok(Lookup::NotFound);
    };
    let socket = connect_udp(server).await?;
    socket.send(&query).await?;
    let mut buffer = [0; MAX_DATAGRAM_LEN];
    loop {
        let len = receive(&socket, &mut buffer).await?;
        if let Some(lookup) = decode_response(id, &buffer[..len]) {
            return Ok(lookup);
        }
    }
}
