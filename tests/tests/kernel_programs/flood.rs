//! Tests head-end replication of broadcast and multicast. `BPF_PROG_TEST_RUN` really transmits the
//! cloned packets, so the tests capture them.

use overlay_tests::testrun::{
    Row,
    fixture::{
        A, C, D, ENCRYPTED, PEER4, PEER6, PLAIN, TestEndpoint, UNKNOWN_HOST, device, to_device,
        to_peer,
    },
    frames::{self, ARP, BROADCAST, ICMPV6, IPV6, Ipv4Fields},
    row,
};

use super::common::*;

/// The ifindex of endpoint A's interface inside its container, where the test captures packets.
const AT_A: u32 = device::A + 100;
const AT_B: u32 = device::B + 100;
const AT_ENCRYPTED_B: u32 = device::ENCRYPTED_B + 100;

fn tx(name: &str, inner: &Inner) -> Row {
    row(name, program::ENDPOINT_TX).packet(inner.frame.clone())
}

fn as_broadcast(mut inner: Inner) -> Inner {
    inner.frame[..6].copy_from_slice(&BROADCAST);
    if inner.frame[12..14] == [0x88, 0xcc] {
        inner.hash = hash_non_ip(&inner.frame);
    }
    inner
}

pub fn rows() -> Vec<Row> {
    let mut rows = egress_rows();
    rows.extend(ingress_rows());
    rows
}

fn egress_rows() -> Vec<Row> {
    let plain = [
        to_device(device::A),
        to_device(device::B),
        to_peer(PEER4),
        to_peer(PEER6),
    ];
    let encrypted = [
        to_device(device::ENCRYPTED_A),
        to_device(device::ENCRYPTED_B),
        to_peer(PEER4),
        to_peer(PEER6),
    ];
    let mut rows = Vec::new();
    let broadcast = TestEndpoint {
        mac: BROADCAST,
        ip4: [255; 4],
        ..UNKNOWN_HOST
    };
    for inner in [
        udp4(A, broadcast, &Ipv4Fields::default(), 67, 68, 40),
        as_broadcast(ping6(A, C)),
        as_broadcast(non_ip(A.mac, C.mac, 46)),
        as_broadcast(non_ip(A.mac, C.mac, 1)),
    ] {
        let length = inner.frame.len();
        rows.push(
            tx(
                &format!("{} to all of the plain network", inner.name),
                &inner,
            )
            .with_maps(|fixture| fixture.set_flood_list(PLAIN, &plain))
            .consumed()
            .bytes(outer6(TO_NIC6, PLAIN, &inner))
            .leaves_marked(0, ORIGIN_PLAINTEXT)
            .sent(PEER4, length)
            .sent(PEER6, length)
            .captured(vec![
                (device::WIRE, outer4(TO_NIC4, PLAIN, &inner)),
                (device::WIRE, outer6(TO_NIC6, PLAIN, &inner)),
                (AT_B, inner.frame.clone()),
            ]),
        );
        rows.push(
            tx(
                &format!("{} to all of the encrypted network", inner.name),
                &inner,
            )
            .on_device(device::ENCRYPTED_A)
            .with_maps(|fixture| {
                fixture.set_flood_list(ENCRYPTED, &encrypted);
                for peer in [PEER4, PEER6] {
                    fixture.update_peer(peer, |peer| peer.tx.lanes = 1);
                }
            })
            .consumed()
            .bytes(outer6(TO_STACK, ENCRYPTED, &inner))
            .leaves_marked(0x6fe0_00a7, ORIGIN_ENCRYPT)
            .sent(PEER4, length)
            .sent(PEER6, length)
            .captured(vec![
                (device::REENTRY, outer4(TO_STACK, ENCRYPTED, &inner)),
                (device::REENTRY, outer6(TO_STACK, ENCRYPTED, &inner)),
                (AT_ENCRYPTED_B, inner.frame.clone()),
            ]),
        );
    }

    let inner = as_broadcast(ping4(A, C));
    let length = inner.frame.len();
    rows.extend([
        tx("an empty flood list", &inner)
            .with_maps(|fixture| fixture.set_flood_list(PLAIN, &[]))
            .consumed()
            .captured(Vec::new()),
        tx("a flood list with only the sender", &inner)
            .with_maps(|fixture| fixture.set_flood_list(PLAIN, &[to_device(device::A)]))
            .consumed()
            .captured(Vec::new()),
        tx(
            "a missing local target is counted, and the others get the frame",
            &inner,
        )
        .with_maps(|fixture| {
            fixture.set_flood_list(
                PLAIN,
                &[
                    to_device(device::NONE),
                    to_device(device::B),
                    to_peer(PEER4),
                ],
            );
        })
        .drops(Reason::MulticastReplicationFailed)
        .dropped_as(outer4(TO_NIC4, PLAIN, &inner))
        .leaves_marked(0, ORIGIN_PLAINTEXT)
        .sent(PEER4, length)
        .captured(vec![
            (device::WIRE, outer4(TO_NIC4, PLAIN, &inner)),
            (AT_B, inner.frame.clone()),
        ]),
        tx(
            "barrier 1 holds for each target of a replicated frame",
            &inner,
        )
        .on_device(device::ENCRYPTED_A)
        .with_maps(|fixture| {
            fixture.set_flood_list(
                ENCRYPTED,
                &[
                    to_device(device::ENCRYPTED_B),
                    to_peer(PEER4),
                    to_peer(PEER6),
                ],
            );
            fixture.update_peer(PEER4, |peer| peer.tx.lanes = 0);
            fixture.update_peer(PEER6, |peer| peer.tx.lanes = 1);
        })
        .drops(Reason::MulticastReplicationFailed)
        .dropped_as(outer6(TO_STACK, ENCRYPTED, &inner))
        .leaves_marked(0x6fe0_00a7, ORIGIN_ENCRYPT)
        .sent(PEER6, length)
        .captured(vec![
            (device::REENTRY, outer6(TO_STACK, ENCRYPTED, &inner)),
            (AT_ENCRYPTED_B, inner.frame.clone()),
        ]),
        tx("no live SA at all: local endpoints only", &inner)
            .on_device(device::ENCRYPTED_A)
            .with_maps(|fixture| {
                fixture.set_flood_list(
                    ENCRYPTED,
                    &[
                        to_device(device::ENCRYPTED_B),
                        to_peer(PEER4),
                        to_peer(PEER6),
                    ],
                );
                for peer in [PEER4, PEER6] {
                    fixture.update_peer(peer, |peer| peer.tx.lanes = 0);
                }
            })
            .drops(Reason::MulticastReplicationFailed)
            .captured(vec![(AT_ENCRYPTED_B, inner.frame.clone())]),
        tx("an ARP request for an unknown address is flooded", &{
            let frame = frames::ethernet(
                BROADCAST,
                A.mac,
                ARP,
                &frames::arp(1, (A.mac, A.ip4), ([0; 6], UNKNOWN_HOST.ip4)),
            );
            Inner {
                name: "",
                hash: hash_non_ip(&frame),
                frame,
                tos: 0,
            }
        })
        .with_maps(|fixture| fixture.set_flood_list(PLAIN, &[to_device(device::B)]))
        .consumed()
        .captured(vec![(
            AT_B,
            frames::ethernet(
                BROADCAST,
                A.mac,
                ARP,
                &frames::arp(1, (A.mac, A.ip4), ([0; 6], UNKNOWN_HOST.ip4)),
            ),
        )]),
        tx("unicast is not replicated", &ping4(A, C))
            .with_maps(|fixture| fixture.set_flood_list(PLAIN, &plain))
            .redirects(outer4(TO_NIC4, PLAIN, &ping4(A, C)))
            .leaves_marked(0, ORIGIN_PLAINTEXT)
            .sent(PEER4, length)
            .captured(Vec::new()),
    ]);
    rows
}

