//! Parses and classifies a frame captured on the underlay.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV4},
    ops::RangeInclusive,
};

use crate::lab::CONTROL_PORT;

/// The VXLAN UDP port (RFC 7348 section 5).
const VXLAN_PORT: u16 = 4789;
/// The port that tests configure for ESP in UDP (RFC 3948).
const ESP_IN_UDP_PORT: u16 = 4500;
/// The control port, and the public ports that tests forward to it. NAT may translate one port of
/// a datagram to any value, but the other port is then in this range.
const CONTROL_PORTS: RangeInclusive<u16> = CONTROL_PORT..=CONTROL_PORT + 9;

const ETHERNET_HEADER_LEN: usize = 14;
const IPV6_HEADER_LEN: usize = 40;
const UDP_HEADER_LEN: usize = 8;
const VXLAN_HEADER_LEN: usize = 8;

/// The protocol of a frame on the underlay.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FrameKind {
    Esp(Esp),
    Vxlan(Vxlan),
    Arp,
    Icmp,
    Icmpv6,
    /// An IP fragment other than the first. First fragments are classified by their payload.
    Fragment {
        protocol: u8,
    },
    Other(String),
}

/// The header of an ESP packet (RFC 4303) and the explicit IV of AES-GCM (RFC 4106 section 3.1).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Esp {
    pub source: IpAddr,
    pub destination: IpAddr,
    pub spi: u32,
    /// The low 32 bits of the extended sequence number.
    pub sequence: u32,
    pub iv: [u8; 8],
    /// The source port of ESP in UDP, or `None` for ESP directly over IP.
    pub udp_source_port: Option<u16>,
    /// The destination port of ESP in UDP, or `None` for ESP directly over IP.
    pub udp_destination_port: Option<u16>,
}

impl Esp {
    fn parse((source, destination): (IpAddr, IpAddr), payload: &[u8]) -> Option<Self> {
        Some(Self {
            source,
            destination,
            spi: u32_at(payload, 0)?,
            sequence: u32_at(payload, 4)?,
            iv: payload.get(8..16)?.try_into().ok()?,
            udp_source_port: None,
            udp_destination_port: None,
        })
    }
}

/// A UDP datagram in an IPv4 packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UdpDatagram<'a> {
    pub source: SocketAddrV4,
    pub destination: SocketAddrV4,
    /// Whether the UDP checksum is nonzero.
    pub has_checksum: bool,
    pub payload: &'a [u8],
}

impl<'a> UdpDatagram<'a> {
    /// Returns the datagram in an Ethernet frame, or `None` if the frame does not hold a whole one.
    pub fn parse(frame: &'a [u8]) -> Option<Self> {
        let ip = frame.get(ETHERNET_HEADER_LEN..)?;
        if u16_at(frame, 12)? != 0x0800 || *ip.get(9)? != 17 || u16_at(ip, 6)? & 0x3fff != 0 {
            return None;
        }
        let udp = ip.get(usize::from(ip.first()? & 0xf) * 4..)?;
        let socket_address = |address_at, port_at| {
            let address = u32_at(ip, address_at)?.into();
            Some(SocketAddrV4::new(address, u16_at(udp, port_at)?))
        };
        Some(Self {
            source: socket_address(12, 0)?,
            destination: socket_address(16, 2)?,
            has_checksum: u16_at(udp, 6)? != 0,
            payload: udp.get(UDP_HEADER_LEN..usize::from(u16_at(udp, 4)?))?,
        })
    }
}

/// The outer header fields of an unencrypted VXLAN packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Vxlan {
    pub vni: u32,
    pub source_port: u16,
    /// Byte offset of the inner frame within the outer frame.
    pub inner_offset: usize,
}

impl FrameKind {
    /// Classifies a frame that starts with its Ethernet header.
    pub fn parse(frame: &[u8]) -> Self {
        match u16_at(frame, 12) {
            Some(0x0806) => Self::Arp,
            Some(0x0800) => Self::parse_ipv4(frame).unwrap_or_else(|| Self::truncated("IPv4")),
            Some(0x86dd) => Self::parse_ipv6(frame).unwrap_or_else(|| Self::truncated("IPv6")),
            Some(ethertype) => Self::Other(format!("Ethertype {ethertype:#06x}")),
            None => Self::truncated("Ethernet"),
        }
    }

    fn truncated(layer: &str) -> Self {
        Self::Other(format!("truncated {layer}"))
    }

