//! Tests that `endpoint_tx` sends an ICMP error to the container when a packet exceeds the MTU (RFC
//! 1191, RFC 4443 section 3.2).

use overlay_ebpf::packet::flow::source_port;
use overlay_tests::testrun::{
    MapFixture, Row,
    fixture::{
        A, B, C, D, LOCAL4, LOCAL6, LOW_MTU4, LOW_MTU6, MTU, PEER4, PEER6, PLAIN, PORT,
        REMOTE4_MAC, REMOTE6_MAC, TestEndpoint, UNDERLAY_MAC, device,
    },
    frames::{self, BROADCAST, ICMP, ICMPV6, IPV4, IPV6, Ipv4Fields, Ipv6Fields, UDP, udp, vxlan},
    row,
};

use super::common::*;

fn tx(name: &str, packet: Vec<u8>) -> Row {
    row(name, program::ENDPOINT_TX).packet(packet)
}

/// Builds the ICMP "fragmentation needed" error that endpoint A should receive for `original`.
fn needs_fragmentation(original: &[u8]) -> Vec<u8> {
    needs_fragmentation_with_mtu(MTU, original)
}

fn needs_fragmentation_with_mtu(mtu: u32, original: &[u8]) -> Vec<u8> {
    let [high, low] = (mtu as u16).to_be_bytes();
    let mut message = vec![3, 4, 0, 0, 0, 0, high, low];
    // The error is normally 576 bytes long. If the MTU is smaller, it quotes only the IP and TCP
    // headers.
    let quoted = if mtu < 576 { 40 } else { 548 };
    message.extend(&original[14..14 + quoted]);
    let sum = frames::internet_checksum(&message);
    message[2..4].copy_from_slice(&sum.to_be_bytes());
    let ip = Ipv4Fields {
        tos: 0xc0,
        ..Ipv4Fields::default()
    };
    let packet = ip.packet(C.ip4, A.ip4, ICMP, &message);
    frames::ethernet(A.mac, C.mac, IPV4, &packet)
}

/// Builds the ICMPv6 "packet too big" error that endpoint A should receive for `original`.
fn packet_too_big(original: &[u8]) -> Vec<u8> {
    packet_too_big_with_mtu(MTU, C, original)
}

fn packet_too_big_with_mtu(mtu: u32, to: TestEndpoint, original: &[u8]) -> Vec<u8> {
    // The error is normally 1280 bytes long. If the MTU is smaller, it quotes only the IP and TCP
    // headers.
    let quoted = if mtu < 1280 { 60 } else { 1232 };
    let quoted = &original[14..14 + quoted];
    let message = frames::icmpv6(to.ip6, A.ip6, (2, 0), mtu.to_be_bytes(), quoted);
    let packet = frames::ipv6(to.ip6, A.ip6, ICMPV6, &message);
    frames::ethernet(A.mac, to.mac, IPV6, &packet)
}

const MAX_UDP_PAYLOAD4: usize = MTU as usize - 28;
const MAX_UDP_PAYLOAD6: usize = MTU as usize - 48;

pub fn rows() -> Vec<Row> {
    let mut rows = network_mtu_rows();
    rows.extend(path_mtu_rows());
    rows
}

