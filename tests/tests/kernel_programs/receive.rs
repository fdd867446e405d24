//! Tests the validation of received underlay packets. `underlay_rx_xdp` checks packets first, and
//! `underlay_rx` repeats the checks at TC for devices without XDP. Each case runs against both
//! programs.

use overlay_ebpf::abi::{ConfigFlags, EndpointKey, MembershipKey, VtepRole, ids::mapped};
use overlay_tests::testrun::{
    MapFixture, Row,
    fixture::{
        A, B, C, D, ENCRYPTED, LOCAL4, LOCAL6, NODE, NON_PEER4, NON_PEER6, PEER4, PEER6, PLAIN,
        PORT, REMOTE4, REMOTE4_MAC, REMOTE6, REMOTE6_MAC, SPI4, TestEndpoint, UNDERLAY_MAC,
        UNKNOWN_HOST, UNKNOWN_VNI,
    },
    frames::{
        self, ARP, BROADCAST, ESP, ICMP, IPV4, IPV6, IPV6_FRAGMENT, Ip4, Ip6, Ipv4Fields,
        Ipv6Fields, QINQ, TCP, UDP, VLAN,
    },
    row,
};

use super::common::*;

#[derive(Clone)]
struct Case {
    name: String,
    packet: Vec<u8>,
    /// The expected drop reason, or `None` if the packet must pass to the host.
    reason: Option<Reason>,
    change: fn(&mut MapFixture),
}

fn dropped(name: impl Into<String>, packet: Vec<u8>, reason: Reason) -> Case {
    Case {
        name: name.into(),
        packet,
        reason: Some(reason),
        change: |_| {},
    }
}

fn passes(name: impl Into<String>, packet: Vec<u8>) -> Case {
    Case {
        name: name.into(),
        packet,
        reason: None,
        change: |_| {},
    }
}

impl Case {
    fn with(mut self, change: fn(&mut MapFixture)) -> Self {
        self.change = change;
        self
    }
}

pub fn rows() -> Vec<Row> {
    let cases = [
        outer_ip_cases(),
        udp_vxlan_header_cases(),
        inner_frame_cases(),
        shared_port_cases(),
    ]
    .concat();
    let mut rows = Vec::new();
    for case in &cases {
        for program in [program::UNDERLAY_RX_XDP, program::UNDERLAY_RX] {
            let row = row(case.name.clone(), program)
                .packet(case.packet.clone())
                .with_maps(|fixture| {
                    fixture.set_flag(ConfigFlags::XDP_DECAP);
                    (case.change)(fixture);
                });
            rows.push(match case.reason {
                Some(reason) => row.drops(reason),
                None => row.passes(),
            });
        }
    }
    rows.extend(esp_rows());
    rows.extend(vlan_metadata_rows());
    rows
}

/// Returns the test cases for a VLAN tag in the packet's metadata. They apply only to TC, because
/// XDP sees only tags that are still in the packet data.
fn vlan_metadata_rows() -> [Row; 5] {
    let inner = ping4(C, A).frame;
    let tagged = |name: &str, tci, packet: Vec<u8>| {
        (row(name, program::UNDERLAY_RX).packet(packet)).vlan_metadata(tci)
    };
    let plain = vxlan_from_peer4(PLAIN, &inner);
    let cleartext6 = vxlan_from_peer6(ENCRYPTED, &ping4(D, A).frame);
    let other_port = from_peer4(&Ipv4Fields::default(), PORT + 1, &[0; 30]);
    [
        tagged(
            "a VLAN ID is left to the VLAN device",
            0x2007,
            plain.clone(),
        ),
        tagged("a priority tag is ignored", 0xb000, plain)
            .redirects(inner.clone())
            .received(PEER4, inner.len()),
        tagged(
            "a priority tag hides no cleartext",
            0,
            vxlan_from_peer4(ENCRYPTED, &inner),
        )
        .drops(Reason::CleartextEncryptedVni),
        tagged("a priority tag hides no cleartext over IPv6", 0, cleartext6)
            .drops(Reason::CleartextEncryptedVni),
        tagged(
            "the host's datagram with a priority tag passes",
            0,
            other_port,
        ),
    ]
}

