//! Tests which frames `underlay_rx_xdp` decapsulates: UDP, and frames that are too short to benefit
//! from GRO.

use overlay_ebpf::abi::{ConfigFlags, DropReason};
use overlay_tests::testrun::{
    Row,
    fixture::{A, C, D, PEER4, PEER6, PLAIN, PORT, UNKNOWN_VNI},
    frames::{Ipv4Fields, Ipv6Fields},
    row,
};

use super::common::*;
use overlay_tests::testrun::frames;

fn xdp(name: impl Into<String>, packet: Vec<u8>) -> Row {
    row(name, program::UNDERLAY_RX_XDP)
        .packet(packet)
        .with_maps(|fixture| fixture.set_flag(ConfigFlags::XDP_DECAP))
}

pub fn rows() -> Vec<Row> {
    let mut rows = Vec::new();
    let small = [
        udp4(C, A, &Ipv4Fields::default(), 1, 2, 0),
        udp4(C, A, &Ipv4Fields::default(), 1, 2, 1350),
        udp6(C, A, &Ipv6Fields::default(), 1, 2, 0),
        udp6(C, A, &Ipv6Fields::default(), 1, 2, 1350),
        tcp4(C, A, 1, 2, 0),
        tcp6(C, A, 1, 2, 0),
        ping4(C, A),
        ping6(C, A),
        // This packet is larger than a page, so XDP sees it as a multi-buffer packet.
        udp4(C, A, &Ipv4Fields::default(), 1, 2, 8000),
    ];
    for inner in small {
        let length = inner.frame.len();
        rows.push(
            xdp(
                format!("{} of {length} bytes is decapsulated over IPv4", inner.name),
                vxlan_from_peer4(PLAIN, &inner.frame),
            )
            .redirects(inner.frame.clone())
            .received(PEER4, length),
        );
        rows.push(
            xdp(
                format!(
                    "{} of {length} bytes passes when XDP decapsulation is off",
                    inner.name
                ),
                vxlan_from_peer4(PLAIN, &inner.frame),
            )
            .with_maps(|fixture| fixture.update_config(|config| config.flags = 0)),
        );
    }
    for inner in [
        udp4(D, A, &Ipv4Fields::default(), 1, 2, 1350),
        udp6(D, A, &Ipv6Fields::default(), 1, 2, 0),
        tcp4(D, A, 1, 2, 0),
        ping6(D, A),
    ] {
        let length = inner.frame.len();
        rows.push(
            xdp(
                format!("{} of {length} bytes is decapsulated over IPv6", inner.name),
                vxlan_from_peer6(PLAIN, &inner.frame),
            )
            .redirects(inner.frame.clone())
            .received(PEER6, length),
        );
    }
    for inner in [
        tcp4(C, A, 1, 2, 1300),
        tcp6(C, A, 1, 2, 1300),
        tcp4(C, A, 1, 2, 8000),
        non_ip(C.mac, A.mac, 46),
    ] {
        rows.push(xdp(
            format!(
                "{} of {} bytes is left to GRO and TC",
                inner.name,
                inner.frame.len()
            ),
            vxlan_from_peer4(PLAIN, &inner.frame),
        ));
    }
    // Test the largest TCP packet that XDP decapsulates, and a packet that is one byte larger.
    let bulk = |length: usize| tcp4(C, A, 1, 2, length - 50 - 14 - 20 - 20);
    rows.push(
        xdp(
            "TCP of 256 bytes with outer headers is decapsulated",
            vxlan_from_peer4(PLAIN, &bulk(256).frame),
        )
        .redirects(bulk(256).frame)
        .received(PEER4, 206),
    );
    rows.push(xdp(
        "TCP of 257 bytes is left to GRO",
        vxlan_from_peer4(PLAIN, &bulk(257).frame),
    ));
    for ecn in 1..=3 {
        let inner = udp4(C, A, &Ipv4Fields::default(), 1, 2, 30).frame;
        let ip = Ipv4Fields {
            tos: ecn,
            ..Ipv4Fields::default()
        };
        rows.push(xdp(
            format!("outer ECN {ecn:02b} is for TC to combine"),
            from_peer4(&ip, PORT, &frames::vxlan(PLAIN, &inner)),
        ));
    }
    let ip = Ipv4Fields {
        tos: 0xb8,
        ..Ipv4Fields::default()
    };
    let inner = udp4(C, A, &Ipv4Fields::default(), 1, 2, 30).frame;
    rows.push(
        xdp(
            "a packet of several buffers is counted with all its bytes",
            vxlan_from_peer4(
                UNKNOWN_VNI,
                &udp4(C, A, &Ipv4Fields::default(), 1, 2, 8000).frame,
            ),
        )
        .drops(DropReason::UnknownNetwork),
    );
    rows.push(
        xdp(
            "the outer DSCP is not copied",
            from_peer4(&ip, PORT, &frames::vxlan(PLAIN, &inner)),
        )
        .redirects(inner.clone())
        .received(PEER4, inner.len()),
    );
    rows
}
