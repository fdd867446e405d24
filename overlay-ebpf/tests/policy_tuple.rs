//! Tests the packet parser of network policies with packets whose fields are known.

#[path = "random_input/policy_tuple.rs"]
mod target;

use std::net::Ipv6Addr;

use bytemuck::Zeroable as _;
use overlay_ebpf::{
    abi::ids::mapped,
    packet::{
        ip_protocol::{
            AH, DESTINATION_OPTIONS, ESP, FRAGMENT, HOP_BY_HOP, ICMP, ICMPV6, ROUTING, SCTP, TCP,
            UDP,
        },
        policy_tuple::{PolicyTuple, UNKNOWN_PROTOCOL},
        tcp::{ACK, SYN},
    },
};
use proptest::{collection::vec, prelude::*, sample::select};

const IPV6: u32 = PolicyTuple::IPV6;
const FIRST: u32 = PolicyTuple::FIRST_FRAGMENT;
const LATER: u32 = PolicyTuple::LATER_FRAGMENT;
const PORTS: [u16; 2] = [40_000, 443];
const NO_PORTS: [u16; 2] = [0, 0];

fn address_v6(host: u8) -> [u8; 16] {
    Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, host.into()).octets()
}

/// Returns an IPv4 packet between two hosts, with `options` words of options.
fn ipv4([from, to]: [u8; 2], protocol: u8, options: u8, payload: &[u8]) -> Vec<u8> {
    let mut packet = vec![0x45 + options, 0, 0, 0, 0, 7, 0, 0, 64, protocol, 0, 0];
    packet.extend([10, 0, 0, from, 10, 0, 0, to]);
    packet.resize(20 + usize::from(options) * 4, 1);
    packet.extend(payload);
    let length = packet.len() as u16;
    packet[2..4].copy_from_slice(&length.to_be_bytes());
    packet
}

/// Returns an IPv6 packet between two hosts, with the hop limit 255. Each extension header has a
/// type and a length in units of 8 bytes.
fn ipv6(hosts: [u8; 2], extensions: &[(u8, u8)], protocol: u8, payload: &[u8]) -> Vec<u8> {
    let (mut next, mut rest) = (protocol, payload.to_vec());
    for &(kind, units) in extensions.iter().rev() {
        let mut header = vec![0; usize::from(units) * 8];
        header[0] = next;
        header[1] = if kind == AH { units * 2 - 2 } else { units - 1 };
        (next, rest) = (kind, [header, rest].concat());
    }
    let [high, low] = (rest.len() as u16).to_be_bytes();
    [
        vec![0x60, 0, 0, 0, high, low, next, 255],
        hosts.map(address_v6).concat(),
        rest,
    ]
    .concat()
}

/// Returns a header that is long enough for TCP, UDP and SCTP. `kind` is the type of the first SCTP
/// chunk, and `flags` has the TCP flags.
fn transport(ports: [u16; 2], kind: u8, flags: u8) -> Vec<u8> {
    let mut header = ports.map(u16::to_be_bytes).concat();
    header.extend([0, 20, 0, 0, 0, 0, 0, 0, kind, flags, 0, 0, 0, 0, 0, 0]);
    header
}

fn syn() -> Vec<u8> {
    transport(PORTS, 0x50, SYN)
}

/// Returns an ICMP message whose identifier is 9.
fn icmp(kind: u8, payload: &[u8]) -> Vec<u8> {
    [&[kind, 0, 0, 0, 0, 9, 0, 1][..], payload].concat()
}

fn frame_of(ether_type: u16, packet: &[u8]) -> Vec<u8> {
    [&[2; 12][..], &ether_type.to_be_bytes(), packet].concat()
}

fn frame(packet: &[u8]) -> Vec<u8> {
    frame_of(if packet[0] >> 4 == 6 { 0x86dd } else { 0x0800 }, packet)
}

/// Parses a frame from the local end, and checks the fuzz target's invariants.
fn parse_frame(frame: &[u8]) -> PolicyTuple {
    target::check(frame);
    target::parse(PolicyTuple::zeroed(), frame, PolicyTuple::LOCAL)
}

fn parse(packet: &[u8]) -> PolicyTuple {
    parse_frame(&frame(packet))
}

/// Returns the form, the protocol, and the local and the remote port.
fn summary(tuple: PolicyTuple) -> (u32, u8, [u16; 2]) {
    (
        tuple.form,
        tuple.protocol,
        tuple.ends.map(|it| it.port as u16),
    )
}

#[test]
fn only_an_init_chunk_opens_an_sctp_association() {
    for (chunk, flags) in [(1, SYN), (0, 0), (2, 0)] {
        let tuple = parse(&ipv4([1, 2], SCTP, 0, &transport(PORTS, chunk, SYN | ACK)));
        assert_eq!((summary(tuple), tuple.flags), ((0, SCTP, PORTS), flags));
    }
}

