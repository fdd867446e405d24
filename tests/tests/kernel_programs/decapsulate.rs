//! Tests how `underlay_rx` decapsulates unencrypted frames at TC ingress: it removes the outer
//! headers, combines the ECN fields and redirects the frame to the endpoint.

use overlay_ebpf::abi::ConfigFlags;
use overlay_tests::testrun::{
    Row,
    fixture::{A, C, D, PEER4, PEER6, PLAIN, PORT, TestEndpoint},
    frames::{self, ICMPV6, IPV6, Ip6, Ipv4Fields, Ipv6Fields},
    row,
};

use super::common::*;

fn rx(name: impl Into<String>, packet: Vec<u8>) -> Row {
    row(name, program::UNDERLAY_RX).packet(packet)
}

/// Returns `frame` as it looks after decapsulation. The kernel requires room for an IP header, so a
/// frame shorter than 34 bytes is padded to Ethernet's minimum of 60.
fn padded(frame: &[u8]) -> Vec<u8> {
    let mut frame = frame.to_vec();
    if frame.len() < 34 {
        frame.resize(60, 0);
    }
    frame
}

/// Builds an ICMPv6 echo request from endpoint C to endpoint A with the given IP addresses.
fn packet6_between(source: Ip6, destination: Ip6) -> Vec<u8> {
    let message = frames::icmpv6(source, destination, (128, 0), [1, 2, 0, 1], &[0x5a; 56]);
    let packet = frames::ipv6(source, destination, ICMPV6, &message);
    frames::ethernet(A.mac, C.mac, IPV6, &packet)
}

fn vxlan_from(from: TestEndpoint, frame: &[u8]) -> (Vec<u8>, u32, &'static str) {
    if from.mac == C.mac {
        (vxlan_from_peer4(PLAIN, frame), PEER4, "IPv4")
    } else {
        (vxlan_from_peer6(PLAIN, frame), PEER6, "IPv6")
    }
}

pub fn rows() -> Vec<Row> {
    let mut rows = Vec::new();
    for from in [C, D] {
        let frames = [
            ping4(from, A),
            ping6(from, A),
            tcp4(from, A, 1, 2, 1300),
            tcp6(from, A, 1, 2, 1300),
            udp4(from, A, &Ipv4Fields::default(), 1, 2, 0),
            udp6(from, A, &Ipv6Fields::default(), 1, 2, 0),
            non_ip(from.mac, A.mac, 46),
            non_ip(from.mac, A.mac, 1),
            non_ip(from.mac, A.mac, 0),
            non_ip(from.mac, A.mac, 19),
            non_ip(from.mac, A.mac, 20),
            non_ip(from.mac, A.mac, 39),
            non_ip(from.mac, A.mac, 40),
            non_ip(from.mac, A.mac, 41),
            non_ip(from.mac, A.mac, 1400),
        ];
        for inner in frames {
            let length = inner.frame.len();
            let (packet, peer, family) = vxlan_from(from, &inner.frame);
            for (flags, how) in [
                (0, "to the veth"),
                (
                    ConfigFlags::REDIRECT_PEER,
                    "with `bpf_redirect_peer` enabled",
                ),
                (ConfigFlags::XDP_DECAP, "with XDP on"),
            ] {
                rows.push(
                    rx(
                        format!("{} of {length} bytes over {family}, {how}", inner.name),
                        packet.clone(),
                    )
                    .with_maps(|fixture| fixture.set_flag(flags))
                    .redirects(padded(&inner.frame))
                    .received(peer, length),
                );
            }
            rows.push(
                rx(
                    format!(
                        "{} of {length} bytes over {family}, with the DECAP_L3 flag",
                        inner.name
                    ),
                    packet,
                )
                .with_maps(|fixture| {
                    fixture.set_flag(ConfigFlags::DECAP_L3 | ConfigFlags::REDIRECT_PEER)
                })
                .redirects(padded(&inner.frame))
                .received(peer, length)
                .needs_decap_l3(),
            );
        }
    }
    rows.extend(ecn_rows());
    rows.extend(gso_rows());
    rows.extend(reserved_bit_rows());
    let link_local = packet6_between(C.link_local(), A.link_local());
    rows.extend([
        rx(
            "a frame between link-local addresses is delivered",
            vxlan_from_peer4(PLAIN, &link_local),
        )
        .redirects(link_local.clone())
        .received(PEER4, link_local.len()),
        rx(
            "padding after the outer packet is delivered with the frame",
            {
                let mut packet = vxlan_from_peer4(PLAIN, &ping4(C, A).frame);
                packet.extend([0; 7]);
                packet
            },
        )
        .redirects([&ping4(C, A).frame[..], &[0; 7]].concat())
        .received(PEER4, ping4(C, A).frame.len() + 7),
        rx(
            "an existing packet mark is preserved",
            vxlan_from_peer4(PLAIN, &ping4(C, A).frame),
        )
        .marked(0x4000, 0)
        .redirects(ping4(C, A).frame)
        .received(PEER4, ping4(C, A).frame.len()),
    ]);
    rows
}

