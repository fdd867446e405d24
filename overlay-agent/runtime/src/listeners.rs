//! Binds the TCP control socket and the UDP gossip socket on which other nodes reach this node.

use std::{
    io,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use rustix::net::{AddressFamily, SocketType, sockopt};
use tokio::{
    net::{TcpListener, UdpSocket},
    time::sleep,
};

/// Size of the gossip socket's receive buffer, in bytes. It holds a burst from a thousand nodes.
const RECV_BUFFER_BYTES: usize = 4 << 20;

/// A failure to bind the control socket or the gossip socket.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot listen for other nodes on {protocol} {address}: {error}; check that the address \
     belongs to this host and that the port is free"
)]
pub struct ListenError {
    protocol: &'static str,
    address: SocketAddr,
    error: io::Error,
}

impl ListenError {
    /// Returns whether binding failed because the IP address is not assigned to this host.
    pub fn is_address_unavailable(&self) -> bool {
        self.error.kind() == io::ErrorKind::AddrNotAvailable
    }
}

/// A node's TCP control listener and UDP gossip socket, bound to the same address and port.
#[derive(Debug)]
pub struct NodeSockets {
    pub control: TcpListener,
    pub gossip: UdpSocket,
}

impl NodeSockets {
    /// Binds both sockets. If the UDP port is in use, retries for two seconds, because an exiting
    /// agent may still hold it.
    pub async fn bind(address: SocketAddr) -> Result<Self, ListenError> {
        let failed = |protocol| {
            move |error| ListenError {
                protocol,
                address,
                error,
            }
        };
        let control = TcpListener::bind(address).await.map_err(failed("TCP"))?;
        let gossip = bind_gossip_with_retry(address)
            .await
            .map_err(failed("UDP"))?;
        Ok(Self { control, gossip })
    }
}

async fn bind_gossip_with_retry(address: SocketAddr) -> io::Result<UdpSocket> {
    const MAX_ATTEMPTS: u32 = 20;
    for _ in 0..MAX_ATTEMPTS {
        match bind_gossip(address) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                sleep(Duration::from_millis(100)).await;
            }
            bound => return bound,
        }
    }
    bind_gossip(address)
}

/// Binds the gossip socket. A socket that is bound to `[::]` also receives IPv4.
fn bind_gossip(address: SocketAddr) -> io::Result<UdpSocket> {
    let family = match address {
        SocketAddr::V4(_) => AddressFamily::INET,
        SocketAddr::V6(_) => AddressFamily::INET6,
    };
    let socket = rustix::net::socket_with(
        family,
        SocketType::DGRAM,
        rustix::net::SocketFlags::CLOEXEC | rustix::net::SocketFlags::NONBLOCK,
        None,
    )?;
    if address.is_ipv6() {
        let all = address.ip() == IpAddr::V6(Ipv6Addr::UNSPECIFIED);
        sockopt::set_ipv6_v6only(&socket, !all)?;
    }
    // Only the privileged `SO_RCVBUFFORCE` can exceed `net.core.rmem_max`, whose default holds
    // about a hundred datagrams. Failure is tolerable: a smaller buffer loses datagrams in bursts,
    // and anti-entropy repairs the loss.
    let _smaller = sockopt::set_socket_recv_buffer_size_force(&socket, RECV_BUFFER_BYTES)
        .or_else(|_| sockopt::set_socket_recv_buffer_size(&socket, RECV_BUFFER_BYTES));
    rustix::net::bind(&socket, &address)?;
    UdpSocket::from_std(std::net::UdpSocket::from(socket))
}
