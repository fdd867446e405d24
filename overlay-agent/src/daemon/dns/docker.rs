//! The resolver of a container that Docker's own DNS server serves as well.
//!
//! Programs ask [`ADDRESS`](super::ADDRESS), from where rules of the Docker engine lead them to its server. A
//! table of ours leads them here first ([`DnsRedirect`]). What no endpoint has is asked of Docker's server,
//! at the same address and with [`BYPASS_MARK`], which passes our table. So neither the engine's rules nor the port
//! of its server matter, both of which it changes.

use std::{
    io,
    net::{Ipv4Addr, SocketAddrV4},
    sync::Arc,
};

use socket2::{Domain, Socket, Type};
use tokio::net::{TcpSocket, UdpSocket};

use super::{
    answer::{Query, Transport},
    exchange::{QuerySocket, exchange},
    sockets::{self, SocketsError, StdSockets},
};
use crate::kernel::{
    dns_redirect::{DnsRedirect, DnsRedirectSpec},
    netns::{Netns, NetnsError},
    netns_worker::NetnsWorker,
};

/// Where the resolver is. The next agent's has the same place: connection tracking goes on to lead there whoever asks
/// often from the same ports. Port 53 stays free for a DNS server on all addresses.
const LISTEN_ADDRESS: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(127, 0, 0, 12), 20_053);

/// Of the packets to Docker's server: `ovlD`.
const BYPASS_MARK: u32 = 0x6f76_6c44;

/// Opens the sockets of a resolver in the network namespace of the calling thread, and leads queries there. With
/// them comes the namespace, by no path: an open file would keep others from unmounting that.
pub fn open() -> Result<(StdSockets, DnsRedirect, Netns), SocketsError> {
    let socket_error = |attempt| move |source| SocketsError::Socket { attempt, source };
    let sockets = match sockets::open(LISTEN_ADDRESS) {
        // A program of the container has it: any other will do.
        Err(SocketsError::AddressInUse(..)) => {
            sockets::open(SocketAddrV4::new(*LISTEN_ADDRESS.ip(), 0))
        }
        opened => opened,
    }?;
    let (udp, tcp) = sockets
        .addresses()
        .map_err(socket_error("read the resolver's port numbers"))?;
    let redirect = DnsRedirect::install(DnsRedirectSpec {
        original: super::ADDRESS,
        udp,
        tcp,
        bypass_mark: BYPASS_MARK,
    });
    let redirect = redirect.map_err(socket_error(
        "create the nftables tables `ip overlay_dns` and `ip overlay_names`",
    ))?;
    let netns = Netns::current().map_err(io::Error::other);
    Ok((
        sockets,
        redirect,
        netns.map_err(socket_error("open the network namespace"))?,
    ))
}

/// Docker's DNS server of one container.
#[derive(Debug)]
pub struct DockerDnsServer {
    netns: Arc<Netns>,
    visitor: NetnsWorker,
}

impl DockerDnsServer {
    pub fn new(netns: Netns, visitor: NetnsWorker) -> Self {
        Self {
            netns: Arc::new(netns),
            visitor,
        }
    }

    /// Its answer, as one to the client.
    pub async fn query(&self, query: &Query) -> io::Result<Vec<u8>> {
        let transport = query.transport();
        let opened = self
            .visitor
            .run(&self.netns, move || marked_socket(transport));
        let socket = opened
            .await
            .map_err(|error: NetnsError| io::Error::other(error))??;
        let socket = match transport {
            Transport::Udp => QuerySocket::Udp(UdpSocket::from_std(socket.into())?),
            Transport::Tcp => QuerySocket::Tcp(TcpSocket::from_std_stream(socket.into())),
        };
        exchange(query, socket, super::ADDRESS.into()).await
    }
}

fn marked_socket(transport: Transport) -> io::Result<Socket> {
    let kind = match transport {
        Transport::Udp => Type::DGRAM,
        Transport::Tcp => Type::STREAM,
    };
    let socket = Socket::new(Domain::IPV4, kind.nonblocking(), None)?;
    socket.set_mark(BYPASS_MARK)?;
    // From here the answer that there is no such name is let through.
    socket.bind(&SocketAddrV4::new(*LISTEN_ADDRESS.ip(), 0).into())?;
    Ok(socket)
}
