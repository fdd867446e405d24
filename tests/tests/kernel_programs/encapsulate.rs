//! Tests how `endpoint_tx` forwards unicast frames: unchanged to a local endpoint, and encapsulated
//! to a peer.

use overlay_ebpf::{
    abi::{NetworkFlags, PeerKey, ids::mapped},
    packet::{flow, tcp},
};
use overlay_tests::testrun::{
    Row,
    fixture::{
        A, B, C, D, ENCRYPTED, LANES4, LANES6, NON_PEER4, NON_PEER6, PEER4, PEER6, PLAIN, SLOT4,
        SLOT6, TestEndpoint, UNKNOWN_HOST, device,
    },
    frames::{Ipv4Fields, Ipv6Fields},
    row,
};

use super::common::*;

fn tx(name: impl Into<String>, packet: &[u8]) -> Row {
    row(name, program::ENDPOINT_TX).packet(packet)
}

/// Computes the packet mark that selects the XFRM policy, for the default mark layout. Bits 16 to
/// 19 hold the SA lane, bits 20 to 27 hold the key slot, and the other bits are fixed.
pub fn xfrm_mark(slot: u8, lanes: u8, hash: u32) -> u32 {
    0x6000_00a7 | (u32::from(slot) << 4 | u32::from(flow::lane(hash, lanes))) << 16
}

/// Returns two test cases that expect `inner` to be encapsulated for the node of `to`: one on the
/// unencrypted network and one on the encrypted network.
fn expect_encapsulated(name: &str, to: TestEndpoint, inner: &Inner) -> [Row; 2] {
    let over6 = to.mac == D.mac;
    let family = if over6 { "IPv6" } else { "IPv4" };
    let outer = |macs, vni| {
        if over6 {
            outer6(macs, vni, inner)
        } else {
            outer4(macs, vni, inner)
        }
    };
    let (peer, to_nic, mark) = if over6 {
        (PEER6, TO_NIC6, xfrm_mark(SLOT6, LANES6, inner.hash))
    } else {
        (PEER4, TO_NIC4, xfrm_mark(SLOT4, LANES4, inner.hash))
    };
    let length = inner.frame.len();
    [
        tx(
            format!("{name} is sent unencrypted over {family}"),
            &inner.frame,
        )
        .redirects(outer(to_nic, PLAIN))
        .leaves_marked(0, ORIGIN_PLAINTEXT)
        .sent(peer, length),
        tx(
            format!("{name} is passed to XFRM over {family}"),
            &inner.frame,
        )
        .on_device(device::ENCRYPTED_A)
        .redirects(outer(TO_STACK, ENCRYPTED))
        .leaves_marked(mark, ORIGIN_ENCRYPT)
        .sent(peer, length),
    ]
}

pub fn rows() -> Vec<Row> {
    let mut rows = Vec::new();
    for to in [C, D] {
        for inner in [
            ping4(A, to),
            ping6(A, to),
            non_ip(A.mac, to.mac, 46),
            tcp4(A, to, 40_000, 443, 100),
            tcp6(A, to, 40_000, 443, 100),
            udp4(A, to, &Ipv4Fields::default(), 53, 53, 0),
            udp6(A, to, &Ipv6Fields::default(), 53, 53, 0),
        ] {
            rows.extend(expect_encapsulated(inner.name, to, &inner));
        }
        // These values cover every ECN code point and every DSCP bit (RFC 6040 section 4.1, RFC
        // 2983).
        for tos in [0x01, 0x02, 0x03, 0xb8, 0xfe, 0x2b, 0x55] {
            let ip = Ipv4Fields {
                tos,
                ..Ipv4Fields::default()
            };
            let inner = udp4(A, to, &ip, 7, 9, 30);
            rows.extend(expect_encapsulated(
                &format!("IPv4 with TOS {tos:#04x}"),
                to,
                &inner,
            ));
            let ip = Ipv6Fields {
                traffic_class: tos,
                flow_label: 0xabcde,
                hop_limit: 3,
            };
            let inner = udp6(A, to, &ip, 7, 9, 30);
            rows.extend(expect_encapsulated(
                &format!("IPv6 with traffic class {tos:#04x}"),
                to,
                &inner,
            ));
        }
        for port in 1000..1016 {
            let inner = udp4(A, to, &Ipv4Fields::default(), port, 5001, 8);
            rows.extend(expect_encapsulated(
                &format!("the flow from port {port}"),
                to,
                &inner,
            ));
        }
    }
    rows.extend(lane_rows());
    rows.extend(syn_rows());
    rows.extend(local_delivery_rows());
    rows.extend(stale_mac_rows());
    rows.extend(unreachable_peer_rows());
    rows.extend(literal_byte_rows());
    rows
}

