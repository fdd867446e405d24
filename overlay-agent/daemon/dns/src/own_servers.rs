//! The upstream DNS servers of a container that does not use the host's resolvers, such as those of
//! Podman's `--dns` option.

use std::{
    io,
    net::SocketAddr,
    sync::{Arc, atomic::AtomicUsize},
};

use overlay_kernel::namespaces::{netns::Netns, netns_worker::NetnsWorker};
use socket2::{Domain, Socket, Type};
use tokio::{
    net::{TcpSocket, UdpSocket},
    time::Instant,
};

use super::{answer::Transport, exchange::QuerySocket};

/// The DNS servers that are requested for one endpoint.
#[derive(Debug, Clone, Default)]
pub struct RequestedServers {
    pub servers: Vec<SocketAddr>,
    /// The subset of `servers` that is queried from the container's network namespace. The others
    /// are queried from the host's.
    pub from_container: Vec<SocketAddr>,
    /// The time until which forwarded queries wait, because the runtime may still report servers.
    pub pending_until: Option<Instant>,
}

/// The DNS servers of one container, with the means to reach them.
#[derive(Debug, Default)]
pub struct OwnServers {
    pub(super) requested: RequestedServers,
    /// The container's network namespace, if a server is queried from there.
    pub(super) netns: Option<(Arc<Netns>, NetnsWorker)>,
    /// Index of the server that last responded successfully.
    pub(super) preferred: AtomicUsize,
}

impl OwnServers {
    pub(super) fn is_default(&self) -> bool {
        self.requested.servers.is_empty() && self.requested.pending_until.is_none()
    }

    /// Opens a socket for a query to `server`.
    pub(super) async fn open(
        &self,
        transport: Transport,
        server: SocketAddr,
    ) -> io::Result<QuerySocket> {
        let is_inside = self.requested.from_container.contains(&server);
        let Some((netns, worker)) = self.netns.as_ref().filter(|_| is_inside) else {
            return QuerySocket::in_host_netns(transport, server).await;
        };
        let kind = match transport {
            Transport::Udp => Type::DGRAM,
            Transport::Tcp => Type::STREAM,
        };
        let open = move || Socket::new(Domain::for_address(server), kind.nonblocking(), None);
        let socket = worker.run(netns, open).await.map_err(io::Error::other)??;
        Ok(match transport {
            Transport::Udp => QuerySocket::Udp(UdpSocket::from_std(socket.into())?),
            Transport::Tcp => QuerySocket::Tcp(TcpSocket::from_std_stream(socket.into())),
        })
    }
}
