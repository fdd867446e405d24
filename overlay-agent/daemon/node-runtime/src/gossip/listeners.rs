//! Binds the TCP control socket and the UDP gossip socket on which other nodes reach this node.

use std::{
    io,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    os::fd::AsFd,
    time::Duration,
};

use overlay_transport::control::socket::tcp_socket;
use rustix::net::{AddressFamily, SocketType, sockopt};
use tokio::{
    net::{TcpListener, UdpSocket},
    time::sleep,
};

/// Size of the gossip socket's receive buffer, in bytes. It holds a burst from a thousand nodes.
const RECV_BUFFER_BYTES: usize = 4 << 20;
/// Length of the queue of TCP connections that have not been accepted yet.
const BACKLOG: u32 = 1024;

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
        let control = bind_control(address, false).map_err(failed("TCP"))?;
        let gossip = bind_gossip_with_retry(address, false)
            .await
            .map_err(failed("UDP"))?;
        Ok(Self { control, gossip })
    }

    /// Binds both sockets on each of `addresses` that sockets on `main` do not cover. The host may
    /// get such an address later. The node works without these sockets, so a failure is only logged.
    pub async fn bind_additional(main: SocketAddr, addresses: &[IpAddr]) -> Vec<Self> {
        let mut all = Vec::new();
        for &ip in addresses {
            if covers(main.ip(), ip) {
                continue;
            }
            let address = SocketAddr::new(ip, main.port());
            match Self::bind_unassigned(address).await {
                Ok(sockets) => all.push(sockets),
                Err(error) => {
                    tracing::warn!(%address, %error, "failed to listen for other nodes on an additional address");
                }
            }
        }
        all
    }

    async fn bind_unassigned(address: SocketAddr) -> io::Result<Self> {
        let control = bind_control(address, true)?;
        let gossip = bind_gossip_with_retry(address, true).await?;
        Ok(Self { control, gossip })
    }
}

/// Whether a socket that is bound to `bound` receives the packets for `address`.
fn covers(bound: IpAddr, address: IpAddr) -> bool {
    bound == address || (bound.is_unspecified() && (bound.is_ipv6() || address.is_ipv4()))
}

/// Lets `socket` bind `address` while the host lacks it, or while it is tentative.
fn allow_unassigned(socket: impl AsFd, address: SocketAddr) -> io::Result<()> {
    match address {
        SocketAddr::V4(_) => sockopt::set_ip_freebind(socket, true)?,
        SocketAddr::V6(_) => sockopt::set_ipv6_freebind(socket, true)?,
    }
    Ok(())
}

fn bind_control(address: SocketAddr, may_be_unassigned: bool) -> io::Result<TcpListener> {
    let socket = tcp_socket(address)?;
    if may_be_unassigned {
        allow_unassigned(&socket, address)?;
    }
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

async fn bind_gossip_with_retry(
    address: SocketAddr,
    may_be_unassigned: bool,
) -> io::Result<UdpSocket> {
    const MAX_ATTEMPTS: u32 = 20;
    for _ in 0..MAX_ATTEMPTS {
        match bind_gossip(address, may_be_unassigned) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                sleep(Duration::from_millis(100)).await;
            }
            bound => return bound,
        }
    }
    bind_gossip(address, may_be_unassigned)
}

/// Binds the gossip socket. A socket that is bound to `[::]` also receives IPv4.
fn bind_gossip(address: SocketAddr, may_be_unassigned: bool) -> io::Result<UdpSocket> {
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
    overlay_transport::route_bypass::mark(&socket)?;
    if address.is_ipv6() {
        let all = address.ip() == IpAddr::V6(Ipv6Addr::UNSPECIFIED);
        sockopt::set_ipv6_v6only(&socket, !all)?;
    }
    if may_be_unassigned {
        allow_unassigned(&socket, address)?;
    }
    // Only the privileged `SO_RCVBUFFORCE` can exceed `net.core.rmem_max`, whose default holds
    // about a hundred datagrams. Failure is tolerable: a smaller buffer loses datagrams in bursts,
    // and anti-entropy repairs the loss.
    let _smaller = sockopt::set_socket_recv_buffer_size_force(&socket, RECV_BUFFER_BYTES)
        .or_else(|_| sockopt::set_socket_recv_buffer_size(&socket, RECV_BUFFER_BYTES));
    rustix::net::bind(&socket, &address)?;
    UdpSocket::from_std(std::net::UdpSocket::from(socket))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn additional_sockets_bind_the_addresses_that_the_main_sockets_do_not_cover() {
        let [own, unassigned] = [[127, 0, 0, 1], [192, 0, 2, 99]].map(IpAddr::from);
        let addresses = [own, unassigned];
        let bound = NodeSockets::bind_additional((own, 0).into(), &addresses).await;
        let bound = Vec::from_iter(bound.iter().map(|it| it.gossip.local_addr().unwrap().ip()));
        assert_eq!(bound, [unassigned]);

        let [any_v4, any_v6, v6] = ["0.0.0.0", "::", "2001:db8::1"].map(|it| it.parse().unwrap());
        assert!(covers(any_v4, own) && covers(any_v6, own) && covers(any_v6, v6));
        assert!(!covers(any_v4, v6));
    }
}
