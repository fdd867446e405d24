//! Wrappers for raw `AF_PACKET` sockets, which send and receive link-layer frames (packet(7)).

use std::{
    io,
    os::fd::{AsRawFd, OwnedFd},
    time::Duration,
};

use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};

/// `SIOCGSTAMPNS` of asm-generic/sockios.h.
const SIOCGSTAMPNS: libc::Ioctl = 0x8907;

/// Metadata of a received frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReceivedFrame {
    /// The frame's full length in bytes, even if it was truncated to fit the buffer.
    pub length: usize,
    /// The packet type, such as `PACKET_HOST` or `PACKET_OUTGOING`.
    pub kind: u8,
}

/// Opens a non-blocking packet socket, which receives no frames until it is bound.
pub fn open() -> io::Result<OwnedFd> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    Ok(socket_with(
        AddressFamily::PACKET,
        SocketType::RAW,
        flags,
        None,
    )?)
}

/// Sets the socket's receive buffer size in bytes, overriding the host's `rmem_max` limit.
pub fn set_receive_buffer(socket: &impl AsRawFd, bytes: i32) -> io::Result<()> {
    set_option(socket, libc::SOL_SOCKET, libc::SO_RCVBUFFORCE, bytes)
}

/// Makes the socket expect a `struct virtio_net_hdr` before each frame, so that it can send GSO
/// packets.
pub fn enable_vnet_header(socket: &impl AsRawFd) -> io::Result<()> {
    set_option(socket, libc::SOL_PACKET, libc::PACKET_VNET_HDR, 1)
}

pub(crate) fn set_option(
    socket: &impl AsRawFd,
    level: i32,
    name: i32,
    value: i32,
) -> io::Result<()> {
    // SAFETY: the option value is an `int`, and the length passed is its size.
    let result = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            level,
            name,
            (&raw const value).cast(),
            size_of_val(&value) as u32,
        )
    };
    check(result)
}

/// Binds the socket to a device and an EtherType, or to all types with `ETH_P_ALL`. A socket does
/// not receive the frames that it sent itself.
pub fn bind(socket: &OwnedFd, ifindex: u32, ether_type: u16) -> io::Result<()> {
    let address = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: ether_type.to_be(),
        sll_ifindex: ifindex as i32,
        ..zeroed_address()
    };
    // SAFETY: `address` is a valid `sockaddr_ll`, and the length passed is its size.
    let result = unsafe {
        libc::bind(
            socket.as_raw_fd(),
            (&raw const address).cast(),
            size_of_val(&address) as u32,
        )
    };
    check(result)
}

/// Receives one frame, truncated to the size of `buffer`.
pub fn receive(socket: &impl AsRawFd, buffer: &mut [u8]) -> io::Result<ReceivedFrame> {
    let mut address = zeroed_address();
    let mut address_length = size_of_val(&address) as u32;
    // SAFETY: `buffer` and `address` are writable for the lengths given.
    let length = unsafe {
        libc::recvfrom(
            socket.as_raw_fd(),
            buffer.as_mut_ptr().cast(),
            buffer.len(),
            libc::MSG_TRUNC,
            (&raw mut address).cast(),
            &raw mut address_length,
        )
    };
    let Ok(length) = usize::try_from(length) else {
        return Err(io::Error::last_os_error());
    };
    Ok(ReceivedFrame {
        length,
        kind: address.sll_pkttype,
    })
}

/// Returns the kernel timestamp of the last received frame, relative to the Unix epoch.
pub fn last_timestamp(socket: &impl AsRawFd) -> io::Result<Duration> {
    let mut time = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: the ioctl writes one native `timespec`, which is the type of `time`.
    let result = unsafe { libc::ioctl(socket.as_raw_fd(), SIOCGSTAMPNS, &raw mut time) };
    check(result)?;
    Ok(Duration::new(
        time.tv_sec.unsigned_abs(),
        u32::try_from(time.tv_nsec).unwrap_or(0),
    ))
}

/// Returns the number of frames dropped since the previous call because the receive buffer was
/// full.
pub fn take_drop_count(socket: &impl AsRawFd) -> io::Result<u32> {
    let mut stats = libc::tpacket_stats {
        tp_packets: 0,
        tp_drops: 0,
    };
    let mut length = size_of_val(&stats) as u32;
    // SAFETY: `stats` is writable for `length` bytes.
    let result = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_PACKET,
            libc::PACKET_STATISTICS,
            (&raw mut stats).cast(),
            &raw mut length,
        )
    };
    check(result)?;
    Ok(stats.tp_drops)
}

/// Converts the return value of a system call.
fn check(result: libc::c_int) -> io::Result<()> {
    match result {
        0.. => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

fn zeroed_address() -> libc::sockaddr_ll {
    libc::sockaddr_ll {
        sll_family: 0,
        sll_protocol: 0,
        sll_ifindex: 0,
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 0,
        sll_addr: [0; 8],
    }
}
