//! Builds crafted IPv4 and IPv6 packets, choosing the family from the addresses given.

use std::net::IpAddr;

use crate::testrun::frames::{self, Ipv4Fields};

/// The VXLAN UDP port (RFC 7348 section 5).
pub const VXLAN_PORT: u16 = 4789;

/// An inner Ethernet frame that carries a UDP datagram. Tests start from a fully valid frame and
/// change one field, so that this field is the only reason to reject it.
#[derive(Debug, Clone)]
pub struct InnerFrame {
    pub destination_mac: [u8; 6],
    pub source_mac: [u8; 6],
    pub source: IpAddr,
    pub destination: IpAddr,
    pub port: u16,
    pub payload: Vec<u8>,
}

impl InnerFrame {
    /// Encodes the frame, starting with its Ethernet header.
    pub fn frame(&self) -> Vec<u8> {
        let datagram = frames::udp(self.port, self.port, &self.payload);
        let packet = ip_packet(
            self.source,
            self.destination,
            frames::UDP,
            Fragment::Whole,
            &datagram,
        );
        frames::ethernet(
            self.destination_mac,
            self.source_mac,
            ether_type(self.source),
            &packet,
        )
    }

    /// Encodes the frame with a VXLAN header in front.
    pub fn vxlan(&self, vni: u32) -> Vec<u8> {
        frames::vxlan(vni, &self.frame())
    }
}

/// The part of a datagram that an IP packet carries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fragment {
    /// The whole datagram. Over IPv4, the DF flag is set.
    Whole,
    /// The first fragment, with the more-fragments flag set.
    First,
    /// The last fragment, with its offset in units of 8 bytes.
    Last { offset: u16 },
}

impl Fragment {
    fn offset(self) -> u16 {
        match self {
            Self::Whole | Self::First => 0,
            Self::Last { offset } => offset,
        }
    }
}

/// Builds an IPv4 or IPv6 packet. Panics if the two addresses are of different families.
pub fn ip_packet(
    source: IpAddr,
    destination: IpAddr,
    protocol: u8,
    fragment: Fragment,
    payload: &[u8],
) -> Vec<u8> {
    match (source, destination) {
        (IpAddr::V4(source), IpAddr::V4(destination)) => {
            let header = Ipv4Fields {
                dont_fragment: fragment == Fragment::Whole,
                more_fragments: fragment == Fragment::First,
                offset: fragment.offset(),
                ..Ipv4Fields::default()
            };
            header.packet(source.octets(), destination.octets(), protocol, payload)
        }
        (IpAddr::V6(source), IpAddr::V6(destination)) => {
            let (source, destination) = (source.octets(), destination.octets());
            if fragment == Fragment::Whole {
                return frames::ipv6(source, destination, protocol, payload);
            }
            // Build the IPv6 Fragment header (RFC 8200 section 4.5).
            let more = u16::from(fragment == Fragment::First);
            let [high, low] = (fragment.offset() << 3 | more).to_be_bytes();
            let header = [protocol, 0, high, low, 0, 0, 0x12, 0x34];
            let body = [&header, payload].concat();
            frames::ipv6(source, destination, frames::IPV6_FRAGMENT, &body)
        }
        _ => panic!("{source} and {destination} are of two families"),
    }
}

pub fn ether_type(ip: IpAddr) -> u16 {
    match ip {
        IpAddr::V4(_) => frames::IPV4,
        IpAddr::V6(_) => frames::IPV6,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lab::wire::FrameKind;

    #[test]
    fn crafted_packet_parses_as_vxlan_over_ipv4_and_ipv6() {
        for (source, destination) in [("192.0.2.1", "192.0.2.2"), ("2001:db8::1", "2001:db8::2")] {
            let (source, destination): (IpAddr, IpAddr) =
                (source.parse().unwrap(), destination.parse().unwrap());
            let datagram = frames::udp(5, VXLAN_PORT, &frames::vxlan(4096, &[0; 60]));
            let packet = |fragment| {
                let packet = ip_packet(source, destination, frames::UDP, fragment, &datagram);
                FrameKind::parse(&frames::ethernet(
                    [2; 6],
                    [4; 6],
                    ether_type(source),
                    &packet,
                ))
                .to_string()
            };
            assert_eq!(packet(Fragment::Whole), "VXLAN VNI 4096");
            assert_eq!(packet(Fragment::First), "VXLAN VNI 4096");
            assert_eq!(
                packet(Fragment::Last { offset: 8 }),
                "fragment of IP protocol 17"
            );
        }
    }
}
