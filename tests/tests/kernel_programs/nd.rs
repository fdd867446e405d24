//! Tests how `endpoint_tx` handles IPv6 neighbour discovery from a container (RFC 4861, RFC 4862).

use overlay_tests::testrun::{
    Row,
    fixture::{A, B, C, D, ENCRYPTED, PEER4, PLAIN, UNKNOWN_HOST, device},
    frames::{self, ICMPV6, IPV6, Ip6, Ipv6Fields, Mac},
    row,
};

use super::common::*;

const UNSPECIFIED: Ip6 = [0; 16];
const ALL_NODES: Ip6 = [0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1];
const ALL_ROUTERS: Ip6 = [0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 2];

const SOLICITED: u8 = 0x40;
const OVERRIDE: u8 = 0x20;

const ND: Ipv6Fields = Ipv6Fields {
    traffic_class: 0,
    flow_label: 0,
    hop_limit: 255,
};

fn frame(to: Mac, source: Ip6, destination: Ip6, message: &[u8]) -> Vec<u8> {
    let packet = ND.packet(source, destination, ICMPV6, message);
    frames::ethernet(to, A.mac, IPV6, &packet)
}

/// Builds a neighbour solicitation from endpoint A, with A's MAC in the source link-layer address
/// option.
fn solicit(source: Ip6, target: Ip6) -> Vec<u8> {
    let option = frames::link_layer_option(1, A.mac);
    solicit_with(source, target, &option)
}

fn solicit_with(source: Ip6, target: Ip6, options: &[u8]) -> Vec<u8> {
    let group = frames::solicited_node(target);
    let message = frames::solicitation(source, group, target, options);
    frame(frames::group_mac(group), source, group, &message)
}

/// Builds the neighbour advertisement that endpoint A should receive in response to a solicitation.
fn advertisement_to_a(owner: Mac, target: Ip6, destination: Ip6, flags: u8) -> Vec<u8> {
    let option = frames::link_layer_option(2, owner);
    let message = frames::advertisement(target, destination, target, flags, &option);
    let packet = ND.packet(target, destination, ICMPV6, &message);
    frames::ethernet(A.mac, owner, IPV6, &packet)
}

/// Builds a neighbour advertisement from endpoint A to endpoint C.
fn advertise(source: Ip6, target: Ip6) -> Vec<u8> {
    let option = frames::link_layer_option(2, A.mac);
    let message = frames::advertisement(source, C.ip6, target, SOLICITED | OVERRIDE, &option);
    frame(C.mac, source, C.ip6, &message)
}

fn tx(name: &str, packet: Vec<u8>) -> Row {
    row(name, program::ENDPOINT_TX).packet(packet)
}

/// Returns a test case that expects `packet` to be encapsulated for the IPv4 peer that hosts
/// endpoint C.
fn expect_encapsulated(name: &str, packet: Vec<u8>, source: Ip6, next: u8) -> Row {
    let inner = Inner {
        name: "",
        hash: overlay_ebpf::packet::flow::hash_v6(source, C.ip6, next, 0),
        frame: packet.clone(),
        tos: 0,
    };
    tx(name, packet)
        .redirects(outer4(TO_NIC4, PLAIN, &inner))
        .leaves_marked(0, ORIGIN_PLAINTEXT)
        .sent(PEER4, inner.frame.len())
}