#[test]
fn ipv4_fragments_share_an_identification_and_only_the_first_has_ports() {
    for (field, form, ports) in [
        (0x4000_u16, 0, PORTS),
        (0x2000, FIRST, PORTS),
        (0x2001, LATER, NO_PORTS),
        (0x1000, LATER, NO_PORTS),
    ] {
        let mut packet = ipv4([1, 2], TCP, 0, &syn());
        packet[6..8].copy_from_slice(&field.to_be_bytes());
        let tuple = parse(&packet);
        assert_eq!(summary(tuple), (form, TCP, ports), "{field:#x}");
        let identification = u32::from(7_u16.to_be());
        assert_eq!(
            (tuple.identification, tuple.fragment_protocol),
            (identification, TCP)
        );
    }
}

#[test]
fn ipv6_fragments_share_a_key_even_if_the_first_has_more_headers() {
    let fragment = |field: u16, identification: u32| {
        let mut packet = ipv6(
            [1, 2],
            &[(FRAGMENT, 1), (DESTINATION_OPTIONS, 1)],
            TCP,
            &syn(),
        );
        packet[42..44].copy_from_slice(&field.to_be_bytes());
        packet[44..48].copy_from_slice(&identification.to_be_bytes());
        parse(&packet)
    };
    let key = |tuple: PolicyTuple| (tuple.identification, tuple.fragment_protocol);
    assert_eq!(summary(fragment(0, 7)), (IPV6, TCP, PORTS));
    assert_eq!(summary(fragment(1, 7)), (IPV6 | FIRST, TCP, PORTS));
    assert_eq!(
        summary(fragment(8, 7)),
        (IPV6 | LATER, DESTINATION_OPTIONS, NO_PORTS)
    );
    assert_eq!(key(fragment(1, 7)), key(fragment(8, 7)));
    assert_ne!(key(fragment(1, 7)), key(fragment(8, 0x1_0007)));
}

#[test]
fn hidden_or_truncated_transport_headers_have_no_ports() {
    let too_many = [(DESTINATION_OPTIONS, 1); 5];
    for (packet, form, protocol) in [
        (ipv4([1, 2], TCP, 0, &syn()[..13]), 0, UNKNOWN_PROTOCOL),
        (ipv4([1, 2], SCTP, 0, &syn()[..12]), 0, UNKNOWN_PROTOCOL),
        (ipv4([1, 2], UDP, 0, &syn()[..3]), 0, UNKNOWN_PROTOCOL),
        (ipv4([1, 2], ESP, 0, &syn()), 0, ESP),
        (
            ipv6([1, 2], &[], HOP_BY_HOP, &[TCP, 0]),
            IPV6,
            UNKNOWN_PROTOCOL,
        ),
        (ipv6([1, 2], &[(ROUTING, 1)], TCP, &syn()), IPV6, ROUTING),
        (
            ipv6([1, 2], &too_many, TCP, &syn()),
            IPV6,
            DESTINATION_OPTIONS,
        ),
    ] {
        assert_eq!(
            summary(parse(&packet)),
            (form, protocol, NO_PORTS),
            "{packet:x?}"
        );
    }
}

#[test]
fn other_ether_types_and_invalid_ip_headers_are_not_ip() {
    let (v4, v6) = (ipv4([1, 2], TCP, 0, &syn()), ipv6([1, 2], &[], TCP, &syn()));
    let patched = |packet: &[u8], offset: usize, bytes: &[u8]| {
        let mut packet = packet.to_vec();
        packet[offset..offset + bytes.len()].copy_from_slice(bytes);
        frame(&packet)
    };
    for invalid in [
        Vec::new(),
        frame_of(0x8100, &[&[0, 1, 8, 0][..], &v4].concat()),
        frame_of(0x0800, &v6),
        frame_of(0x86dd, &v4),
        frame(&v4[..19]),
        frame(&v6[..39]),
        patched(&v4, 0, &[0x44]),
        patched(&v6, 8, &mapped([10, 0, 0, 1])),
        patched(&v6, 24, &mapped([10, 0, 0, 2])),
    ] {
        let tuple = parse_frame(&invalid);
        assert_eq!(
            summary(tuple),
            (PolicyTuple::NOT_IP, UNKNOWN_PROTOCOL, NO_PORTS),
            "{invalid:x?}"
        );
        assert_eq!(tuple.ends.map(|it| it.address.bytes), [[0; 16]; 2]);
    }
}

#[test]
fn only_arp_and_on_link_neighbour_discovery_count_as_neighbour_frames() {
    let is_neighbour = |packet: &[u8]| parse(packet).has(PolicyTuple::NEIGHBOUR);
    assert_eq!(
        parse_frame(&frame_of(0x0806, &[0; 28])).form,
        PolicyTuple::NEIGHBOUR
    );
    for kind in 133..=137 {
        let message = icmp(kind, &[0; 16]);
        let to = |prefix: u16, extensions: &[(u8, u8)]| {
            let mut packet = ipv6([1, 2], extensions, ICMPV6, &message);
            packet[24..26].copy_from_slice(&prefix.to_be_bytes());
            packet
        };
        assert_eq!(is_neighbour(&to(0xff02, &[])), matches!(kind, 135 | 136));
        assert_eq!(is_neighbour(&to(0xfe80, &[])), matches!(kind, 135 | 136));
        assert_eq!(is_neighbour(&to(0xfd00, &[])), matches!(kind, 135 | 136));
        let mut forwarded = to(0xff02, &[]);
        forwarded[7] = 254;
        assert!(!is_neighbour(&forwarded));
        // The extension header has the value 255 at the offset of the hop limit.
        let mut extended = to(0xff02, &[(HOP_BY_HOP, 1)]);
        extended[47] = 255;
        assert!(!is_neighbour(&extended));
    }
}

