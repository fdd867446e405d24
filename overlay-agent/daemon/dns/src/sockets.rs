//! Opens the UDP and TCP sockets of a container's DNS resolver, and waits for their release.

use std::{
    io,
    net::{IpAddr, SocketAddr, SocketAddrV4, TcpListener, UdpSocket},
    time::Duration,
};

use overlay_dataplane::desired::NetnsRef;
use overlay_kernel::namespaces::netns::Netns;
use overlay_primitives::diagnostic::REMEDY;
use overlay_syscalls::udp_sockets;
use rustix::net::{
    AddressFamily, SocketFlags, SocketType, bind, listen, socket_with,
    sockopt::{set_ip_freebind, set_socket_reuseaddr},
};
use tokio::time::{sleep, timeout};

/// Maximum time that [`wait_for_release`] waits.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Listen backlog of the TCP socket.
const BACKLOG: i32 = 64;

/// Error from opening a resolver's sockets.
#[derive(Debug, thiserror::Error)]
pub enum SocketsError {
    #[error(
        "another process in the namespace is listening on {0} {1}{REMEDY}stop that process or \
         move it to another address, then attach the endpoint again"
    )]
    AddressInUse(&'static str, SocketAddr),
    #[error("cannot {attempt}: {source}")]
    Socket {
        attempt: &'static str,
        source: io::Error,
    },
}

/// A resolver's sockets before they are registered with tokio. They are opened on a short-lived
/// thread inside the container's network namespace.
#[derive(Debug)]
pub struct StdSockets {
    udp: UdpSocket,
    tcp: TcpListener,
}

/// A resolver's sockets, registered with the tokio runtime and ready to be served.
#[derive(Debug)]
pub struct Sockets {
    pub udp: tokio::net::UdpSocket,
    pub tcp: tokio::net::TcpListener,
    /// The address to which both sockets are bound.
    pub address: IpAddr,
    pub udp_inode: u64,
}

/// Opens the sockets in the network namespace of the calling thread.
pub fn open(address: impl Into<SocketAddr>) -> Result<StdSockets, SocketsError> {
    let address = address.into();
    let family = match address {
        SocketAddr::V4(_) => AddressFamily::INET,
        SocketAddr::V6(_) => AddressFamily::INET6,
    };
    let open = |kind, protocol| {
        let socket_error = |attempt| {
            move |error: rustix::io::Errno| match error {
                rustix::io::Errno::ADDRINUSE => SocketsError::AddressInUse(protocol, address),
                error => SocketsError::Socket {
                    attempt,
                    source: error.into(),
                },
            }
        };
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket =
            socket_with(family, kind, flags, None).map_err(socket_error("open a socket"))?;
        // `IP_FREEBIND` allows binding while the loopback interface is still down.
        set_ip_freebind(&socket, true).map_err(socket_error("set IP_FREEBIND"))?;
        if kind == SocketType::STREAM {
            // Connections of a previous resolver may still be closing on this port.
            set_socket_reuseaddr(&socket, true).map_err(socket_error("set SO_REUSEADDR"))?;
        }
        bind(&socket, &address).map_err(socket_error("bind the socket"))?;
        if kind == SocketType::STREAM {
            listen(&socket, BACKLOG).map_err(socket_error("listen"))?;
        }
        Ok(socket)
    };
    Ok(StdSockets {
        udp: open(SocketType::DGRAM, "UDP")?.into(),
        tcp: open(SocketType::STREAM, "TCP")?.into(),
    })
}

impl StdSockets {
    /// Returns the local addresses of the UDP socket and the TCP socket, in that order.
    pub fn addresses(&self) -> io::Result<(SocketAddrV4, SocketAddrV4)> {
        let v4 = |address| match address {
            SocketAddr::V4(address) => Ok(address),
            SocketAddr::V6(_) => Err(io::Error::from(io::ErrorKind::AddrNotAvailable)),
        };
        Ok((v4(self.udp.local_addr()?)?, v4(self.tcp.local_addr()?)?))
    }

    /// Registers the sockets with the caller's tokio runtime.
    pub fn into_async(self) -> Result<Sockets, SocketsError> {
        let socket_error = |source| SocketsError::Socket {
            attempt: "register the sockets with the async runtime",
            source,
        };
        let status = rustix::fs::fstat(&self.udp).map_err(io::Error::from);
        Ok(Sockets {
            address: self.udp.local_addr().map_err(socket_error)?.ip(),
            udp_inode: status.map_err(socket_error)?.st_ino,
            udp: tokio::net::UdpSocket::from_std(self.udp).map_err(socket_error)?,
            tcp: tokio::net::TcpListener::from_std(self.tcp).map_err(socket_error)?,
        })
    }
}

/// Waits until the kernel has released the port of a UDP socket that the agent has closed.
///
/// A child process that another thread is starting has a copy of every descriptor until it calls
/// `execve`. A UDP socket stays bound until its last descriptor is closed.
pub async fn wait_for_release(netns: &NetnsRef, inode: u64) {
    // No process can need the port of a deleted namespace.
    let Ok(netns) = Netns::open(netns) else {
        return;
    };
    let released = async move {
        while udp_sockets::is_bound(inode).unwrap_or(false) {
            sleep(RELEASE_POLL_INTERVAL).await;
        }
    };
    let waited = netns
        .run(move || async move { timeout(RELEASE_TIMEOUT, released).await })
        .await;
    if !matches!(waited, Ok(Ok(()))) {
        tracing::debug!("the DNS resolver's port in {netns} may still be in use");
    }
}
