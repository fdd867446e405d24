//! Builds and parses the outer Ethernet, IP, UDP and VXLAN headers of a tunnel packet (RFC 7348
//! section 5).
//!
//! The `build_*` functions append the inner Ethernet header, so that a single write covers all
//! bytes that encapsulation changes.

use super::{
    ethernet::{self, ether_type},
    ip_protocol, ipv4, ipv6, udp, vxlan,
};

/// Number of bytes that encapsulation over IPv4 adds: Ethernet 14, IPv4 20, UDP 8 and VXLAN 8.
pub const OVERHEAD_V4: usize =
    ethernet::HEADER_LEN + ipv4::HEADER_LEN + udp::HEADER_LEN + vxlan::HEADER_LEN;
/// Number of bytes that encapsulation over IPv6 adds: Ethernet 14, IPv6 40, UDP 8 and VXLAN 8.
pub const OVERHEAD_V6: usize =
    ethernet::HEADER_LEN + ipv6::HEADER_LEN + udp::HEADER_LEN + vxlan::HEADER_LEN;
/// Combined length of the outer headers over IPv4 and the inner Ethernet header.
pub const V4_LEN: usize = OVERHEAD_V4 + ethernet::HEADER_LEN;
/// Combined length of the outer headers over IPv6 and the inner Ethernet header.
pub const V6_LEN: usize = OVERHEAD_V6 + ethernet::HEADER_LEN;

/// Combined length of the UDP and VXLAN headers, which the UDP length field counts in addition to
/// the inner frame.
const UDP_VXLAN_LEN: u16 = (udp::HEADER_LEN + vxlan::HEADER_LEN) as u16;
/// Length of the longest inner frame for which the outer IPv4 total length fits in 16 bits.
pub const MAX_INNER_LEN_V4: u16 = u16::MAX - ipv4::HEADER_LEN as u16 - UDP_VXLAN_LEN;
/// Length of the longest inner frame for which the outer IPv6 payload length fits in 16 bits.
pub const MAX_INNER_LEN_V6: u16 = u16::MAX - UDP_VXLAN_LEN;

/// The IPv4 TTL and IPv6 hop limit of outer packets.
const HOP_LIMIT: u8 = 64;

/// Destination and source MAC addresses as 16-bit words in memory order, which need half as many
/// BPF registers as bytes would.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Macs {
    pub destination: [u16; 3],
    pub source: [u16; 3],
}

impl Macs {
    pub const fn new(destination: [u8; 6], source: [u8; 6]) -> Self {
        Self {
            destination: mac_words(destination),
            source: mac_words(source),
        }
    }
}

/// The variable fields of a frame's outer headers, except for the VTEP addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OuterHeaders {
    pub macs: Macs,
    /// The DSCP and ECN byte, from [`ecn::outer_from_inner`](super::ecn::outer_from_inner).
    pub dscp_ecn: u8,
    /// The UDP source port, from [`flow::source_port`](super::flow::source_port).
    pub source_port: u16,
    pub destination_port: u16,
    /// The IPv6 flow label, from [`flow::flow_label`](super::flow::flow_label). Only the lower 20
    /// bits are used, and IPv4 ignores the field.
    pub flow_label: u32,
    /// Only the lower 24 bits are used.
    pub vni: u32,
    /// Length of the inner frame in bytes, including its Ethernet header. Above
    /// [`MAX_INNER_LEN_V4`] or [`MAX_INNER_LEN_V6`] the outer length fields saturate, and the frame
    /// must not be sent.
    pub inner_len: u16,
    /// The IPv4 identification. 0 sets the "don't fragment" flag. Any other value allows
    /// fragmentation, and must differ between packets so that fragments can be reassembled.
    pub identification: u16,
}

impl OuterHeaders {
    #[inline(always)]
    const fn udp_len(&self) -> u16 {
        self.inner_len.saturating_add(UDP_VXLAN_LEN)
    }

