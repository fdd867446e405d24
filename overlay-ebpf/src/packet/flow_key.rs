//! The key of the flow cache: a frame's MAC addresses, its source IP address, and its origin (an
//! interface index or a VNI).
//!
//! Frames with the same key get the same map lookup results. A frame has no key if its handling
//! depends on other fields. This applies to ARP, ICMPv6, IPv6 extension headers (which can hide
//! ICMPv6), other EtherTypes, and malformed headers.

use bytemuck::{Pod, Zeroable};

use super::{ethernet::ether_type, flow, ip_protocol, ipv4};

/// Combined length of the Ethernet and IPv4 headers, in 16-bit words.
pub const V4_WORDS: usize = (14 + 20) / 2;
/// Combined length of the Ethernet and IPv6 headers, in 16-bit words.
pub const V6_WORDS: usize = (14 + 40) / 2;

/// A flow cache key. The header fields are packed in memory order, so that the BPF programs compare
/// four words instead of 32 bytes.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Pod, Zeroable)]
pub struct FlowKey {
    /// The destination MAC address and the first two bytes of the source MAC address.
    macs: u64,
    /// The last four bytes of the source MAC address, and the frame's origin (an interface index or
    /// a VNI).
    rest: u64,
    /// The source IP address, with IPv4 addresses mapped. IPv6 packets with an IPv4-mapped source
    /// have no key, so the families cannot collide.
    source: [u64; 2],
}

impl FlowKey {
    /// The all-zero placeholder for a frame that has no key.
    pub const NONE: Self = Self {
        macs: 0,
        rest: 0,
        source: [0; 2],
    };

    /// Returns the key of an IPv4 frame, or `None` if its header is invalid or has options.
    /// `headers` starts at the Ethernet header.
    #[inline(always)]
    pub const fn ipv4(headers: &[u16; V4_WORDS], origin: u32) -> Option<Self> {
        let &[.., kind, version_tos, total_len, _, _, _, _, s0, s1, _, _] = headers;
        let [version_ihl, _] = version_tos.to_ne_bytes();
        if kind != ether_type::IPV4.to_be()
            || version_ihl != 0x45
            || u16::from_be(total_len) < ipv4::HEADER_LEN as u16
        {
            return None;
        }
        let prefix = 0xffff_u16;
        Some(Self::new(
            headers.first_chunk(),
            origin,
            [0, pack_words([0, prefix, s0, s1])],
        ))
    }

    /// Returns the key of an IPv6 frame, or `None` unless it carries TCP or UDP directly. `headers`
    /// starts at the Ethernet header.
    #[inline(always)]
    pub const fn ipv6(headers: &[u16; V6_WORDS], origin: u32) -> Option<Self> {
        let &[
            _,
            _,
            _,
            _,
            _,
            _,
            kind,
            version_class,
            _,
            _,
            next_header_hop_limit,
            s0,
            s1,
            s2,
            s3,
            s4,
            s5,
            s6,
            s7,
            ..,
        ] = headers;
        let [version, _] = version_class.to_ne_bytes();
        let [next_header, _] = next_header_hop_limit.to_ne_bytes();
        let prefix = pack_words([s0, s1, s2, s3]);
        if kind != ether_type::IPV6.to_be()
            || version >> 4 != 6
            || !matches!(next_header, ip_protocol::TCP | ip_protocol::UDP)
            // Exclude the source `::`, whose handling depends on the destination, and IPv4-mapped
            // sources, which no endpoint owns.
            || prefix == 0
        {
            return None;
        }
        Some(Self::new(
            headers.first_chunk(),
            origin,
            [prefix, pack_words([s4, s5, s6, s7])],
        ))
    }

    #[inline(always)]
    const fn new(macs: Option<&[u16; 6]>, origin: u32, source: [u64; 2]) -> Self {
        let Some(&[d0, d1, d2, s0, s1, s2]) = macs else {
            return Self::NONE;
        };
        Self {
            macs: pack_words([d0, d1, d2, s0]),
            rest: pack_words([s1, s2, 0, 0]) | (origin as u64) << 32,
            source,
        }
    }

    /// Returns this key's index in a cache of `slots` entries. `slots` must be a power of two.
    #[inline(always)]
    pub const fn slot(&self, slots: usize) -> u32 {
        flow::mix(self.macs, self.rest) & (slots as u32 - 1)
    }
}

