//! Recognizes the multicast and broadcast packets with which a host configures an interface.
//!
//! Every container sends such packets when it starts, and none of them needs a response. Dropping
//! them is therefore not a sign of a fault.

use super::{arp, bytes, icmpv6_type, ip_protocol};

/// Length of an IPv6 header and of the shortest ICMPv6 message or extension header.
pub const IPV6_LEN: usize = 48;

/// Returns whether an ARP packet is an address probe or an announcement (RFC 5227).
#[inline(always)]
pub const fn matches_arp(packet: &[u8; arp::PACKET_LEN]) -> bool {
    let (sender, target) = (bytes::be32::<14, _>(packet), bytes::be32::<24, _>(packet));
    sender == 0 || sender == target
}

/// Returns whether an IPv6 packet is a multicast listener report (RFC 3810), a router solicitation,
/// an unsolicited neighbour advertisement, or a probe of duplicate address detection (RFC 4862).
#[inline(always)]
pub const fn matches_ipv6(packet: &[u8; IPV6_LEN]) -> bool {
    if bytes::be16::<24, _>(packet) != 0xff02 {
        return false;
    }
    let (next_header, first) = (bytes::byte::<6, _>(packet), bytes::byte::<40, _>(packet));
    if next_header == ip_protocol::HOP_BY_HOP {
        // Among the ICMPv6 messages to a link's groups, only those of MLD have this header.
        return first == ip_protocol::ICMPV6;
    }
    // The source check has passed, and no address of an endpoint starts with 32 zero bits.
    let is_probe = first == icmpv6_type::NEIGHBOUR_SOLICITATION && bytes::be32::<8, _>(packet) == 0;
    next_header == ip_protocol::ICMPV6
        && (is_probe
            || first == icmpv6_type::ROUTER_SOLICITATION
            || first == icmpv6_type::NEIGHBOUR_ADVERTISEMENT)
}

#[cfg(test)]
mod tests {
    use core::net::Ipv6Addr;

    use super::{ip_protocol::HOP_BY_HOP, *};

    #[test]
    fn only_interface_configuration_matches_among_ipv6_packets() {
        let (icmp, udp) = (ip_protocol::ICMPV6, ip_protocol::UDP);
        for (source, destination, next_header, first, expected) in [
            ("::", "ff02::16", HOP_BY_HOP, icmp, true),
            ("fe80::1", "ff02::2", icmp, 133, true),
            ("::", "ff02::1:ff00:1", icmp, 135, true),
            ("fd00::1", "ff02::1", icmp, 136, true),
            ("fd00::1", "ff02::1:ff00:2", icmp, 135, false),
            ("fd00::1", "ff02::1", icmp, 128, false),
            ("fd00::1", "ff02::fb", udp, 133, false),
            ("fd00::1", "ff02::fb", HOP_BY_HOP, udp, false),
            ("fd00::1", "ff05::2", icmp, 133, false),
        ] {
            let octets = |address: &str| address.parse::<Ipv6Addr>().unwrap().octets();
            let mut packet = [0; IPV6_LEN];
            packet[8..24].copy_from_slice(&octets(source));
            packet[24..40].copy_from_slice(&octets(destination));
            (packet[6], packet[40]) = (next_header, first);
            assert_eq!(matches_ipv6(&packet), expected, "{destination} {first}");
        }
    }
}