    /// Returns the UDP and VXLAN headers as 16-bit words in memory order.
    ///
    /// The UDP checksum is zero, as RFC 7348 section 5 and, for IPv6, RFC 6935 section 5 allow. The
    /// requirements of RFC 6936 section 4 are met: both ends check the addresses, port and VNI, and
    /// the inner packet has its own checksum.
    #[inline(always)]
    pub const fn udp_vxlan(&self) -> [u16; 8] {
        let vni = self.vni << 8;
        [
            self.source_port.to_be(),
            self.destination_port.to_be(),
            self.udp_len().to_be(),
            0,
            ne_word(vxlan::FLAG_VNI, 0),
            0,
            ((vni >> 16) as u16).to_be(),
            (vni as u16).to_be(),
        ]
    }
}

/// The fields extracted from the outer headers of a VXLAN packet that was received over IPv4.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReceivedV4 {
    pub dscp_ecn: u8,
    /// A nonzero 24-bit VNI.
    pub vni: u32,
}

/// Parses the common case: a well-formed, unfragmented VXLAN packet to UDP `port` without IPv4
/// options. `headers` are 16-bit words in memory order, and `length` is the packet's length
/// including its Ethernet header.
///
/// The caller must still validate the addresses and the VNI. Returns `None` for any other packet,
/// whether valid or not.
#[inline(always)]
pub fn parse_fast_path_v4(
    headers: &[u16; OVERHEAD_V4 / 2],
    port: u16,
    length: u32,
) -> Option<ReceivedV4> {
    // Check first the fields that rule out most of the host's other traffic.
    let &[
        _,
        _,
        _,
        _,
        _,
        _,
        kind,
        ref ip @ ..,
        _,
        destination_port,
        udp_len,
        _,
        flags,
        _,
        vni_high,
        vni_low,
    ] = headers;
    if u16::from_be(destination_port) != port || kind != ether_type::IPV4.to_be() {
        return None;
    }
    let ip = ipv4::Unfragmented::parse(ip)?;
    let [flags, _] = flags.to_ne_bytes();
    let vni = u32::from(u16::from_be(vni_high)) << 8 | u32::from(vni_low.to_ne_bytes()[0]);
    if ip.protocol != ip_protocol::UDP
        || u32::from(ip.total_len) + ethernet::HEADER_LEN as u32 > length
        || u32::from(u16::from_be(udp_len)) + ipv4::HEADER_LEN as u32 != u32::from(ip.total_len)
        || flags & vxlan::FLAG_VNI == 0
        || vni == 0
    {
        return None;
    }
    Some(ReceivedV4 {
        dscp_ecn: ip.tos,
        vni,
    })
}

/// Builds the outer headers over IPv4, followed by the inner Ethernet header. If "don't fragment"
/// is set, the identification is unused and is 0 (RFC 6864 section 4.1).
#[inline(always)]
pub fn build_v4(
    outer: &OuterHeaders,
    source: [u8; 4],
    destination: [u8; 4],
    inner_ethernet: &[u8; ethernet::HEADER_LEN],
) -> [u8; V4_LEN] {
    append_inner_ethernet(
        &v4_words(outer, bytemuck::cast(source), bytemuck::cast(destination)),
        inner_ethernet,
    )
}

/// Returns the outer headers of [`build_v4`] as 16-bit words in memory order. Every field is at an
/// even offset, so a BPF program can write aligned words, with half as many instructions as for
/// bytes.
#[inline(always)]
pub fn v4_words(
    outer: &OuterHeaders,
    source: [u16; 2],
    destination: [u16; 2],
) -> [u16; OVERHEAD_V4 / 2] {
    let Macs {
        destination: [d0, d1, d2],
        source: [s0, s1, s2],
    } = outer.macs;
    let [a0, a1] = source;
    let [b0, b1] = destination;
    let version = ne_word(0x45, outer.dscp_ecn);
    let length = outer
        .udp_len()
        .saturating_add(ipv4::HEADER_LEN as u16)
        .to_be();
    let identification = outer.identification.to_be();
    let fragment = (((outer.identification == 0) as u16) << 14).to_be();
    let ttl = ne_word(HOP_LIMIT, ip_protocol::UDP);
    // The one's complement sum does not depend on the byte order (RFC 1071 section 2(B)).
    let checksum = super::checksum::finish(
        version as u32
            + length as u32
            + identification as u32
            + fragment as u32
            + ttl as u32
            + a0 as u32
            + a1 as u32
            + b0 as u32
            + b1 as u32,
    );
    let [u0, u1, u2, u3, v0, v1, v2, v3] = outer.udp_vxlan();
    [
        d0,
        d1,
        d2,
        s0,
        s1,
        s2,
        ether_type::IPV4.to_be(),
        version,
        length,
        identification,
        fragment,
        ttl,
        checksum,
        a0,
        a1,
        b0,
        b1,
        u0,
        u1,
        u2,
        u3,
        v0,
        v1,
        v2,
        v3,
    ]
}