fn from4(source: Ip4, destination: Ip4, ip: &Ipv4Fields, protocol: u8, payload: &[u8]) -> Vec<u8> {
    let packet = ip.packet(source, destination, protocol, payload);
    frames::ethernet(UNDERLAY_MAC, REMOTE4_MAC, IPV4, &packet)
}

fn from6(source: Ip6, destination: Ip6, next: u8, payload: &[u8]) -> Vec<u8> {
    let packet = frames::ipv6(source, destination, next, payload);
    frames::ethernet(UNDERLAY_MAC, REMOTE6_MAC, IPV6, &packet)
}

/// Cases in which the outer headers decide whether a packet belongs to the overlay or to the host.
fn outer_ip_cases() -> Vec<Case> {
    let v4 = Ipv4Fields::default();
    let good = frames::udp(50_000, PORT, &frames::vxlan(PLAIN, &ping4(C, A).frame));
    let good6 = frames::udp(50_000, PORT, &frames::vxlan(PLAIN, &ping4(D, A).frame));
    let elsewhere = frames::udp(
        50_000,
        PORT + 1,
        &frames::vxlan(ENCRYPTED, &ping4(C, A).frame),
    );
    let options = Ipv4Fields {
        options: vec![0x94, 4, 0, 0],
        ..Ipv4Fields::default()
    };
    let first = Ipv4Fields {
        dont_fragment: false,
        more_fragments: true,
        ..Ipv4Fields::default()
    };
    let later = Ipv4Fields {
        dont_fragment: false,
        offset: 9,
        ..Ipv4Fields::default()
    };
    let extended = |next: u8| [&[next, 0, 1, 4, 0, 0, 0, 0][..], &good6].concat();
    let fragment6 = [&[UDP, 0, 0, 1, 0, 0, 0, 9][..], &good6].concat();
    vec![
        passes(
            "TCP to our VTEP",
            from4(REMOTE4, LOCAL4, &v4, TCP, &tcp_segment(1, PORT, 9)),
        ),
        passes(
            "TCP to our VTEP over IPv6",
            from6(REMOTE6, LOCAL6, TCP, &tcp_segment(1, PORT, 9)),
        ),
        passes(
            "ICMP to our VTEP",
            from4(REMOTE4, LOCAL4, &v4, ICMP, &frames::icmp_echo_request(40)),
        ),
        passes("another port", from4(REMOTE4, LOCAL4, &v4, UDP, &elsewhere)),
        passes(
            "another port over IPv6",
            from6(REMOTE6, LOCAL6, UDP, &elsewhere),
        ),
        passes(
            "our port to an address that is not a VTEP",
            from4(REMOTE4, NON_PEER4, &v4, UDP, &good),
        ),
        passes(
            "our port to an IPv6 address that is not a VTEP",
            from6(REMOTE6, NON_PEER6, UDP, &good6),
        ),
        passes(
            "our port to a VTEP of another node, routed through us",
            from4(NON_PEER4, REMOTE4, &v4, UDP, &good),
        ),
        passes(
            "our port to a multicast address",
            from4(REMOTE4, [224, 0, 0, 18], &v4, UDP, &good),
        ),
        passes(
            "our port as the source",
            from4(REMOTE4, LOCAL4, &v4, UDP, &frames::udp(PORT, 9, &[0; 60])),
        ),
        passes(
            "another configured port",
            from4(REMOTE4, LOCAL4, &v4, UDP, &good),
        )
        .with(|fixture| fixture.update_config(|config| config.port = 8472)),
        passes(
            "IPv4 options: the stack hands it to the sink",
            from4(REMOTE4, LOCAL4, &options, UDP, &good),
        ),
        passes(
            "a later fragment, which nothing will complete",
            from4(REMOTE4, LOCAL4, &later, UDP, &good),
        ),
        dropped(
            "a first fragment to our port",
            from4(REMOTE4, LOCAL4, &first, UDP, &good),
            Reason::UnderlayFragment,
        ),
        dropped(
            "a first fragment to our port from an unknown host",
            from4(NON_PEER4, LOCAL4, &first, UDP, &good),
            Reason::UnderlayFragment,
        ),
        passes(
            "a fragment to another port",
            from4(REMOTE4, LOCAL4, &first, UDP, &elsewhere),
        ),
        passes(
            "hop-by-hop options: the stack hands it to the sink",
            from6(REMOTE6, LOCAL6, 0, &extended(UDP)),
        ),
        passes(
            "a routing header: the stack hands it to the sink",
            from6(REMOTE6, LOCAL6, 43, &extended(UDP)),
        ),
        passes(
            "destination options: the stack hands it to the sink",
            from6(REMOTE6, LOCAL6, 60, &extended(UDP)),
        ),
        passes(
            "an IPv6 fragment: the stack hands it to the sink",
            from6(REMOTE6, LOCAL6, IPV6_FRAGMENT, &fragment6),
        ),
        passes(
            "ARP",
            frames::ethernet(
                BROADCAST,
                REMOTE4_MAC,
                ARP,
                &frames::arp(1, (REMOTE4_MAC, REMOTE4), ([0; 6], LOCAL4)),
            ),
        ),
        passes(
            "another Ethertype",
            non_ip(REMOTE4_MAC, UNDERLAY_MAC, 46).frame,
        ),
        passes(
            "an underlay VLAN tag in the packet",
            frames::tagged(&from4(REMOTE4, LOCAL4, &v4, UDP, &good), VLAN),
        ),
        passes(
            "an invalid IP version",
            frames::patch8(from4(REMOTE4, LOCAL4, &v4, UDP, &good), 14, 0x55),
        ),
        passes(
            "an IPv4 header of four words",
            frames::patch8(from4(REMOTE4, LOCAL4, &v4, UDP, &good), 14, 0x44),
        ),
        passes(
            "version 4 under IPv6's Ethertype",
            frames::patch8(from6(REMOTE6, LOCAL6, UDP, &good6), 14, 0x45),
        ),
        dropped(
            "an unknown source VTEP",
            from4(NON_PEER4, LOCAL4, &v4, UDP, &good),
            Reason::UnknownVtep,
        ),
        dropped(
            "an unknown source VTEP over IPv6",
            from6(NON_PEER6, LOCAL6, UDP, &good6),
            Reason::UnknownVtep,
        ),
        dropped(
            "our own VTEP as the source",
            from4(LOCAL4, LOCAL4, &v4, UDP, &good),
            Reason::UnknownVtep,
        ),
        dropped(
            "our own VTEP as the source over IPv6",
            from6(LOCAL6, LOCAL6, UDP, &good6),
            Reason::UnknownVtep,
        ),
        dropped(
            "another local VTEP as the source",
            from4(NON_PEER4, LOCAL4, &v4, UDP, &good),
            Reason::UnknownVtep,
        )
        .with(|fixture| fixture.add_vtep(mapped(NON_PEER4), VtepRole::Local, 1)),
        dropped(
            "an IPv4 VTEP written as an IPv6 address",
            from6(mapped(REMOTE4), LOCAL6, UDP, &good),
            Reason::UnknownVtep,
        ),
    ]
}