fn network_mtu_rows() -> Vec<Row> {
    let fits4 = udp4(A, C, &Ipv4Fields::default(), 7, 9, MAX_UDP_PAYLOAD4);
    let fits6 = udp6(A, C, &Ipv6Fields::default(), 7, 9, MAX_UDP_PAYLOAD6);
    let fits_other = non_ip(A.mac, C.mac, MTU as usize);
    let large4 = udp4(A, C, &Ipv4Fields::default(), 7, 9, MAX_UDP_PAYLOAD4 + 1).frame;
    let large6 = udp6(A, C, &Ipv6Fields::default(), 7, 9, MAX_UDP_PAYLOAD6 + 1).frame;
    let just4 = udp4(A, C, &Ipv4Fields::default(), 7, 9, 576 - 28).frame;
    let just6 = udp6(A, C, &Ipv6Fields::default(), 7, 9, 1280 - 48).frame;
    let may_fragment = Ipv4Fields {
        dont_fragment: false,
        ..Ipv4Fields::default()
    };
    let large_fragmentable = udp4(A, C, &may_fragment, 7, 9, MAX_UDP_PAYLOAD4 + 1).frame;
    let later = Ipv4Fields {
        offset: 100,
        ..Ipv4Fields::default()
    };
    let optioned = Ipv4Fields {
        options: vec![0x94, 4, 0, 0],
        ..Ipv4Fields::default()
    };
    let error4 = {
        let mut message = vec![3, 3, 0, 0, 0, 0, 0, 0];
        message.resize(1500, 0);
        packet4(A, C, &Ipv4Fields::default(), ICMP, &message)
    };
    let error6 = {
        let message = frames::icmpv6(A.ip6, C.ip6, (1, 4), [0; 4], &[0; 1500]);
        packet6(A, C, &Ipv6Fields::default(), ICMPV6, &message)
    };
    let echo6 = {
        let message = frames::icmpv6(A.ip6, C.ip6, (128, 0), [0; 4], &[0; 1500]);
        packet6(A, C, &Ipv6Fields::default(), ICMPV6, &message)
    };
    let to_all = |frame: &[u8]| {
        let mut frame = frame.to_vec();
        frame[..6].copy_from_slice(&BROADCAST);
        frame
    };
    let leaves = |name: &str, inner: &Inner| {
        tx(name, inner.frame.clone())
            .redirects(outer4(TO_NIC4, PLAIN, inner))
            .leaves_marked(0, ORIGIN_PLAINTEXT)
            .sent(PEER4, inner.frame.len())
    };
    let segments = |name: &str, mss: u32| {
        tx(name, tcp4(A, C, 1000, 2000, 2800).frame).gso(mss, 2800u32.div_ceil(mss))
    };
    let segments6 = |name: &str, mss: u32| {
        tx(name, tcp6(A, C, 1000, 2000, 2800).frame).gso(mss, 2800u32.div_ceil(mss))
    };
    let small = |name: &str, mtu: u32, packet: &[u8]| {
        tx(name, packet.to_vec())
            .with_maps(move |fixture| fixture.update_network(PLAIN, |network| network.mtu = mtu))
    };
    let tcp_large4 = tcp4(A, C, 1000, 2000, 2800).frame;
    let tcp_large6 = tcp6(A, C, 1000, 2000, 2800).frame;
    vec![
        leaves("an IPv4 packet of exactly the MTU leaves", &fits4),
        leaves("an IPv6 packet of exactly the MTU leaves", &fits6),
        leaves("another packet of exactly the MTU leaves", &fits_other),
        tx(
            "one byte more over IPv4: fragmentation needed",
            large4.clone(),
        )
        .replies(Reason::FrameTooBig, needs_fragmentation(&large4)),
        tx("one byte more over IPv6: packet too big", large6.clone())
            .replies(Reason::FrameTooBig, packet_too_big(&large6)),
        tx(
            "an oversized IPv4 packet on the encrypted network",
            large4.clone(),
        )
        .on_device(device::ENCRYPTED_A)
        .replies(Reason::FrameTooBig, needs_fragmentation(&large4)),
        tx(
            "an oversized IPv6 packet on the encrypted network",
            large6.clone(),
        )
        .on_device(device::ENCRYPTED_A)
        .replies(Reason::FrameTooBig, packet_too_big(&large6)),
        tx(
            "an echo request too large for the path is answered",
            echo6.clone(),
        )
        .replies(Reason::FrameTooBig, packet_too_big(&echo6)),
        tx(
            "the network's MTU also applies to a local endpoint",
            udp4(A, B, &Ipv4Fields::default(), 7, 9, MAX_UDP_PAYLOAD4 + 1).frame,
        )
        .replies(Reason::FrameTooBig, {
            let original = udp4(A, B, &Ipv4Fields::default(), 7, 9, MAX_UDP_PAYLOAD4 + 1).frame;
            let mut response = needs_fragmentation(&original);
            response[11] = B.mac[5];
            response[14 + 15] = B.ip4[3];
            // B's address is one less than C's, so the IP header checksum increases by one.
            let sum = u16::from_be_bytes([response[24], response[25]]) + 1;
            frames::patch16(response, 24, sum)
        }),
        tx(
            "a packet without DF also triggers an ICMP error",
            large_fragmentable.clone(),
        )
        .replies(
            Reason::FrameTooBig,
            needs_fragmentation(&large_fragmentable),
        ),
        tx(
            "no ICMP error for a later fragment",
            udp4(A, C, &later, 7, 9, MAX_UDP_PAYLOAD4 + 1).frame,
        )
        .drops(Reason::FrameTooBig),
        tx(
            "no ICMP error for a packet with options",
            udp4(A, C, &optioned, 7, 9, MAX_UDP_PAYLOAD4).frame,
        )
        .drops(Reason::FrameTooBig),
        tx("no ICMP error for an ICMP error", error4).drops(Reason::FrameTooBig),
        tx("no ICMP error for an ICMPv6 error", error6).drops(Reason::FrameTooBig),
        tx("no ICMP error for an IPv4 broadcast", to_all(&large4)).drops(Reason::FrameTooBig),
        tx("no ICMP error for an IPv6 multicast frame", to_all(&large6)).drops(Reason::FrameTooBig),
        tx(
            "no ICMP error for a non-IP frame",
            non_ip(A.mac, D.mac, MTU as usize + 1).frame,
        )
        .drops(Reason::FrameTooBig),
        segments(
            "segments of TCP over IPv4 beyond the MTU are too big",
            MTU - 40 + 1,
        )
        .replies(Reason::FrameTooBig, needs_fragmentation(&tcp_large4)),
        segments6(
            "segments of TCP over IPv6 beyond the MTU are too big",
            MTU - 60 + 1,
        )
        .replies(Reason::FrameTooBig, packet_too_big(&tcp_large6)),
        small("an MTU that just fits a full-size ICMP error", 576, &large4).replies(
            Reason::FrameTooBig,
            needs_fragmentation_with_mtu(576, &large4),
        ),
        small("an MTU that fits only a short ICMP error", 575, &just4).replies(
            Reason::FrameTooBig,
            needs_fragmentation_with_mtu(575, &just4),
        ),
        small(
            "an MTU that just fits a full-size ICMPv6 error",
            1280,
            &large6,
        )
        .replies(
            Reason::FrameTooBig,
            packet_too_big_with_mtu(1280, C, &large6),
        ),
        small("an MTU that fits only a short ICMPv6 error", 1279, &just6).replies(
            Reason::FrameTooBig,
            packet_too_big_with_mtu(1279, C, &just6),
        ),
        // `BPF_PROG_TEST_RUN` sets no GSO type, so the kernel refuses to encapsulate these packets.
        // `EncapFailed` therefore shows that they passed the MTU check.
        segments("segments of TCP over IPv4 of exactly the MTU fit", MTU - 40)
            .leaves_marked(0, ORIGIN_PLAINTEXT)
            .drops(Reason::EncapFailed),
        segments6("segments of TCP over IPv6 of exactly the MTU fit", MTU - 60)
            .leaves_marked(0, ORIGIN_PLAINTEXT)
            .drops(Reason::EncapFailed),
    ]
}

