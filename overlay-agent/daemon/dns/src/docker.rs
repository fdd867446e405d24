//! DNS resolver for a container in which Docker's embedded DNS server also runs.
//!
//! Applications send queries to [`ADDRESS`](super::ADDRESS), and Docker's NAT rules redirect them
//! to Docker's server. Our nftables table ([`DnsRedirect`]) redirects them to this resolver first.
//! Queries that match no endpoint are forwarded to the same address with the packet mark
//! [`BYPASS_MARK`], which skips our table and so reaches Docker's server. This resolver therefore
//! depends neither on Docker's rules nor on the port of its server, both of which Docker changes.
//!
//! Docker's server may forward a query from the host, where no policy applies. A container without
//! egress therefore reaches that server only with queries for the [`AllowedNames`].
//!
//! Docker starts its server when a container joins its first user-defined network. A container with
//! `--network none`, as Nomad creates them, has no server until then.

use std::{
    fs::File,
    io::{self, BufRead as _, BufReader},
    net::{Ipv4Addr, SocketAddrV4},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use overlay_kernel::{
    counters::container_drops::ContainerDrops,
    namespaces::{
        dns_redirect::{AllowedNames, DnsRedirect, DnsRedirectSpec},
        netns::{Netns, NetnsError},
        netns_worker::NetnsWorker,
    },
};
use overlay_primitives::address::host_socket::HostSocket;
use overlay_syscalls::proc_net::parse_socket_line;
use socket2::{Domain, Socket, Type};
use tokio::{
    net::{TcpSocket, UdpSocket},
    sync::{Mutex, watch},
};

use super::{
    answer::{Query, Transport},
    exchange::{QuerySocket, exchange},
    sockets::{self, SocketsError, StdSockets},
};

/// Address that the resolver listens on. Port 53 is left free for a DNS server in the container
/// that binds the wildcard address. The address is fixed across agent restarts, because on a kernel
/// without conntrack zones, clients that reuse their source port keep reaching the old address.
const LISTEN_ADDRESS: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(127, 0, 0, 12), 20_053);

/// Packet mark (ASCII `ovlD`) that exempts queries for Docker's DNS server from our redirect.
const BYPASS_MARK: u32 = 0x6f76_6c44;

/// Minimum interval between two searches for Docker's DNS server in one container.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of sockets that a search reads, so that a container cannot prolong the search.
const MAX_SEARCHED_SOCKETS: usize = 1024;

/// Returns whether Docker's DNS server listens in `netns`.
pub async fn has_server(netns: &Netns) -> bool {
    let found = netns.run(async || has_server_in_current_netns());
    found.await.unwrap_or(false)
}

fn has_server_in_current_netns() -> bool {
    let table = File::open("/proc/thread-self/net/udp").map(BufReader::new);
    table.is_ok_and(|table| {
        let lines = table.lines().map_while(Result::ok);
        let mut lines = lines.take(MAX_SEARCHED_SOCKETS);
        lines.any(|line| parse_socket_line(&line, true).is_some_and(|it| is_server(&it)))
    })
}

/// The Docker daemon runs as root, and binds the resolver's IP address with an ephemeral port.
fn is_server(socket: &HostSocket) -> bool {
    socket.address == *super::ADDRESS.ip()
        && socket.port != super::ADDRESS.port()
        && socket.is_root
        && !socket.is_connected
}

/// Opens the resolver's sockets in the calling thread's network namespace, and installs the
/// redirect to them.
///
/// Also returns a handle to the namespace. The handle is not opened through the namespace's bind
/// mount, because an open file there would prevent other software from unmounting it.
pub fn open(
    allowed: AllowedNames,
    drops: &ContainerDrops,
) -> Result<(StdSockets, DnsRedirect, Netns), SocketsError> {
    let socket_error = |attempt| move |source| SocketsError::Socket { attempt, source };
    let sockets = match sockets::open(LISTEN_ADDRESS) {
        // A process in the container uses the port, so fall back to an ephemeral port.
        Err(SocketsError::AddressInUse(..)) => {
            sockets::open(SocketAddrV4::new(*LISTEN_ADDRESS.ip(), 0))
        }
        opened => opened,
    }?;
    let (udp, tcp) = sockets
        .addresses()
        .map_err(socket_error("read the resolver's port numbers"))?;
    let spec = DnsRedirectSpec {
        original: super::ADDRESS,
        udp,
        tcp,
        bypass_mark: BYPASS_MARK,
    };
    let redirect = DnsRedirect::install(spec, allowed, drops).map_err(socket_error(
        "create the nftables tables `ip overlay_dns` and `ip overlay_names`",
    ))?;
    let netns = Netns::current().map_err(io::Error::other);
    Ok((
        sockets,
        redirect,
        netns.map_err(socket_error("open the network namespace"))?,
    ))
}

