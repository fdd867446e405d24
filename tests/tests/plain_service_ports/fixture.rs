//! A lab with one client, three backends and a fixed set of services. The test holds the sockets of
//! both ends, so it sees the ports that each end sees.

use std::{
    fmt,
    net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    time::Duration,
};

use anyhow::{Context as _, Result};
use overlay_dataplane::routing::{BackendReadiness, DesiredService};
use overlay_ebpf::abi::Vni;
use overlay_tests::{
    lab::{Container, Family, Lab, Netns, NetworkSpec, NodeSpec, Spec},
    reconciler::start_reconciler,
};
use rustix::net::{AddressFamily, SocketType, sockopt};

pub const NETWORK: &str = "blue";
pub const VNI: u32 = 4097;
pub const FAMILIES: [Family; 2] = [Family::V4, Family::V6];
/// The port on which `near` and `far` serve TCP and UDP.
pub const SERVER_PORT: u16 = 8080;
/// Time limit for a packet to arrive, long enough for a busy machine.
pub const IO_TIMEOUT: Duration = Duration::from_secs(5);
/// A connection that takes this long has waited for TCP's retransmission timeout of one second.
pub const STALL: Duration = Duration::from_millis(950);

/// The services of the lab. Port 80 is forwarded to [`SERVER_PORT`], and ports 81 and 82 to the
/// same ports.
#[derive(Debug, Clone, Copy)]
pub enum Service {
    Near,
    /// Has the same backend as [`Self::Near`], and forwards all ports unchanged.
    NearAllPorts,
    Far,
    FarAllPorts,
    /// Has the backends `near` and `far`.
    Pair,
    /// Has the backends `near`, `far` and `spare`.
    Trio,
    /// Like [`Self::Trio`], but no backend is ready.
    NoneReady,
    /// Like [`Self::Pair`], but a check changes the readiness of `far`.
    Rolling,
    /// Has backends with their own target ports. Only the checks that use it install it.
    OwnPorts,
}

impl Service {
    /// Returns the address of one of the service's ports.
    pub fn at(self, family: Family, port: u16) -> SocketAddr {
        let number = self as u8 + 1;
        let address: IpAddr = match family {
            Family::V4 => [10, 64, 240, number].into(),
            Family::V6 => Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 240, number.into()).into(),
        };
        (address, port).into()
    }
}

/// The state of `far` in [`Service::Rolling`].
#[derive(Clone, Copy)]
pub enum Readiness {
    Ready,
    Draining,
    NotReady,
}

pub struct Fixture {
    pub lab: Lab,
}

impl Fixture {
    pub fn start() -> Result<Self> {
        let node = |first: &str, second: &str| {
            NodeSpec::new()
                .container(first, &[NETWORK])
                .container(second, &[NETWORK])
        };
        let spec = Spec::new()
            .default_map_sizes()
            .network(NetworkSpec::plain(NETWORK, VNI));
        let lab = Lab::up(spec.node(node("client", "near")).node(node("far", "spare")))?;
        for backend in ["near", "far", "spare"] {
            lab.wait_for_ping("client", backend, NETWORK)?;
        }
        let fixture = Self { lab };
        fixture.apply(2, Readiness::Ready)?;
        fixture.apply(1, Readiness::Ready)?;
        Ok(fixture)
    }

    pub fn client(&self) -> Result<&Netns> {
        self.lab.netns("client")
    }

    /// Takes over a node's data plane and installs the services.
    pub fn apply(&self, node: u32, far: Readiness) -> Result<()> {
        self.apply_with(node, far, Vec::new())
    }

    /// Like [`Self::apply`], but installs `others` too.
    pub fn apply_with(&self, node: u32, far: Readiness, others: Vec<DesiredService>) -> Result<()> {
        let service = |service: Service, backends: &[&str]| {
            let ports = ["80:8080", "80:8080/udp", "81", "82"].into_iter();
            let has_ports = !matches!(service, Service::NearAllPorts | Service::FarAllPorts);
            anyhow::Ok(DesiredService {
                vni: Vni::new(VNI)?,
                name: format!("{service:?}"),
                addresses: FAMILIES.map(|family| service.at(family, 0).ip()).into(),
                ports: ports
                    .filter(|_| has_ports)
                    .map(str::parse)
                    .collect::<Result<_, _>>()?,
                affinity_seconds: 0,
                backends: self.addresses(backends)?,
                readiness: BackendReadiness {
                    none_ready: matches!(service, Service::NoneReady),
                    ..BackendReadiness::default()
                },
                published: Vec::new(),
            })
        };
        let mut rolling = service(Service::Rolling, &["near"])?;
        let list = match far {
            Readiness::Ready => &mut rolling.backends,
            Readiness::Draining => &mut rolling.readiness.draining,
            Readiness::NotReady => &mut rolling.readiness.not_ready,
        };
        list.extend(self.addresses(&["far"])?);
        let node = self.lab.node(node)?;
        let mut desired = node.data_plane(&self.lab.keyring)?;
        let services = [
            service(Service::Near, &["near"])?,
            service(Service::NearAllPorts, &["near"])?,
            service(Service::Far, &["far"])?,
            service(Service::FarAllPorts, &["far"])?,
            service(Service::Pair, &["near", "far"])?,
            service(Service::Trio, &["near", "far", "spare"])?,
            service(Service::NoneReady, &["near", "far", "spare"])?,
            rolling,
        ];
        desired.routing.services = services.into_iter().chain(others).collect();
        node.netns.block_on(async || {
            start_reconciler(node.directories(), desired)
                .await
                .map(drop)
        })
    }

