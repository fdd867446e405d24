//! Builds the ICMP errors that are returned to containers: "packet too big" if a packet exceeds the
//! path MTU (RFC 1191 section 4, RFC 4443 section 3.2), and "port unreachable" if a service cannot
//! accept a packet.

use super::{
    bytes,
    checksum::{self, sum_words as word_sum},
    icmpv6_type, ip_protocol,
    ipv4::{self, Ipv4},
    ipv6::{self, Ipv6},
    ndp,
};

/// Combined length of the IPv4 and ICMP headers that precede the quoted packet, in bytes.
pub const HEADERS_V4_LEN: usize = ipv4::HEADER_LEN + 8;
/// Combined length of the IPv6 and ICMPv6 headers that precede the quoted packet, in bytes.
pub const HEADERS_V6_LEN: usize = ipv6::HEADER_LEN + 8;

/// Maximum length of an ICMP error over IPv4, in bytes (RFC 1812 section 4.3.2.3).
pub const MAX_MESSAGE_V4_LEN: usize = 576;
/// Maximum length of an ICMPv6 error, in bytes (RFC 4443 section 2.4 (c)).
pub const MAX_MESSAGE_V6_LEN: usize = 1280;

/// Length of the ICMP error on paths that cannot carry [`MAX_MESSAGE_V4_LEN`] bytes. It quotes 20
/// bytes after the IP header (a TCP header without options). A shorter quote could cut off an
/// offloaded checksum field, and the kernel rejects such a truncation.
pub const SHORT_MESSAGE_V4_LEN: usize = HEADERS_V4_LEN + ipv4::HEADER_LEN + 20;
/// The IPv6 counterpart of [`SHORT_MESSAGE_V4_LEN`].
pub const SHORT_MESSAGE_V6_LEN: usize = HEADERS_V6_LEN + ipv6::HEADER_LEN + 20;

/// Number of bytes that [`may_send_error_v4`] reads: the IPv4 header and 64 bits of payload (RFC
/// 792).
pub const ORIGINAL_V4_LEN: usize = ipv4::HEADER_LEN + 8;
/// Number of bytes that [`may_send_error_v6`] reads: the IPv6 header and 64 bits of payload.
pub const ORIGINAL_V6_LEN: usize = ipv6::HEADER_LEN + 8;

const DESTINATION_UNREACHABLE: u8 = 3;
const FRAGMENTATION_NEEDED: u8 = 4;
const CODE_PORT_UNREACHABLE_V4: u8 = 3;
const CODE_PORT_UNREACHABLE_V6: u8 = 4;

/// A sentinel for the `mtu` argument that requests a "port unreachable" error instead of "packet
/// too big".
pub const PORT_UNREACHABLE: u32 = 0;

/// The DSCP for the precedence "internetwork control" (RFC 1812 section 4.3.2.5).
const CLASS_SELECTOR_6: u8 = 48;

/// Describes the part of the original packet that an ICMP error quotes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Quote {
    /// Length of the quoted data in bytes.
    pub len: u16,
    /// One's complement sum of the quoted 16-bit words in memory order, as `bpf_csum_diff` computes
    /// it.
    pub sum: u16,
}

/// Builds the IPv4 and ICMP headers of a "fragmentation needed" error that reports `mtu` (RFC 792,
/// RFC 1191 section 4), or of a "port unreachable" error if `mtu` is [`PORT_UNREACHABLE`].
///
/// `original` is the header of the quoted packet, without options. Its destination becomes the
/// source of the error. `original` and the result are 16-bit words in memory order, so that a BPF
/// program can write them in place.
#[inline(always)]
pub fn error_headers_v4(original: &[u16; 10], quote: Quote, mtu: u16) -> [u16; HEADERS_V4_LEN / 2] {
    let &[.., d0, d1, s0, s1] = original;
    let version = ne_word(0x45, CLASS_SELECTOR_6 << 2);
    let length = (HEADERS_V4_LEN as u16 + quote.len).to_be();
    let fragment = 0x4000u16.to_be();
    let ttl = ne_word(64, ip_protocol::ICMP);
    let kind = match u32::from(mtu) {
        PORT_UNREACHABLE => ne_word(DESTINATION_UNREACHABLE, CODE_PORT_UNREACHABLE_V4),
        _ => ne_word(DESTINATION_UNREACHABLE, FRAGMENTATION_NEEDED),
    };
    // The one's complement sum does not depend on the byte order (RFC 1071 section 2(B)).
    let header = checksum::finish(word_sum(&[version, length, fragment, ttl, s0, s1, d0, d1]));
    let message = checksum::finish(word_sum(&[kind, mtu.to_be(), quote.sum]));
    [
        version,
        length,
        0,
        fragment,
        ttl,
        header,
        s0,
        s1,
        d0,
        d1,
        kind,
        message,
        0,
        mtu.to_be(),
    ]
}