/// Client for Docker's embedded DNS server in one container.
#[derive(Debug)]
pub struct DockerDnsServer {
    netns: Arc<Netns>,
    netns_worker: NetnsWorker,
    /// Stays set once it is set, because the server only pauses while the Docker daemon is down.
    exists: AtomicBool,
    last_search: Mutex<Option<Instant>>,
    /// Dropping this sender cancels the pending queries, which would keep the namespace alive.
    lifetime: watch::Sender<()>,
}

impl DockerDnsServer {
    /// Unless the server is known to exist, it counts as absent until [`Self::search`] finds it.
    pub fn new(netns: Netns, netns_worker: NetnsWorker, is_known: bool) -> Self {
        Self {
            netns: Arc::new(netns),
            netns_worker,
            exists: AtomicBool::new(is_known),
            last_search: Mutex::default(),
            lifetime: watch::Sender::new(()),
        }
    }

    pub fn exists(&self) -> bool {
        self.exists.load(Ordering::Relaxed)
    }

    /// Looks for an absent server in the container, at most once per [`SEARCH_INTERVAL`].
    pub async fn search(&self) {
        if self.exists() {
            return;
        }
        // The lock makes concurrent queries wait for the result.
        let mut last_search = self.last_search.lock().await;
        if last_search.is_none_or(|it| it.elapsed() >= SEARCH_INTERVAL) {
            let found = (self.netns_worker).run(&self.netns, has_server_in_current_netns);
            let is_found = found.await.unwrap_or(false);
            self.exists.fetch_or(is_found, Ordering::Relaxed);
            *last_search = Some(Instant::now());
        }
    }

    /// Forwards `query` to Docker's DNS server and returns the response to send to the client.
    /// Returns `None` if this client is dropped first.
    pub fn query(&self, query: Query) -> impl Future<Output = Option<io::Result<Vec<u8>>>> + use<> {
        let (netns, worker) = (Arc::clone(&self.netns), self.netns_worker.clone());
        let mut lifetime = self.lifetime.subscribe();
        async move {
            tokio::select! {
                biased;
                _dropped = lifetime.changed() => None,
                response = query_in(&netns, &worker, &query) => Some(response),
            }
        }
    }
}

async fn query_in(netns: &Arc<Netns>, worker: &NetnsWorker, query: &Query) -> io::Result<Vec<u8>> {
    let transport = query.transport();
    let opened = worker.run(netns, move || marked_socket(transport));
    let socket = opened
        .await
        .map_err(|error: NetnsError| io::Error::other(error))??;
    let socket = match transport {
        Transport::Udp => QuerySocket::Udp(UdpSocket::from_std(socket.into())?),
        Transport::Tcp => QuerySocket::Tcp(TcpSocket::from_std_stream(socket.into())),
    };
    exchange(query, socket, super::ADDRESS.into()).await
}

fn marked_socket(transport: Transport) -> io::Result<Socket> {
    let kind = match transport {
        Transport::Udp => Type::DGRAM,
        Transport::Tcp => Type::STREAM,
    };
    let socket = Socket::new(Domain::IPV4, kind.nonblocking(), None)?;
    socket.set_mark(BYPASS_MARK)?;
    // An nftables rule drops NXDOMAIN responses from Docker's server unless they are sent to the
    // resolver's address, so bind to that address.
    socket.bind(&SocketAddrV4::new(*LISTEN_ADDRESS.ip(), 0).into())?;
    Ok(socket)
}