/// The hash that selects the lane treats a SYN as a datagram. The outer flow label shows that hash.
fn syn_rows() -> Vec<Row> {
    let mut rows = Vec::new();
    for (segment, ip_len) in [(tcp4(A, D, 7, 9, 0), 20), (tcp6(A, D, 7, 9, 0), 40)] {
        for flags in [tcp::SYN, tcp::SYN | tcp::ACK, tcp::ACK, tcp::FIN | tcp::ACK] {
            let mut inner = segment.clone();
            inner.frame[14 + ip_len + tcp::FLAGS_OFFSET] = flags;
            inner.hash = flow::for_tcp_segment(inner.hash, flags);
            let name = format!("{} with flags {flags:#x}", inner.name);
            let [_, encrypted] = expect_encapsulated(&name, D, &inner);
            rows.push(encrypted);
        }
    }
    rows
}

fn lane_rows() -> Vec<Row> {
    let inner = ping4(A, C);
    let with = |slot: u8, lanes: u8| {
        // From four lanes on, a light flow takes the last one.
        let mark = match lanes {
            4.. => xfrm_mark(slot, 1, 0) | u32::from(lanes - 1) << 16,
            _ => xfrm_mark(slot, lanes, inner.hash),
        };
        tx(format!("slot {slot} with {lanes} lanes"), &inner.frame)
            .on_device(device::ENCRYPTED_A)
            .with_maps(|fixture| {
                fixture.update_peer(PEER4, |peer| {
                    peer.tx.slot = slot;
                    peer.tx.lanes = lanes;
                });
            })
            .redirects(outer4(TO_STACK, ENCRYPTED, &inner))
            .leaves_marked(mark, ORIGIN_ENCRYPT)
            .sent(PEER4, inner.frame.len())
    };
    let mut rows: Vec<Row> = [0, 1, 127, 128, 255]
        .into_iter()
        .flat_map(|slot| [1, 2, 3, 4, 16].map(|lanes| with(slot, lanes)))
        .collect();
    rows.push(
        tx(
            "one lane and slot 0x12 produce the literal mark",
            &inner.frame,
        )
        .on_device(device::ENCRYPTED_A)
        .with_maps(|fixture| fixture.update_peer(PEER4, |peer| peer.tx.lanes = 1))
        .redirects(outer4(TO_STACK, ENCRYPTED, &inner))
        .leaves_marked(0x6120_00a7, ORIGIN_ENCRYPT)
        .sent(PEER4, inner.frame.len()),
    );
    rows.push(
        tx("a custom mark layout is used", &inner.frame)
            .on_device(device::ENCRYPTED_A)
            .with_maps(|fixture| {
                fixture.update_peer(PEER4, |peer| {
                    peer.tx.slot = 0xab;
                    peer.tx.lanes = 1;
                });
                fixture.update_config(|config| {
                    config.mark.value = 0x8000_0000;
                    config.mark.mask = 0x8000_0fff;
                    config.mark.shift = 0;
                });
            })
            .redirects(outer4(TO_STACK, ENCRYPTED, &inner))
            .leaves_marked(0x8000_0ab0, ORIGIN_ENCRYPT)
            .sent(PEER4, inner.frame.len()),
    );
    rows
}