/// Packs four 16-bit words into a `u64`, with the first word in the lowest bits.
#[inline(always)]
pub const fn pack_words([a, b, c, d]: [u16; 4]) -> u64 {
    a as u64 | (b as u64) << 16 | (c as u64) << 32 | (d as u64) << 48
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const V4: usize = 2 * V4_WORDS;
    const V6: usize = 2 * V6_WORDS;

    fn v4(mut frame: [u8; V4], origin: u32) -> Option<FlowKey> {
        frame[12..15].copy_from_slice(&[8, 0, 0x45]);
        frame[16] |= 1;
        FlowKey::ipv4(&bytemuck::cast(frame), origin)
    }

    fn v6(mut frame: [u8; V6], origin: u32) -> Option<FlowKey> {
        frame[12..15].copy_from_slice(&[0x86, 0xdd, 0x60]);
        frame[20] = ip_protocol::UDP;
        frame[22] |= 0x20;
        FlowKey::ipv6(&bytemuck::cast(frame), origin)
    }

    fn any_v4() -> impl Strategy<Value = [u8; V4]> {
        any::<([u8; 14], [u8; 20])>().prop_map(|(ethernet, ip)| {
            let mut frame = [0; V4];
            frame[..14].copy_from_slice(&ethernet);
            frame[14..].copy_from_slice(&ip);
            frame
        })
    }

    fn any_v6() -> impl Strategy<Value = [u8; V6]> {
        any::<([u8; 30], [u8; 24])>().prop_map(|(front, back)| {
            let mut frame = [0; V6];
            frame[..30].copy_from_slice(&front);
            frame[30..].copy_from_slice(&back);
            frame
        })
    }

    proptest! {
        #[test]
        fn ipv4_flow_key_depends_only_on_macs_source_address_and_origin(
            frame in any_v4(),
            origin: u32,
            bit in 0..8 * V4,
        ) {
            let key = v4(frame, origin).unwrap();
            let mut other = frame;
            other[bit / 8] ^= 1 << (bit % 8);
            let is_key_bit = matches!(bit / 8, 0..12 | 26..30);
            prop_assert_eq!(v4(other, origin) != Some(key), is_key_bit);
            prop_assert_ne!(v4(frame, origin ^ 1 << (bit % 32)), Some(key));
        }

        #[test]
        fn ipv6_flow_key_covers_whole_source_address(frame in any_v6(), origin: u32, bit in 0..8 * V6) {
            let key = v6(frame, origin).unwrap();
            let mut other = frame;
            other[bit / 8] ^= 1 << (bit % 8);
            // Skip the bit that the `v6` helper always sets.
            prop_assume!(bit != 8 * 22 + 5);
            let is_key_bit = matches!(bit / 8, 0..12 | 22..38);
            prop_assert_eq!(v6(other, origin) != Some(key), is_key_bit);
            prop_assert_ne!(v6(frame, origin ^ 1 << (bit % 32)), Some(key));
        }

        #[test]
        fn ipv4_mapped_ipv6_source_has_no_flow_key(
            v4_frame in any_v4(),
            v6_frame in any_v6(),
            origin: u32,
        ) {
            let mut same = v6_frame;
            same[..12].copy_from_slice(&v4_frame[..12]);
            same[22..34].copy_from_slice(&[0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff]);
            same[34..38].copy_from_slice(&v4_frame[26..30]);
            same[12..15].copy_from_slice(&[0x86, 0xdd, 0x60]);
            same[20] = ip_protocol::UDP;
            prop_assert_eq!(FlowKey::ipv6(&bytemuck::cast(same), origin), None);
            prop_assert!(v4(v4_frame, origin).unwrap().slot(1024) < 1024);
        }
    }

    #[test]
    fn flows_spread_across_cache_entries() {
        let mut taken = std::collections::BTreeSet::new();
        for pair in 0..256_u32 {
            let (source, destination) = (pair as u8 >> 4, pair as u8 & 15);
            let mut frame = [0; V4];
            frame[..12].copy_from_slice(&[
                2,
                0x42,
                10,
                0,
                9,
                destination,
                2,
                0x42,
                10,
                0,
                9,
                source,
            ]);
            frame[26..30].copy_from_slice(&[10, 0, 9, source]);
            taken.insert(v4(frame, u32::from(source)).unwrap().slot(1024));
        }
        // A perfectly random hash would occupy about 226 distinct entries for 256 flows.
        assert!(taken.len() > 200, "{}", taken.len());
    }
}