/// Cases for a VXLAN port that is shared with other software. That software's VNIs do not belong to
/// any overlay network.
fn shared_port_cases() -> Vec<Case> {
    let ping = ping4(C, A).frame;
    let first = Ipv4Fields {
        dont_fragment: false,
        more_fragments: true,
        ..Ipv4Fields::default()
    };
    let fragment = |vni| from_peer4(&first, PORT, &frames::vxlan(vni, &ping));
    let cases = [
        passes("a fragment of foreign VXLAN", fragment(UNKNOWN_VNI)),
        dropped(
            "a fragment of the overlay's VXLAN on a shared port",
            fragment(PLAIN),
            Reason::UnderlayFragment,
        ),
        passes(
            "foreign VXLAN from a peer's host",
            vxlan_from_peer4(UNKNOWN_VNI, &ping),
        ),
        passes(
            "foreign VXLAN from a peer's host over IPv6",
            vxlan_from_peer6(UNKNOWN_VNI, &ping),
        ),
        passes(
            "foreign VXLAN from an unknown host",
            from4(
                NON_PEER4,
                LOCAL4,
                &Ipv4Fields::default(),
                UDP,
                &frames::udp(50_000, PORT, &frames::vxlan(1, &ping)),
            ),
        ),
        dropped(
            "cleartext of an encrypted network on a shared port",
            vxlan_from_peer4(ENCRYPTED, &ping),
            Reason::CleartextEncryptedVni,
        ),
        dropped(
            "an unknown VTEP in an unencrypted network on a shared port",
            from4(
                NON_PEER4,
                LOCAL4,
                &Ipv4Fields::default(),
                UDP,
                &frames::udp(50_000, PORT, &frames::vxlan(PLAIN, &ping)),
            ),
            Reason::UnknownVtep,
        ),
    ];
    cases
        .map(|case| case.with(|fixture| fixture.set_flag(ConfigFlags::SHARED_PORT)))
        .into()
}

