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

use std::{
    io,
    net::{Ipv4Addr, SocketAddrV4},
    sync::Arc,
};

use overlay_kernel::{
    counters::container_drops::ContainerDrops,
    namespaces::{
        dns_redirect::{AllowedNames, DnsRedirect, DnsRedirectSpec},
        netns::{Netns, NetnsError},
        netns_worker::NetnsWorker,
    },
};
use socket2::{Domain, Socket, Type};
use tokio::{
    net::{TcpSocket, UdpSocket},
    sync::watch,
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
    /// Dropping this sender cancels the pending queries, which would keep the namespace alive.
    lifetime: watch::Sender<()>,
}

impl DockerDnsServer {
    pub fn new(netns: Netns, netns_worker: NetnsWorker) -> Self {
        Self {
            netns: Arc::new(netns),
            netns_worker,
            lifetime: watch::Sender::new(()),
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
