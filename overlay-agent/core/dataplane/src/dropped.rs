//! Decodes the dropped packets that the BPF programs report: extracts the container's frame, and
//! its source, destination and protocol.

use std::{fmt, net::IpAddr};

use etherparse::{LaxNetSlice, LaxSlicedPacket, TransportSlice};
use overlay_ebpf::abi::{Direction, DropReason, DroppedPacket, MacAddr};

/// Whether healthy containers cause drops with this reason, so that no report should point them out.
pub const fn is_routine(reason: DropReason) -> bool {
    matches!(reason, DropReason::Autoconfiguration)
}

/// Returns the leading bytes of the packet that the BPF program captured.
pub fn captured_bytes(packet: &DroppedPacket) -> &[u8] {
    let captured = packet.bytes.len().min(packet.shown as usize);
    &packet.bytes[..captured]
}

/// Returns the captured part of the container's Ethernet frame within a dropped packet. `port` is
/// the VXLAN UDP port. Returns `None` if the packet is encrypted or does not carry container
/// traffic.
pub fn inner_frame(packet: &DroppedPacket, port: u16) -> Option<&[u8]> {
    let data = captured_bytes(packet);
    if packet.direction == Direction::FromEndpoint {
        return Some(data);
    }
    match parse_vxlan(data, packet.bare != 0, port) {
        Some((vni, frame)) if vni == packet.vni || packet.vni == 0 => Some(frame),
        // If the VNI is known, the BPF program had already removed the outer headers before the
        // drop.
        _ => (packet.vni != 0 && packet.direction != Direction::ToUnderlay).then_some(data),
    }
}

/// Returns the VNI and the inner frame of a VXLAN packet (RFC 7348 section 5).
fn parse_vxlan(data: &[u8], is_l3: bool, port: u16) -> Option<(u32, &[u8])> {
    let outer = slice_packet(data, is_l3)?;
    let Some(TransportSlice::Udp(udp)) = outer.transport else {
        return None;
    };
    let (header, frame) = udp.payload().split_first_chunk::<8>()?;
    let [_, _, _, _, a, b, c, _] = *header;
    (udp.destination_port() == port).then_some((u32::from_be_bytes([0, a, b, c]), frame))
}

fn slice_packet(data: &[u8], is_l3: bool) -> Option<LaxSlicedPacket<'_>> {
    if is_l3 {
        LaxSlicedPacket::from_ip(data).ok()
    } else {
        LaxSlicedPacket::from_ethernet(data).ok()
    }
}

/// Returns the source and the destination address of an Ethernet frame with IP or ARP.
pub fn network_addresses(frame: &[u8]) -> Option<(IpAddr, IpAddr)> {
    addresses(&slice_packet(frame, false)?.net?)
}

fn addresses(header: &LaxNetSlice<'_>) -> Option<(IpAddr, IpAddr)> {
    let ipv4 = |octets: &[u8]| <[u8; 4]>::try_from(octets).ok().map(IpAddr::from);
    Some(match header {
        LaxNetSlice::Ipv4(ip) => (
            ip.header().source().into(),
            ip.header().destination().into(),
        ),
        LaxNetSlice::Ipv6(ip) => (
            ip.header().source().into(),
            ip.header().destination().into(),
        ),
        LaxNetSlice::Arp(arp) => (
            ipv4(arp.sender_protocol_addr())?,
            ipv4(arp.target_protocol_addr())?,
        ),
    })
}

/// The source, destination and protocol of a frame, formatted for display.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Flow {
    /// The source IP address, or the source MAC address of a non-IP frame.
    pub source: String,
    pub destination: String,
    /// The protocol and destination port, such as `tcp 443`, `arp` or `0x88cc`.
    pub protocol: String,
}

impl Flow {
    /// Parses an Ethernet frame, or an IP packet if `is_l3` is set. Returns `None` if the first
    /// header is incomplete.
    pub fn from_frame(frame: &[u8], is_l3: bool) -> Option<Self> {
        let sliced = slice_packet(frame, is_l3)?;
        let new_flow = |source: &dyn fmt::Display, destination: &dyn fmt::Display, protocol| Self {
            source: source.to_string(),
            destination: destination.to_string(),
            protocol,
        };
        let protocol = match &sliced.transport {
            Some(TransportSlice::Tcp(tcp)) => Some(format!("tcp {}", tcp.destination_port())),
            Some(TransportSlice::Udp(udp)) => Some(format!("udp {}", udp.destination_port())),
            Some(TransportSlice::Icmpv4(_)) => Some("icmp".to_owned()),
            Some(TransportSlice::Icmpv6(_)) => Some("icmpv6".to_owned()),
            Some(TransportSlice::Igmp(_)) => Some("igmp".to_owned()),
            None => None,
        };
        let ip_protocol = match &sliced.net {
            Some(LaxNetSlice::Ipv4(ip)) => Some(ip.header().protocol()),
            Some(LaxNetSlice::Ipv6(ip)) => Some(ip.header().next_header()),
            Some(LaxNetSlice::Arp(_)) | None => None,
        };
        if let Some(number) = ip_protocol {
            let (source, destination) = addresses(sliced.net.as_ref()?)?;
            let protocol = protocol.unwrap_or_else(|| format!("ip {}", number.0));
            return Some(new_flow(&source, &destination, protocol));
        }
        let [d0, d1, d2, d3, d4, d5, s0, s1, s2, s3, s4, s5, t0, t1] =
            *frame.first_chunk::<14>().filter(|_| !is_l3)?;
        let protocol = match u16::from_be_bytes([t0, t1]) {
            0x0806 => "arp".to_owned(),
            other => format!("0x{other:04x}"),
        };
        Some(new_flow(
            &MacAddr([s0, s1, s2, s3, s4, s5]),
            &MacAddr([d0, d1, d2, d3, d4, d5]),
            protocol,
        ))
    }
}

