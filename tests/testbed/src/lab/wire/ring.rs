//! Captures frames with a `TPACKET_V3` ring (see packet(7) and
//! Documentation/networking/packet_mmap.rst).
//!
//! An ordinary packet socket queues references to the packet's pages. On a veth link, the receiving
//! node decrypts those pages in place, so the capture would show plaintext that was never
//! transmitted. A ring avoids this, because the kernel copies each frame immediately.

use std::{
    io,
    mem::{offset_of, size_of},
    os::fd::{AsRawFd as _, OwnedFd},
    sync::{
        LazyLock,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use anyhow::{Context as _, Result};
use memmap2::{Advice, MmapOptions, MmapRaw};

use crate::lab::{
    Netns, bind_packet_socket,
    kill::is_user_mode_linux,
    packet_socket,
    poll::wait_readable,
    raw_socket::{PACKET_IGNORE_OUTGOING, interface_index},
    set_option,
};

/// Size of one ring block in bytes. A block holds consecutive frames of variable length.
const BLOCK_SIZE: usize = 256 << 10;
/// The nominal frame size, which `TPACKET_V3` only uses to validate the other ring sizes.
const FRAME_SIZE: usize = 2048;

/// Byte offset of the header within a ring block. The offsets below locate its fields.
const HEADER_OFFSET: usize = offset_of!(libc::tpacket_block_desc, hdr);
const STATUS_OFFSET: usize = HEADER_OFFSET + offset_of!(libc::tpacket_hdr_v1, block_status);
const PACKET_COUNT_OFFSET: usize = HEADER_OFFSET + offset_of!(libc::tpacket_hdr_v1, num_pkts);
const FIRST_PACKET_OFFSET: usize =
    HEADER_OFFSET + offset_of!(libc::tpacket_hdr_v1, offset_to_first_pkt);

/// Returns the time after which the kernel hands over a block that is not full. With sparse traffic, an
/// unread ring overflows after this time multiplied by the block count. That product must exceed the
/// longest stall of an emulated machine, and a user-mode guest has fewer blocks.
pub(super) fn retire_timeout() -> Duration {
    static MILLIS: LazyLock<u64> = LazyLock::new(|| if is_user_mode_linux() { 120 } else { 60 });
    Duration::from_millis(*MILLIS)
}

/// A ring of captured frames in memory that is shared with the kernel.
#[derive(Debug)]
pub(super) struct Ring {
    socket: OwnedFd,
    memory: MmapRaw,
    block_count: usize,
    /// Index of the next block to read.
    next: usize,
}

/// A captured frame, borrowed from a ring block.
#[derive(Debug, Clone, Copy)]
pub(super) struct RingFrame<'a> {
    /// The capture time, since the Unix epoch.
    pub at: Duration,
    pub bytes: &'a [u8],
    /// Whether the frame was captured without truncation.
    pub complete: bool,
    /// Whether the bytes start with the IP header, as on a tun device.
    pub lacks_ethernet: bool,
}

impl Ring {
    /// Starts capturing on `device` in `netns`. Transmitted frames are included unless
    /// `ignore_outgoing` is set.
    pub fn open(netns: &Netns, device: &str, ignore_outgoing: bool) -> Result<Self> {
        netns
            .enter(|| Self::open_in_current_netns(device, ignore_outgoing))?
            .with_context(|| format!("capture on {device} in {}", netns.name()))
    }

    fn open_in_current_netns(device: &str, ignore_outgoing: bool) -> io::Result<Self> {
        let socket = packet_socket()?;
        let set = |name, value: libc::c_int| set_option(&socket, libc::SOL_PACKET, name, value);
        set(
            libc::PACKET_VERSION,
            libc::tpacket_versions::TPACKET_V3 as libc::c_int,
        )?;
        if ignore_outgoing {
            set(PACKET_IGNORE_OUTGOING, 1)?;
        }
        // User-mode Linux maps memory slowly, and its senders share one CPU with the reader.
        let block_count: usize = if is_user_mode_linux() { 64 } else { 256 };
        let ring = libc::tpacket_req3 {
            tp_block_size: BLOCK_SIZE as u32,
            tp_block_nr: block_count as u32,
            tp_frame_size: FRAME_SIZE as u32,
            tp_frame_nr: (BLOCK_SIZE / FRAME_SIZE * block_count) as u32,
            tp_retire_blk_tov: retire_timeout().as_millis() as u32,
            tp_sizeof_priv: 0,
            tp_feature_req_word: 0,
        };
        set_option(&socket, libc::SOL_PACKET, libc::PACKET_RX_RING, ring)?;
        let memory = MmapOptions::new()
            .len(BLOCK_SIZE * block_count)
            .map_raw(&socket)?;
        // User-mode Linux panics if a forked child inherits this mapping.
        memory.advise(Advice::DontFork)?;
        bind_packet_socket(&socket, interface_index(device)?)?;
        Ok(Self {
            socket,
            memory,
            block_count,
            next: 0,
        })
    }

    /// Passes each frame of the next block to `on_frame`, and returns the block to the kernel.
    /// Returns `false` if the kernel still owns the block.
    pub fn read_block(&mut self, mut on_frame: impl FnMut(RingFrame<'_>)) -> bool {
        let start = self.next * BLOCK_SIZE;
        // SAFETY: the status field is inside the mapping and aligned, because blocks are. The
        // kernel and this process only change it with single stores.
        let status = unsafe {
            AtomicU32::from_ptr(self.memory.as_mut_ptr().add(start + STATUS_OFFSET).cast())
        };
        if status.load(Ordering::Acquire) & libc::TP_STATUS_USER == 0 {
            return false;
        }
        // SAFETY: the block is inside the mapping, and the kernel does not write to it until its
        // status is reset below.
        let block =
            unsafe { std::slice::from_raw_parts(self.memory.as_ptr().add(start), BLOCK_SIZE) };
        let mut at = read_u32(block, FIRST_PACKET_OFFSET) as usize;
        for _ in 0..read_u32(block, PACKET_COUNT_OFFSET) {
            let header = &block[at..];
            let field = |offset| read_u32(header, offset);
            let length = field(offset_of!(libc::tpacket3_hdr, tp_snaplen));
            let start = usize::from(read_u16(header, offset_of!(libc::tpacket3_hdr, tp_mac)));
            let network = usize::from(read_u16(header, offset_of!(libc::tpacket3_hdr, tp_net)));
            on_frame(RingFrame {
                at: Duration::new(
                    field(offset_of!(libc::tpacket3_hdr, tp_sec)).into(),
                    field(offset_of!(libc::tpacket3_hdr, tp_nsec)),
                ),
                bytes: &header[start..start + length as usize],
                complete: length == field(offset_of!(libc::tpacket3_hdr, tp_len)),
                lacks_ethernet: network == start,
            });
            at += field(offset_of!(libc::tpacket3_hdr, tp_next_offset)) as usize;
        }
        status.store(libc::TP_STATUS_KERNEL, Ordering::Release);
        self.next = (self.next + 1) % self.block_count;
        true
    }

    /// Waits until the kernel hands over a block, or for at most [`retire_timeout`].
    pub fn wait(&self) -> io::Result<()> {
        if wait_readable(&self.socket, retire_timeout())? {
            // A device that goes down sets an error, which ends every wait until it is read.
            let _down = rustix::net::sockopt::socket_error(&self.socket)?;
        }
        Ok(())
    }

    /// Returns the number of frames that the kernel dropped because the ring was full.
    pub fn missed(&self) -> Result<u32> {
        let mut stats = libc::tpacket_stats_v3 {
            tp_packets: 0,
            tp_drops: 0,
            tp_freeze_q_cnt: 0,
        };
        let mut length = size_of::<libc::tpacket_stats_v3>() as libc::socklen_t;
        // SAFETY: `stats` and `length` are valid for writes, and `length` is the size of `stats`.
        let result = unsafe {
            libc::getsockopt(
                self.socket.as_raw_fd(),
                libc::SOL_PACKET,
                libc::PACKET_STATISTICS,
                (&raw mut stats).cast(),
                &raw mut length,
            )
        };
        if result < 0 {
            return Err(io::Error::last_os_error()).context("read the packet socket's statistics");
        }
        Ok(stats.tp_drops)
    }
}

fn read_u32(bytes: &[u8], at: usize) -> u32 {
    let mut word = [0; 4];
    word.copy_from_slice(&bytes[at..at + 4]);
    u32::from_ne_bytes(word)
}

fn read_u16(bytes: &[u8], at: usize) -> u16 {
    u16::from_ne_bytes([bytes[at], bytes[at + 1]])
}
