//! The node's UDP sockets, and the choice among them for each datagram.

use std::{
    future::poll_fn,
    io,
    net::{IpAddr, SocketAddr},
    sync::atomic::{AtomicUsize, Ordering},
    task::Poll,
};

use overlay_primitives::address::scope::{is_public, is_public_uplink};
use overlay_syscalls::udp_source::source_address_for;
use tokio::{io::ReadBuf, net::UdpSocket};

/// One socket for each address on which the node listens.
pub(crate) struct GossipSockets {
    /// The sockets with their bound addresses. The list is never empty.
    all: Vec<(IpAddr, UdpSocket)>,
    /// The address of the host's public NIC, or of the uplink to which the host has failed over.
    uplink: Option<IpAddr>,
    /// Whether `uplink` is public, and the VTEP of its IP family is private.
    is_public_uplink: bool,
    /// The index of the socket that is polled first. The index rotates, so that a flood on one socket
    /// cannot starve the other sockets.
    next: AtomicUsize,
}

impl GossipSockets {
    pub fn new(main: UdpSocket, additional: Vec<UdpSocket>, uplink: Option<IpAddr>) -> Self {
        let with_address = |socket: UdpSocket| {
            let bound = socket.local_addr().map(|it| it.ip());
            (bound.unwrap_or(IpAddr::from([0; 4])), socket)
        };
        let all = std::iter::once(main).chain(additional);
        Self {
            all: all.map(with_address).collect(),
            uplink,
            is_public_uplink: false,
            next: AtomicUsize::default(),
        }
    }

    pub fn with_vteps(mut self, mut vteps: impl Iterator<Item = IpAddr>) -> Self {
        self.is_public_uplink =
            (self.uplink).is_some_and(|it| vteps.any(|vtep| is_public_uplink(vtep, it)));
        self
    }

    pub fn iter(&self) -> impl Iterator<Item = &UdpSocket> {
        self.all.iter().map(|(_, socket)| socket)
    }

    /// Returns the address of the second uplink if the host reaches `to` through that uplink.
    pub fn uplink_for(&self, to: SocketAddr) -> Option<IpAddr> {
        let is_source = |uplink: &IpAddr| source_address_for(to.ip()).is_ok_and(|it| it == *uplink);
        // A routed fabric can have public addresses on its links, and private VTEPs on `lo`.
        let is_eligible = !self.is_public_uplink || is_public(to.ip());
        self.uplink.filter(|_| is_eligible).filter(is_source)
    }

    /// Whether the host has an uplink, but reaches `to` from its VTEP.
    pub fn avoids_uplink(&self, to: SocketAddr) -> bool {
        self.uplink.is_some() && self.uplink_for(to).is_none()
    }

    /// Returns the socket that is bound to `from`, or else the first socket for the IP family of
    /// `to`. Also returns the socket's bound address.
    pub fn select(&self, from: Option<IpAddr>, to: SocketAddr) -> (IpAddr, &UdpSocket) {
        let exact = self.all.iter().find(|(bound, _)| Some(*bound) == from);
        let mut in_family = (self.all.iter()).filter(|(bound, _)| bound.is_ipv4() == to.is_ipv4());
        let (bound, socket) = exact.or(in_family.next()).unwrap_or(&self.all[0]);
        (*bound, socket)
    }

    /// Receives a datagram on any socket. Returns that socket, and the datagram's length and source.
    pub async fn receive(&self, bytes: &mut [u8]) -> io::Result<(&UdpSocket, (usize, SocketAddr))> {
        let (first, count) = (self.next.fetch_add(1, Ordering::Relaxed), self.all.len());
        let (index, received) = poll_fn(|cx| {
            for index in (0..count).map(|offset| first.wrapping_add(offset) % count) {
                let mut buffer = ReadBuf::new(&mut bytes[..]);
                if let Poll::Ready(from) = self.all[index].1.poll_recv_from(cx, &mut buffer) {
                    return Poll::Ready((index, from.map(|from| (buffer.filled().len(), from))));
                }
            }
            Poll::Pending
        })
        .await;
        Ok((&self.all[index].1, received?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn datagrams_arrive_on_every_socket_and_leave_through_the_routed_one() {
        let bind = |address: &'static str| UdpSocket::bind(address);
        let main = bind("127.0.0.9:0").await.unwrap();
        let second = bind("127.0.0.1:0").await.unwrap();
        let peer = bind("127.0.0.1:0").await.unwrap();
        let [own, uplink, to] = [&main, &second, &peer].map(|it| it.local_addr().unwrap());
        let sockets = GossipSockets::new(main, vec![second], Some(uplink.ip()));
        for address in [own, uplink] {
            peer.send_to(b"probe", address).await.unwrap();
            let (socket, received) = sockets.receive(&mut [0; 8]).await.unwrap();
            assert_eq!((socket.local_addr().unwrap(), received), (address, (5, to)));
        }
        assert_eq!(sockets.select(None, to).0, own.ip());
        assert_eq!(sockets.select(sockets.uplink_for(to), to).0, uplink.ip());
    }
}
