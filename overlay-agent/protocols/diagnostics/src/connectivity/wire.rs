//! Classifies the packets that a node captures on its underlay device while it sends a marker.

use std::net::{IpAddr, SocketAddr};

use etherparse::{IpNumber, LaxNetSlice, LaxSlicedPacket, TransportSlice};

/// Random bytes that appear on the wire only if the test's traffic is not encrypted.
pub type Marker = [u8; 16];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WirePacket {
    /// The packet contains the marker.
    Cleartext,
    /// An ESP packet to this address.
    Esp(IpAddr),
    /// A UDP datagram to this address. It carries ESP if that is the peer's control port.
    Udp(SocketAddr),
    Other,
}

/// Classifies an Ethernet frame, or an IP packet from a device without link-layer headers.
pub fn classify(bytes: &[u8], marker: &Marker) -> WirePacket {
    if bytes.windows(marker.len()).any(|it| it == marker) {
        return WirePacket::Cleartext;
    }
    let frame = LaxSlicedPacket::from_ethernet(bytes).ok();
    let frame = frame.filter(|it| it.net.is_some());
    let Some(packet) = frame.or_else(|| LaxSlicedPacket::from_ip(bytes).ok()) else {
        return WirePacket::Other;
    };
    let (to, protocol): (IpAddr, _) = match &packet.net {
        Some(LaxNetSlice::Ipv4(ip)) => (
            ip.header().destination_addr().into(),
            ip.header().protocol(),
        ),
        Some(LaxNetSlice::Ipv6(ip)) => (
            ip.header().destination_addr().into(),
            ip.header().next_header(),
        ),
        _ => return WirePacket::Other,
    };
    match packet.transport {
        _ if protocol == IpNumber::ENCAPSULATING_SECURITY_PAYLOAD => WirePacket::Esp(to),
        Some(TransportSlice::Udp(udp)) => {
            WirePacket::Udp(SocketAddr::new(to, udp.destination_port()))
        }
        _ => WirePacket::Other,
    }
}

#[cfg(test)]
mod tests {
    use etherparse::PacketBuilder;

    use super::*;

    #[test]
    fn marker_makes_any_packet_cleartext_and_both_link_types_are_parsed() {
        let (marker, to) = ([7; 16], [192, 0, 2, 2]);
        let ip = || PacketBuilder::ethernet2([2; 6], [4; 6]).ipv4([192, 0, 2, 1], to, 64);
        for (payload, is_secret) in [([9; 40], true), ([7; 40], false)] {
            let (mut esp, mut udp) = (Vec::new(), Vec::new());
            ip().write(&mut esp, IpNumber(50), &payload).unwrap();
            ip().udp(1, 7790).write(&mut udp, &payload).unwrap();
            for (frame, kind) in [
                (esp, WirePacket::Esp(to.into())),
                (udp, WirePacket::Udp((to, 7790).into())),
            ] {
                let expected = if is_secret {
                    kind
                } else {
                    WirePacket::Cleartext
                };
                assert_eq!(classify(&frame, &marker), expected);
                assert_eq!(classify(&frame[14..], &marker), expected);
            }
        }
    }
}