/// Builds the outer headers over IPv6, followed by the inner Ethernet header.
#[inline(always)]
pub fn build_v6(
    outer: &OuterHeaders,
    source: [u8; 16],
    destination: [u8; 16],
    inner_ethernet: &[u8; ethernet::HEADER_LEN],
) -> [u8; V6_LEN] {
    let mut headers = [0u16; OVERHEAD_V6 / 2];
    headers[..11].copy_from_slice(&v6_words(outer));
    headers[11..19].copy_from_slice(&bytemuck::cast::<_, [u16; 8]>(source));
    headers[19..27].copy_from_slice(&bytemuck::cast::<_, [u16; 8]>(destination));
    headers[27..].copy_from_slice(&outer.udp_vxlan());
    append_inner_ethernet(&headers, inner_ethernet)
}

/// Returns the Ethernet and IPv6 headers of [`build_v6`] up to the IP addresses, as 16-bit words in
/// memory order.
///
/// The caller writes the addresses at [`V6_ADDRESSES_OFFSET`], followed by
/// [`OuterHeaders::udp_vxlan`]. A BPF program would run out of registers if it held all headers
/// simultaneously.
#[inline(always)]
pub const fn v6_words(outer: &OuterHeaders) -> [u16; 11] {
    let Macs {
        destination: [d0, d1, d2],
        source: [s0, s1, s2],
    } = outer.macs;
    let version: u32 = 6 << 28 | (outer.dscp_ecn as u32) << 20 | outer.flow_label & 0x000f_ffff;
    [
        d0,
        d1,
        d2,
        s0,
        s1,
        s2,
        ether_type::IPV6.to_be(),
        ((version >> 16) as u16).to_be(),
        (version as u16).to_be(),
        outer.udp_len().to_be(),
        ne_word(ip_protocol::UDP, HOP_LIMIT),
    ]
}

/// Byte offset of the IPv6 source address in the output of [`build_v6`].
pub const V6_ADDRESSES_OFFSET: usize = ethernet::HEADER_LEN + 8;
/// Byte offset of the UDP header in the output of [`build_v6`].
pub const V6_UDP_OFFSET: usize = ethernet::HEADER_LEN + ipv6::HEADER_LEN;

/// Combines two consecutive bytes into a native-endian 16-bit word.
#[inline(always)]
const fn ne_word(first: u8, second: u8) -> u16 {
    u16::from_ne_bytes([first, second])
}

#[inline(always)]
const fn mac_words(mac: [u8; 6]) -> [u16; 3] {
    [
        ne_word(mac[0], mac[1]),
        ne_word(mac[2], mac[3]),
        ne_word(mac[4], mac[5]),
    ]
}

#[inline(always)]
fn append_inner_ethernet<const WORDS: usize, const LEN: usize>(
    outer: &[u16; WORDS],
    inner_ethernet: &[u8; ethernet::HEADER_LEN],
) -> [u8; LEN] {
    const { assert!(2 * WORDS + ethernet::HEADER_LEN == LEN) };
    let mut bytes = [0; LEN];
    let (headers, inner) = bytes.split_at_mut(2 * WORDS);
    headers.copy_from_slice(bytemuck::bytes_of(outer));
    inner.copy_from_slice(inner_ethernet);
    bytes
}