    fn parse_ipv4(frame: &[u8]) -> Option<Self> {
        let header = frame.get(ETHERNET_HEADER_LEN..)?;
        let length = usize::from(header.first()? & 0xf) * 4;
        let protocol = *header.get(9)?;
        let fragment = u16_at(header, 6)?;
        if fragment & 0x1fff != 0 {
            return Some(Self::Fragment { protocol });
        }
        let address = |at| Some(Ipv4Addr::from(u32_at(header, at)?).into());
        Self::parse_payload(
            frame,
            ETHERNET_HEADER_LEN + length,
            protocol,
            (address(12)?, address(16)?),
        )
    }

    fn parse_ipv6(frame: &[u8]) -> Option<Self> {
        const FRAGMENT: u8 = 44;
        let protocol = *frame.get(ETHERNET_HEADER_LEN + 6)?;
        let address = |at: usize| {
            let bytes: [u8; 16] = frame.get(at..at + 16)?.try_into().ok()?;
            Some(IpAddr::from(Ipv6Addr::from(bytes)))
        };
        let addresses = (
            address(ETHERNET_HEADER_LEN + 8)?,
            address(ETHERNET_HEADER_LEN + 24)?,
        );
        if protocol == FRAGMENT {
            let at = ETHERNET_HEADER_LEN + IPV6_HEADER_LEN;
            let inner = *frame.get(at)?;
            if u16_at(frame, at + 2)? & 0xfff8 != 0 {
                return Some(Self::Fragment { protocol: inner });
            }
            return Self::parse_payload(frame, at + 8, inner, addresses);
        }
        Self::parse_payload(
            frame,
            ETHERNET_HEADER_LEN + IPV6_HEADER_LEN,
            protocol,
            addresses,
        )
    }

    fn parse_payload(
        frame: &[u8],
        at: usize,
        protocol: u8,
        addresses: (IpAddr, IpAddr),
    ) -> Option<Self> {
        let payload = frame.get(at..)?;
        Some(match protocol {
            50 => Self::Esp(Esp::parse(addresses, payload)?),
            17 if u16_at(payload, 2)? == VXLAN_PORT => Self::Vxlan(Vxlan {
                vni: u32_at(payload, UDP_HEADER_LEN + 4)? >> 8,
                source_port: u16_at(payload, 0)?,
                inner_offset: at + UDP_HEADER_LEN + VXLAN_HEADER_LEN,
            }),
            17 if carries_esp(payload)? => Self::Esp(Esp {
                udp_source_port: Some(u16_at(payload, 0)?),
                udp_destination_port: Some(u16_at(payload, 2)?),
                ..Esp::parse(addresses, payload.get(UDP_HEADER_LEN..)?)?
            }),
            17 => Self::Other(format!("UDP to port {}", u16_at(payload, 2)?)),
            6 => Self::Other("TCP".into()),
            1 => Self::Icmp,
            58 => Self::Icmpv6,
            0 => Self::Other("IPv6 hop-by-hop".into()),
            other => Self::Other(format!("IP protocol {other}")),
        })
    }
}

impl fmt::Display for FrameKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Esp(esp) if esp.udp_source_port.is_some() => f.write_str("ESP in UDP"),
            Self::Esp(_) => f.write_str("ESP"),
            Self::Vxlan(vxlan) => write!(f, "VXLAN VNI {}", vxlan.vni),
            Self::Arp => f.write_str("ARP"),
            Self::Icmp => f.write_str("ICMP"),
            Self::Icmpv6 => f.write_str("ICMPv6"),
            Self::Fragment { protocol } => write!(f, "fragment of IP protocol {protocol}"),
            Self::Other(name) => f.write_str(name),
        }
    }
}

/// Returns whether a UDP datagram, which starts with its header, is ESP in UDP.
fn carries_esp(udp: &[u8]) -> Option<bool> {
    let (source, destination) = (u16_at(udp, 0)?, u16_at(udp, 2)?);
    let is_candidate = if CONTROL_PORTS.contains(&source) || CONTROL_PORTS.contains(&destination) {
        // Gossip, route probes and QUIC share the control port, and always have a checksum.
        u16_at(udp, 6)? == 0
    } else {
        destination == ESP_IN_UDP_PORT
    };
    // An SPI of 0 marks a message that is not ESP (RFC 3948 section 2.2).
    Some(is_candidate && u32_at(udp, UDP_HEADER_LEN)? != 0)
}

fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_be_bytes(bytes.get(at..at + 2)?.try_into().ok()?))
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_be_bytes(bytes.get(at..at + 4)?.try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ipv4(protocol: u8, fragment: u16, payload: &[u8]) -> Vec<u8> {
        let mut frame = vec![0; 12];
        frame.extend([0x08, 0x00, 0x45, 0, 0, 0, 0, 0]);
        frame.extend(fragment.to_be_bytes());
        frame.extend([64, protocol, 0, 0, 192, 0, 2, 1, 192, 0, 2, 2]);
        frame.extend(payload);
        frame
    }

    const VXLAN_4097: [u8; 16] = [
        0xc0, 0, 0x12, 0xb5, 0, 0, 0, 0, 8, 0, 0, 0, 0, 0x10, 0x01, 0,
    ];

    #[test]
    fn vxlan_is_recognized_by_port() {
        let kind = FrameKind::parse(&ipv4(17, 0x4000, &VXLAN_4097));
        assert_eq!(kind.to_string(), "VXLAN VNI 4097");
        assert!(matches!(kind, FrameKind::Vxlan(vxlan) if vxlan.inner_offset == 50));
        assert_eq!(
            FrameKind::parse(&ipv4(17, 0x4000, &[0; 16])).to_string(),
            "UDP to port 0"
        );
    }

    #[test]
    fn esp_in_udp_is_distinguished_from_ike() {
        let mut payload = vec![0xc0, 0x11, 0x11, 0x94, 0, 40, 0, 0];
        payload.extend([0, 0, 0x10, 0x11, 0, 0, 0, 7]);
        payload.extend([9; 24]);
        let kind = FrameKind::parse(&ipv4(17, 0x4000, &payload));
        assert_eq!(kind.to_string(), "ESP in UDP");
        assert!(matches!(
            kind,
            FrameKind::Esp(Esp {
                spi: 0x1011,
                sequence: 7,
                iv: [9, ..],
                udp_source_port: Some(0xc011),
                ..
            })
        ));
        payload[8..12].fill(0);
        assert_eq!(
            FrameKind::parse(&ipv4(17, 0x4000, &payload)).to_string(),
            "UDP to port 4500"
        );
    }

    fn udp(ports: [u16; 2], checksum: u16, start: [u8; 4]) -> Vec<u8> {
        let header = [ports[0], ports[1], 40, checksum].map(u16::to_be_bytes);
        ipv4(
            17,
            0x4000,
            &[header.as_flattened(), &start, &[9; 28]].concat(),
        )
    }

    #[test]
    fn esp_on_the_control_port_is_recognized_by_its_missing_checksum() {
        let is_esp = |frame: Vec<u8>| matches!(FrameKind::parse(&frame), FrameKind::Esp(_));
        let spi = [0, 0, 0x10, 0x11];
        for ports in [[7790, 7790], [32770, 7790], [7790, 61000], [61000, 7791]] {
            assert!(is_esp(udp(ports, 0, spi)), "{ports:?}");
            // The first bytes of gossip, of a route probe and of QUIC.
            for start in [[1, 2, 3, 4], [0; 4], [0x40, 2, 3, 4]] {
                assert!(!is_esp(udp(ports, 0x1234, start)), "{ports:?} {start:?}");
            }
        }
        assert!(!is_esp(udp([61000, 53], 0, spi)));
        assert!(!is_esp(udp([7790, VXLAN_PORT], 0, [8, 0, 0, 0])));
    }

    #[test]
    fn udp_datagram_excludes_ethernet_padding() {
        let mut frame = udp([61000, 7790], 1, [1, 2, 3, 4]);
        frame.extend([0; 6]);
        let datagram = UdpDatagram::parse(&frame).unwrap();
        assert_eq!(datagram.source.to_string(), "192.0.2.1:61000");
        assert_eq!(datagram.destination.to_string(), "192.0.2.2:7790");
        assert_eq!((datagram.has_checksum, datagram.payload.len()), (true, 32));
    }

    #[test]
    fn only_first_fragment_is_classified_as_vxlan() {
        assert!(matches!(
            FrameKind::parse(&ipv4(17, 0x2000, &VXLAN_4097)),
            FrameKind::Vxlan(_)
        ));
        assert_eq!(
            FrameKind::parse(&ipv4(17, 0x2001, &VXLAN_4097)),
            FrameKind::Fragment { protocol: 17 }
        );
    }

    #[test]
    fn truncated_frame_is_classified_as_other() {
        let frame = ipv4(17, 0, &VXLAN_4097);
        for length in 0..frame.len() - 1 {
            assert!(
                matches!(FrameKind::parse(&frame[..length]), FrameKind::Other(_)),
                "{length}"
            );
        }
    }
}