/// Builds the IPv6 and ICMPv6 headers of a "packet too big" error (RFC 4443 section 3.2) or a "port
/// unreachable" error. See [`error_headers_v4`] for the arguments and the result.
#[inline(always)]
pub fn error_headers_v6(original: &[u16; 20], quote: Quote, mtu: u32) -> [u16; HEADERS_V6_LEN / 2] {
    let &[
        ..,
        d0,
        d1,
        d2,
        d3,
        d4,
        d5,
        d6,
        d7,
        s0,
        s1,
        s2,
        s3,
        s4,
        s5,
        s6,
        s7,
    ] = original;
    let length = (8 + quote.len).to_be();
    let kind = match mtu {
        PORT_UNREACHABLE => ne_word(
            icmpv6_type::DESTINATION_UNREACHABLE,
            CODE_PORT_UNREACHABLE_V6,
        ),
        _ => ne_word(icmpv6_type::PACKET_TOO_BIG, 0),
    };
    let [m0, m1] = [((mtu >> 16) as u16).to_be(), (mtu as u16).to_be()];
    // The checksum includes the pseudo-header (RFC 8200 section 8.1): addresses, length and next
    // header.
    let message = checksum::finish(
        word_sum(&[s0, s1, s2, s3, s4, s5, s6, s7])
            + word_sum(&[d0, d1, d2, d3, d4, d5, d6, d7])
            + word_sum(&[length, ne_word(0, ip_protocol::ICMPV6), kind, m0, m1])
            + u32::from(quote.sum),
    );
    [
        ne_word(0x60, 0),
        0,
        length,
        ne_word(ip_protocol::ICMPV6, 64),
        s0,
        s1,
        s2,
        s3,
        s4,
        s5,
        s6,
        s7,
        d0,
        d1,
        d2,
        d3,
        d4,
        d5,
        d6,
        d7,
        kind,
        message,
        m0,
        m1,
    ]
}

/// Combines two consecutive bytes into a native-endian 16-bit word.
#[inline(always)]
const fn ne_word(first: u8, second: u8) -> u16 {
    u16::from_ne_bytes([first, second])
}

/// Returns whether an ICMP error may be sent in response to `original` (RFC 1122 section 3.2.2).
///
/// Errors are not allowed for ICMP errors, non-first fragments, multicast or broadcast packets, or
/// sources that are not a single host. Packets with IP options are excluded too, because their
/// first 28 bytes lack the data that an error must quote.
#[inline(always)]
pub const fn may_send_error_v4(original: &[u8; ORIGINAL_V4_LEN]) -> bool {
    let Ok(ip) = Ipv4::parse(&bytes::read::<0, 20, _>(original)) else {
        return false;
    };
    // The ICMP error types: destination unreachable, source quench, redirect, time exceeded and
    // parameter problem (RFC 792).
    let is_error = ip.protocol == ip_protocol::ICMP
        && matches!(bytes::byte::<20, _>(original), 3 | 4 | 5 | 11 | 12);
    // Addresses from 224.0.0.0 up are multicast, reserved (class E) or the limited broadcast.
    let [source, ..] = ip.source;
    let [destination, ..] = ip.destination;
    !ip.has_options()
        && ip.fragment_offset == 0
        && !is_error
        && source != 0
        && source != 127
        && source < 224
        && destination < 224
}

/// Returns whether a "packet too big" error may be sent in response to `original` (RFC 4443 section
/// 2.4 (e)). The error is not allowed for ICMPv6 errors and redirects, or for an unspecified or
/// multicast source. It is allowed for a multicast destination.
#[inline(always)]
pub const fn may_send_error_v6(original: &[u8; ORIGINAL_V6_LEN]) -> bool {
    let Ok(ip) = Ipv6::parse(&bytes::read::<0, 40, _>(original)) else {
        return false;
    };
    let icmp_type = bytes::byte::<40, _>(original);
    let is_error = ip.next_header == ip_protocol::ICMPV6
        && (icmp_type < 128 || icmp_type == icmpv6_type::REDIRECT);
    !is_error && !ndp::is_unspecified(ip.source) && !ndp::is_multicast(ip.source)
}

