//! Tests `decrypted_rx`, the BPF program on the xfrm interface.
//!
//! Packets in `BPF_PROG_TEST_RUN` have no security path, so even valid packets are dropped as
//! `ForeignTraffic`. The `encrypted_*` tests cover the SA check and delivery with real IPsec.

use overlay_tests::testrun::{
    Row,
    fixture::{
        A, C, D, ENCRYPTED, LOCAL4, NON_PEER4, PLAIN, PORT, REMOTE4, REMOTE4_MAC, UNDERLAY_MAC,
    },
    frames::{self, IPV4, Ipv4Fields, Ipv6Fields, TCP},
    row,
};

use super::common::*;

fn rx(name: &str, packet: Vec<u8>) -> Row {
    row(name, program::DECRYPTED_RX).packet(packet)
}

pub fn rows() -> Vec<Row> {
    let good4 = vxlan_from_peer4(ENCRYPTED, &ping4(C, A).frame);
    let good6 = vxlan_from_peer6(ENCRYPTED, &ping6(D, A).frame);
    let tcp = frames::ethernet(
        UNDERLAY_MAC,
        REMOTE4_MAC,
        IPV4,
        &frames::ipv4(REMOTE4, LOCAL4, TCP, &tcp_segment(1, 2, 30)),
    );
    let fragment = Ipv4Fields {
        dont_fragment: false,
        more_fragments: true,
        ..Ipv4Fields::default()
    };
    let from_non_peer = {
        let datagram = frames::udp(50_000, PORT, &frames::vxlan(ENCRYPTED, &ping4(C, A).frame));
        frames::ethernet(
            UNDERLAY_MAC,
            REMOTE4_MAC,
            IPV4,
            &frames::ipv4(NON_PEER4, LOCAL4, frames::UDP, &datagram),
        )
    };
    vec![
        rx(
            "VXLAN over IPv4 that no SA decrypted is foreign",
            good4.clone(),
        )
        .drops(Reason::ForeignTraffic),
        rx("VXLAN over IPv6 that no SA decrypted is foreign", good6).drops(Reason::ForeignTraffic),
        rx(
            "VXLAN of a plain network that no SA decrypted is foreign",
            vxlan_from_peer4(PLAIN, &ping4(C, A).frame),
        )
        .drops(Reason::ForeignTraffic),
        rx("anything but VXLAN is foreign", tcp).drops(Reason::ForeignTraffic),
        rx(
            "another port is foreign",
            from_peer4(&Ipv4Fields::default(), PORT + 1, &[0; 30]),
        )
        .drops(Reason::ForeignTraffic),
        rx("a bare frame is foreign", ping4(C, A).frame).drops(Reason::ForeignTraffic),
        rx(
            "fourteen bytes are foreign",
            frames::truncate(good4.clone(), 14),
        )
        .drops(Reason::ForeignTraffic),
        rx("IP options are foreign", {
            let ip = Ipv4Fields {
                options: vec![0x94, 4, 0, 0],
                ..Ipv4Fields::default()
            };
            from_peer4(&ip, PORT, &frames::vxlan(ENCRYPTED, &ping4(C, A).frame))
        })
        .drops(Reason::ForeignTraffic),
        rx("a later fragment is foreign", {
            let ip = Ipv4Fields {
                dont_fragment: false,
                offset: 10,
                ..Ipv4Fields::default()
            };
            from_peer4(&ip, PORT, &frames::vxlan(ENCRYPTED, &ping4(C, A).frame))
        })
        .drops(Reason::ForeignTraffic),
        rx(
            "a first fragment is dropped",
            from_peer4(&fragment, PORT, &frames::vxlan(ENCRYPTED, &[0; 60])),
        )
        .drops(Reason::UnderlayFragment),
        rx("an unknown source VTEP", from_non_peer).drops(Reason::UnknownVtep),
        rx(
            "wrong flags over IPv4",
            frames::patch8(good4.clone(), 42, 0xf7),
        )
        .drops(Reason::BadVxlanFlags),
        rx("VNI 0", vxlan_from_peer4(0, &ping4(C, A).frame)).drops(Reason::VniZero),
        rx(
            "an inconsistent UDP length",
            frames::patch16(good4.clone(), 38, 8),
        )
        .drops(Reason::BadUdpLength),
        rx(
            "an IP length beyond the packet",
            frames::truncate(good4.clone(), good4.len() - 1),
        )
        .drops(Reason::TooShort),
        rx(
            "no VXLAN header",
            from_peer6(&Ipv6Fields::default(), PORT, &[8, 0, 0]),
        )
        .drops(Reason::TooShort),
    ]
}
