//! Tests `underlay_audit`, the egress filter that is the last barrier against cleartext on the
//! underlay.

use overlay_ebpf::abi::{ConfigFlags, VtepRole, ids::mapped};
use overlay_tests::testrun::{
    Harness, MapFixture, Row,
    fixture::{
        A, C, ENCRYPTED, LOCAL4, LOCAL6, NON_PEER4, NON_PEER6, PLAIN, PORT, REMOTE4, REMOTE4_MAC,
        REMOTE6, UNDERLAY_MAC, UNKNOWN_VNI,
    },
    frames::{self, ARP, ESP, ICMP, IPV4, IPV6, IPV6_FRAGMENT, Ip4, Ip6, Ipv4Fields, TCP, UDP},
    row, sandbox,
};

use super::common::*;

const OTHER4: Ip4 = [192, 0, 2, 98];
const OTHER6: Ip6 = [0x20, 1, 0xd, 0xb8, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x98];

type Change = fn(&mut MapFixture);

fn audit(name: impl Into<String>, packet: Vec<u8>) -> Row {
    row(name, program::UNDERLAY_AUDIT).packet(packet)
}

fn out4(source: Ip4, destination: Ip4, ip: &Ipv4Fields, protocol: u8, payload: &[u8]) -> Vec<u8> {
    let packet = ip.packet(source, destination, protocol, payload);
    frames::ethernet(REMOTE4_MAC, UNDERLAY_MAC, IPV4, &packet)
}

fn out6(source: Ip6, destination: Ip6, next: u8, payload: &[u8]) -> Vec<u8> {
    let packet = frames::ipv6(source, destination, next, payload);
    frames::ethernet(REMOTE4_MAC, UNDERLAY_MAC, IPV6, &packet)
}

fn datagram(vni: u32) -> Vec<u8> {
    frames::udp(50_000, PORT, &frames::vxlan(vni, &ping4(A, C).frame))
}