    pub fn addresses(&self, containers: &[&str]) -> Result<Vec<IpAddr>> {
        let of = |name| FAMILIES.map(|family| self.lab.ip_for_family(name, NETWORK, family));
        containers.iter().copied().flat_map(of).collect()
    }

    /// Starts the servers. Returns the paths to `near` and `far` over IPv4, and then over IPv6.
    pub fn paths(&self) -> Result<Vec<Path<'_>>> {
        let mut paths = Vec::new();
        for family in FAMILIES {
            for (name, mapped, all_ports) in [
                ("near", Service::Near, Service::NearAllPorts),
                ("far", Service::Far, Service::FarAllPorts),
            ] {
                let backend = self.lab.container(name)?;
                let own =
                    SocketAddr::new(self.lab.ip_for_family(name, NETWORK, family)?, SERVER_PORT);
                paths.push(Path {
                    name,
                    family,
                    client: self.lab.container("client")?,
                    client_ip: self.lab.ip_for_family("client", NETWORK, family)?,
                    backend,
                    own,
                    services: [mapped.at(family, 80), all_ports.at(family, SERVER_PORT)],
                    listener: listen(&backend.netns, own)?,
                    server: bind_udp(&backend.netns, own)?,
                });
            }
        }
        Ok(paths)
    }
}

/// The client and one backend in one IP family.
pub struct Path<'a> {
    pub name: &'static str,
    pub family: Family,
    pub client: &'a Container,
    pub client_ip: IpAddr,
    pub backend: &'a Container,
    /// The server's own address.
    pub own: SocketAddr,
    /// The addresses of two services that forward only to [`Self::own`].
    pub services: [SocketAddr; 2],
    pub listener: TcpListener,
    pub server: UdpSocket,
}

impl Path<'_> {
    /// Returns every ordered pair of two different addresses that lead to the server.
    pub fn address_pairs(&self) -> [[SocketAddr; 2]; 6] {
        let ([a, b], own) = (self.services, self.own);
        [[a, b], [b, a], [own, a], [a, own], [own, b], [b, own]]
    }

    pub fn udp_client(&self, port: u16) -> Result<UdpSocket> {
        bind_udp(&self.client.netns, (self.client_ip, port).into())
    }

    /// Discards the datagrams and connections that a failed check has left at the server.
    pub fn discard_pending(&self) {
        while try_receive(&self.server).is_some() {}
        if self.listener.set_nonblocking(true).is_ok() {
            while self.listener.accept().is_ok() {}
        }
        self.listener
            .set_nonblocking(false)
            .expect("the listener is open");
    }
}

impl fmt::Display for Path<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, {:?}", self.name, self.family)
    }
}

pub fn listen(netns: &Netns, address: SocketAddr) -> Result<TcpListener> {
    let listener = netns.enter(|| TcpListener::bind(address))??;
    // The timeout applies to `accept`, and the accepted sockets inherit it.
    sockopt::set_socket_timeout(&listener, sockopt::Timeout::Recv, Some(IO_TIMEOUT))?;
    Ok(listener)
}

/// Connects from the calling thread's network namespace. Several connections may use the same
/// `port`, and 0 lets the kernel choose one.
pub fn connect(port: u16, to: SocketAddr) -> Result<TcpStream> {
    let (family, any) = match to {
        SocketAddr::V4(_) => (AddressFamily::INET, Family::V4.unspecified()),
        SocketAddr::V6(_) => (AddressFamily::INET6, Family::V6.unspecified()),
    };
    let stream = TcpStream::from(rustix::net::socket(family, SocketType::STREAM, None)?);
    stream.set_read_timeout(Some(IO_TIMEOUT))?;
    stream.set_write_timeout(Some(IO_TIMEOUT))?;
    if port != 0 {
        sockopt::set_socket_reuseaddr(&stream, true)?;
        rustix::net::bind(&stream, &SocketAddr::new(any, port))?;
    }
    rustix::net::connect(&stream, &to)
        .map_err(std::io::Error::from)
        .with_context(|| format!("connect from port {port} to {to}"))?;
    Ok(stream)
}

pub fn bind_udp(netns: &Netns, address: SocketAddr) -> Result<UdpSocket> {
    let socket = netns.enter(|| UdpSocket::bind(address))??;
    socket.set_read_timeout(Some(IO_TIMEOUT))?;
    Ok(socket)
}

/// Waits for a datagram, and returns its payload and sender.
pub fn receive(socket: &UdpSocket) -> Result<(Vec<u8>, SocketAddr)> {
    let mut payload = vec![0; 1 << 13];
    let (length, from) = socket
        .recv_from(&mut payload)
        .with_context(|| format!("receive at {:?}", socket.local_addr()))?;
    payload.truncate(length);
    Ok((payload, from))
}

/// Like [`receive`], but returns `None` instead of waiting.
pub fn try_receive(socket: &UdpSocket) -> Option<(Vec<u8>, SocketAddr)> {
    socket.set_nonblocking(true).ok()?;
    let received = receive(socket).ok();
    socket.set_nonblocking(false).ok()?;
    received
}

/// Waits for a datagram at the server of any of `paths`. Returns that path, the payload and the
/// sender.
pub fn receive_at_any<'a, 'b>(
    paths: &'a [Path<'b>],
) -> Result<(&'a Path<'b>, Vec<u8>, SocketAddr)> {
    let started = std::time::Instant::now();
    while started.elapsed() < IO_TIMEOUT {
        for path in paths {
            if let Some((payload, from)) = try_receive(&path.server) {
                return Ok((path, payload, from));
            }
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    anyhow::bail!("no backend received the datagram")
}
