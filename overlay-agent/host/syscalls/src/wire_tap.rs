//! Captures the packets of a certain size that leave a network device.

use std::{io, ops::RangeInclusive, os::fd::OwnedFd};

use rustix::net::netdevice::name_to_index;
use socket2::{SockFilter, SockRef};

use super::packet_socket;

const LOAD_LENGTH: u16 = (libc::BPF_LD | libc::BPF_W | libc::BPF_LEN) as u16;
const IF_AT_LEAST: u16 = (libc::BPF_JMP | libc::BPF_JGE | libc::BPF_K) as u16;
const IF_GREATER: u16 = (libc::BPF_JMP | libc::BPF_JGT | libc::BPF_K) as u16;
const RETURN: u16 = (libc::BPF_RET | libc::BPF_K) as u16;

const BUFFER_BYTES: i32 = 4 << 20;
/// More packets than fit in the buffer. The limit ends the reading on a busy device.
const MAX_PACKETS: usize = 20_000;

/// A packet socket that sees packets after the device's TC filters, as they go onto the wire.
#[derive(Debug)]
pub struct WireTap {
    socket: OwnedFd,
    max_len: usize,
}

impl WireTap {
    /// Starts to capture. The kernel discards packets of other `lengths`, so that other traffic
    /// hardly slows down.
    pub fn open(device: &str, lengths: RangeInclusive<u32>) -> io::Result<Self> {
        let (min, max) = lengths.into_inner();
        let socket = packet_socket::open()?;
        SockRef::from(&socket).attach_filter(&[
            SockFilter::new(LOAD_LENGTH, 0, 0, 0),
            SockFilter::new(IF_AT_LEAST, 0, 2, min),
            SockFilter::new(IF_GREATER, 1, 0, max),
            SockFilter::new(RETURN, 0, 0, max),
            SockFilter::new(RETURN, 0, 0, 0),
        ])?;
        packet_socket::set_receive_buffer(&socket, BUFFER_BYTES)?;
        packet_socket::bind(
            &socket,
            name_to_index(&socket, device)?,
            libc::ETH_P_ALL as u16,
        )?;
        Ok(Self {
            socket,
            max_len: max as usize,
        })
    }

    /// Passes each captured outgoing packet to `visit`. Returns whether no packet was missed.
    pub fn finish(self, mut visit: impl FnMut(&[u8])) -> io::Result<bool> {
        let mut buffer = vec![0; self.max_len];
        for _ in 0..MAX_PACKETS {
            match packet_socket::receive(&self.socket, &mut buffer) {
                Ok(it) if it.kind == libc::PACKET_OUTGOING => {
                    visit(&buffer[..it.length.min(self.max_len)])
                }
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    return Ok(packet_socket::take_drop_count(&self.socket)? == 0);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(false)
    }
}
