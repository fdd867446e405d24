//! Sockets with which a local process tries to inject marked packets, or sends UDP GSO packets.

use std::{
    io,
    net::{IpAddr, SocketAddr, UdpSocket},
    os::fd::{FromRawFd as _, OwnedFd},
};

use anyhow::{Context as _, Result};

use crate::lab::{Family, Netns, set_mark, set_option};

/// The socket option for UDP GSO, from include/uapi/linux/udp.h.
const UDP_SEGMENT: libc::c_int = 103;

/// Opens a UDP socket on the address `own` and an ephemeral port, with `SO_MARK` set to `mark`.
pub fn marked_udp(netns: &Netns, own: IpAddr, mark: u32) -> Result<UdpSocket> {
    netns
        .enter(|| {
            let socket = UdpSocket::bind((own, 0))?;
            set_mark(&socket, mark)?;
            Ok::<_, io::Error>(socket)
        })?
        .with_context(|| format!("open a marked UDP socket in {}", netns.name()))
}

/// Opens a UDP socket connected to `to`. The kernel splits each write into datagrams of `size`
/// bytes as late as possible (see `UDP_SEGMENT` in udp(7)).
pub fn segmenting_udp(netns: &Netns, to: SocketAddr, size: u16) -> Result<UdpSocket> {
    netns
        .enter(|| {
            let socket = UdpSocket::bind((Family::from_ip(to.ip()).unspecified(), 0))?;
            socket.connect(to)?;
            set_option(&socket, libc::SOL_UDP, UDP_SEGMENT, libc::c_int::from(size))?;
            Ok::<_, io::Error>(socket)
        })?
        .with_context(|| format!("open a segmenting UDP socket in {}", netns.name()))
}

/// Opens a raw socket that sends complete IPv4 packets (see `IPPROTO_RAW` in raw(7)), with
/// `SO_MARK` set to `mark`.
pub fn marked_raw_ipv4(netns: &Netns, mark: u32) -> Result<RawIpv4> {
    netns
        .enter(|| {
            // SAFETY: `socket` takes no pointers.
            let fd = unsafe {
                libc::socket(
                    libc::AF_INET,
                    libc::SOCK_RAW | libc::SOCK_CLOEXEC,
                    libc::IPPROTO_RAW,
                )
            };
            if fd < 0 {
                return Err(io::Error::last_os_error());
            }
            // SAFETY: `fd` was just opened and has no other owner.
            let socket = UdpSocket::from(unsafe { OwnedFd::from_raw_fd(fd) });
            set_mark(&socket, mark)?;
            // `UdpSocket` is used only for its `send_to` method, which works on any socket.
            Ok::<_, io::Error>(RawIpv4(socket))
        })?
        .with_context(|| format!("open a raw IPv4 socket in {}", netns.name()))
}

/// A raw IPv4 socket, created by [`marked_raw_ipv4`].
#[derive(Debug)]
pub struct RawIpv4(UdpSocket);

impl RawIpv4 {
    /// Sends a packet that starts with its IP header. Returns an error if the kernel rejects it.
    pub fn send(&self, packet: &[u8], to: IpAddr) -> io::Result<()> {
        self.0.send_to(packet, SocketAddr::new(to, 0)).map(drop)
    }
}
