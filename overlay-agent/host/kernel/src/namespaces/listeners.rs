//! Finds out through sock_diag(7) whether a socket would accept traffic to an address and port. The
//! application notices nothing.

use std::{
    collections::BTreeSet,
    io,
    net::IpAddr,
    ops::RangeInclusive,
    sync::atomic::{AtomicBool, Ordering},
};

use libc::NETLINK_SOCK_DIAG;
use overlay_primitives::address::port::Protocol;
use overlay_syscalls::netlink::{
    query::{DUMP, QuerySocket},
    wire::Request,
};
use rustix::net::netdevice::name_to_index;

const SOCK_DIAG_BY_FAMILY: u16 = 20;
/// Socket states from include/net/tcp_states.h. An unconnected UDP socket is in `TCP_CLOSE`.
const TCP_CLOSE: u32 = 7;
const TCP_LISTEN: u32 = 10;
/// Maximum number of ports that are looked up in a search of a port range.
const MAX_CANDIDATES: usize = 256;

/// Whether the kernel is known to have the diagnostics modules for TCP and for UDP.
static IS_SUPPORTED: [AtomicBool; 2] = [const { AtomicBool::new(false) }; 2];

/// The sockets behind one interface, in the network namespace of the thread that opened this value.
#[derive(Debug)]
pub struct Listeners {
    socket: QuerySocket,
    /// The index of the interface, or 0 if the container has renamed it.
    pub interface: u32,
}

impl Listeners {
    pub fn open(interface: &str) -> io::Result<Self> {
        let socket = QuerySocket::open(NETLINK_SOCK_DIAG)?;
        let interface = name_to_index(&socket.socket, interface).unwrap_or(0);
        Ok(Self { socket, interface })
    }

    /// Returns whether a socket accepts new traffic to `address` and `port`.
    ///
    /// The kernel performs the same lookup as for a received packet. The result therefore respects
    /// bound addresses, `IPV6_V6ONLY` and `SO_BINDTODEVICE`, and takes constant time.
    pub fn accepts(&mut self, address: IpAddr, protocol: Protocol, port: u16) -> io::Result<bool> {
        let mut local = [0; 16];
        let family = match address {
            IpAddr::V4(address) => {
                local[..4].copy_from_slice(&address.octets());
                libc::AF_INET
            }
            IpAddr::V6(address) => {
                local = address.octets();
                libc::AF_INET6
            }
        };
        let (port, any_port, any_address) = (port.to_be_bytes(), [0; 2], [0; 16]);
        // For UDP, the kernel expects source and destination to be swapped (net/ipv4/udp_diag.c).
        let tuple: [&[u8]; 4] = match protocol {
            Protocol::Tcp => [&port, &any_port, &local, &any_address],
            Protocol::Udp => [&any_port, &port, &any_address, &local],
        };
        let no_cookie = [0xff; 8];
        let id = [
            &tuple.concat()[..],
            &self.interface.to_ne_bytes(),
            &no_cookie,
        ]
        .concat();
        match self.socket.query(request(family, protocol, 0, &id), |_| {}) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                // A missing module causes the same error as a missing socket, but also fails dumps.
                let is_supported = &IS_SUPPORTED[usize::from(protocol == Protocol::Udp)];
                if !is_supported.load(Ordering::Relaxed) {
                    if let Err(error) = self.bound_ports(libc::AF_INET, protocol)
                        && error.kind() != io::ErrorKind::FileTooLarge
                    {
                        return Err(error);
                    }
                    is_supported.store(true, Ordering::Relaxed);
                }
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    /// Returns a port in `ports` on which a socket accepts new traffic to `address`. This scans a
    /// hash table of the kernel, so it is slower than [`Self::accepts`].
    pub fn find(
        &mut self,
        address: IpAddr,
        protocol: Protocol,
        ports: RangeInclusive<u16>,
    ) -> io::Result<Option<u16>> {
        // IPv6 sockets can also accept IPv4 traffic.
        let mut bound = self.bound_ports(libc::AF_INET6, protocol)?;
        if address.is_ipv4() {
            bound.extend(self.bound_ports(libc::AF_INET, protocol)?);
        }
        for &port in bound.range(ports).take(MAX_CANDIDATES) {
            if self.accepts(address, protocol, port)? {
                return Ok(Some(port));
            }
        }
        Ok(None)
    }

    /// Returns the ports of the listening TCP sockets or unconnected UDP sockets of a family.
    fn bound_ports(&mut self, family: i32, protocol: Protocol) -> io::Result<BTreeSet<u16>> {
        let mut ports = BTreeSet::new();
        let dump = request(family, protocol, DUMP, &[0; 48]);
        self.socket.query(dump, |message| {
            // In `struct inet_diag_msg`, the local port follows four one-byte fields.
            let port = message.get(4..).and_then(<[u8]>::first_chunk);
            ports.extend(port.copied().map(u16::from_be_bytes));
        })?;
        Ok(ports)
    }
}

/// Builds a `struct inet_diag_req_v2`. `id` is its `struct inet_diag_sockid`.
fn request(family: i32, protocol: Protocol, flags: u16, id: &[u8]) -> Request {
    let (protocol, state) = match protocol {
        Protocol::Tcp => (libc::IPPROTO_TCP, TCP_LISTEN),
        Protocol::Udp => (libc::IPPROTO_UDP, TCP_CLOSE),
    };
    let header = [family as u8, protocol as u8, 0, 0];
    let body = [&header[..], &(1_u32 << state).to_ne_bytes(), id].concat();
    Request::with_body(SOCK_DIAG_BY_FAMILY, flags, &body)
}
