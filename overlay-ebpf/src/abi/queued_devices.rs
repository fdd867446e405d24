//! The `queued_devices` map, which lists the devices on which the kernel never skips encryption.

use bytemuck::{Pod, Zeroable};

/// Value of the `queued_devices` array (one entry, index 0). On all other devices, ESP takes a detour
/// through `ovl-hop`. The empty set is therefore slow, but safe.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
pub struct QueuedDevices {
    /// Each ifindex is at its remainder modulo [`Self::SLOTS`]. A free slot holds 0.
    pub ifindexes: [u32; QueuedDevices::SLOTS],
}

impl QueuedDevices {
    pub const SLOTS: usize = 64;
    /// The value of a slot that matches every device.
    const ANY: u32 = u32::MAX;
    pub const ALL: Self = Self {
        ifindexes: [Self::ANY; Self::SLOTS],
    };

    #[inline(always)]
    pub const fn contains(&self, ifindex: u32) -> bool {
        let entry = self.ifindexes[ifindex as usize % Self::SLOTS];
        entry == ifindex || entry == Self::ANY
    }

    /// Adds a device, unless another device has taken its slot.
    pub const fn insert(&mut self, ifindex: u32) {
        let entry = &mut self.ifindexes[ifindex as usize % Self::SLOTS];
        if *entry == 0 {
            *entry = ifindex;
        }
    }
}

impl Default for QueuedDevices {
    fn default() -> Self {
        Self::zeroed()
    }
}
