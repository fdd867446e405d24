//! Constants and packet builders that several test tables share.

use overlay_ebpf::{abi::SaDirection, packet::flow};
use overlay_tests::testrun::{
    MapFixture,
    fixture::{
        LOCAL4, LOCAL6, NODE, PEER4, PEER6, PORT, REENTRY_MAC, REMOTE4, REMOTE4_MAC, REMOTE6,
        REMOTE6_MAC, SLOT4, SLOT6, TestEndpoint, UNDERLAY_MAC,
    },
    frames::{self, ICMP, ICMPV6, IPV4, IPV6, Ipv4Fields, Ipv6Fields, LLDP, Mac, TCP, UDP},
};

pub use overlay_ebpf::abi::{DropReason as Reason, program};

/// The `skb->tc_index` tag ("ov") that `endpoint_tx` sets on packets to be encrypted. The
/// `ORIGIN_*` constants mirror `programs::origin`: "op" tags packets of unencrypted networks, and
/// "od" tags decapsulated frames that need a second pass for delivery.
pub const ORIGIN_ENCRYPT: u16 = 0x6f76;
pub const ORIGIN_PLAINTEXT: u16 = 0x6f70;
/// The `skb->tc_index` tag ("ou") of an ESP-in-UDP packet that `underlay_audit` has already
/// checked.
pub const ORIGIN_ESP_IN_UDP: u16 = 0x6f75;
pub const ORIGIN_DELIVER: u16 = 0x6f64;

/// The SPI of this node's outbound SA to the IPv4 peer.
pub const OUT_SPI4: u32 = NODE << 12 | (SLOT4 as u32) << 4;
pub const OUT_SPI6: u32 = NODE << 12 | (SLOT6 as u32) << 4;

/// Adds the SAs for [`OUT_SPI4`] and [`OUT_SPI6`] to the maps.
pub fn add_outbound_sas(fixture: &mut MapFixture) {
    fixture.add_sa(OUT_SPI4, PEER4, PEER4, SaDirection::Out);
    fixture.add_sa(OUT_SPI6, PEER6, PEER6, SaDirection::Out);
}

/// An inner frame, with the TOS that the outer header must copy and the flow hash that must select
/// its path.
///
/// The hash is computed with the packet library's own function. The library's tests check the
/// quality of the hash.
#[derive(Debug, Clone)]
pub struct Inner {
    pub name: &'static str,
    pub frame: Vec<u8>,
    pub tos: u8,
    pub hash: u32,
}

fn hash4(from: TestEndpoint, to: TestEndpoint, protocol: u8, ports: u32) -> u32 {
    flow::hash_v4(from.ip4, to.ip4, protocol, ports)
}

fn hash6(from: TestEndpoint, to: TestEndpoint, protocol: u8, ports: u32) -> u32 {
    flow::hash_v6(from.ip6, to.ip6, protocol, ports)
}

/// Builds an Ethernet frame that contains an IPv4 packet.
pub fn packet4(
    from: TestEndpoint,
    to: TestEndpoint,
    ip: &Ipv4Fields,
    protocol: u8,
    payload: &[u8],
) -> Vec<u8> {
    frames::ethernet(
        to.mac,
        from.mac,
        IPV4,
        &ip.packet(from.ip4, to.ip4, protocol, payload),
    )
}

/// Builds an Ethernet frame that contains an IPv6 packet.
pub fn packet6(
    from: TestEndpoint,
    to: TestEndpoint,
    ip: &Ipv6Fields,
    next: u8,
    payload: &[u8],
) -> Vec<u8> {
    frames::ethernet(
        to.mac,
        from.mac,
        IPV6,
        &ip.packet(from.ip6, to.ip6, next, payload),
    )
}

pub fn ping4(from: TestEndpoint, to: TestEndpoint) -> Inner {
    Inner {
        name: "an IPv4 packet",
        frame: packet4(
            from,
            to,
            &Ipv4Fields::default(),
            ICMP,
            &frames::icmp_echo_request(64),
        ),
        tos: 0,
        hash: hash4(from, to, ICMP, 0),
    }
}

pub fn ping6(from: TestEndpoint, to: TestEndpoint) -> Inner {
    let message = frames::icmpv6(from.ip6, to.ip6, (128, 0), [1, 2, 0, 1], &[0x5a; 56]);
    Inner {
        name: "an IPv6 packet",
        frame: packet6(from, to, &Ipv6Fields::default(), ICMPV6, &message),
        tos: 0,
        hash: hash6(from, to, ICMPV6, 0),
    }
}

pub fn udp4(
    from: TestEndpoint,
    to: TestEndpoint,
    ip: &Ipv4Fields,
    source: u16,
    destination: u16,
    length: usize,
) -> Inner {
    let datagram = frames::udp(source, destination, &vec![0x5a; length]);
    Inner {
        name: "a UDP datagram over IPv4",
        frame: packet4(from, to, ip, UDP, &datagram),
        tos: ip.tos,
        hash: hash4(
            from,
            to,
            UDP,
            u32::from(source) << 16 | u32::from(destination),
        ),
    }
}

pub fn udp6(
    from: TestEndpoint,
    to: TestEndpoint,
    ip: &Ipv6Fields,
    source: u16,
    destination: u16,
    length: usize,
) -> Inner {
    let datagram = frames::udp(source, destination, &vec![0x5a; length]);
    Inner {
        name: "a UDP datagram over IPv6",
        frame: packet6(from, to, ip, UDP, &datagram),
        tos: ip.traffic_class,
        hash: hash6(
            from,
            to,
            UDP,
            u32::from(source) << 16 | u32::from(destination),
        ),
    }
}