#[cfg(test)]
mod tests {
    use etherparse::{
        Icmpv4Slice, Icmpv4Type, Icmpv6Slice, Icmpv6Type, SlicedPacket, TransportSlice,
        icmpv4::DestUnreachableHeader,
    };
    use proptest::prelude::*;

    use super::*;
    use crate::packet::captures;

    /// Builds a complete ICMP error of at most `max` bytes that quotes as much of `original` as
    /// fits.
    fn message_v4(original: &[u8], max: usize, mtu: u16) -> Vec<u8> {
        let quoted = &original[..original.len().min(max - HEADERS_V4_LEN)];
        let header: [u8; 20] = *quoted.first_chunk().unwrap();
        let headers = error_headers_v4(&bytemuck::cast(header), quote(quoted), mtu);
        [bytemuck::bytes_of(&headers), quoted].concat()
    }

    fn message_v6(original: &[u8], max: usize, mtu: u32) -> Vec<u8> {
        let quoted = &original[..original.len().min(max - HEADERS_V6_LEN)];
        let header: [u8; 40] = *quoted.first_chunk().unwrap();
        let headers = error_headers_v6(&bytemuck::cast(header), quote(quoted), mtu);
        [bytemuck::bytes_of(&headers), quoted].concat()
    }

    fn quote(quoted: &[u8]) -> Quote {
        let words = quoted
            .chunks(2)
            .map(|word| u32::from(u16::from_ne_bytes([word[0], *word.get(1).unwrap_or(&0)])));
        Quote {
            len: quoted.len() as u16,
            sum: checksum::fold(words.sum()),
        }
    }

    fn original_v4() -> [u8; ORIGINAL_V4_LEN] {
        bytes::read::<14, 28, _>(&captures::VXLAN_V4)
    }

    fn original_v6() -> [u8; ORIGINAL_V6_LEN] {
        bytes::read::<14, 48, _>(&captures::VXLAN_V6)
    }

    #[test]
    fn etherparse_parses_fragmentation_needed() {
        let mut original = original_v4().to_vec();
        original.resize(1500, 0x5a);
        let packet = message_v4(&original, MAX_MESSAGE_V4_LEN, 1416);
        let read = SlicedPacket::from_ip(&packet).unwrap();
        let ip = read.net.unwrap();
        let ip = ip.ipv4_ref().unwrap().header();
        assert_eq!(
            (ip.source(), ip.destination()),
            ([192, 0, 2, 11], [192, 0, 2, 10])
        );
        assert_eq!(ip.to_header().calc_header_checksum(), ip.header_checksum());
        assert_eq!((ip.ttl(), ip.dcp().value()), (64, CLASS_SELECTOR_6));
        assert_eq!((ip.total_len() as usize, packet.len()), (576, 576));
        let Some(TransportSlice::Icmpv4(icmp)) = read.transport else {
            panic!("no ICMP: {:?}", read.transport);
        };
        assert_eq!(
            icmp.icmp_type(),
            Icmpv4Type::DestinationUnreachable(DestUnreachableHeader::FragmentationNeeded {
                next_hop_mtu: 1416
            })
        );
        assert_eq!(icmp.payload(), &original[..548]);
    }

    #[test]
    fn etherparse_parses_packet_too_big() {
        let mut original = original_v6().to_vec();
        original.resize(1500, 0x5a);
        let packet = message_v6(&original, MAX_MESSAGE_V6_LEN, 1396);
        let read = SlicedPacket::from_ip(&packet).unwrap();
        let ip = read.net.unwrap();
        let ip = ip.ipv6_ref().unwrap().header();
        assert_eq!((ip.hop_limit(), ip.payload_length()), (64, 1240));
        assert_eq!(ip.source(), bytes::read::<38, 16, _>(&captures::VXLAN_V6));
        assert_eq!(
            ip.destination(),
            bytes::read::<22, 16, _>(&captures::VXLAN_V6)
        );
        let Some(TransportSlice::Icmpv6(icmp)) = read.transport else {
            panic!("no ICMPv6: {:?}", read.transport);
        };
        assert!(icmp.is_checksum_valid(ip.source(), ip.destination()));
        assert_eq!(icmp.icmp_type(), Icmpv6Type::PacketTooBig { mtu: 1396 });
        assert_eq!(icmp.payload(), &original[..1232]);
    }

