//! Exchanges ICMP echoes over a raw socket. Starting ping(8) costs 20 ms in user-mode Linux.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, UdpSocket},
    sync::atomic::{AtomicU16, Ordering},
    time::{Duration, Instant},
};

use anyhow::Result;
use rustix::net::{AddressFamily, SocketFlags, SocketType, ipproto, socket_with};

use super::udp::enlarge_receive_buffer;
use crate::lab::{Netns, internet_checksum, poll::wait_readable, set_option};

/// Whether requests may be fragmented.
#[derive(Debug, Clone, Copy)]
pub(super) enum Fragmentation {
    Forbidden,
    Allowed,
}

/// A series of echo requests to one address.
pub(super) struct IcmpEcho {
    // `UdpSocket` is used only for its send and receive methods, which work on any socket.
    socket: UdpSocket,
    to: IpAddr,
    identifier: u16,
    /// The expected replies that have not arrived yet.
    pending: BTreeSet<Vec<u8>>,
}

impl IcmpEcho {
    pub fn open(from: &Netns, to: IpAddr) -> Result<Self> {
        static NEXT_IDENTIFIER: AtomicU16 = AtomicU16::new(0x8000);
        let (family, protocol) = match to {
            IpAddr::V4(_) => (AddressFamily::INET, ipproto::ICMP),
            IpAddr::V6(_) => (AddressFamily::INET6, ipproto::ICMPV6),
        };
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let open = || socket_with(family, SocketType::RAW, flags, Some(protocol));
        let socket = UdpSocket::from(from.enter(open)??);
        enlarge_receive_buffer(&socket)?;
        Ok(Self {
            socket,
            to,
            identifier: NEXT_IDENTIFIER.fetch_add(1, Ordering::Relaxed),
            pending: BTreeSet::new(),
        })
    }

    pub fn set_fragmentation(&self, fragmentation: Fragmentation) -> io::Result<()> {
        let (ipv4, ipv6) = match fragmentation {
            Fragmentation::Forbidden => (libc::IP_PMTUDISC_DO, libc::IPV6_PMTUDISC_DO),
            Fragmentation::Allowed => (libc::IP_PMTUDISC_DONT, libc::IPV6_PMTUDISC_DONT),
        };
        match self.to {
            IpAddr::V4(_) => self.set(libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, ipv4),
            IpAddr::V6(_) => self.set(libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER, ipv6),
        }
    }

    pub fn set_tos(&self, tos: u8) -> io::Result<()> {
        match self.to {
            IpAddr::V4(_) => self.set(libc::IPPROTO_IP, libc::IP_TOS, tos.into()),
            IpAddr::V6(_) => self.set(libc::IPPROTO_IPV6, libc::IPV6_TCLASS, tos.into()),
        }
    }

    fn set(&self, level: libc::c_int, name: libc::c_int, value: libc::c_int) -> io::Result<()> {
        set_option(&self.socket, level, name, value)
    }

    /// Sends a request with `size` bytes of payload.
    pub fn send(&mut self, sequence: u16, size: u32) -> io::Result<()> {
        let types = if self.to.is_ipv4() {
            [8, 0]
        } else {
            [128, 129]
        };
        let [request, reply] = types.map(|kind: u8| {
            let mut message = vec![kind, 0, 0, 0];
            message.extend(self.identifier.to_be_bytes());
            message.extend(sequence.to_be_bytes());
            message.extend((0..size).map(|at| (at % 251) as u8));
            // The kernel computes and verifies the checksum only for ICMPv6.
            if self.to.is_ipv4() {
                let checksum = internet_checksum(&message);
                message[2..4].copy_from_slice(&checksum.to_be_bytes());
            }
            message
        });
        self.pending.insert(reply);
        self.socket.send_to(&request, (self.to, 0)).map(drop)
    }

    /// Waits for the replies, and returns the number of requests without an intact reply.
    pub fn count_lost(mut self, timeout: Duration) -> io::Result<usize> {
        let deadline = Instant::now() + timeout;
        let mut packet = vec![0_u8; 65536];
        while !self.pending.is_empty() && Instant::now() < deadline {
            let left = deadline.saturating_duration_since(Instant::now());
            wait_readable(&self.socket, left)?;
            while !self.pending.is_empty()
                && let Ok(length) = self.socket.recv(&mut packet)
            {
                // Only a raw IPv4 socket returns the IP header.
                let start = if self.to.is_ipv4() {
                    usize::from(packet[0] & 0xf) * 4
                } else {
                    packet[2..4].fill(0);
                    0
                };
                self.pending.remove(&packet[start..length]);
            }
        }
        Ok(self.pending.len())
    }
}