#[cfg(test)]
mod tests {
    use etherparse::{PacketBuilder, SlicedPacket, TransportSlice};
    use proptest::prelude::*;

    use super::*;
    use crate::packet::{bytes, captures, checksum, ecn, flow};

    prop_compose! {
        fn outer()(
            source_mac: [u8; 6], destination_mac: [u8; 6], dscp_ecn: u8, hash: u32,
            destination_port: u16, vni in 1u32..1 << 24, inner_len in 14u16..=MAX_INNER_LEN_V4,
            identification in prop_oneof![Just(0), any::<u16>()],
        ) -> OuterHeaders {
            OuterHeaders {
                macs: Macs::new(destination_mac, source_mac),
                dscp_ecn: ecn::outer_from_inner(dscp_ecn),
                source_port: flow::source_port(hash),
                destination_port,
                flow_label: flow::flow_label(hash),
                vni,
                inner_len,
                identification,
            }
        }
    }

    /// Returns the outer header fields that reproduce the captured VXLAN frames.
    fn capture_headers(source_port: u16, vni: u32) -> OuterHeaders {
        OuterHeaders {
            macs: Macs::new([2, 0, 0, 0, 0, 0x0b], [2, 0, 0, 0, 0, 0x0a]),
            dscp_ecn: 0,
            source_port,
            destination_port: 4789,
            flow_label: 0,
            vni,
            inner_len: 98,
            identification: 0,
        }
    }

    #[test]
    fn v4_headers_match_kernel_vxlan_capture() {
        let mut expected = captures::VXLAN_V4;
        // Zero the two fields that differ: the kernel sets an identification even with DF, and
        // computes a UDP checksum over IPv4.
        let identification = bytes::be16::<18, _>(&expected);
        let checksum = checksum::update(bytes::be16::<24, _>(&expected), identification, 0);
        bytes::write::<18, _, _>(&mut expected, &[0, 0]);
        bytes::write::<24, _, _>(&mut expected, &checksum.to_be_bytes());
        bytes::write::<40, _, _>(&mut expected, &[0, 0]);
        let built = build_v4(
            &capture_headers(0xd03a, 4097),
            [192, 0, 2, 10],
            [192, 0, 2, 11],
            &bytes::read::<50, 14, _>(&expected),
        );
        assert_eq!(built, expected);
    }

    #[test]
    fn v6_headers_match_kernel_vxlan_capture() {
        let expected = captures::VXLAN_V6;
        let built = build_v6(
            &capture_headers(0xeddc, 70_000),
            bytes::read::<22, 16, _>(&expected),
            bytes::read::<38, 16, _>(&expected),
            &bytes::read::<70, 14, _>(&expected),
        );
        assert_eq!(built, expected);
    }

    #[test]
    fn vxlan_overhead_is_50_bytes_over_ipv4_and_70_over_ipv6() {
        assert_eq!((OVERHEAD_V4, OVERHEAD_V6, V4_LEN, V6_LEN), (50, 70, 64, 84));
        assert_eq!((MAX_INNER_LEN_V4, MAX_INNER_LEN_V6), (65_499, 65_519));
    }

    #[test]
    fn oversized_inner_frame_saturates_outer_ip_length_fields() {
        let outer = OuterHeaders {
            inner_len: u16::MAX,
            ..capture_headers(49_152, 4096)
        };
        let over_v4 = build_v4(&outer, [1; 4], [2; 4], &[0; 14]);
        assert_eq!(bytes::be16::<16, _>(&over_v4), u16::MAX);
        let over_v6 = build_v6(&outer, [1; 16], [2; 16], &[0; 14]);
        assert_eq!(bytes::be16::<18, _>(&over_v6), u16::MAX);
        let longest = OuterHeaders {
            inner_len: MAX_INNER_LEN_V4,
            ..outer
        };
        assert_eq!(
            bytes::be16::<16, _>(&build_v4(&longest, [1; 4], [2; 4], &[0; 14])),
            u16::MAX
        );
        let longest = OuterHeaders {
            inner_len: MAX_INNER_LEN_V6,
            ..outer
        };
        assert_eq!(
            bytes::be16::<18, _>(&build_v6(&longest, [1; 16], [2; 16], &[0; 14])),
            u16::MAX
        );
    }