pub fn rows() -> Vec<Row> {
    const BOTH: u8 = SOLICITED | OVERRIDE;
    let mac = |kind| frames::link_layer_option(kind, A.mac);
    let nonce = [&mac(1)[..], &[14, 1, 1, 2, 3, 4, 5, 6]].concat();
    let unicast = frame(
        C.mac,
        A.ip6,
        C.ip6,
        &frames::solicitation(A.ip6, C.ip6, C.ip6, &mac(1)),
    );
    let code_one = {
        let group = frames::solicited_node(C.ip6);
        let rest = [&C.ip6[..], &mac(1)].concat();
        let message = frames::icmpv6(A.ip6, group, (135, 1), [0; 4], &rest);
        frame(frames::group_mac(group), A.ip6, group, &message)
    };
    let router_solicitation = frame(
        frames::group_mac(ALL_ROUTERS),
        A.link_local(),
        ALL_ROUTERS,
        &frames::icmpv6(A.link_local(), ALL_ROUTERS, (133, 0), [0; 4], &mac(1)),
    );
    let far = {
        let group = frames::solicited_node(C.ip6);
        let message = frames::solicitation(A.ip6, group, C.ip6, &mac(1));
        let packet = Ipv6Fields::default().packet(A.ip6, group, ICMPV6, &message);
        frames::ethernet(frames::group_mac(group), A.mac, IPV6, &packet)
    };
    let report = {
        let group = [0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x16];
        let message = frames::icmpv6(UNSPECIFIED, group, (143, 0), [0, 0, 0, 0], &[]);
        frame(frames::group_mac(group), UNSPECIFIED, group, &message)
    };

    let mut rows = vec![
        tx(
            "a solicitation for an endpoint of the peer over IPv4 is answered",
            solicit(A.ip6, C.ip6),
        )
        .redirects(advertisement_to_a(C.mac, C.ip6, A.ip6, BOTH)),
        tx(
            "a solicitation for an endpoint of the peer over IPv6 is answered",
            solicit(A.ip6, D.ip6),
        )
        .redirects(advertisement_to_a(D.mac, D.ip6, A.ip6, BOTH)),
        tx(
            "a solicitation for a local endpoint is answered",
            solicit(A.ip6, B.ip6),
        )
        .redirects(advertisement_to_a(B.mac, B.ip6, A.ip6, BOTH)),
        tx(
            "a solicitation on the encrypted network is answered there",
            solicit(A.ip6, C.ip6),
        )
        .on_device(device::ENCRYPTED_A)
        .redirects(advertisement_to_a(C.mac, C.ip6, A.ip6, BOTH)),
        tx(
            "a solicitation from a link-local address is answered to that address",
            solicit(A.link_local(), C.ip6),
        )
        .redirects(advertisement_to_a(C.mac, C.ip6, A.link_local(), BOTH)),
        tx(
            "a solicitation for the link-local address of an endpoint of the peer is answered",
            solicit(A.link_local(), C.link_local()),
        )
        .redirects(advertisement_to_a(
            C.mac,
            C.link_local(),
            A.link_local(),
            BOTH,
        )),
        tx(
            "a solicitation for the link-local address of a local endpoint is answered",
            solicit(A.ip6, B.link_local()),
        )
        .redirects(advertisement_to_a(B.mac, B.link_local(), A.ip6, BOTH)),
        tx(
            "a probe for a link-local address in use gets a reply to all nodes",
            solicit_with(UNSPECIFIED, C.link_local(), &[]),
        )
        .redirects(advertisement_to_a(
            C.mac,
            C.link_local(),
            ALL_NODES,
            OVERRIDE,
        )),
        tx(
            "an unknown link-local address gets no reply",
            solicit(A.link_local(), UNKNOWN_HOST.link_local()),
        )
        .drops(Reason::UnknownNeighbour),
        tx(
            "a link-local address not derived from a MAC gets no reply",
            solicit(
                A.link_local(),
                [0xfe, 0x80, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1],
            ),
        )
        .drops(Reason::UnknownNeighbour),
        tx(
            "a solicitation without an option gets a longer answer",
            solicit_with(A.ip6, C.ip6, &[]),
        )
        .redirects(advertisement_to_a(C.mac, C.ip6, A.ip6, BOTH)),
        tx(
            "a solicitation with a nonce gets a shorter answer",
            solicit_with(A.ip6, C.ip6, &nonce),
        )
        .redirects(advertisement_to_a(C.mac, C.ip6, A.ip6, BOTH)),
        tx(
            "a unicast solicitation, as the kernel sends to confirm, is answered",
            unicast,
        )
        .redirects(advertisement_to_a(C.mac, C.ip6, A.ip6, BOTH)),
        tx(
            "a probe for an address in use gets a reply to all nodes",
            solicit_with(UNSPECIFIED, C.ip6, &[]),
        )
        .redirects(advertisement_to_a(C.mac, C.ip6, ALL_NODES, OVERRIDE)),
        tx(
            "a probe for the sender's own address gets no reply",
            solicit_with(UNSPECIFIED, A.ip6, &[]),
        )
        .drops(Reason::Autoconfiguration),
        tx(
            "a probe for the sender's link-local address gets no reply",
            solicit_with(UNSPECIFIED, A.link_local(), &[]),
        )
        .drops(Reason::Autoconfiguration),
        tx(
            "a solicitation for the sender's address gets no reply",
            solicit(A.ip6, A.ip6),
        )
        .drops(Reason::UnknownNeighbour),
        tx(
            "a request for an unknown address gets no reply",
            solicit(A.ip6, UNKNOWN_HOST.ip6),
        )
        .drops(Reason::UnknownNeighbour),
        tx(
            "an address of another network is unknown",
            solicit(A.ip6, C.ip6),
        )
        .with_maps(|fixture| {
            fixture
                .maps
                .addresses
                .retain(|key, _| key.vni == ENCRYPTED || key.address[15] == A.ip6[15])
        })
        .drops(Reason::UnknownNeighbour),
        tx("the source must be the endpoint's", solicit(C.ip6, B.ip6))
            .drops(Reason::SpoofedAddress),
        tx(
            "a foreign link-local source is spoofed",
            solicit(C.link_local(), B.ip6),
        )
        .drops(Reason::SpoofedAddress),
        tx("a solicitation with a hop limit below 255 is dropped", far)
            .drops(Reason::SpoofedAddress),
        tx(
            "a solicitation with an invalid code is treated as multicast",
            code_one,
        )
        .drops(Reason::MulticastNotReplicated),
        tx("a router solicitation is routine", router_solicitation)
            .drops(Reason::Autoconfiguration),
        tx("a multicast report from `::` is multicast", report)
            .drops(Reason::MulticastNotReplicated),
        tx(
            "a unicast solicitation from `::` is dropped",
            frame(
                C.mac,
                UNSPECIFIED,
                C.ip6,
                &frames::solicitation(UNSPECIFIED, C.ip6, C.ip6, &[]),
            ),
        )
        .drops(Reason::SpoofedAddress),
        expect_encapsulated(
            "an advertisement of the sender's address is forwarded",
            advertise(A.ip6, A.ip6),
            A.ip6,
            ICMPV6,
        ),
        expect_encapsulated(
            "an advertisement of the sender's link-local address is forwarded",
            advertise(A.link_local(), A.link_local()),
            A.link_local(),
            ICMPV6,
        ),
        tx(
            "an advertisement of another's address is spoofed",
            advertise(A.ip6, B.ip6),
        )
        .drops(Reason::SpoofedAddress),
        tx(
            "an advertisement of an unknown address is spoofed",
            advertise(A.ip6, UNKNOWN_HOST.ip6),
        )
        .drops(Reason::SpoofedAddress),
        tx(
            "an advertisement of a foreign link-local address is spoofed",
            advertise(A.ip6, B.link_local()),
        )
        .drops(Reason::SpoofedAddress),
    ];
    // RFC 7113 section 3: an extension header can hide an ND message from a filter that does not
    // parse the header chain.
    let message = frames::advertisement(A.ip6, C.ip6, B.ip6, BOTH, &mac(2));
    for (name, header) in [
        ("hop-by-hop options", 0),
        ("routing", 43),
        ("destination options", 60),
    ] {
        // Next header, length in units of 8 bytes beyond the first, and six bytes of padding.
        let hidden = [&[ICMPV6, 0, 1, 4, 0, 0, 0, 0][..], &message].concat();
        let packet = ND.packet(A.ip6, C.ip6, header, &hidden);
        rows.push(
            tx(
                &format!("an advertisement does not hide behind {name}"),
                frames::ethernet(C.mac, A.mac, IPV6, &packet),
            )
            .drops(Reason::SpoofedAddress),
        );
        let packet = Ipv6Fields::default().packet(A.ip6, C.ip6, header, &hidden);
        rows.push(expect_encapsulated(
            &format!("a packet with {name} and an ordinary hop limit is forwarded"),
            frames::ethernet(C.mac, A.mac, IPV6, &packet),
            A.ip6,
            header,
        ));
    }
    for length in 14..78 {
        rows.push(
            tx(
                &format!("a solicitation of {length} bytes is too short"),
                frames::truncate(solicit(A.ip6, C.ip6), length),
            )
            .drops(Reason::TooShort),
        );
    }
    rows
}