/// Returns a VXLAN packet from the local VTEP to a peer, once over IPv4 and once over IPv6.
fn vxlan_in_both_families(vni: u32) -> [(&'static str, Vec<u8>); 2] {
    [
        (
            "IPv4",
            out4(LOCAL4, REMOTE4, &Ipv4Fields::default(), UDP, &datagram(vni)),
        ),
        ("IPv6", out6(LOCAL6, REMOTE6, UDP, &datagram(vni))),
    ]
}

pub fn rows() -> Vec<Row> {
    let rows = ethernet_rows();
    let layer3 = rows.iter().filter_map(without_ethernet).collect();
    [rows, layer3].concat()
}

/// Converts a test case for a layer 3 device by removing the Ethernet header. Returns `None` for
/// non-IP frames, and for packets shorter than the 14 bytes that `BPF_PROG_TEST_RUN` requires.
fn without_ethernet(row: &Row) -> Option<Row> {
    let ip = matches!(row.packet[12..14], [0x08, 0x00] | [0x86, 0xdd]);
    (ip && row.packet.len() >= 28).then(|| Row {
        name: format!("without an Ethernet header, {}", row.name),
        program: program::UNDERLAY_AUDIT_L3,
        packet: row.packet[14..].to_vec(),
        ..row.clone()
    })
}

/// Returns GSO packets of four segments around the wrap of the sequence number.
fn sequence_wrap_rows() -> Vec<Row> {
    let gso = |sequence: u32| {
        let esp = [&[0, 0, 0x10, 0x10][..], &sequence.to_be_bytes(), &[0; 400]].concat();
        let packet = out4(LOCAL4, REMOTE4, &Ipv4Fields::default(), ESP, &esp);
        audit(
            format!("GSO packet with ESP sequence {sequence:#x}"),
            packet,
        )
        .marked(0, ORIGIN_ENCRYPT)
        .gso(100, 4)
    };
    let wrapping = [u32::MAX - 3, u32::MAX, 0];
    wrapping
        .map(|it| gso(it).drops(Reason::SequenceWrap))
        .into()
}

#[test]
fn only_the_first_copy_of_a_gso_packet_passes() {
    let packet = |destination, spi: u32, sequence: u32| {
        let esp = [&spi.to_be_bytes()[..], &sequence.to_be_bytes(), &[0; 400]].concat();
        let packet = out4(LOCAL4, destination, &Ipv4Fields::default(), ESP, &esp);
        let name = format!("ESP to {destination:?} with SPI {spi:#x} and sequence {sequence}");
        audit(name, packet).marked(0, ORIGIN_ENCRYPT)
    };
    let passing = |row: Row| row.passes().leaves_marked(0, 0);
    let first = packet(REMOTE4, 0x1010, 1).gso(100, 4);
    let copy = first.clone().drops(Reason::GsoCopied);
    let rows = [
        passing(first),
        copy.clone(),
        passing(packet(REMOTE4, 0x1010, 5).gso(100, 4)),
        passing(packet(REMOTE4, 0x1011, 1).gso(100, 4)),
        passing(packet(OTHER4, 0x1010, 1).gso(100, 4)),
        // A late copy on another kind of device.
        without_ethernet(&copy).unwrap(),
        // The copies of a small packet get the same nonce and the same content.
        passing(packet(REMOTE4, 0x1010, 9)),
        passing(packet(REMOTE4, 0x1010, 9)),
    ];
    sandbox::run(|| {
        let Some(mut harness) = Harness::shared() else {
            return;
        };
        harness.fill(&copy.fixture).unwrap();
        for row in &rows {
            let checked = harness.check_with_current_maps(row);
            checked.unwrap_or_else(|mismatches| panic!("{}:\n{mismatches}", row.name));
        }
    });
}

fn ethernet_rows() -> Vec<Row> {
    let mut rows = sequence_wrap_rows();
    for (family, packet) in vxlan_in_both_families(PLAIN) {
        rows.push(
            audit(
                format!("an unencrypted overlay frame over {family} passes"),
                packet.clone(),
            )
            .marked(0, ORIGIN_PLAINTEXT)
            .passes(),
        );
        for origin in [0, ORIGIN_DELIVER] {
            rows.push(
                audit(
                    format!("a plain frame over {family} of origin {origin:#x} is injected"),
                    packet.clone(),
                )
                .marked(0x6120_00a7, origin)
                .drops(Reason::LocalInjection),
            );
        }
    }
    for (name, vni) in [
        ("an encrypted", ENCRYPTED),
        ("an unknown", UNKNOWN_VNI),
        ("the highest", 0xff_ffff),
    ] {
        for (family, packet) in vxlan_in_both_families(vni) {
            for origin in [0, ORIGIN_PLAINTEXT, ORIGIN_ENCRYPT] {
                rows.push(
                    audit(
                        format!("barrier 3: cleartext with {name} VNI over {family} and origin {origin:#x} is dropped"),
                        packet.clone(),
                    )
                    .marked(0x6120_00a7, origin)
                    .drops(Reason::CleartextEncryptedVni),
                );
            }
        }
    }
    for (family, packet) in vxlan_in_both_families(PLAIN) {
        let vxlan = if family == "IPv4" { 42 } else { 62 };
        for offset in [0, 1, 2, 3, 7] {
            rows.push(
                audit(
                    format!("VXLAN over {family} with invalid header byte {offset} is dropped"),
                    frames::patch8(packet.clone(), vxlan + offset, 0x41),
                )
                .marked(0, ORIGIN_PLAINTEXT)
                .drops(Reason::BadVxlanFlags),
            );
        }
        for missing in 1..=8 {
            rows.push(
                audit(
                    format!("{missing} bytes short of a VXLAN header over {family}"),
                    frames::truncate(packet.clone(), vxlan + 8 - missing),
                )
                .marked(0, ORIGIN_PLAINTEXT)
                .drops(Reason::TooShort),
            );
        }
        for length in 14..vxlan {
            rows.push(
                audit(
                    format!("{length} bytes over {family} pass without a complete UDP header"),
                    frames::truncate(packet.clone(), length),
                )
                .passes(),
            );
        }
    }
    for (_, packet) in vxlan_in_both_families(0) {
        rows.push(audit("VNI 0 is dropped", packet).drops(Reason::VniZero));
    }
    rows.extend(xfrm_bound_rows());
    rows.extend(shared_port_rows());
    rows.extend(unrelated_traffic_rows());
    rows.extend(obscured_port_rows());
    rows.extend(host_datagram_rows());
    rows.extend(local_socket_esp_rows());
    rows
}

/// Test cases for a VXLAN port that is shared with other software. That software's VNIs do not
/// belong to any overlay network.
fn shared_port_rows() -> Vec<Row> {
    let forged = out4(
        NON_PEER4,
        REMOTE4,
        &Ipv4Fields::default(),
        UDP,
        &datagram(UNKNOWN_VNI),
    );
    let mut rows = vec![
        audit("foreign VXLAN to a peer's host passes", forged.clone()),
        audit("foreign VXLAN from a peer's address is dropped", forged)
            .with_maps(|fixture| fixture.add_vtep(mapped(NON_PEER4), VtepRole::Remote, 9))
            .drops(Reason::CleartextEncryptedVni),
    ];
    for (family, packet) in vxlan_in_both_families(UNKNOWN_VNI) {
        rows.extend([
            audit(
                format!("foreign VXLAN over {family} passes"),
                packet.clone(),
            ),
            audit(
                format!("an overlay frame of a closed network over {family} is dropped"),
                packet.clone(),
            )
            .marked(0, ORIGIN_PLAINTEXT)
            .drops(Reason::CleartextEncryptedVni),
            audit(
                format!("cleartext over {family} that was sent to XFRM is dropped"),
                packet,
            )
            .marked(0, ORIGIN_ENCRYPT)
            .drops(Reason::CleartextEncryptedVni),
        ]);
    }
    for (vni, reason) in [
        (PLAIN, Reason::LocalInjection),
        (ENCRYPTED, Reason::CleartextEncryptedVni),
    ] {
        rows.extend(vxlan_in_both_families(vni).map(|(family, packet)| {
            audit(
                format!("injected overlay VNI {vni} over {family} is dropped on a shared port"),
                packet,
            )
            .drops(reason)
        }));
    }
    rows.into_iter()
        .map(|row| row.with_maps(|fixture| fixture.set_flag(ConfigFlags::SHARED_PORT)))
        .collect()
}

/// Test cases for ESP that XFRM produced from a local process's packet. Packets in
/// `BPF_PROG_TEST_RUN` always have a socket, so they look locally generated.
fn local_socket_esp_rows() -> Vec<Row> {
    let v4 = Ipv4Fields::default();
    let esp = |spi: u32| [&spi.to_be_bytes()[..], &[0, 0, 0, 9], &[0x5a; 60]].concat();
    let first = Ipv4Fields {
        dont_fragment: false,
        more_fragments: true,
        ..Ipv4Fields::default()
    };
    let options = Ipv4Fields {
        options: vec![0x94, 4, 0, 0],
        ..Ipv4Fields::default()
    };
    let behind = |header: [u8; 8], spi: u32| [&header[..], &esp(spi)].concat();
    let fragment = behind([ESP, 0, 0, 1, 0, 0, 0, 7], OUT_SPI6);
    let extended = behind([ESP, 0, 1, 4, 0, 0, 0, 0], OUT_SPI6);
    let from4 = |ip: &Ipv4Fields, spi| out4(LOCAL4, REMOTE4, ip, ESP, &esp(spi));
    let from6 = |spi| out6(LOCAL6, REMOTE6, ESP, &esp(spi));
    let mut rows = vec![
        audit("a first fragment of ESP", from4(&first, OUT_SPI4)).drops(Reason::LocalInjection),
        audit(
            "a first fragment of ESP over IPv6",
            out6(LOCAL6, REMOTE6, IPV6_FRAGMENT, &fragment),
        )
        .drops(Reason::LocalInjection),
        audit("ESP behind IPv4 options", from4(&options, OUT_SPI4)).drops(Reason::OuterIpOptions),
        audit(
            "ESP behind IPv4 options to others passes",
            out4(LOCAL4, NON_PEER4, &options, ESP, &esp(OUT_SPI4)),
        ),
    ];
    for header in [0, 43, 60] {
        rows.extend([
            audit(
                format!("ESP behind IPv6 header {header}"),
                out6(LOCAL6, REMOTE6, header, &extended),
            )
            .drops(Reason::OuterIpOptions),
            audit(
                format!("ESP behind IPv6 header {header} to others passes"),
                out6(LOCAL6, NON_PEER6, header, &extended),
            ),
        ]);
    }
    for (family, own_esp, to_others, foreign_esp, short) in [
        (
            "IPv4",
            from4(&v4, OUT_SPI4),
            out4(LOCAL4, NON_PEER4, &v4, ESP, &esp(OUT_SPI4)),
            from4(&v4, OUT_SPI4 ^ 0xf),
            frames::truncate(from4(&v4, OUT_SPI4), 37),
        ),
        (
            "IPv6",
            from6(OUT_SPI6),
            out6(LOCAL6, NON_PEER6, ESP, &esp(OUT_SPI6)),
            from6(OUT_SPI6 ^ 0xf),
            frames::truncate(from6(OUT_SPI6), 57),
        ),
    ] {
        for origin in [0, ORIGIN_PLAINTEXT, ORIGIN_ESP_IN_UDP, ORIGIN_DELIVER] {
            rows.push(
                audit(
                    format!(
                        "a local process's ESP over {family} with origin {origin:#x} is dropped"
                    ),
                    own_esp.clone(),
                )
                .marked(0x6120_00a7, origin)
                .drops(Reason::LocalInjection),
            );
        }
        rows.extend([
            audit(
                format!("ESP over {family} of a frame from `endpoint_tx` passes"),
                own_esp,
            )
            .marked(0x6120_00a7, ORIGIN_ENCRYPT)
            .leaves_marked(0x6120_00a7, 0),
            audit(
                format!("ESP over {family} to others passes, whatever its SPI"),
                to_others,
            ),
            audit(
                format!("ESP over {family} of an IKE daemon's SA passes"),
                foreign_esp,
            ),
            audit(format!("ESP over {family} without an SPI passes"), short),
        ]);
    }
    rows.into_iter()
        .map(|row| row.with_maps(add_outbound_sas))
        .collect()
}

/// Test cases for packets that `endpoint_tx` passed to XFRM. Such a packet must be ESP or be
/// dropped, regardless of its contents and of the state of the maps.
fn xfrm_bound_rows() -> Vec<Row> {
    const MARK: u32 = 0x6120_00a7;
    let states: [(&str, Change); 6] = [
        ("with all maps intact", |_| {}),
        ("without `config`", |fixture| fixture.maps.config = None),
        ("with `config` of another version", |fixture| {
            fixture.update_config(|config| config.abi_version = 0);
        }),
        ("on another port", |fixture| {
            fixture.update_config(|config| config.port = PORT + 1)
        }),
        ("without `vteps`", |fixture| fixture.maps.vteps.clear()),
        ("without `networks`", |fixture| {
            fixture.maps.networks.clear()
        }),
    ];
    let v4 = Ipv4Fields::default();
    let fragment = Ipv4Fields {
        dont_fragment: false,
        offset: 20,
        ..Ipv4Fields::default()
    };
    let options = Ipv4Fields {
        options: vec![0x94, 4, 0, 0],
        ..Ipv4Fields::default()
    };
    let encrypted = datagram(ENCRYPTED);
    let (whole4, whole6) = (
        out4(LOCAL4, REMOTE4, &v4, UDP, &encrypted),
        out6(LOCAL6, REMOTE6, UDP, &encrypted),
    );
    let behind = |first: u8, next: u8| {
        let payload = [&[next, 0, 0, 0, 0, 0, 0, 7][..], &encrypted].concat();
        out6(LOCAL6, REMOTE6, first, &payload)
    };
    let tagged = [
        &whole4[..12],
        &frames::VLAN.to_be_bytes(),
        &[0, 5],
        &whole4[12..],
    ]
    .concat();
    let [plain4, plain6] = vxlan_in_both_families(PLAIN).map(|(_, packet)| packet);
    let cleartext = [
        ("VXLAN", whole4.clone()),
        ("VXLAN over IPv6", whole6.clone()),
        ("VXLAN of a plain VNI", plain4),
        ("VXLAN of a plain VNI over IPv6", plain6),
        (
            "VXLAN between unknown addresses",
            out4(NON_PEER4, OTHER4, &v4, UDP, &encrypted),
        ),
        (
            "VXLAN over IPv6 between unknown addresses",
            out6(NON_PEER6, OTHER6, UDP, &encrypted),
        ),
        (
            "a fragment of UDP",
            out4(LOCAL4, REMOTE4, &fragment, UDP, &encrypted),
        ),
        (
            "UDP with options",
            out4(LOCAL4, REMOTE4, &options, UDP, &encrypted),
        ),
        ("a fragment of UDP over IPv6", behind(IPV6_FRAGMENT, UDP)),
        ("ESP behind destination options", behind(60, ESP)),
        (
            "another protocol",
            out4(LOCAL4, REMOTE4, &v4, ICMP, &encrypted),
        ),
        (
            "VXLAN in a tunnel",
            out4(LOCAL4, REMOTE4, &v4, 4, &whole4[14..]),
        ),
        ("VXLAN behind a VLAN tag", tagged),
        (
            "another Ethertype",
            non_ip(UNDERLAY_MAC, REMOTE4_MAC, 46).frame,
        ),
        ("a truncated IPv4 header", frames::truncate(whole4, 33)),
        ("a truncated IPv6 header", frames::truncate(whole6, 53)),
        ("an Ethernet header alone", vec![0; 14]),
    ];
    let esp = [
        ("ESP", out4(LOCAL4, REMOTE4, &v4, ESP, &[0x5a; 80])),
        ("ESP over IPv6", out6(LOCAL6, REMOTE6, ESP, &[0x5a; 80])),
        (
            "a fragment of ESP",
            out4(LOCAL4, REMOTE4, &fragment, ESP, &[0x5a; 80]),
        ),
        ("a fragment of ESP over IPv6", behind(IPV6_FRAGMENT, ESP)),
    ];
    let mut rows = Vec::new();
    for (when, state) in states {
        let configured = when != "without `config`" && when != "with `config` of another version";
        for (description, packet) in &cleartext {
            let row = audit(
                format!("barrier 3 {when}: {description} that was sent to XFRM does not leave"),
                packet.clone(),
            )
            .marked(MARK, ORIGIN_ENCRYPT)
            .with_maps(state)
            .drops(Reason::CleartextEncryptedVni);
            rows.push(if configured { row } else { row.without_event() });
        }
        for (description, packet) in &esp {
            rows.push(
                audit(
                    format!("{when}, {description} passes and loses its origin tag"),
                    packet.clone(),
                )
                .marked(MARK, ORIGIN_ENCRYPT)
                .with_maps(state)
                .passes()
                .leaves_marked(MARK, 0),
            );
        }
    }
    rows
}

/// Test cases for traffic that the overlay did not generate.
fn unrelated_traffic_rows() -> Vec<Row> {
    let v4 = Ipv4Fields::default();
    let encrypted = datagram(ENCRYPTED);
    let elsewhere = frames::udp(50_000, PORT + 1, &frames::vxlan(ENCRYPTED, &[0; 60]));
    vec![
        audit(
            "VXLAN between other hosts is in transit",
            out4(NON_PEER4, OTHER4, &v4, UDP, &encrypted),
        )
        .passes(),
        audit(
            "VXLAN between other hosts over IPv6 is in transit",
            out6(NON_PEER6, OTHER6, UDP, &encrypted),
        )
        .passes(),
        audit(
            "cleartext from the local VTEP to any host is dropped",
            out4(LOCAL4, NON_PEER4, &v4, UDP, &encrypted),
        )
        .drops(Reason::CleartextEncryptedVni),
        audit(
            "cleartext from any host to a peer is dropped",
            out4(NON_PEER4, REMOTE4, &v4, UDP, &encrypted),
        )
        .drops(Reason::CleartextEncryptedVni),
        audit(
            "cleartext from any host to a peer over IPv6 is dropped",
            out6(NON_PEER6, REMOTE6, UDP, &encrypted),
        )
        .drops(Reason::CleartextEncryptedVni),
        audit(
            "another port passes",
            out4(LOCAL4, REMOTE4, &v4, UDP, &elsewhere),
        )
        .passes(),
        audit(
            "another port over IPv6 passes",
            out6(LOCAL6, REMOTE6, UDP, &elsewhere),
        )
        .passes(),
        audit(
            "the VXLAN port as the source port passes",
            out4(LOCAL4, REMOTE4, &v4, UDP, &frames::udp(PORT, 53, &[0; 60])),
        )
        .passes(),
        audit("ESP passes", out4(LOCAL4, REMOTE4, &v4, ESP, &[0x5a; 80])).passes(),
        audit(
            "ESP over IPv6 passes",
            out6(LOCAL6, REMOTE6, ESP, &[0x5a; 80]),
        )
        .passes(),
        audit(
            "TCP passes",
            out4(LOCAL4, REMOTE4, &v4, TCP, &tcp_segment(1, PORT, 9)),
        )
        .passes(),
        audit(
            "TCP over IPv6 passes",
            out6(LOCAL6, REMOTE6, TCP, &tcp_segment(1, PORT, 9)),
        )
        .passes(),
        audit(
            "ICMP passes",
            out4(LOCAL4, REMOTE4, &v4, ICMP, &frames::icmp_echo_request(40)),
        )
        .passes(),
        audit(
            "ARP passes",
            frames::ethernet(
                [0xff; 6],
                UNDERLAY_MAC,
                ARP,
                &frames::arp(1, (UNDERLAY_MAC, LOCAL4), ([0; 6], REMOTE4)),
            ),
        )
        .passes(),
        audit(
            "other Ethertypes pass",
            non_ip(UNDERLAY_MAC, REMOTE4_MAC, 46).frame,
        )
        .passes(),
        audit(
            "a wrong IP version passes",
            frames::patch8(out4(LOCAL4, REMOTE4, &v4, UDP, &encrypted), 14, 0x25),
        )
        .passes(),
    ]
}

/// Test cases for fragments, IP options and extension headers, which could hide the UDP port from
/// `underlay_audit`.
fn obscured_port_rows() -> Vec<Row> {
    let encrypted = datagram(ENCRYPTED);
    let first = Ipv4Fields {
        dont_fragment: false,
        more_fragments: true,
        ..Ipv4Fields::default()
    };
    let later = Ipv4Fields {
        dont_fragment: false,
        offset: 20,
        ..Ipv4Fields::default()
    };
    let options = Ipv4Fields {
        options: vec![0x94, 4, 0, 0],
        ..Ipv4Fields::default()
    };
    let fragment6 = |protocol: u8, offset: u16| {
        let [high, low] = (offset << 3 | 1).to_be_bytes();
        [&[protocol, 0, high, low, 0, 0, 0, 7][..], &encrypted].concat()
    };
    let extended = |next: u8| [&[next, 0, 1, 4, 0, 0, 0, 0][..], &encrypted].concat();
    let mut rows = Vec::new();
    for (name, ip) in [("a first fragment", &first), ("a later fragment", &later)] {
        rows.extend([
            audit(
                format!("{name} of UDP between VTEPs does not leave"),
                out4(LOCAL4, REMOTE4, ip, UDP, &encrypted),
            )
            .marked(0, ORIGIN_PLAINTEXT)
            .drops(Reason::UnderlayFragment),
            audit(
                format!("{name} of UDP from our VTEP to others passes"),
                out4(LOCAL4, NON_PEER4, ip, UDP, &encrypted),
            )
            .passes(),
            audit(
                format!("{name} of UDP from others to a peer passes"),
                out4(NON_PEER4, REMOTE4, ip, UDP, &encrypted),
            )
            .passes(),
            audit(
                format!("{name} of TCP between VTEPs passes"),
                out4(LOCAL4, REMOTE4, ip, TCP, &encrypted),
            )
            .passes(),
            audit(
                format!("{name} of ESP between VTEPs passes"),
                out4(LOCAL4, REMOTE4, ip, ESP, &encrypted),
            )
            .passes(),
        ]);
    }
    for offset in [0, 20] {
        rows.extend([
            audit(
                format!("an IPv6 fragment of UDP between VTEPs at {offset} does not leave"),
                out6(LOCAL6, REMOTE6, IPV6_FRAGMENT, &fragment6(UDP, offset)),
            )
            .marked(0, ORIGIN_PLAINTEXT)
            .drops(Reason::UnderlayFragment),
            audit(
                format!("an IPv6 fragment of UDP to others at {offset} passes"),
                out6(LOCAL6, NON_PEER6, IPV6_FRAGMENT, &fragment6(UDP, offset)),
            )
            .passes(),
            audit(
                format!("an IPv6 fragment of TCP between VTEPs at {offset} passes"),
                out6(LOCAL6, REMOTE6, IPV6_FRAGMENT, &fragment6(TCP, offset)),
            )
            .passes(),
        ]);
    }
    rows.extend([
        audit(
            "UDP with IPv4 options between VTEPs does not leave",
            out4(LOCAL4, REMOTE4, &options, UDP, &encrypted),
        )
        .marked(0, ORIGIN_PLAINTEXT)
        .drops(Reason::OuterIpOptions),
        audit(
            "UDP with IPv4 options to others passes",
            out4(LOCAL4, NON_PEER4, &options, UDP, &encrypted),
        )
        .passes(),
        audit(
            "TCP with IPv4 options between VTEPs passes",
            out4(LOCAL4, REMOTE4, &options, TCP, &encrypted),
        )
        .passes(),
    ]);
    for (name, header) in [
        ("hop-by-hop options", 0),
        ("a routing header", 43),
        ("destination options", 60),
    ] {
        rows.extend([
            audit(
                format!("UDP behind {name} between VTEPs does not leave"),
                out6(LOCAL6, REMOTE6, header, &extended(UDP)),
            )
            .marked(0, ORIGIN_PLAINTEXT)
            .drops(Reason::OuterIpOptions),
            audit(
                format!("more headers behind {name} between VTEPs do not leave"),
                out6(LOCAL6, REMOTE6, header, &extended(60)),
            )
            .drops(Reason::OuterIpOptions),
            audit(
                format!("a fragment behind {name} between VTEPs does not leave"),
                out6(LOCAL6, REMOTE6, header, &extended(IPV6_FRAGMENT)),
            )
            .drops(Reason::OuterIpOptions),
            audit(
                format!("TCP behind {name} between VTEPs passes"),
                out6(LOCAL6, REMOTE6, header, &extended(TCP)),
            )
            .passes(),
            audit(
                format!("UDP behind {name} to others passes"),
                out6(LOCAL6, NON_PEER6, header, &extended(UDP)),
            )
            .passes(),
        ]);
    }
    rows
}

/// Test cases for other software's datagrams between VTEPs. The order matters, because a first
/// fragment determines the verdict of the later ones.
fn host_datagram_rows() -> Vec<Row> {
    const ID: u16 = 0x2770;
    const IKE_PORT: u16 = 4500;
    const NEXT_DESTINATION_OPTIONS: u8 = 60;
    type Build = fn(u16, u16, &[u8]) -> Vec<u8>;
    fn fragment4(options: &[u8], id: u16, offset: u16, payload: &[u8]) -> Vec<u8> {
        let ip = Ipv4Fields {
            dont_fragment: false,
            more_fragments: true,
            offset,
            options: options.to_vec(),
            ..Ipv4Fields::default()
        };
        frames::patch16(out4(LOCAL4, REMOTE4, &ip, UDP, payload), 18, id)
    }
    fn fragment6(next: u8, id: u16, offset: u16, payload: &[u8]) -> Vec<u8> {
        let header = [u16::from(next) << 8, offset << 3 | 1, 0, id].map(u16::to_be_bytes);
        [header.as_flattened(), payload].concat()
    }
    fn options6(next: u8, payload: &[u8]) -> Vec<u8> {
        [&[next, 1, 1, 12][..], &[0; 12], payload].concat()
    }
    let forms: [(&str, Reason, u32, Build); 5] = [
        (
            "IPv4",
            Reason::UnderlayFragment,
            OUT_SPI4,
            |id, at, data| fragment4(&[], id, at, data),
        ),
        (
            "IPv4 with options",
            Reason::UnderlayFragment,
            OUT_SPI4,
            |id, at, data| fragment4(&[1; 8], id, at, data),
        ),
        (
            "IPv6",
            Reason::UnderlayFragment,
            OUT_SPI6,
            |id, at, data| {
                out6(
                    LOCAL6,
                    REMOTE6,
                    IPV6_FRAGMENT,
                    &fragment6(UDP, id, at, data),
                )
            },
        ),
        (
            "IPv6 with hop-by-hop options",
            Reason::OuterIpOptions,
            OUT_SPI6,
            |id, at, data| {
                let fragment = fragment6(UDP, id, at, data);
                out6(LOCAL6, REMOTE6, 0, &options6(IPV6_FRAGMENT, &fragment))
            },
        ),
        (
            "IPv6 with destination options",
            Reason::UnderlayFragment,
            OUT_SPI6,
            |id, at, data| {
                let fragment = fragment6(NEXT_DESTINATION_OPTIONS, id, at, &options6(UDP, data));
                out6(LOCAL6, REMOTE6, IPV6_FRAGMENT, &fragment)
            },
        ),
    ];
    let sip = frames::udp(5060, 5060, &[0x5a; 64]);
    let to_ike_port = |spi: u32| frames::udp(IKE_PORT, IKE_PORT, &spi.to_be_bytes().repeat(8));
    let options = Ipv4Fields {
        options: vec![1; 40],
        ..Ipv4Fields::default()
    };
    let mut rows = vec![
        audit(
            "SIP with IPv4 options passes",
            out4(LOCAL4, REMOTE4, &options, UDP, &sip),
        ),
        audit(
            "SIP with IPv6 options passes",
            out6(LOCAL6, REMOTE6, 0, &options6(UDP, &sip)),
        ),
    ];
    for (form, reason, spi, build) in forms {
        // Each denied datagram reuses the identification of an allowed one.
        for (name, start, passes) in [
            ("SIP", sip.clone(), true),
            ("an encrypted network's VXLAN", datagram(ENCRYPTED), false),
            ("IKE", to_ike_port(0), true),
            ("injected ESP in UDP", to_ike_port(spi), false),
            ("foreign VXLAN", datagram(UNKNOWN_VNI), true),
            (
                "VXLAN with a hidden VNI",
                datagram(UNKNOWN_VNI)[..8].to_vec(),
                false,
            ),
            ("syslog", frames::udp(514, 514, &[0x5a; 64]), true),
            ("a plain network's VXLAN", datagram(PLAIN), false),
        ] {
            let case = |part: &str, packet| {
                audit(format!("{name} over {form}: {part}"), packet).with_maps(|fixture| {
                    add_outbound_sas(fixture);
                    fixture.set_flag(ConfigFlags::SHARED_PORT);
                    fixture.update_config(|config| config.esp_in_udp_port = IKE_PORT);
                })
            };
            let fragments = [
                case("first fragment", build(ID, 0, &start)),
                case("later fragment", build(ID, 20, &sip)),
            ];
            rows.extend(fragments.map(|row| if passes { row } else { row.drops(reason) }));
            if name == "SIP" {
                rows.extend([
                    case("another datagram", build(ID + 1, 20, &sip)).drops(reason),
                    case("a fragment that was sent to XFRM", build(ID, 20, &sip))
                        .marked(0, ORIGIN_ENCRYPT)
                        .drops(Reason::CleartextEncryptedVni),
                ]);
            }
        }
    }
    rows
}