    proptest! {
           #[test]
           fn etherparse_parses_outer_ipv4_headers(
               outer in outer(), source: [u8; 4], destination: [u8; 4], inner: [u8; 14],
           ) {
               let headers = build_v4(&outer, source, destination, &inner);
               let mut frame = headers.to_vec();
               frame.resize(OVERHEAD_V4 + outer.inner_len as usize, 0);
               let read = SlicedPacket::from_ethernet(&frame).unwrap();
               let ip = read.net.unwrap();
               let ip = ip.ipv4_ref().unwrap().header();
               prop_assert_eq!((ip.source(), ip.destination()), (source, destination));
               prop_assert_eq!(ip.header_checksum(), ip.to_header().calc_header_checksum());
               prop_assert_eq!(ip.dcp().value() << 2 | ip.ecn().value(), outer.dscp_ecn);
               prop_assert_eq!(ip.total_len() as usize, frame.len() - 14);
               prop_assert_eq!(ip.identification(), outer.identification);
               prop_assert_eq!(ip.dont_fragment(), outer.identification == 0);
               prop_assert!(!ip.is_fragmenting_payload());
               let Some(TransportSlice::Udp(udp)) = read.transport else { panic!("no UDP") };
               prop_assert_eq!(udp.source_port(), outer.source_port);
               prop_assert_eq!(udp.destination_port(), outer.destination_port);
               prop_assert_eq!((udp.length() as usize, udp.checksum()), (frame.len() - 34, 0));
               prop_assert_eq!(vxlan::parse(&bytes::read::<42, 8, _>(&headers)), Ok(outer.vni));
               prop_assert_eq!(bytes::read::<50, 14, _>(&headers), inner);
           }

           #[test]
           fn etherparse_parses_outer_ipv6_headers(
               outer in outer(), source: [u8; 16], destination: [u8; 16], inner: [u8; 14],
           ) {
               let headers = build_v6(&outer, source, destination, &inner);
               let mut frame = headers.to_vec();
               frame.resize(OVERHEAD_V6 + outer.inner_len as usize, 0);
               let read = SlicedPacket::from_ethernet(&frame).unwrap();
               let ip = read.net.unwrap();
               let ip = ip.ipv6_ref().unwrap().header();
               prop_assert_eq!((ip.source(), ip.destination()), (source, destination));
               prop_assert_eq!(ip.traffic_class(), outer.dscp_ecn);
               prop_assert_eq!(ip.flow_label().value(), outer.flow_label);
               prop_assert_eq!(ip.payload_length() as usize, frame.len() - 54);
               let Some(TransportSlice::Udp(udp)) = read.transport else { panic!("no UDP") };
               prop_assert_eq!(udp.source_port(), outer.source_port);
               prop_assert_eq!(udp.destination_port(), outer.destination_port);
               prop_assert_eq!((udp.length() as usize, udp.checksum()), (frame.len() - 54, 0));
               prop_assert_eq!(vxlan::parse(&bytes::read::<62, 8, _>(&headers)), Ok(outer.vni));
               prop_assert_eq!(bytes::read::<70, 14, _>(&headers), inner);
           }

           #[test]
           fn v4_headers_match_etherparse_builder(
               outer in outer(), source: [u8; 4], destination: [u8; 4], inner: [u8; 14],
           ) {
               let payload = vec![0; outer.inner_len as usize + vxlan::HEADER_LEN];
               let mut expected = Vec::new();
               PacketBuilder::ethernet2(
    bytemuck::cast(outer.macs.source), bytemuck::cast(outer.macs.destination))
                   .ipv4(source, destination, HOP_LIMIT)
                   .udp(outer.source_port, outer.destination_port)
                   .write(&mut expected, &payload)
                   .unwrap();
               let headers = build_v4(&OuterHeaders { dscp_ecn: 0, identification: 0, ..outer }, source, destination, &inner);
               prop_assert_eq!(&headers[..40], &expected[..40]);
           }
       }
}
