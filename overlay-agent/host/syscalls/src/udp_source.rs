//! Looks up the source address of a UDP datagram, or chooses it for a socket that is bound to the
//! wildcard address.

use std::{
    io::{self, IoSlice},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    os::fd::AsRawFd,
};

use nix::sys::socket::{ControlMessage, MsgFlags, SockaddrStorage, sendmsg};
use overlay_primitives::address::bypass::BYPASS_MARK;

use crate::packet_socket::set_option;

/// Returns the source address that this host uses to reach `other`. The kernel only performs a
/// route lookup and sends no packet. The lookup ignores the routes that the host has chosen.
pub fn source_address_for(other: IpAddr) -> io::Result<IpAddr> {
    query_source(other, false)
}

/// Like [`source_address_for`], but avoids temporary IPv6 addresses (RFC 8981), which expire within
/// days. Use this function for an address that is stored or advertised.
pub fn stable_source_address_for(other: IpAddr) -> io::Result<IpAddr> {
    query_source(other, true)
}

fn query_source(other: IpAddr, is_stable: bool) -> io::Result<IpAddr> {
    let any: SocketAddr = match other {
        IpAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        IpAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let socket = UdpSocket::bind(any)?;
    // Only a process with `CAP_NET_ADMIN` can set a mark.
    let _unprivileged = socket2::SockRef::from(&socket).set_mark(BYPASS_MARK);
    if is_stable && other.is_ipv6() {
        let (option, value) = (libc::IPV6_ADDR_PREFERENCES, libc::IPV6_PREFER_SRC_PUBLIC);
        set_option(&socket, libc::IPPROTO_IPV6, option, value)?;
    }
    socket.connect((other, 9))?;
    Ok(socket.local_addr()?.ip())
}

/// Sends `bytes` without blocking. `to` must have the socket's address family. `hop_limit`
/// replaces the default IPv4 TTL or IPv6 hop limit.
pub fn send_from(
    socket: &impl AsRawFd,
    from: IpAddr,
    to: SocketAddr,
    hop_limit: Option<u8>,
    bytes: &[u8],
) -> io::Result<()> {
    let hop_limit = hop_limit.map(libc::c_int::from);
    let hop_limit = hop_limit.as_ref().map(|limit| match from {
        IpAddr::V4(_) => ControlMessage::Ipv4Ttl(limit),
        IpAddr::V6(_) => ControlMessage::Ipv6HopLimit(limit),
    });
    let send = |source: ControlMessage<'_>| {
        let (data, to) = ([IoSlice::new(bytes)], SockaddrStorage::from(to));
        let flags = MsgFlags::MSG_DONTWAIT;
        let options = Vec::from_iter([source].into_iter().chain(hop_limit));
        sendmsg(socket.as_raw_fd(), &data, &options, flags, Some(&to))?;
        Ok(())
    };
    let send_ipv6 = |from: Ipv6Addr| {
        send(ControlMessage::Ipv6PacketInfo(&libc::in6_pktinfo {
            ipi6_addr: libc::in6_addr {
                s6_addr: from.octets(),
            },
            ipi6_ifindex: 0,
        }))
    };
    match (from, to) {
        (IpAddr::V4(from), SocketAddr::V4(_)) => {
            send(ControlMessage::Ipv4PacketInfo(&libc::in_pktinfo {
                ipi_ifindex: 0,
                ipi_spec_dst: libc::in_addr {
                    s_addr: u32::from_ne_bytes(from.octets()),
                },
                ipi_addr: libc::in_addr { s_addr: 0 },
            }))
        }
        (IpAddr::V4(from), SocketAddr::V6(_)) => send_ipv6(from.to_ipv6_mapped()),
        (IpAddr::V6(from), _) => send_ipv6(from),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn wildcard_socket_sends_from_the_chosen_address() {
        let receiver = UdpSocket::bind("127.0.0.1:0").unwrap();
        (receiver.set_read_timeout(Some(Duration::from_secs(10)))).unwrap();
        let sender = UdpSocket::bind("0.0.0.0:0").unwrap();
        let from = IpAddr::from([127, 0, 0, 9]);
        send_from(
            &sender,
            from,
            receiver.local_addr().unwrap(),
            Some(2),
            b"probe",
        )
        .unwrap();
        assert_eq!(receiver.recv_from(&mut [0; 8]).unwrap().1.ip(), from);
    }
}
