//! Sends and receives raw Ethernet frames on one device through a packet socket (see packet(7)).

use std::{
    io,
    mem::size_of,
    net::UdpSocket,
    os::fd::{AsRawFd, FromRawFd as _, OwnedFd},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result};

use super::Netns;

/// The socket option that skips outgoing frames, from include/uapi/linux/if_packet.h.
pub(super) const PACKET_IGNORE_OUTGOING: libc::c_int = 23;

/// Size of the receive buffer, which is large enough for an unsegmented GSO packet.
const MAX_FRAME_SIZE: usize = 256 * 1024;

/// A packet socket bound to a device.
#[derive(Debug)]
pub struct RawSocket {
    // `UdpSocket` is used only for its send, receive and timeout methods, which work on any socket.
    socket: UdpSocket,
    vnet: bool,
}

/// The header that precedes each frame on a socket with `PACKET_VNET_HDR`. It is
/// `struct virtio_net_hdr` from include/uapi/linux/virtio_net.h, in native byte order.
#[derive(Debug, Clone, Copy, Default)]
pub struct VnetHeader {
    pub flags: u8,
    pub gso_type: u8,
    pub header_length: u16,
    pub gso_size: u16,
    pub checksum_start: u16,
    pub checksum_offset: u16,
}

impl VnetHeader {
    pub const NEEDS_CHECKSUM: u8 = 1;
    pub const GSO_TCP_V4: u8 = 1;
    pub const GSO_TCP_V6: u8 = 4;
    pub const GSO_UDP_L4: u8 = 5;

    fn bytes(self) -> [u8; 10] {
        let mut bytes = [0; 10];
        bytes[0] = self.flags;
        bytes[1] = self.gso_type;
        let words = [
            self.header_length,
            self.gso_size,
            self.checksum_start,
            self.checksum_offset,
        ];
        for (chunk, word) in bytes[2..].as_chunks_mut().0.iter_mut().zip(words) {
            *chunk = word.to_ne_bytes();
        }
        bytes
    }
}

impl RawSocket {
    /// Opens a packet socket for all protocols on `device` in `netns`. The socket also receives the
    /// frames that other senders transmit on the device.
    pub fn open(netns: &Netns, device: &str) -> Result<Self> {
        Self::with_options(netns, device, false, false)
    }

    /// Like [`RawSocket::open`], but enables [`RawSocket::send_with_header`].
    pub fn open_vnet(netns: &Netns, device: &str) -> Result<Self> {
        Self::with_options(netns, device, false, true)
    }

    /// Like [`RawSocket::open`], but receives only incoming frames.
    pub fn open_receiver(netns: &Netns, device: &str) -> Result<Self> {
        Self::with_options(netns, device, true, false)
    }

    fn with_options(netns: &Netns, device: &str, ignore_own: bool, vnet: bool) -> Result<Self> {
        netns
            .enter(|| {
                let socket = packet_socket()?;
                bind_packet_socket(&socket, interface_index(device)?)?;
                let large: libc::c_int = 64 << 20;
                set_option(&socket, libc::SOL_SOCKET, libc::SO_RCVBUFFORCE, large)?;
                if ignore_own {
                    set_option(&socket, libc::SOL_PACKET, PACKET_IGNORE_OUTGOING, 1)?;
                }
                if vnet {
                    set_option(&socket, libc::SOL_PACKET, libc::PACKET_VNET_HDR, 1)?;
                }
                let socket = UdpSocket::from(socket);
                socket.set_read_timeout(Some(Duration::from_millis(50)))?;
                Ok::<_, io::Error>(Self { socket, vnet })
            })?
            .with_context(|| format!("open a packet socket on {device} in {}", netns.name()))
    }

    /// Sets `SO_MARK`, which marks every packet that the socket sends.
    pub fn set_mark(&self, mark: u32) -> Result<()> {
        set_mark(&self.socket, mark).context("mark a packet socket")
    }

    /// Sends a frame that starts with its Ethernet header.
    pub fn send(&self, frame: &[u8]) -> Result<()> {
        if self.vnet {
            return self.send_with_header(VnetHeader::default(), frame);
        }
        self.socket
            .send(frame)
            .map(drop)
            .context("send on a packet socket")
    }