fn ingress_rows() -> Vec<Row> {
    let rx = |name: &str, packet: Vec<u8>| row(name, program::UNDERLAY_RX).packet(packet);
    let targets = [
        to_device(device::A),
        to_device(device::B),
        to_peer(PEER4),
        to_peer(PEER6),
    ];
    let broadcast4 = as_broadcast(ping4(C, A)).frame;
    let group6 = {
        let group = [0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xfb];
        let message = frames::icmpv6(D.ip6, group, (128, 0), [0; 4], &[5; 24]);
        frames::ethernet(
            frames::group_mac(group),
            D.mac,
            IPV6,
            &frames::ipv6(D.ip6, group, ICMPV6, &message),
        )
    };
    let to_everyone = |frame: &Vec<u8>| vec![(AT_A, frame.clone()), (AT_B, frame.clone())];
    vec![
        rx(
            "a broadcast from a peer over IPv4 reaches local endpoints alone",
            vxlan_from_peer4(PLAIN, &broadcast4),
        )
        .with_maps(|fixture| fixture.set_flood_list(PLAIN, &targets))
        .consumed()
        .bytes(broadcast4.clone())
        .received(PEER4, broadcast4.len())
        .captured(to_everyone(&broadcast4)),
        rx(
            "multicast from a peer over IPv6 reaches local endpoints alone",
            vxlan_from_peer6(PLAIN, &group6),
        )
        .with_maps(|fixture| fixture.set_flood_list(PLAIN, &targets))
        .consumed()
        .bytes(group6.clone())
        .received(PEER6, group6.len())
        .captured(to_everyone(&group6)),
        rx(
            "a missing endpoint is counted, and the others get the frame",
            vxlan_from_peer4(PLAIN, &broadcast4),
        )
        .with_maps(|fixture| {
            fixture.set_flood_list(PLAIN, &[to_device(device::NONE), to_device(device::B)])
        })
        .drops(Reason::MulticastReplicationFailed)
        .dropped_as(broadcast4.clone())
        .received(PEER4, broadcast4.len())
        .captured(vec![(AT_B, broadcast4.clone())]),
        row("XDP leaves replication to TC", program::UNDERLAY_RX_XDP)
            .packet(vxlan_from_peer4(PLAIN, &broadcast4))
            .with_maps(|fixture| {
                fixture.set_flood_list(PLAIN, &targets);
                fixture.set_flag(overlay_ebpf::abi::ConfigFlags::XDP_DECAP);
            })
            .passes(),
    ]
}