fn local_delivery_rows() -> Vec<Row> {
    let mut rows = Vec::new();
    for inner in [
        ping4(A, B),
        ping6(A, B),
        non_ip(A.mac, B.mac, 1),
        tcp4(A, B, 1, 2, 3),
    ] {
        for ifindex in [device::A, device::ENCRYPTED_A] {
            rows.push(
                tx(
                    format!(
                        "{} from device {ifindex} to a local endpoint is unchanged",
                        inner.name
                    ),
                    &inner.frame,
                )
                .on_device(ifindex)
                .redirects(inner.frame.clone()),
            );
        }
    }
    rows.push(
        tx(
            "a GSO packet to a local endpoint is not segmented",
            &tcp4(A, B, 1, 2, 2800).frame,
        )
        .gso(1360, 3)
        .redirects(tcp4(A, B, 1, 2, 2800).frame),
    );
    rows.push(
        tx(
            "a non-IP GSO packet cannot be encapsulated",
            &non_ip(A.mac, C.mac, 1000).frame,
        )
        .gso(500, 2)
        .drops(Reason::EncapFailed)
        .leaves_marked(0, ORIGIN_PLAINTEXT),
    );
    rows
}

/// Test cases for frames addressed to the old MAC of a container that was recreated with a new MAC.
fn stale_mac_rows() -> Vec<Row> {
    let stale = |inner: &Inner| {
        let mut frame = inner.frame.clone();
        frame[..6].copy_from_slice(&UNKNOWN_HOST.mac);
        frame
    };
    let mut rows = Vec::new();
    for inner in [ping4(A, C), ping6(A, C)] {
        let name = format!("{} to an old MAC reaches the new one on a peer", inner.name);
        rows.push(
            tx(name, &stale(&inner))
                .redirects(outer4(TO_NIC4, PLAIN, &inner))
                .leaves_marked(0, ORIGIN_PLAINTEXT)
                .sent(PEER4, inner.frame.len()),
        );
    }
    for inner in [ping4(A, B), ping6(A, B)] {
        let name = format!("{} to an old MAC reaches the new one locally", inner.name);
        rows.push(tx(name, &stale(&inner)).redirects(inner.frame.clone()));
    }
    rows.push(
        tx(
            "a non-IP frame to an old MAC is dropped",
            &stale(&non_ip(A.mac, C.mac, 46)),
        )
        .drops(Reason::UnknownDestination),
    );
    let own = ping4(A, A);
    rows.push(
        tx(
            "a container does not reach itself by an old MAC",
            &stale(&own),
        )
        .drops(Reason::UnknownDestination),
    );
    rows
}