/// Cases with invalid UDP or VXLAN headers.
fn udp_vxlan_header_cases() -> Vec<Case> {
    let inner4 = ping4(C, A).frame;
    let inner6 = ping4(D, A).frame;
    let mut cases = Vec::new();
    for (family, packet, l4) in [
        ("IPv4", vxlan_from_peer4(PLAIN, &inner4), 34),
        ("IPv6", vxlan_from_peer6(PLAIN, &inner6), 54),
    ] {
        let udp_length = (packet.len() - l4) as u16;
        for (description, wrong) in [
            ("one more", udp_length + 1),
            ("one less", udp_length - 1),
            ("0", 0),
            ("7", 7),
            ("65535", 0xffff),
        ] {
            cases.push(dropped(
                format!("a UDP length of {description} over {family}"),
                frames::patch16(packet.clone(), l4 + 4, wrong),
                Reason::BadUdpLength,
            ));
        }
        let ip_length = if l4 == 34 { 16 } else { 18 };
        let ip_value = u16::from_be_bytes([packet[ip_length], packet[ip_length + 1]]);
        cases.push(dropped(
            format!("an IP length one beyond the packet over {family}"),
            frames::patch16(packet.clone(), ip_length, ip_value + 1),
            Reason::TooShort,
        ));
        cases.push(dropped(
            format!("the maximum IP length over {family}"),
            frames::patch16(packet.clone(), ip_length, 0xffff),
            Reason::TooShort,
        ));
        for length in 14..packet.len() {
            let cut = frames::truncate(packet.clone(), length);
            cases.push(if length < l4 + 8 {
                passes(
                    format!("{length} bytes over {family}: incomplete UDP header"),
                    cut,
                )
            } else {
                dropped(
                    format!("{length} bytes over {family}"),
                    cut,
                    Reason::TooShort,
                )
            });
        }
        // Truncate the VXLAN header or the inner Ethernet header, but keep the IP and UDP lengths
        // consistent.
        let payload = frames::vxlan(PLAIN, if l4 == 34 { &inner4 } else { &inner6 });
        for length in 0..22 {
            let payload = &payload[..length];
            let packet = if l4 == 34 {
                from_peer4(&Ipv4Fields::default(), PORT, payload)
            } else {
                from_peer6(&Ipv6Fields::default(), PORT, payload)
            };
            cases.push(dropped(
                format!("{length} bytes in a datagram over {family}"),
                packet,
                Reason::TooShort,
            ));
        }
        for (description, offset, value) in
            [("no flag", 0, 0), ("the I flag alone missing", 0, 0xf7)]
        {
            cases.push(dropped(
                format!("{description} in VXLAN over {family}"),
                frames::patch8(packet.clone(), l4 + 8 + offset, value),
                Reason::BadVxlanFlags,
            ));
        }
    }
    for (vni, reason) in [
        (0, Reason::VniZero),
        (UNKNOWN_VNI, Reason::UnknownNetwork),
        (1, Reason::UnknownNetwork),
        (0xff_ffff, Reason::UnknownNetwork),
        (ENCRYPTED, Reason::CleartextEncryptedVni),
    ] {
        cases.push(dropped(
            format!("VNI {vni} over IPv4"),
            vxlan_from_peer4(vni, &inner4),
            reason,
        ));
        cases.push(dropped(
            format!("VNI {vni} over IPv6"),
            vxlan_from_peer6(vni, &inner6),
            reason,
        ));
    }
    cases.push(
        dropped(
            "cleartext of an encrypted VNI on a node without peers",
            vxlan_from_peer4(ENCRYPTED, &inner4),
            Reason::UnknownVtep,
        )
        .with(|fixture| {
            fixture.maps.peers.clear();
            fixture.maps.memberships.clear();
            fixture
                .maps
                .vteps
                .retain(|_, vtep| vtep.role == VtepRole::Local);
        }),
    );
    cases.push(
        dropped(
            "cleartext of a network that has just become encrypted",
            vxlan_from_peer4(PLAIN, &inner4),
            Reason::CleartextEncryptedVni,
        )
        .with(|fixture| {
            fixture.update_network(PLAIN, |network| {
                network.flags |= overlay_ebpf::abi::NetworkFlags::ENCRYPTED
            })
        }),
    );
    cases
}

