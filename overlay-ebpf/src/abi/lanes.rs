//! The maps with which two agents spread the SA lanes of a busy pair across receive queues. The
//! receiver measures the lanes in `lane_stats`, and the sender stores their ports in `lane_ports`.

use bytemuck::{Pod, Zeroable};

use super::Lane;

/// The number of SA lanes, as an array length.
pub const LANES: usize = Lane::COUNT as usize;

/// Value of the `lane_stats` map, one per CPU. The index is the sender's node index modulo
/// [`Self::ENTRIES`], so the senders of a large cluster share entries.
#[repr(C)]
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Pod, Zeroable)]
pub struct LaneStats {
    /// The decrypted bytes of each lane.
    pub bytes: [u64; LANES],
    /// The `queue_mapping` of each lane's latest packet, which identifies its receive queue.
    pub queues: [u16; LANES],
    /// The node index of the latest packet's sender.
    pub sender: u32,
    pub reserved: u32,
}

impl LaneStats {
    pub const ENTRIES: u32 = 64;

    #[inline(always)]
    pub const fn index(spi: u32) -> u32 {
        (spi >> 12) % Self::ENTRIES
    }

    /// Counts a packet that the SA with this SPI has decrypted.
    #[inline(always)]
    pub const fn count(&mut self, spi: u32, queue: u16, bytes: u32) {
        let lane = spi as usize % LANES;
        self.bytes[lane] = self.bytes[lane].wrapping_add(bytes as u64);
        (self.queues[lane], self.sender) = (queue, spi >> 12);
    }
}

/// Value of the `lane_ports` map. The key is the peer's VTEP. A missing entry equals the default.
#[repr(C)]
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Pod, Zeroable)]
pub struct LanePorts {
    /// How often each lane has changed its port. Each change adds 16 to the port.
    pub changes: [u8; LANES],
}

impl LanePorts {
    pub const UNCHANGED: Self = Self {
        changes: [0; LANES],
    };

    /// Returns the number that is added to the first UDP source port of the SA with this SPI.
    #[inline(always)]
    pub const fn offset_for(&self, spi: u32) -> u16 {
        self.changes[spi as usize % LANES] as u16 * LANES as u16
    }
}