fn unreachable_peer_rows() -> Vec<Row> {
    let to4 = ping4(A, C).frame;
    let to6 = ping4(A, D).frame;
    let no_route = |peer: u32, name: &str| {
        tx(name, if peer == PEER4 { &to4 } else { &to6 }).drops(Reason::NoRoute)
    };
    vec![
        tx("a peer without an entry is not reached", &to4)
            .with_maps(|fixture| {
                fixture.maps.peers.remove(&PeerKey { peer: PEER4 });
            })
            .drops(Reason::NoPeer),
        tx(
            "a peer without an entry is not reached on an encrypted network",
            &to4,
        )
        .on_device(device::ENCRYPTED_A)
        .with_maps(|fixture| {
            fixture.maps.peers.remove(&PeerKey { peer: PEER4 });
        })
        .drops(Reason::NoPeer),
        tx(
            "barrier 1: a frame over IPv4 is dropped without a live SA",
            &to4,
        )
        .on_device(device::ENCRYPTED_A)
        .with_maps(|fixture| fixture.update_peer(PEER4, |peer| peer.tx.lanes = 0))
        .drops(Reason::NoOutboundSa),
        tx(
            "barrier 1: a frame over IPv6 is dropped without a live SA",
            &to6,
        )
        .on_device(device::ENCRYPTED_A)
        .with_maps(|fixture| fixture.update_peer(PEER6, |peer| peer.tx.lanes = 0))
        .drops(Reason::NoOutboundSa),
        tx(
            "barrier 1 holds for frames that are not IP",
            &non_ip(A.mac, C.mac, 46).frame,
        )
        .on_device(device::ENCRYPTED_A)
        .with_maps(|fixture| fixture.update_peer(PEER4, |peer| peer.tx.lanes = 0))
        .drops(Reason::NoOutboundSa),
        tx("a plain network needs no SA", &to4)
            .with_maps(|fixture| fixture.update_peer(PEER4, |peer| peer.tx.lanes = 0))
            .redirects(outer4(TO_NIC4, PLAIN, &ping4(A, C)))
            .leaves_marked(0, ORIGIN_PLAINTEXT)
            .sent(PEER4, to4.len()),
        tx("a network that becomes encrypted closes immediately", &to4)
            .with_maps(|fixture| {
                fixture.update_network(PLAIN, |network| network.flags = NetworkFlags::ENCRYPTED);
                fixture.update_peer(PEER4, |peer| peer.tx.lanes = 0);
            })
            .drops(Reason::NoOutboundSa),
        no_route(PEER4, "no neighbour over IPv4").with_maps(|fixture| {
            fixture.update_peer(PEER4, |peer| peer.vtep = mapped(NON_PEER4));
        }),
        no_route(PEER6, "no neighbour over IPv6").with_maps(|fixture| {
            fixture.update_peer(PEER6, |peer| peer.vtep = NON_PEER6);
        }),
        no_route(PEER4, "no route over IPv4").with_maps(|fixture| {
            fixture.update_peer(PEER4, |peer| peer.vtep = mapped([203, 0, 113, 1]));
        }),
        no_route(PEER6, "no route over IPv6").with_maps(|fixture| {
            fixture.update_peer(PEER6, |peer| {
                peer.vtep = [0x20, 1, 0xd, 0xb8, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1];
            });
        }),
        no_route(PEER4, "no device to look up the route for").with_maps(|fixture| {
            fixture.update_config(|config| config.reentry_ifindex = device::NONE);
        }),
    ]
}

/// A test case whose input and expected output are literal bytes, so that a bug in the packet
/// builders cannot hide a bug in the BPF program.
fn literal_byte_rows() -> Vec<Row> {
    let lldp = [
        0x02, 0x42, 0x0a, 0x00, 0x09, 0x04, // destination: C
        0x02, 0x42, 0x0a, 0x00, 0x09, 0x02, // source: A
        0x88, 0xcc, 0xde, 0xad,
    ];
    let [port_high, port_low] = flow::source_port(hash_non_ip(&lldp)).to_be_bytes();
    let over4 = [
        0x02, 0x00, 0x00, 0x00, 0x00, 0x02, // destination: the peer
        0x02, 0x00, 0x00, 0x00, 0x00, 0x01, // source: the underlay device
        0x08, 0x00, // IPv4
        0x45, 0x00, 0x00, 0x34, // 20 + 8 + 8 + 16 = 52 bytes
        0x00, 0x00, 0x40, 0x00, // don't fragment
        0x40, 0x11, 0xb6, 0xb5, // TTL 64, UDP, checksum
        0xc0, 0x00, 0x02, 0x01, // from 192.0.2.1
        0xc0, 0x00, 0x02, 0x02, // to 192.0.2.2
        port_high, port_low, 0x12, 0xb5, // to port 4789
        0x00, 0x20, 0x00, 0x00, // 32 bytes, no checksum
        0x08, 0x00, 0x00, 0x00, // VXLAN flags: the VNI is valid
        0x00, 0x13, 0x88, 0x00, // VNI 5000
    ];
    vec![
        tx("sixteen bytes of LLDP over IPv4, as literal bytes", &lldp)
            .redirects([&over4[..], &lldp].concat())
            .leaves_marked(0, ORIGIN_PLAINTEXT)
            .sent(PEER4, lldp.len()),
    ]
}
