//! Test packets for the paths through the BPF programs that carry most of the traffic.

use overlay_dataplane::desired::MapSizes;
use overlay_ebpf::abi::{ConfigFlags, program};

use overlay_tests::testrun::{
    fixture::{
        A, B, C, D, ENCRYPTED, LOCAL4, LOCAL6, PLAIN, PORT, REENTRY_MAC, REMOTE4, REMOTE4_MAC,
        REMOTE6, REMOTE6_MAC, SPI4, TestEndpoint, UNDERLAY_MAC, device,
    },
    frames::{self, IPV4, IPV6, Ip4, Ipv4Fields, UDP},
    row,
    row::{Row, Verdict},
};

/// The `skb->tc_index` tag that `endpoint_tx` sets on packets that it sends to XFRM.
const ORIGIN_ENCRYPT: u16 = 0x6f76;
/// The `skb->tc_index` tag that `endpoint_tx` sets on packets that it sends directly to the NIC.
const ORIGIN_PLAINTEXT: u16 = 0x6f70;

/// The packet mark that selects the IPsec SA of key slot 0x12 and lane 0, in the layout
/// [`overlay_ebpf::abi::MarkLayout::DEFAULT`].
const OUR_MARK: u32 = 0x6120_00a7;
/// The SPI of an outbound SA of the local node.
const OWN_SPI: u32 = 0x1010;

/// A named test packet that takes one path through a BPF program.
pub(super) struct PacketPath {
    pub(super) name: &'static str,
    pub(super) row: Row,
    pub(super) with_shim: bool,
}

pub(super) fn sizes() -> MapSizes {
    MapSizes::default()
}

/// Returns the path through the `sink` program, which drops every packet immediately.
pub(super) fn sink_path() -> PacketPath {
    let row = row("sink", program::SINK).packet(udp_frame(A, C, 64));
    PacketPath {
        name: "sink",
        row: Row {
            verdict: Verdict::Drop,
            ..row
        },
        with_shim: false,
    }
}

pub(super) fn paths() -> Vec<PacketPath> {
    let direct = |name, row: Row, verdict| PacketPath {
        name,
        row: Row { verdict, ..row },
        with_shim: false,
    };
    let small = udp_frame(A, C, 64);
    let tx = |packet: Vec<u8>, on| row("", program::ENDPOINT_TX).packet(packet).on_device(on);
    let esp = frames::ethernet(
        REMOTE4_MAC,
        UNDERLAY_MAC,
        IPV4,
        &frames::ipv4(LOCAL4, REMOTE4, frames::ESP, &esp_bytes(OWN_SPI)),
    );
    let esp_in = frames::ethernet(
        UNDERLAY_MAC,
        REMOTE4_MAC,
        IPV4,
        &frames::ipv4(REMOTE4, LOCAL4, frames::ESP, &esp_bytes(SPI4)),
    );
    let from_ipv6_peer = frames::udp(50_000, PORT, &frames::vxlan(PLAIN, &udp6_frame(D, A)));
    let from_ipv6_peer = frames::ipv6(REMOTE6, LOCAL6, UDP, &from_ipv6_peer);
    let from_ipv6_peer = frames::ethernet(UNDERLAY_MAC, REMOTE6_MAC, IPV6, &from_ipv6_peer);
    let mut paths = vec![
        direct(
            "endpoint_tx plain, 64 bytes",
            tx(small.clone(), device::A),
            Verdict::Redirect,
        ),
        direct(
            "endpoint_tx plain, 1300 bytes",
            tx(udp_frame(A, C, 1300), device::A),
            Verdict::Redirect,
        ),
        direct(
            "endpoint_tx encrypted, 64 bytes",
            tx(small.clone(), device::ENCRYPTED_A).with_maps(use_default_lanes),
            Verdict::Redirect,
        ),
        direct(
            "endpoint_tx encrypted, 1300 bytes",
            tx(udp_frame(A, C, 1300), device::ENCRYPTED_A).with_maps(use_default_lanes),
            Verdict::Redirect,
        ),
        direct(
            "endpoint_tx local",
            tx(udp_frame(A, B, 64), device::A),
            Verdict::Redirect,
        ),
        direct(
            "endpoint_tx local, IPv6",
            tx(udp6_frame(A, B), device::A),
            Verdict::Redirect,
        ),
        direct(
            "endpoint_tx plain, IPv6",
            tx(udp6_frame(A, D), device::A),
            Verdict::Redirect,
        ),
        direct(
            "underlay_rx plain, IPv6",
            row("", program::UNDERLAY_RX).packet(from_ipv6_peer),
            Verdict::Redirect,
        ),
        direct(
            "underlay_rx plain",
            row("", program::UNDERLAY_RX).packet(vxlan_from_peer(PLAIN, &udp_frame(C, A, 64))),
            Verdict::Redirect,
        ),
        direct(
            "underlay_rx ESP",
            row("", program::UNDERLAY_RX).packet(esp_in.clone()),
            Verdict::Pass,
        ),
        direct(
            "underlay_rx_xdp ESP",
            row("", program::UNDERLAY_RX_XDP).packet(esp_in),
            Verdict::Pass,
        ),
        direct(
            "underlay_rx_xdp plain UDP",
            row("", program::UNDERLAY_RX_XDP)
                .packet(vxlan_from_peer(PLAIN, &udp_frame(C, A, 64)))
                .with_maps(|fixture| fixture.set_flag(ConfigFlags::XDP_DECAP)),
            Verdict::Redirect,
        ),
    ];
    // The BPF programs below read `tc_index`, which a test run can only set through a wrapper
    // program (the shim).
    let inside = frames::udp(50_000, PORT, &frames::vxlan(ENCRYPTED, &small));
    let reentering = frames::ethernet(
        REENTRY_MAC,
        REENTRY_MAC,
        IPV4,
        &frames::ipv4(LOCAL4, REMOTE4, UDP, &inside),
    );
    let plain = frames::udp(50_000, PORT, &frames::vxlan(PLAIN, &small));
    let leaving = frames::ethernet(
        REMOTE4_MAC,
        UNDERLAY_MAC,
        IPV4,
        &frames::ipv4(LOCAL4, REMOTE4, UDP, &plain),
    );
    for (name, row) in [
        (
            "reentry",
            row("", program::REENTRY)
                .packet(reentering)
                .marked(OUR_MARK, ORIGIN_ENCRYPT),
        ),
        (
            "underlay_audit ESP",
            row("", program::UNDERLAY_AUDIT)
                .packet(esp)
                .marked(0, ORIGIN_ENCRYPT),
        ),
        (
            "underlay_audit plain",
            row("", program::UNDERLAY_AUDIT)
                .packet(leaving)
                .marked(0, ORIGIN_PLAINTEXT),
        ),
    ] {
        paths.push(PacketPath {
            name,
            row: Row {
                verdict: Verdict::Pass,
                ..row
            },
            with_shim: true,
        });
    }
    paths
}

