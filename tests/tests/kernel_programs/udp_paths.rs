//! Tests ESP in UDP for single peers: the UDP header in `underlay_audit` and `reentry`, and the
//! receipt of packets from peers behind NAT.

use overlay_ebpf::abi::{ConfigFlags, SaDirection, UdpPath, VtepKey, ids::mapped};
use overlay_tests::testrun::{
    MapFixture, Row,
    fixture::{
        A, C, ENCRYPTED, LOCAL4, LOCAL6, NODE, NON_PEER4, NON_PEER6, PEER4, PORT, REMOTE4,
        REMOTE4_MAC, REMOTE6, SPI4, UNDERLAY_MAC, device,
    },
    frames::{self, ESP, IPV4, IPV6, Ip4, Ip6, Ipv4Fields, UDP},
    row,
};

use super::common::*;

const ORIGIN_ENCRYPT_FOR_UDP: u16 = 0x6f77;
const ORIGIN_ADD_UDP: u16 = 0x6f61;
const ORIGIN_CHECK_ENCRYPTED: u16 = 0x6f63;
const MARK: u32 = 0x6120_00a7;
const OWN_PORT: u16 = 7790;
const PEER_PORT: u16 = 20_001;
const NAT_MARK: u32 = 0x1234;

/// Puts both peers behind NAT. Only the IPv4 peer has a source port per lane.
fn add_paths(fixture: &mut MapFixture) {
    let flag = u32::from(OWN_PORT) << ConfigFlags::UDP_PORT_SHIFT;
    fixture.update_config(|config| config.flags |= flag);
    for (vtep, address, source_port, lane_mask) in [
        (mapped(REMOTE4), mapped(NON_PEER4), 32_768, 0xf),
        (REMOTE6, NON_PEER6, OWN_PORT, 0),
    ] {
        let path = UdpPath {
            address,
            port: PEER_PORT,
            source_port,
            lane_mask,
            nat_mark: NAT_MARK,
        };
        (fixture.maps.udp_paths).insert(VtepKey { address: vtep }, path);
    }
}

fn esp(spi: u32) -> Vec<u8> {
    [&spi.to_be_bytes()[..], &[0, 0, 0, 9], &[0x5a; 60]].concat()
}

fn frame4(ip: &Ipv4Fields, source: Ip4, destination: Ip4, protocol: u8, payload: &[u8]) -> Vec<u8> {
    let packet = ip.packet(source, destination, protocol, payload);
    frames::ethernet(UNDERLAY_MAC, REMOTE4_MAC, IPV4, &packet)
}

fn frame6(destination: Ip6, next: u8, payload: &[u8]) -> Vec<u8> {
    let packet = frames::ipv6(LOCAL6, destination, next, payload);
    frames::ethernet(UNDERLAY_MAC, REMOTE4_MAC, IPV6, &packet)
}

pub fn rows() -> Vec<Row> {
    [send_rows(), receive_rows()].concat()
}