/// Cases with an invalid or spoofed inner frame.
fn inner_frame_cases() -> Vec<Case> {
    let mut cases = Vec::new();
    let mut expect_drop = |name: &str, frame: Vec<u8>, reason: Reason| {
        cases.push(dropped(name, vxlan_from_peer4(PLAIN, &frame), reason));
    };
    let good = ping4(C, A).frame;
    let sends = |from: TestEndpoint, source: Ip4| {
        let packet = frames::ipv4(source, A.ip4, ICMP, &frames::icmp_echo_request(40));
        frames::ethernet(A.mac, from.mac, IPV4, &packet)
    };
    let sends6 = |from: TestEndpoint, source: Ip6| {
        let packet = frames::ipv6(source, A.ip6, UDP, &frames::udp(1, 2, &[0; 30]));
        frames::ethernet(A.mac, from.mac, IPV6, &packet)
    };
    expect_drop(
        "an inner VLAN tag",
        frames::tagged(&good, VLAN),
        Reason::VlanTag,
    );
    expect_drop(
        "an inner QinQ tag",
        frames::tagged(&good, QINQ),
        Reason::VlanTag,
    );
    expect_drop(
        "a multicast inner source MAC",
        frames::patch8(good.clone(), 6, 3),
        Reason::SourceMacMulticast,
    );
    expect_drop(
        "an endpoint of another peer",
        ping4(D, A).frame,
        Reason::SourceNotOwned,
    );
    expect_drop(
        "a local endpoint's MAC from outside",
        ping4(B, A).frame,
        Reason::SourceNotOwned,
    );
    expect_drop(
        "the destination's own MAC as the source",
        ping4(A, A).frame,
        Reason::SourceNotOwned,
    );
    expect_drop(
        "an unknown source MAC",
        ping4(UNKNOWN_HOST, A).frame,
        Reason::SourceNotOwned,
    );
    expect_drop(
        "another endpoint's IPv4 address",
        sends(C, D.ip4),
        Reason::SpoofedAddress,
    );
    expect_drop(
        "a local endpoint's IPv4 address",
        sends(C, B.ip4),
        Reason::SpoofedAddress,
    );
    expect_drop(
        "an unknown IPv4 source",
        sends(C, UNKNOWN_HOST.ip4),
        Reason::SpoofedAddress,
    );
    expect_drop(
        "another endpoint's IPv6 address",
        sends6(C, D.ip6),
        Reason::SpoofedAddress,
    );
    expect_drop(
        "a foreign link-local address",
        sends6(C, D.link_local()),
        Reason::SpoofedAddress,
    );
    expect_drop(
        "unicast from `::`",
        sends6(C, [0; 16]),
        Reason::SpoofedAddress,
    );
    expect_drop(
        "ARP that claims another's address",
        frames::ethernet(
            A.mac,
            C.mac,
            ARP,
            &frames::arp(2, (C.mac, B.ip4), (A.mac, A.ip4)),
        ),
        Reason::SpoofedAddress,
    );
    expect_drop(
        "ARP with another endpoint's MAC",
        frames::ethernet(
            A.mac,
            C.mac,
            ARP,
            &frames::arp(2, (D.mac, C.ip4), (A.mac, A.ip4)),
        ),
        Reason::SpoofedAddress,
    );
    expect_drop(
        "ARP cut short",
        frames::ethernet(A.mac, C.mac, ARP, &[0, 1, 8, 0]),
        Reason::TooShort,
    );
    expect_drop(
        "an advertisement of another's address",
        {
            let option = frames::link_layer_option(2, C.mac);
            let message = frames::advertisement(C.ip6, A.ip6, B.ip6, 0x60, &option);
            let ip = Ipv6Fields {
                hop_limit: 255,
                ..Ipv6Fields::default()
            };
            frames::ethernet(
                A.mac,
                C.mac,
                IPV6,
                &ip.packet(C.ip6, A.ip6, frames::ICMPV6, &message),
            )
        },
        Reason::SpoofedAddress,
    );
    expect_drop(
        "an inner IPv4 header cut short",
        frames::truncate(good.clone(), 14 + 19),
        Reason::TooShort,
    );
    expect_drop(
        "an inner IPv6 header cut short",
        frames::truncate(ping6(C, A).frame, 14 + 39),
        Reason::TooShort,
    );
    expect_drop(
        "a wrong inner version",
        frames::patch8(good.clone(), 14, 0x65),
        Reason::TooShort,
    );
    expect_drop(
        "an endpoint on another peer",
        ping4(C, D).frame,
        Reason::DestinationNotLocal,
    );
    expect_drop(
        "an endpoint on the sender itself",
        ping4(C, C).frame,
        Reason::DestinationNotLocal,
    );
    expect_drop(
        "an unknown destination",
        ping4(C, UNKNOWN_HOST).frame,
        Reason::DestinationNotLocal,
    );
    expect_drop(
        "a broadcast where the network does not replicate",
        {
            let mut frame = good.clone();
            frame[..6].copy_from_slice(&BROADCAST);
            frame
        },
        Reason::MulticastNotReplicated,
    );
    cases.push(
        dropped(
            "a peer without endpoints in the network",
            vxlan_from_peer4(PLAIN, &good),
            Reason::NotMember,
        )
        .with(|fixture| {
            let key = MembershipKey {
                vni: PLAIN,
                peer: PEER4,
            };
            fixture.maps.memberships.remove(&key);
            let key = EndpointKey {
                vni: PLAIN,
                mac: C.mac,
                reserved: [0; 2],
            };
            fixture.maps.endpoints.remove(&key);
        }),
    );
    cases.push(
        dropped(
            "an endpoint that has moved to another peer",
            vxlan_from_peer4(PLAIN, &good),
            Reason::SourceNotOwned,
        )
        .with(|fixture| fixture.add_remote(PLAIN, C, PEER6)),
    );
    cases.push(
        dropped(
            "an endpoint of the other network",
            vxlan_from_peer4(PLAIN, &good),
            Reason::SourceNotOwned,
        )
        .with(|fixture| {
            let key = EndpointKey {
                vni: PLAIN,
                mac: C.mac,
                reserved: [0; 2],
            };
            fixture.maps.endpoints.remove(&key);
        }),
    );
    cases
}

