//! The maps `service_ranges` and `published_ports`, which match ranges of ports.
//!
//! Both are LPM tries. A range is stored as the aligned blocks that cover it, so any range needs at
//! most 30 entries.

use bytemuck::{Pod, Zeroable};

use super::AddressKey;

/// Key of `service_ranges` and `published_ports`: an address, a protocol and an aligned block of
/// ports.
///
/// - In `service_ranges`, the address belongs to a service and the value is a
///   [`Service`](super::Service). Its `target_port` is an offset that is added to the service port,
///   modulo 2¹⁶.
/// - In `published_ports`, the address belongs to a local backend of a published service, and the
///   value is a `u32` that is always 0. Port 0 stands for non-first fragments, which have no port.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Pod, Zeroable)]
pub struct PortRangeKey {
    /// Number of significant bits after this field: [`Self::WHOLE`] for one port, and one less for
    /// each doubling of the block.
    pub length: u32,
    pub address: AddressKey,
    /// IP protocol number: TCP or UDP.
    pub protocol: u16,
    /// The first port of the block, in network byte order.
    pub port: [u8; 2],
}

impl PortRangeKey {
    /// The prefix length that matches exactly one port.
    pub const WHOLE: u32 = 8 * (size_of::<Self>() as u32 - 4);
    /// Maximum number of entries in each of the two maps.
    pub const MOST: usize = 65_536;

    /// Returns the keys that together match the ports from `first` to `last`, inclusive.
    pub fn covering(
        address: AddressKey,
        protocol: u8,
        first: u16,
        last: u16,
    ) -> impl Iterator<Item = Self> {
        let (mut next, end) = (u32::from(first), u32::from(last) + 1);
        core::iter::from_fn(move || {
            let bits = end.checked_sub(next)?.checked_ilog2()?;
            let bits = bits.min(next.trailing_zeros());
            let port = (next as u16).to_be_bytes();
            next += 1 << bits;
            Some(Self {
                length: Self::WHOLE - bits,
                address,
                protocol: protocol.into(),
                port,
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn aligned_blocks_cover_exactly_the_range(a: u16, b: u16) {
            let (first, last) = (a.min(b), a.max(b));
            let keys = PortRangeKey::covering(AddressKey::zeroed(), 6, first, last);
            let (mut next, mut count) = (u32::from(first), 0);
            for key in keys {
                let size = 1 << (PortRangeKey::WHOLE - key.length);
                prop_assert_eq!(u32::from(u16::from_be_bytes(key.port)), next);
                prop_assert_eq!(next % size, 0);
                next += size;
                count += 1;
            }
            prop_assert_eq!(next, u32::from(last) + 1);
            prop_assert!(count <= 30);
        }
    }
}