    #[test]
    fn icmpv4_error_is_not_sent_for_icmp_errors_or_multicast() {
        assert!(may_send_error_v4(&original_v4()));
        let with = |changes: &[(usize, u8)]| {
            let mut packet = original_v4();
            for &(at, value) in changes {
                packet[at] = value;
            }
            may_send_error_v4(&packet)
        };
        for icmp_type in [3, 4, 5, 11, 12] {
            assert!(!with(&[(9, 1), (20, icmp_type)]), "ICMP type {icmp_type}");
        }
        assert!(with(&[(9, 1), (20, 8)]), "echo request");
        assert!(with(&[(6, 0x20)]), "first fragment");
        assert!(!with(&[(7, 1)]), "later fragment");
        assert!(!with(&[(0, 0x46)]), "options");
        assert!(!with(&[(0, 0x60)]), "another version");
        for source in [0, 127, 224, 255] {
            assert!(!with(&[(12, source)]), "source {source}.0.2.10");
        }
        for destination in [224, 239, 255] {
            assert!(
                !with(&[(16, destination)]),
                "destination {destination}.0.2.11"
            );
        }
    }

    #[test]
    fn icmpv6_error_is_sent_for_multicast_destinations_but_not_for_icmp_errors() {
        assert!(may_send_error_v6(&original_v6()));
        let with = |changes: &[(usize, u8)]| {
            let mut packet = original_v6();
            for &(at, value) in changes {
                packet[at] = value;
            }
            may_send_error_v6(&packet)
        };
        for icmp_type in [1, 2, 3, 4, 127, icmpv6_type::REDIRECT] {
            assert!(
                !with(&[(6, 58), (40, icmp_type)]),
                "ICMPv6 type {icmp_type}"
            );
        }
        assert!(with(&[(6, 58), (40, icmpv6_type::ECHO_REQUEST)]));
        assert!(with(&[(24, 0xff)]), "multicast destination");
        assert!(!with(&[(8, 0xff)]), "multicast source");
        let mut unspecified = original_v6();
        unspecified[8..24].fill(0);
        assert!(!may_send_error_v6(&unspecified));
    }

    proptest! {
        #[test]
        fn checksums_are_valid_for_any_quoted_packet(
            original in prop::collection::vec(any::<u8>(), 48..1500), mtu: u16,
        ) {
            let packet = message_v4(&original, MAX_MESSAGE_V4_LEN, mtu);
            prop_assert!(ipv4::checksum_ok(packet.first_chunk().unwrap()));
            let icmp = Icmpv4Slice::from_slice(&packet[20..]).unwrap();
            prop_assert_eq!(icmp.icmp_type().calc_checksum(icmp.payload()), icmp.checksum());
            prop_assert_eq!(&packet[12..16], &original[16..20]);
            prop_assert_eq!(&packet[16..20], &original[12..16]);

            let packet = message_v6(&original, MAX_MESSAGE_V6_LEN, mtu as u32);
            let source = *packet[8..].first_chunk().unwrap();
            let destination = *packet[24..].first_chunk().unwrap();
            let icmp = Icmpv6Slice::from_slice(&packet[40..]).unwrap();
            prop_assert!(icmp.is_checksum_valid(source, destination));
            prop_assert_eq!(&source, &original[24..40]);
            prop_assert_eq!(&destination, &original[8..24]);
        }

        #[test]
        fn may_send_error_does_not_panic_on_random_input(v4: [u8; ORIGINAL_V4_LEN], v6: [u8; ORIGINAL_V6_LEN]) {
            may_send_error_v4(&v4);
            may_send_error_v6(&v6);
        }

        #[test]
        fn generated_icmp_errors_never_trigger_further_icmp_errors(v4: [u8; ORIGINAL_V4_LEN], v6: [u8; ORIGINAL_V6_LEN]) {
            let packet = message_v4(&v4, MAX_MESSAGE_V4_LEN, 1416);
            prop_assert!(!may_send_error_v4(packet.first_chunk().unwrap()));
            let packet = message_v6(&v6, MAX_MESSAGE_V6_LEN, 1396);
            prop_assert!(!may_send_error_v6(packet.first_chunk().unwrap()));
        }
    }
}