/// Test cases for received ESP. Only XDP filters ESP, and only packets with one of the overlay's
/// inbound SPIs. All other ESP passes to the host, where XFRM drops it if no SA matches.
fn esp_rows() -> Vec<Row> {
    let packet = |spi: u32| [&spi.to_be_bytes()[..], &[0, 0, 0, 1], &[0x5a; 60]].concat();
    let own_esp = packet(SPI4);
    let v4 = Ipv4Fields::default();
    let first = Ipv4Fields {
        dont_fragment: false,
        more_fragments: true,
        ..Ipv4Fields::default()
    };
    let later = Ipv4Fields {
        dont_fragment: false,
        offset: 4,
        ..Ipv4Fields::default()
    };
    let options = Ipv4Fields {
        options: vec![0x94, 4, 0, 0],
        ..Ipv4Fields::default()
    };
    let behind = |next: u8| [&[next, 0, 0, 1, 0, 0, 0, 9][..], &own_esp].concat();
    let unknown_vtep = Some(Reason::UnknownVtep);
    let cases = [
        (
            "ESP with an overlay SPI from its peer",
            from4(REMOTE4, LOCAL4, &v4, ESP, &own_esp),
            None,
        ),
        (
            "ESP with an overlay SPI from an unknown host",
            from4(NON_PEER4, LOCAL4, &v4, ESP, &own_esp),
            unknown_vtep,
        ),
        (
            "ESP with an overlay SPI from an unknown host over IPv6",
            from6(NON_PEER6, LOCAL6, ESP, &own_esp),
            unknown_vtep,
        ),
        (
            "ESP with an overlay SPI from another peer",
            from6(REMOTE6, LOCAL6, ESP, &own_esp),
            unknown_vtep,
        ),
        (
            "ESP with an overlay SPI from the local VTEP",
            from4(LOCAL4, LOCAL4, &v4, ESP, &own_esp),
            unknown_vtep,
        ),
        (
            "ESP with an unknown lane of a known slot",
            from4(REMOTE4, LOCAL4, &v4, ESP, &packet(SPI4 + 1)),
            None,
        ),
        (
            "ESP with an outbound SPI",
            from4(REMOTE4, LOCAL4, &v4, ESP, &packet(NODE << 12 | 0x120)),
            None,
        ),
        (
            "foreign ESP",
            from4(NON_PEER4, LOCAL4, &v4, ESP, &packet(0xdead_beef)),
            None,
        ),
        (
            "foreign ESP over IPv6",
            from6(NON_PEER6, LOCAL6, ESP, &packet(0xdead_beef)),
            None,
        ),
        (
            "ESP to another host",
            from4(NON_PEER4, REMOTE4, &v4, ESP, &own_esp),
            None,
        ),
        (
            "ESP to another host over IPv6",
            from6(NON_PEER6, REMOTE6, ESP, &own_esp),
            None,
        ),
        (
            "a first fragment of ESP",
            from4(NON_PEER4, LOCAL4, &first, ESP, &own_esp),
            None,
        ),
        (
            "a later fragment of ESP",
            from4(NON_PEER4, LOCAL4, &later, ESP, &own_esp),
            None,
        ),
        (
            "a fragment of ESP over IPv6",
            from6(NON_PEER6, LOCAL6, IPV6_FRAGMENT, &behind(ESP)),
            None,
        ),
        (
            "ESP with IP options",
            from4(NON_PEER4, LOCAL4, &options, ESP, &own_esp),
            None,
        ),
        (
            "ESP behind destination options",
            from6(NON_PEER6, LOCAL6, 60, &behind(ESP)),
            None,
        ),
        (
            "ESP without a whole SPI",
            from4(REMOTE4, LOCAL4, &v4, ESP, &[0, 0, 32]),
            None,
        ),
        (
            "ESP without a whole SPI over IPv6",
            from6(REMOTE6, LOCAL6, ESP, &[0, 0, 32]),
            None,
        ),
    ];
    let mut rows = Vec::new();
    for (name, packet, reason) in cases {
        let xdp = row(name, program::UNDERLAY_RX_XDP).packet(packet.clone());
        rows.push(match reason {
            Some(reason) => xdp.drops(reason),
            None => xdp,
        });
        rows.push(row(name, program::UNDERLAY_RX).packet(packet));
    }
    rows
}
