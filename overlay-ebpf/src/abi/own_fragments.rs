//! The map `own_fragments`, which keeps an endpoint's fragmented datagrams safe from its neighbours.
//!
//! Any datagram can overwrite any entry of `fragments` and `policy_frags`. Each entry therefore has
//! a copy in a small partition that belongs to the datagram's endpoint. A later fragment needs only
//! one of the two. The shared maps serve endpoints with more datagrams in flight than a partition
//! holds.

/// The map of which a partition of `own_fragments` holds copies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OwnFragments {
    Services = 0,
    Policies = 1,
}

impl OwnFragments {
    /// Devices share their partitions if their interface indexes differ by a multiple of this.
    const DEVICES: u32 = 1024;
    const PARTITION_LEN: u32 = 16;
    /// Number of entries in `own_fragments`.
    pub const LEN: usize = (Self::DEVICES * 2 * Self::PARTITION_LEN) as usize;

    /// Returns the index for a datagram of the endpoint behind `device`. It depends on the upper
    /// bits of `hash`, because the shared maps use the lower ones.
    #[inline(always)]
    pub const fn index(self, device: u32, hash: u32) -> u32 {
        let partition = device % Self::DEVICES * 2 + self as u32;
        partition * Self::PARTITION_LEN + (hash >> 24) % Self::PARTITION_LEN
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn fragment_partitions_cover_the_map_without_overlapping() {
        let mut indexes = BTreeSet::new();
        for device in 5000..5000 + OwnFragments::DEVICES {
            for kind in [OwnFragments::Services, OwnFragments::Policies] {
                for slot in 0..OwnFragments::PARTITION_LEN {
                    assert!(indexes.insert(kind.index(device, slot << 24)));
                }
            }
        }
        assert!(indexes.into_iter().eq(0..OwnFragments::LEN as u32));
    }
}