/// Builds a TCP segment with `payload` bytes of data. Only the ports and the header length are set.
pub fn tcp_segment(source: u16, destination: u16, payload: usize) -> Vec<u8> {
    let mut segment = vec![0; 20 + payload];
    segment[..2].copy_from_slice(&source.to_be_bytes());
    segment[2..4].copy_from_slice(&destination.to_be_bytes());
    segment[12] = 5 << 4;
    segment
}

pub fn tcp4(
    from: TestEndpoint,
    to: TestEndpoint,
    source: u16,
    destination: u16,
    payload: usize,
) -> Inner {
    let segment = tcp_segment(source, destination, payload);
    Inner {
        name: "a TCP segment over IPv4",
        frame: packet4(from, to, &Ipv4Fields::default(), TCP, &segment),
        tos: 0,
        hash: hash4(
            from,
            to,
            TCP,
            u32::from(source) << 16 | u32::from(destination),
        ),
    }
}

pub fn tcp6(
    from: TestEndpoint,
    to: TestEndpoint,
    source: u16,
    destination: u16,
    payload: usize,
) -> Inner {
    let segment = tcp_segment(source, destination, payload);
    Inner {
        name: "a TCP segment over IPv6",
        frame: packet6(from, to, &Ipv6Fields::default(), TCP, &segment),
        tos: 0,
        hash: hash6(
            from,
            to,
            TCP,
            u32::from(source) << 16 | u32::from(destination),
        ),
    }
}

/// Builds a frame that is neither IP nor ARP, with `payload` bytes of data.
pub fn non_ip(from: Mac, to: Mac, payload: usize) -> Inner {
    let frame = frames::ethernet(to, from, LLDP, &vec![0xa5; payload]);
    Inner {
        name: "a frame that is not IP",
        hash: hash_non_ip(&frame),
        frame,
        tos: 0,
    }
}

pub fn hash_non_ip(frame: &[u8]) -> u32 {
    flow::hash_ethernet(frame.first_chunk().expect("an Ethernet header"))
}

/// Builds the VXLAN packet that is expected when `inner` is sent to the IPv4 peer.
pub fn outer4((destination, source): (Mac, Mac), vni: u32, inner: &Inner) -> Vec<u8> {
    let datagram = frames::udp(
        flow::source_port(inner.hash),
        PORT,
        &frames::vxlan(vni, &inner.frame),
    );
    let ip = Ipv4Fields {
        tos: inner.tos,
        ..Ipv4Fields::default()
    };
    frames::ethernet(
        destination,
        source,
        IPV4,
        &ip.packet(LOCAL4, REMOTE4, UDP, &datagram),
    )
}

/// Builds the VXLAN packet that is expected when `inner` is sent to the IPv6 peer.
pub fn outer6((destination, source): (Mac, Mac), vni: u32, inner: &Inner) -> Vec<u8> {
    let datagram = frames::udp(
        flow::source_port(inner.hash),
        PORT,
        &frames::vxlan(vni, &inner.frame),
    );
    let ip = Ipv6Fields {
        traffic_class: inner.tos,
        flow_label: inner.hash & 0xf_ffff,
        hop_limit: 64,
    };
    frames::ethernet(
        destination,
        source,
        IPV6,
        &ip.packet(LOCAL6, REMOTE6, UDP, &datagram),
    )
}

/// Destination and source MAC of a packet that is redirected straight to the underlay NIC.
pub const TO_NIC4: (Mac, Mac) = (REMOTE4_MAC, UNDERLAY_MAC);
pub const TO_NIC6: (Mac, Mac) = (REMOTE6_MAC, UNDERLAY_MAC);
/// Destination and source MAC of a packet that re-enters the network stack for encryption.
pub const TO_STACK: (Mac, Mac) = (REENTRY_MAC, REENTRY_MAC);

/// Builds an underlay UDP packet from the IPv4 peer to `port` on this node.
pub fn from_peer4(ip: &Ipv4Fields, port: u16, payload: &[u8]) -> Vec<u8> {
    let datagram = frames::udp(50_000, port, payload);
    frames::ethernet(
        UNDERLAY_MAC,
        REMOTE4_MAC,
        IPV4,
        &ip.packet(REMOTE4, LOCAL4, UDP, &datagram),
    )
}

/// Builds an underlay UDP packet from the IPv6 peer to `port` on this node.
pub fn from_peer6(ip: &Ipv6Fields, port: u16, payload: &[u8]) -> Vec<u8> {
    let datagram = frames::udp(50_000, port, payload);
    frames::ethernet(
        UNDERLAY_MAC,
        REMOTE6_MAC,
        IPV6,
        &ip.packet(REMOTE6, LOCAL6, UDP, &datagram),
    )
}

/// Encapsulates `frame` in a VXLAN packet from the IPv4 peer.
pub fn vxlan_from_peer4(vni: u32, frame: &[u8]) -> Vec<u8> {
    from_peer4(&Ipv4Fields::default(), PORT, &frames::vxlan(vni, frame))
}

/// Encapsulates `frame` in a VXLAN packet from the IPv6 peer.
pub fn vxlan_from_peer6(vni: u32, frame: &[u8]) -> Vec<u8> {
    from_peer6(&Ipv6Fields::default(), PORT, &frames::vxlan(vni, frame))
}