fn send_rows() -> Vec<Row> {
    let v4 = Ipv4Fields::default();
    let first_fragment = Ipv4Fields {
        dont_fragment: false,
        more_fragments: true,
        ..Ipv4Fields::default()
    };
    let (payload4, payload6) = (esp(OUT_SPI4 | 3), esp(OUT_SPI6 | 3));
    let native4 = frame4(&v4, LOCAL4, REMOTE4, ESP, &payload4);
    let in_udp4 = frames::udp(32_771, PEER_PORT, &payload4);
    let in_udp6 = frames::udp(OWN_PORT, PEER_PORT, &payload6);
    let vxlan = frames::udp(32_768, PORT, &frames::vxlan(ENCRYPTED, &ping4(A, C).frame));
    let cleartext = frame4(&v4, LOCAL4, REMOTE4, UDP, &vxlan);
    // The ESP header and the IV take 16 bytes.
    let unencrypted = [&payload4[..16], &vxlan[..]].concat();
    let audit = |name: &str, packet: &[u8]| {
        (row(name, program::UNDERLAY_AUDIT).packet(packet))
            .with_maps(add_paths)
            .on_device(device::UNDERLAY)
            .marked(MARK, ORIGIN_ENCRYPT_FOR_UDP)
    };
    let wrap = |name: &str, packet: &[u8]| {
        (row(name, program::REENTRY).packet(packet))
            .with_maps(add_paths)
            .marked(device::UNDERLAY, ORIGIN_ADD_UDP)
    };
    let check = |name: &str, packet: &[u8]| {
        (row(name, program::REENTRY).packet(packet))
            .marked(device::UNDERLAY, ORIGIN_CHECK_ENCRYPTED)
    };
    vec![
        check("native ESP returns from the detour", &native4)
            .redirects(native4.clone())
            .leaves_marked(0, 0),
        check(
            "unencrypted native ESP over IPv4 does not return",
            &frame4(&v4, LOCAL4, REMOTE4, ESP, &unencrypted),
        )
        .drops(Reason::CleartextEncryptedVni),
        check(
            "unencrypted native ESP over IPv6 does not return",
            &frame6(REMOTE6, ESP, &unencrypted),
        )
        .drops(Reason::CleartextEncryptedVni),
        // `encrypted_udp_transport` covers GSO packets, and packets that are not encrypted yet.
        audit("ESP is wrapped without the detour", &native4)
            .bytes(frame4(&v4, LOCAL4, NON_PEER4, UDP, &in_udp4))
            .leaves_marked(0, ORIGIN_ESP_IN_UDP),
        audit("cleartext does not leave", &cleartext).drops(Reason::CleartextEncryptedVni),
        wrap("IPv4 gets the port of its lane", &native4)
            .redirects(frame4(&v4, LOCAL4, NON_PEER4, UDP, &in_udp4))
            .leaves_marked(0, ORIGIN_ESP_IN_UDP),
        wrap(
            "IPv6 gets the node's port",
            &frame6(REMOTE6, ESP, &payload6),
        )
        .redirects(frame6(NON_PEER6, UDP, &in_udp6))
        .leaves_marked(0, ORIGIN_ESP_IN_UDP),
        wrap("cleartext is not wrapped", &cleartext).drops(Reason::UnderlayFragment),
        wrap(
            "unencrypted ESP over IPv4 is not wrapped",
            &frame4(&v4, LOCAL4, REMOTE4, ESP, &unencrypted),
        )
        .drops(Reason::CleartextEncryptedVni),
        wrap(
            "unencrypted ESP over IPv6 is not wrapped",
            &frame6(REMOTE6, ESP, &unencrypted),
        )
        .drops(Reason::CleartextEncryptedVni),
        wrap(
            "a fragment is not wrapped",
            &frame4(&first_fragment, LOCAL4, REMOTE4, ESP, &payload4),
        )
        .drops(Reason::UnderlayFragment),
        wrap("an unsegmented packet is not wrapped", &native4)
            .gso(30, 2)
            .drops(Reason::EncapFailed),
        wrap("a peer without a path gets nothing", &native4)
            .with_maps(|fixture| fixture.maps.udp_paths.clear())
            .drops(Reason::NoPeer),
        wrap("an untagged packet is injected", &native4)
            .marked(device::UNDERLAY, 0)
            .drops(Reason::LocalInjection),
    ]
}

fn receive_rows() -> Vec<Row> {
    let v4 = Ipv4Fields::default();
    let from = |source, payload: &[u8]| frame4(&v4, source, LOCAL4, UDP, payload);
    let in_udp = |spi| frames::udp(PEER_PORT, OWN_PORT, &esp(spi));
    let receive = |name: &str, packet: Vec<u8>| {
        (row(name, program::UNDERLAY_RX).packet(packet)).with_maps(add_paths)
    };
    let gossip_like_spi = 0x0100_0000;
    let add_gossip_like_sa =
        |fixture: &mut MapFixture| fixture.add_sa(gossip_like_spi, NODE, PEER4, SaDirection::In);
    let mut gossip = in_udp(gossip_like_spi);
    gossip[7] = 1;
    vec![
        receive("a peer behind NAT", from(NON_PEER4, &in_udp(SPI4)))
            .bytes(frame4(&v4, NON_PEER4, LOCAL4, ESP, &esp(SPI4)))
            .leaves_marked(NAT_MARK, 0),
        row(
            "XDP cannot mark a peer behind NAT",
            program::UNDERLAY_RX_XDP,
        )
        .packet(from(NON_PEER4, &in_udp(SPI4)))
        .with_maps(add_paths),
        receive("a peer without NAT", from(NON_PEER4, &in_udp(SPI4)))
            .with_maps(|fixture| {
                let paths = fixture.maps.udp_paths.values_mut();
                paths.for_each(|path| path.nat_mark = 0);
            })
            .drops(Reason::UnknownVtep),
        receive("a route probe passes", from(NON_PEER4, &in_udp(0))),
        receive("gossip passes", from(REMOTE4, &gossip)).with_maps(add_gossip_like_sa),
        receive(
            "ESP that starts like gossip",
            from(REMOTE4, &in_udp(gossip_like_spi)),
        )
        .with_maps(add_gossip_like_sa)
        .bytes(frame4(&v4, REMOTE4, LOCAL4, ESP, &esp(gossip_like_spi))),
    ]
}