/// Test cases for the reserved bits of the VXLAN header, which a receiver must ignore (RFC 7348
/// section 5).
fn reserved_bit_rows() -> Vec<Row> {
    let mut rows = Vec::new();
    for from in [C, D] {
        let inner = ping4(from, A);
        let (packet, peer, family) = vxlan_from(from, &inner.frame);
        let vxlan = packet.len() - inner.frame.len() - 8;
        for (description, offset, value) in [
            ("the P flag of GPE", 0, 0x0c),
            ("the G flag of GBP", 0, 0x88),
            ("every flag", 0, 0xff),
            ("every bit of byte 1", 1, 0xff),
            ("every bit of byte 2", 2, 0xff),
            ("every bit of byte 3", 3, 0xff),
            ("every bit of byte 7", 7, 0xff),
        ] {
            let packet = frames::patch8(packet.clone(), vxlan + offset, value);
            for program in [program::UNDERLAY_RX, program::UNDERLAY_RX_XDP] {
                rows.push(
                    row(
                        format!("{description} in VXLAN over {family} is ignored"),
                        program,
                    )
                    .packet(packet.clone())
                    .with_maps(|fixture| fixture.set_flag(ConfigFlags::XDP_DECAP))
                    .redirects(inner.frame.clone())
                    .received(peer, inner.frame.len()),
                );
            }
        }
    }
    rows
}

/// The ECN field after decapsulation (RFC 6040 section 4.2, figure 4), indexed by the inner and
/// then the outer value. The order is Not-ECT, ECT(1), ECT(0), CE. `None` means that the packet is
/// dropped.
const ECN_DECAP_TABLE: [[Option<u8>; 4]; 4] = [
    [Some(0), Some(0), Some(0), None],
    [Some(1), Some(1), Some(1), Some(3)],
    [Some(2), Some(1), Some(2), Some(3)],
    [Some(3), Some(3), Some(3), Some(3)],
];

fn ecn_rows() -> Vec<Row> {
    let mut rows = Vec::new();
    for inner_ecn in 0..4u8 {
        for outer_ecn in 0..4u8 {
            let combined = ECN_DECAP_TABLE[usize::from(inner_ecn)][usize::from(outer_ecn)];
            // Use different DSCPs, to check that the outer DSCP is not copied to the inner packet.
            let (inner_dscp, outer_dscp) = (0x2e << 2, 0x0a << 2);
            let v4 = |ecn| Ipv4Fields {
                tos: inner_dscp | ecn,
                ..Ipv4Fields::default()
            };
            let v6 = |ecn| Ipv6Fields {
                traffic_class: inner_dscp | ecn,
                flow_label: 0x12345,
                hop_limit: 9,
            };
            for from in [C, D] {
                let inners: [(&str, [Vec<u8>; 2]); 2] = [
                    (
                        "IPv4",
                        [inner_ecn, combined.unwrap_or(0)]
                            .map(|ecn| udp4(from, A, &v4(ecn), 1, 2, 33).frame),
                    ),
                    (
                        "IPv6",
                        [inner_ecn, combined.unwrap_or(0)]
                            .map(|ecn| udp6(from, A, &v6(ecn), 1, 2, 33).frame),
                    ),
                ];
                for (family, [before, after]) in inners {
                    let payload = frames::vxlan(PLAIN, &before);
                    let tos = outer_dscp | outer_ecn;
                    let (packet, peer, outside) = if from.mac == C.mac {
                        let ip = Ipv4Fields {
                            tos,
                            ..Ipv4Fields::default()
                        };
                        (from_peer4(&ip, PORT, &payload), PEER4, "IPv4")
                    } else {
                        let ip = Ipv6Fields {
                            traffic_class: tos,
                            ..Ipv6Fields::default()
                        };
                        (from_peer6(&ip, PORT, &payload), PEER6, "IPv6")
                    };
                    let row = rx(
                        format!("ECN {inner_ecn:02b} of {family} in {outer_ecn:02b} of {outside}"),
                        packet,
                    );
                    rows.push(if combined.is_some() {
                        let length = after.len();
                        row.redirects(after).received(peer, length)
                    } else {
                        row.drops(Reason::EcnCongestion)
                    });
                }
            }
        }
    }
    let frame = non_ip(C.mac, A.mac, 46).frame;
    let ip = Ipv4Fields {
        tos: 3,
        ..Ipv4Fields::default()
    };
    rows.push(
        rx(
            "a congestion mark is ignored for non-IP frames",
            from_peer4(&ip, PORT, &frames::vxlan(PLAIN, &frame)),
        )
        .redirects(frame.clone())
        .received(PEER4, frame.len()),
    );
    rows
}

/// Test cases for GSO packets. `BPF_PROG_TEST_RUN` sets no GSO type, so the kernel refuses to
/// remove their headers. The cases can only check the rewritten Ethernet header and that the packet
/// is dropped.
fn gso_rows() -> Vec<Row> {
    [C, D]
        .into_iter()
        .map(|from| {
            let inner = tcp4(from, A, 1, 2, 2800).frame;
            let (packet, _, family) = vxlan_from(from, &inner);
            let mut touched = packet.clone();
            touched[..14].copy_from_slice(&inner[..14]);
            rx(
                format!("a GSO packet of no known type over {family} is not delivered"),
                packet,
            )
            .gso(1360, 3)
            .drops(Reason::DecapFailed)
            .dropped_as(touched)
        })
        .collect()
}