#[cfg(test)]
mod fuzz_target;

#[cfg(test)]
mod tests {
    use etherparse::PacketBuilder;
    use overlay_ebpf::abi::{DropReason, SNAP_LEN};
    use proptest::prelude::*;

    use super::*;

    const PORT: u16 = fuzz_target::PORT;

    fn frame() -> Vec<u8> {
        let mut frame = Vec::new();
        PacketBuilder::ethernet2([2, 0, 0, 0, 0, 1], [2, 0, 0, 0, 0, 2])
            .ipv4([10, 0, 9, 1], [10, 0, 9, 2], 64)
            .tcp(40_000, 443, 1, 1024)
            .write(&mut frame, b"hello")
            .unwrap();
        frame
    }

    fn vxlan_encapsulate(frame: &[u8], vni: u32) -> Vec<u8> {
        let [_, a, b, c] = vni.to_be_bytes();
        let payload = [&[8, 0, 0, 0, a, b, c, 0], frame].concat();
        let mut outer = Vec::new();
        PacketBuilder::ethernet2([2, 0, 0, 0, 0, 3], [2, 0, 0, 0, 0, 4])
            .ipv4([192, 0, 2, 1], [192, 0, 2, 2], 64)
            .udp(50_000, PORT)
            .write(&mut outer, &payload)
            .unwrap();
        outer
    }

    fn dropped(direction: Direction, vni: u32, data: &[u8], is_l3: bool) -> DroppedPacket {
        let captured = data.len().min(SNAP_LEN);
        let mut bytes = [0; SNAP_LEN];
        bytes[..captured].copy_from_slice(&data[..captured]);
        DroppedPacket {
            time: 1,
            reason: DropReason::ALL[0],
            direction,
            ifindex: 1,
            length: data.len() as u32,
            vni,
            peer: 0,
            shown: captured as u32,
            bare: is_l3.into(),
            bytes,
        }
    }

    #[test]
    fn inner_frame_of_a_dropped_packet_is_found_wherever_it_was_dropped() {
        let (frame, outer) = (frame(), vxlan_encapsulate(&frame(), 4097));
        for (direction, vni, data, is_l3, expected) in [
            (Direction::FromEndpoint, 4097, &frame[..], false, true),
            (Direction::FromUnderlay, 4097, &outer[..], false, true),
            (Direction::ToUnderlay, 4097, &outer[14..], true, true),
            // A packet that was dropped after its outer headers had been removed.
            (Direction::FromIpsec, 4097, &frame[..], false, true),
            // Host traffic that does not belong to the overlay.
            (Direction::ToUnderlay, 0, &frame[..], false, false),
            (Direction::FromUnderlay, 0, &frame[..], false, false),
        ] {
            let packet = dropped(direction, vni, data, is_l3);
            let found = inner_frame(&packet, PORT);
            assert_eq!(found, expected.then_some(&frame[..]), "{direction:?} {vni}");
        }
        // Only the start of a long packet is captured.
        let long = vxlan_encapsulate(&[&frame[..], &[7; 1000]].concat(), 4097);
        let packet = dropped(Direction::FromUnderlay, 4097, &long, false);
        assert!(inner_frame(&packet, PORT).unwrap().starts_with(&frame));
    }

    #[test]
    fn dropped_packet_is_described_by_ip_addresses_or_else_by_macs() {
        let flow = |source: &str, destination: &str, protocol: &str| {
            Some(Flow {
                source: source.into(),
                destination: destination.into(),
                protocol: protocol.into(),
            })
        };
        assert_eq!(
            Flow::from_frame(&frame(), false),
            flow("10.0.9.1", "10.0.9.2", "tcp 443")
        );
        assert_eq!(
            Flow::from_frame(&frame()[14..], true),
            flow("10.0.9.1", "10.0.9.2", "tcp 443")
        );
        let arp = [&[0xff; 6][..], &[2, 0, 0, 0, 0, 9, 8, 6], &[0; 4]].concat();
        assert_eq!(
            Flow::from_frame(&arp, false),
            flow("02:00:00:00:00:09", "ff:ff:ff:ff:ff:ff", "arp")
        );
        assert_eq!(Flow::from_frame(&[1; 5], false), None);
    }

    #[test]
    fn addresses_are_found_in_ip_and_in_arp() {
        let expected = Some(([10, 0, 9, 1].into(), [10, 0, 9, 2].into()));
        let arp = [
            &[0xff; 12][..],
            &[8, 6, 0, 1, 8, 0, 6, 4, 0, 1],
            &[2, 0, 0, 0, 0, 1, 10, 0, 9, 1],
            &[0, 0, 0, 0, 0, 0, 10, 0, 9, 2],
        ];
        assert_eq!(network_addresses(&arp.concat()), expected);
        assert_eq!(network_addresses(&frame()[..34]), expected);
        assert_eq!(network_addresses(&frame()[..33]), None);
    }

    proptest! {
        #[test]
        fn arbitrary_dropped_packets_never_panic(
            metadata in any::<[u8; 3]>(),
            data in prop_oneof![
                proptest::collection::vec(any::<u8>(), 0..SNAP_LEN),
                (0..120_usize, any::<u8>()).prop_map(|(at, to)| {
                    let mut outer = vxlan_encapsulate(&frame(), fuzz_target::VNI);
                    let at = at % outer.len();
                    outer[at] = to;
                    outer.truncate(outer.len() - at / 2);
                    outer
                }),
            ],
        ) {
            fuzz_target::dropped(&[&metadata[..], &data].concat());
        }
    }
}
