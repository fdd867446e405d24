//! Tests how `endpoint_tx` handles ARP from a container (RFC 826, RFC 5227).

use overlay_tests::testrun::{
    Row,
    fixture::{A, B, C, D, ENCRYPTED, PEER4, PLAIN, UNKNOWN_HOST, device},
    frames::{self, ARP, BROADCAST, Ip4, Mac},
    row,
};

use super::common::*;

const REQUEST: u16 = 1;
const REPLY: u16 = 2;
const NO_MAC: Mac = [0; 6];
const NO_IP: Ip4 = [0; 4];

fn request(sender: (Mac, Ip4), target: Ip4) -> Vec<u8> {
    let body = frames::arp(REQUEST, sender, (NO_MAC, target));
    frames::ethernet(BROADCAST, A.mac, ARP, &body)
}

fn reply(owner: (Mac, Ip4), requester: Ip4) -> Vec<u8> {
    let body = frames::arp(REPLY, owner, (A.mac, requester));
    frames::ethernet(A.mac, owner.0, ARP, &body)
}

fn tx(name: &str, packet: Vec<u8>) -> Row {
    row(name, program::ENDPOINT_TX).packet(packet)
}

pub fn rows() -> Vec<Row> {
    let own = (A.mac, A.ip4);
    let mut padded = request(own, C.ip4);
    padded.resize(60, 0);
    let mut padded_reply = reply((C.mac, C.ip4), A.ip4);
    padded_reply.resize(60, 0);
    let unicast = frames::ethernet(
        C.mac,
        A.mac,
        ARP,
        &frames::arp(REQUEST, own, (C.mac, C.ip4)),
    );
    let answer_to_c = frames::ethernet(C.mac, A.mac, ARP, &frames::arp(REPLY, own, (C.mac, C.ip4)));
    let answer_inner = Inner {
        name: "an ARP reply",
        hash: hash_non_ip(&answer_to_c),
        frame: answer_to_c.clone(),
        tos: 0,
    };
    let mut rows = vec![
        tx(
            "a request for an endpoint of the peer over IPv4 is answered",
            request(own, C.ip4),
        )
        .redirects(reply((C.mac, C.ip4), A.ip4)),
        tx(
            "a request for an endpoint of the peer over IPv6 is answered",
            request(own, D.ip4),
        )
        .redirects(reply((D.mac, D.ip4), A.ip4)),
        tx(
            "a request for a local endpoint is answered",
            request(own, B.ip4),
        )
        .redirects(reply((B.mac, B.ip4), A.ip4)),
        tx(
            "a request on the encrypted network is answered there",
            request(own, C.ip4),
        )
        .on_device(device::ENCRYPTED_A)
        .redirects(reply((C.mac, C.ip4), A.ip4)),
        tx(
            "a request is answered whether or not the peer can be reached",
            request(own, C.ip4),
        )
        .with_maps(|fixture| fixture.maps.peers.clear())
        .redirects(reply((C.mac, C.ip4), A.ip4)),
        tx("the reply keeps the request's padding", padded).redirects(padded_reply),
        tx(
            "a unicast request, as the kernel sends to confirm, is answered",
            unicast,
        )
        .redirects(reply((C.mac, C.ip4), A.ip4)),
        tx(
            "a probe for an address in use gets a reply",
            request((A.mac, NO_IP), C.ip4),
        )
        .redirects(reply((C.mac, C.ip4), NO_IP)),
        tx(
            "a probe for the sender's own address gets no reply",
            request((A.mac, NO_IP), A.ip4),
        )
        .drops(Reason::Autoconfiguration),
        tx(
            "an announcement of the sender's address gets no reply",
            request(own, A.ip4),
        )
        .drops(Reason::Autoconfiguration),
        tx(
            "a request for an unknown address gets no reply",
            request(own, UNKNOWN_HOST.ip4),
        )
        .drops(Reason::UnknownNeighbour),
        tx(
            "an address of another network is unknown",
            request(own, C.ip4),
        )
        .with_maps(|fixture| {
            fixture
                .maps
                .addresses
                .retain(|key, _| key.vni == ENCRYPTED || key.address[15] == A.ip4[3])
        })
        .drops(Reason::UnknownNeighbour),
        tx(
            "the sender's IP must be the endpoint's",
            request((A.mac, C.ip4), B.ip4),
        )
        .drops(Reason::SpoofedAddress),
        tx(
            "the sender's IP must be an endpoint's",
            request((A.mac, UNKNOWN_HOST.ip4), B.ip4),
        )
        .drops(Reason::SpoofedAddress),
        tx(
            "the sender's MAC must be the frame's",
            request((C.mac, A.ip4), B.ip4),
        )
        .drops(Reason::SpoofedAddress),
        tx(
            "an announcement of another endpoint's address is spoofed",
            request((A.mac, C.ip4), C.ip4),
        )
        .drops(Reason::SpoofedAddress),
        tx(
            "a reply from 0.0.0.0 is not a valid probe",
            frames::ethernet(
                C.mac,
                A.mac,
                ARP,
                &frames::arp(REPLY, (A.mac, NO_IP), (C.mac, C.ip4)),
            ),
        )
        .drops(Reason::SpoofedAddress),
        tx(
            "a reply that claims another's address is spoofed",
            frames::ethernet(
                B.mac,
                A.mac,
                ARP,
                &frames::arp(REPLY, (A.mac, C.ip4), (B.mac, B.ip4)),
            ),
        )
        .drops(Reason::SpoofedAddress),
        tx(
            "a unicast reply is forwarded like any other frame",
            answer_to_c.clone(),
        )
        .redirects(outer4(TO_NIC4, PLAIN, &answer_inner))
        .leaves_marked(0, ORIGIN_PLAINTEXT)
        .sent(PEER4, answer_to_c.len()),
        tx(
            "a broadcast announcement is routine, and this network does not replicate it",
            frames::ethernet(
                BROADCAST,
                A.mac,
                ARP,
                &frames::arp(REPLY, own, (A.mac, A.ip4)),
            ),
        )
        .drops(Reason::Autoconfiguration),
    ];
    for (description, offset, value) in [
        ("a hardware type other than Ethernet", 15, 6),
        ("a protocol other than IPv4", 16, 0x86),
        ("a hardware address of another length", 18, 8),
        ("a protocol address of another length", 19, 16),
    ] {
        rows.push(
            tx(
                &format!("{description} is dropped"),
                frames::patch8(request(own, C.ip4), offset, value),
            )
            .drops(Reason::SpoofedAddress),
        );
    }
    for length in 14..42 {
        rows.push(
            tx(
                &format!("ARP of {length} bytes is too short"),
                frames::truncate(request(own, C.ip4), length),
            )
            .drops(Reason::TooShort),
        );
    }
    rows
}