/// Builds an Ethernet frame with a UDP datagram that has `length` bytes of payload.
pub(super) fn udp_frame(from: TestEndpoint, to: TestEndpoint, length: usize) -> Vec<u8> {
    udp_frame_from_port(from, to, 40_000, length)
}

/// Like [`udp_frame`], but with the given source port, which selects the flow.
pub(super) fn udp_frame_from_port(
    from: TestEndpoint,
    to: TestEndpoint,
    port: u16,
    length: usize,
) -> Vec<u8> {
    let datagram = frames::udp(port, 5001, &vec![0x5a; length]);
    let packet = Ipv4Fields::default().packet(from.ip4, to.ip4, UDP, &datagram);
    frames::ethernet(to.mac, from.mac, IPV4, &packet)
}

/// Builds an Ethernet frame with a small UDP datagram in IPv6.
fn udp6_frame(from: TestEndpoint, to: TestEndpoint) -> Vec<u8> {
    let datagram = frames::udp(40_000, 5001, &[0x5a; 64]);
    let packet = frames::ipv6(from.ip6, to.ip6, UDP, &datagram);
    frames::ethernet(to.mac, from.mac, IPV6, &packet)
}

/// Wraps `frame` in a VXLAN packet from the fixture's IPv4 peer.
pub(super) fn vxlan_from_peer(vni: u32, frame: &[u8]) -> Vec<u8> {
    vxlan_from(REMOTE4, vni, frame)
}

/// Wraps `frame` in a VXLAN packet from the VTEP `source`.
pub(super) fn vxlan_from(source: Ip4, vni: u32, frame: &[u8]) -> Vec<u8> {
    let datagram = frames::udp(50_000, PORT, &frames::vxlan(vni, frame));
    frames::ethernet(
        UNDERLAY_MAC,
        REMOTE4_MAC,
        IPV4,
        &frames::ipv4(source, LOCAL4, UDP, &datagram),
    )
}

/// With these lanes, `endpoint_tx` also decides on the express lane.
fn use_default_lanes(fixture: &mut overlay_tests::testrun::fixture::MapFixture) {
    fixture.update_peer(overlay_tests::testrun::fixture::PEER4, |peer| {
        peer.tx.lanes = 8
    });
}

/// Returns an ESP header followed by filler, with the size of a small encrypted packet.
fn esp_bytes(spi: u32) -> Vec<u8> {
    let mut bytes = spi.to_be_bytes().to_vec();
    bytes.extend(1u32.to_be_bytes());
    bytes.resize(160, 0x5a);
    bytes
}