#[test]
fn padding_of_a_first_fragment_is_not_its_transport_header() {
    let mut v4 = ipv4([1, 2], TCP, 0, &syn()[..8]);
    v4[6] = 0x20;
    v4.extend(&syn()[8..]);
    assert_eq!(summary(parse(&v4)), (FIRST, UNKNOWN_PROTOCOL, NO_PORTS));
    let mut v6 = ipv6([1, 2], &[(FRAGMENT, 1), (DESTINATION_OPTIONS, 1)], TCP, &[]);
    v6[43] = 1;
    v6.extend(syn());
    assert_eq!(
        summary(parse(&v6)),
        (IPV6 | FIRST, UNKNOWN_PROTOCOL, NO_PORTS)
    );
}

#[test]
fn identifier_of_an_echo_is_the_port_of_the_requester() {
    let v4 = |kind| summary(parse(&ipv4([1, 2], ICMP, 0, &icmp(kind, &[]))));
    let v6 = |kind| summary(parse(&ipv6([1, 2], &[], ICMPV6, &icmp(kind, &[]))));
    assert_eq!(v4(8), (0, ICMP, [9, 0]));
    assert_eq!(v4(0), (PolicyTuple::ECHO_REPLY, ICMP, [0, 9]));
    assert_eq!(v4(128), (0, ICMP, NO_PORTS));
    assert_eq!(v6(128), (IPV6, ICMPV6, [9, 0]));
    assert_eq!(v6(129), (IPV6 | PolicyTuple::ECHO_REPLY, ICMPV6, [0, 9]));
    assert_eq!(v6(8), (IPV6, ICMPV6, NO_PORTS));
}

#[test]
fn icmp_error_yields_the_quoted_packet_only_if_its_receiver_sent_that_packet() {
    // A router with the number 9 sends each error to host 1, which is the remote end.
    let quote = |error: &[u8]| {
        let quote = target::parse_quote(parse(error), &frame(error), PolicyTuple::LOCAL);
        quote.map(|it| (it.ends[PolicyTuple::LOCAL].address.bytes[15], summary(it)))
    };
    let reversed = [PORTS[1], PORTS[0]];
    let v4 = |kind, sender| {
        let quoted = ipv4([sender, 2], TCP, 1, &syn()[..8]);
        ipv4([9, 1], ICMP, 2, &icmp(kind, &quoted))
    };
    let v6 = |kind, sender| {
        let quoted = ipv6([sender, 2], &[(HOP_BY_HOP, 1)], UDP, &syn());
        ipv6([9, 1], &[], ICMPV6, &icmp(kind, &quoted))
    };
    for kind in 0..=u8::MAX {
        let expected = matches!(kind, 3 | 11 | 12).then_some((2, (0, TCP, reversed)));
        assert_eq!(quote(&v4(kind, 1)), expected, "{kind}");
        let expected = matches!(kind, 1..=4).then_some((2, (IPV6, UDP, reversed)));
        assert_eq!(quote(&v6(kind, 1)), expected, "{kind}");
    }
    assert_eq!((quote(&v4(3, 7)), quote(&v6(1, 7))), (None, None));
    assert_eq!(quote(&v4(3, 1)[..50]), None);
    let mut fragmented = v4(3, 1);
    fragmented[6] = 0x20;
    assert_eq!(quote(&fragmented), None);
}

proptest! {
    #[test]
    fn ports_and_flags_are_found_behind_options_and_extension_headers(
        hosts: [u8; 2],
        ports: [u16; 2],
        flags: u8,
        protocol in select(vec![TCP, UDP, SCTP]),
        options in 0..=10_u8,
        extensions in vec((select(vec![HOP_BY_HOP, DESTINATION_OPTIONS, AH]), 2..20_u8), 0..=4),
    ) {
        let header = transport(ports, 0x50, flags);
        let addresses_v4 = hosts.map(|it| mapped([10, 0, 0, it]));
        for (packet, form, addresses) in [
            (ipv4(hosts, protocol, options, &header), 0, addresses_v4),
            (ipv6(hosts, &extensions, protocol, &header), IPV6, hosts.map(address_v6)),
        ] {
            let tuple = parse(&packet);
            prop_assert_eq!(summary(tuple), (form, protocol, ports));
            prop_assert_eq!(tuple.ends.map(|it| it.address.bytes), addresses);
            prop_assert_eq!(tuple.flags, if protocol == TCP { flags } else { 0 });
        }
    }
}