/// Test cases for a path whose MTU has dropped below the network's MTU.
///
/// The IPv4 path has an MTU of 1300. Without encryption, 50 bytes of headers leave an inner MTU
/// of 1250. With encryption, 52 bytes lie outside the ciphertext, which leaves 1248 (a multiple of
/// four). Subtracting 30 bytes for UDP, VXLAN and Ethernet and 2 for the ESP trailer gives 1216.
/// The IPv6 path has an MTU of 1400 and 20 more bytes of overhead.
fn path_mtu_rows() -> Vec<Row> {
    let narrow = |name: &str, packet: &[u8]| {
        tx(name, packet.to_vec()).with_maps(MapFixture::reduce_path_mtu)
    };
    let of4 = |to: TestEndpoint, length: u32| {
        udp4(A, to, &Ipv4Fields::default(), 7, 9, length as usize - 28)
    };
    let of6 = |to: TestEndpoint, length: u32| {
        udp6(A, to, &Ipv6Fields::default(), 7, 9, length as usize - 48)
    };
    let may_fragment = Ipv4Fields {
        dont_fragment: false,
        ..Ipv4Fields::default()
    };
    let fits4 = of4(C, 1250);
    let fits6 = of6(D, 1330);
    let over4 = |inner: &Inner| {
        let datagram = udp(source_port(inner.hash), PORT, &vxlan(PLAIN, &inner.frame));
        let packet = frames::ipv4(LOCAL4, LOW_MTU4, UDP, &datagram);
        frames::ethernet(REMOTE4_MAC, UNDERLAY_MAC, IPV4, &packet)
    };
    let fragmentable = udp4(A, C, &may_fragment, 7, 9, 1251 - 28).frame;
    let (minimum6, above_minimum6) = (of6(C, 1280), of6(C, 1281).frame);
    let over6 = {
        let datagram = udp(source_port(fits6.hash), PORT, &vxlan(PLAIN, &fits6.frame));
        let ip = Ipv6Fields {
            flow_label: fits6.hash & 0xf_ffff,
            ..Ipv6Fields::default()
        };
        let packet = ip.packet(LOCAL6, LOW_MTU6, UDP, &datagram);
        frames::ethernet(REMOTE6_MAC, UNDERLAY_MAC, IPV6, &packet)
    };
    let (plain4, plain6) = (of4(C, 1251).frame, of6(D, 1331).frame);
    let (secret4, secret6) = (of4(C, 1217).frame, of6(D, 1297).frame);
    let segments = tcp4(A, C, 1000, 2000, 2800).frame;
    vec![
        narrow(
            "a packet of exactly the IPv4 path MTU is sent",
            &fits4.frame,
        )
        .redirects(over4(&fits4))
        .leaves_marked(0, ORIGIN_PLAINTEXT)
        .sent(PEER4, fits4.frame.len()),
        narrow(
            "a packet of exactly the IPv6 path MTU is sent",
            &fits6.frame,
        )
        .redirects(over6)
        .leaves_marked(0, ORIGIN_PLAINTEXT)
        .sent(PEER6, fits6.frame.len()),
        narrow("one byte more over IPv4: the path MTU is reported", &plain4).replies(
            Reason::FrameTooBig,
            needs_fragmentation_with_mtu(1250, &plain4),
        ),
        narrow("one byte more over IPv6: the path MTU is reported", &plain6).replies(
            Reason::FrameTooBig,
            packet_too_big_with_mtu(1330, D, &plain6),
        ),
        narrow("encryption lowers the reported IPv4 path MTU", &secret4)
            .on_device(device::ENCRYPTED_A)
            .replies(
                Reason::FrameTooBig,
                needs_fragmentation_with_mtu(1216, &secret4),
            ),
        narrow("encryption lowers the reported IPv6 path MTU", &secret6)
            .on_device(device::ENCRYPTED_A)
            .replies(
                Reason::FrameTooBig,
                packet_too_big_with_mtu(1296, D, &secret6),
            ),
        narrow(
            "the path MTU also applies to a packet without DF",
            &fragmentable,
        )
        .replies(
            Reason::FrameTooBig,
            needs_fragmentation_with_mtu(1250, &fragmentable),
        ),
        narrow(
            "a 1280-byte IPv6 packet is sent regardless of the path MTU",
            &minimum6.frame,
        )
        .redirects(over4(&minimum6))
        .leaves_marked(0, ORIGIN_PLAINTEXT)
        .sent(PEER4, minimum6.frame.len()),
        narrow(
            "a 1281-byte IPv6 packet gets an MTU of 1280",
            &above_minimum6,
        )
        .replies(
            Reason::FrameTooBig,
            packet_too_big_with_mtu(1280, C, &above_minimum6),
        ),
        narrow("GSO segments are checked against the path MTU", &segments)
            .gso(1211, 3)
            .replies(
                Reason::FrameTooBig,
                needs_fragmentation_with_mtu(1250, &segments),
            ),
        narrow(
            "the path MTU does not apply to a local endpoint",
            &of4(B, 1400).frame,
        )
        .redirects(of4(B, 1400).frame),
    ]
}