    /// Sends a frame with the checksum and segmentation offloads that `header` requests.
    pub fn send_with_header(&self, header: VnetHeader, frame: &[u8]) -> Result<()> {
        let bytes = [&header.bytes(), frame].concat();
        self.socket
            .send(&bytes)
            .map(drop)
            .context("send on a packet socket with a vnet header")
    }

    /// Receives the next frame into `buffer`, or returns `None` after 50 ms. The first call grows
    /// `buffer` to the maximum frame size.
    pub fn receive<'a>(&self, buffer: &'a mut Vec<u8>) -> Result<Option<&'a [u8]>> {
        if buffer.len() < MAX_FRAME_SIZE {
            *buffer = vec![0; MAX_FRAME_SIZE];
        }
        match self.socket.recv(buffer) {
            Ok(length) => Ok(Some(&buffer[..length])),
            // `ENETDOWN` is not fatal, because the device may come up again.
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::WouldBlock
                        | io::ErrorKind::TimedOut
                        | io::ErrorKind::Interrupted
                        | io::ErrorKind::NetworkDown
                ) =>
            {
                Ok(None)
            }
            Err(error) => Err(error).context("receive on a packet socket"),
        }
    }

    /// Returns the first frame that satisfies `predicate`, or `None` after `timeout`.
    pub fn wait_for(
        &self,
        timeout: Duration,
        mut predicate: impl FnMut(&[u8]) -> bool,
    ) -> Result<Option<Vec<u8>>> {
        let deadline = Instant::now() + timeout;
        let mut buffer = Vec::new();
        while Instant::now() < deadline {
            if let Some(frame) = self.receive(&mut buffer)?
                && predicate(frame)
            {
                return Ok(Some(frame.to_vec()));
            }
        }
        Ok(None)
    }
}

/// Opens a packet socket with protocol 0, which receives nothing until it is bound.
pub fn packet_socket() -> io::Result<OwnedFd> {
    // SAFETY: `socket` takes no pointers.
    let fd = unsafe { libc::socket(libc::AF_PACKET, libc::SOCK_RAW | libc::SOCK_CLOEXEC, 0) };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: `fd` was just opened and has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Binds a packet socket to all protocols on the device with the ifindex `index`.
pub fn bind_packet_socket(socket: &OwnedFd, index: u32) -> io::Result<()> {
    let address = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: (libc::ETH_P_ALL as u16).to_be(),
        sll_ifindex: libc::c_int::try_from(index).map_err(io::Error::other)?,
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 0,
        sll_addr: [0; 8],
    };
    // SAFETY: `address` is a `sockaddr_ll` of the length given.
    let result = unsafe {
        libc::bind(
            socket.as_raw_fd(),
            (&raw const address).cast(),
            size_of::<libc::sockaddr_ll>() as libc::socklen_t,
        )
    };
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

/// Returns the ifindex of a device in the calling thread's network namespace. `/sys/class/net`
/// cannot be used, because it shows the namespace in which sysfs was mounted.
pub(super) fn interface_index(device: &str) -> io::Result<u32> {
    let name = std::ffi::CString::new(device)?;
    // SAFETY: `name` is a C string that outlives the call.
    let index = unsafe { libc::if_nametoindex(name.as_ptr()) };
    if index == 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(index)
}

/// Sets `SO_MARK`, which marks every packet that the socket sends.
pub fn set_mark(socket: &impl AsRawFd, mark: u32) -> io::Result<()> {
    set_option(socket, libc::SOL_SOCKET, libc::SO_MARK, mark)
}

/// Sets a socket option whose value is a C integer or struct.
pub fn set_option<T: Copy>(
    socket: &impl AsRawFd,
    level: libc::c_int,
    name: libc::c_int,
    value: T,
) -> io::Result<()> {
    // SAFETY: the pointer refers to a `T` of the given length, and the kernel reads no more than
    // that.
    let result = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            level,
            name,
            (&raw const value).cast(),
            size_of::<T>() as libc::socklen_t,
        )
    };
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}
