//! Tests packets whose ports are absent, or are not at the usual offset.

use overlay_tests::testrun::{
    fixture::{A, B, C, D},
    frames::{self, ARP, ICMP, ICMPV6, Ipv4Fields, Ipv6Fields, SCTP, TCP, UDP},
};

use super::{
    cluster::{F, GATEWAY, allow, isolate},
    flow::Flow,
    node::{self, Node},
};
use crate::kernel_programs::common::{Reason, non_ip, packet6};

const HOP_BY_HOP: u8 = 0;
const ROUTING: u8 = 43;
const DESTINATION_OPTIONS: u8 = 60;

#[test]
fn rules_apply_to_the_real_ports_of_unusual_packets() {
    node::run(&[
        later_fragments_take_the_verdict_of_the_first,
        ipv4_options_are_skipped,
        ipv6_extension_headers_are_skipped,
        truncated_headers_match_only_rules_without_ports,
    ]);
}

#[test]
fn packets_without_ports_pass_only_where_needed_or_allowed() {
    node::run(&[
        errors_pass_only_for_tracked_connections,
        echo_matches_only_rules_without_ports,
        other_ethertypes_match_only_rules_for_everything,
        neighbour_discovery_always_passes,
    ]);
}

fn later_fragments_take_the_verdict_of_the_first(node: &mut Node<'_>) {
    node.set_policies(&[isolate("a", &[allow("c", &[53])], &[allow("c", &[53])])]);
    for is_ipv6 in [false, true] {
        for (from, to, reason) in [(C, A, Reason::PolicyIngress), (A, C, Reason::PolicyEgress)] {
            let flow = |port| Flow::new(from, to, UDP, port).with_ipv6(is_ipv6);
            let [_, alone] = flow(53).fragments(1, 53);
            node.drops(&alone, reason);
            let [first, later] = flow(54).fragments(2, 53);
            node.drops(&first, reason);
            node.drops(&later, reason);

            // The second datagram belongs to a connection that is already tracked.
            for identification in [3, 4] {
                let [first, later] = flow(53).fragments(identification, 54);
                node.passes(&first);
                node.passes(&later);
            }
            let [first, later] = flow(53).reversed().fragments(5, 54);
            node.passes(&first);
            node.passes(&later);

            // A denied datagram reuses the identification of an allowed one.
            let [first, later] = flow(54).fragments(4, 53);
            node.drops(&first, reason);
            node.drops(&later, reason);
        }
        let other_sender = Flow::new(F, A, UDP, 53).with_ipv6(is_ipv6);
        let [_, later] = other_sender.fragments(3, 53);
        node.drops(&later, Reason::PolicyIngress);
    }
}

fn ipv4_options_are_skipped(node: &mut Node<'_>) {
    node.set_policies(&[isolate("a", &[allow("", &[80])], &[allow("", &[80])])]);
    // The options have the value 80 where a packet without options has its destination port.
    let ip = Ipv4Fields {
        options: vec![0x94, 4, 0, 80],
        ..Ipv4Fields::default()
    };
    for (from, to, reason) in [(C, A, Reason::PolicyIngress), (A, C, Reason::PolicyEgress)] {
        let [allowed, denied] = [80, 81].map(|port| Flow::new(from, to, TCP, port));
        node.drops(&denied.frame4(&ip, &denied.opening_header()), reason);
        node.passes(&allowed.frame4(&ip, &allowed.opening_header()));
        node.passes(&allowed.reply());
    }
}

fn ipv6_extension_headers_are_skipped(node: &mut Node<'_>) {
    node.set_policies(&[isolate("a", &[allow("", &[80])], &[allow("", &[80])])]);
    // Each header has 16 bytes, with the value 80 in the place of a destination port.
    let behind = |kinds: &[u8], flow: Flow| {
        let (mut next, mut payload) = (flow.protocol, flow.opening_header());
        for &kind in kinds.iter().rev() {
            payload = [&[next, 1, 0, 80][..], &[0; 12], &payload].concat();
            next = kind;
        }
        flow.frame6(next, &payload)
    };
    for (from, to, reason) in [(C, A, Reason::PolicyIngress), (A, C, Reason::PolicyEgress)] {
        let [allowed, denied] = [80, 81].map(|port| Flow::new(from, to, TCP, port).with_ipv6(true));
        node.drops(&behind(&[ROUTING], allowed), reason);
        node.drops(&behind(&[DESTINATION_OPTIONS; 9], allowed), reason);
        for kinds in [&[HOP_BY_HOP][..], &[HOP_BY_HOP, DESTINATION_OPTIONS]] {
            node.drops(&behind(kinds, denied), reason);
            node.passes(&behind(kinds, allowed));
        }
        node.passes(&allowed.reply());
    }
}

fn truncated_headers_match_only_rules_without_ports(node: &mut Node<'_>) {
    node.set_policies(&[isolate("a", &[allow("c", &[80]), allow("f", &[])], &[])]);
    for is_ipv6 in [false, true] {
        // The TCP and SCTP headers have the allowed port, but lack the flags or the chunk type.
        for (protocol, length) in [(TCP, 8), (UDP, 2), (SCTP, 8)] {
            let [from_c, from_f] = [C, F].map(|from| {
                let flow = Flow::new(from, A, protocol, 80).with_ipv6(is_ipv6);
                flow.frame(&flow.opening_header()[..length])
            });
            node.drops(&from_c, Reason::PolicyIngress);
            node.passes(&from_f);
        }
    }
}

fn errors_pass_only_for_tracked_connections(node: &mut Node<'_>) {
    let rules = [allow("c", &[80]), allow("f", &[])];
    node.set_policies(&[isolate("a", &rules, &rules), isolate("b", &[], &[])]);
    let mut flows = Vec::new();
    for is_ipv6 in [false, true] {
        for (peer, protocol) in [(C, TCP), (C, UDP), (C, SCTP), (F, ICMP)] {
            let flow = Flow::new(A, peer, protocol, 80).with_ipv6(is_ipv6);
            node.drops(&flow.error(D, A), Reason::PolicyIngress);
            node.passes(&flow.request());
            node.passes(&flow.error(D, A));
            node.passes(&flow.error(peer, A));
            let other = flow.with_source_port(50_001);
            node.drops(&other.error(D, A), Reason::PolicyIngress);
            // The quoted packet is not from the error's receiver.
            node.drops(&flow.error(D, B), Reason::PolicyIngress);
            flows.push(flow);
        }
        let inbound = Flow::new(C, A, UDP, 80).with_ipv6(is_ipv6);
        node.drops(&inbound.error(A, C), Reason::PolicyEgress);
        node.passes(&inbound.request());
        node.passes(&inbound.error(A, C));
        node.drops(&inbound.error(A, D), Reason::PolicyEgress);
    }
    node.set_policies(&[isolate("a", &[], &[])]);
    for flow in flows {
        node.drops(&flow.error(D, A), Reason::PolicyIngress);
    }
}

fn echo_matches_only_rules_without_ports(node: &mut Node<'_>) {
    // The identifier of the echo requests equals the allowed port.
    node.set_policies(&[isolate("a", &[], &[allow("c", &[]), allow("d", &[50_000])])]);
    for is_ipv6 in [false, true] {
        let ping = |from, to| Flow::new(from, to, ICMP, 0).with_ipv6(is_ipv6);
        node.drops(&ping(A, D).request(), Reason::PolicyEgress);
        node.drops(&ping(A, C).reply(), Reason::PolicyIngress);
        node.opens(ping(A, C));
        let other = ping(A, C).with_source_port(7);
        node.drops(&other.reply(), Reason::PolicyIngress);
        // Neither an echo request nor an unsolicited reply admits the other end's requests.
        node.passes(&ping(C, A).reply());
        node.drops(&ping(C, A).request(), Reason::PolicyIngress);
    }
}

fn other_ethertypes_match_only_rules_for_everything(node: &mut Node<'_>) {
    let (sent, received) = (non_ip(A.mac, C.mac, 46), non_ip(C.mac, A.mac, 46));
    let rules = [
        allow("c", &[]),
        allow("0.0.0.0/0", &[]),
        allow("::/0", &[]),
        allow("", &[80]),
    ];
    node.set_policies(&[isolate("a", &rules, &rules)]);
    node.drops(&sent.frame, Reason::PolicyEgress);
    node.drops(&received.frame, Reason::PolicyIngress);
    node.set_policies(&[isolate("a", &[], &[allow("", &[])])]);
    node.passes(&sent.frame);
    node.drops(&received.frame, Reason::PolicyIngress);
    node.set_policies(&[isolate("a", &[allow("", &[])], &[])]);
    node.passes(&received.frame);
}

fn neighbour_discovery_always_passes(node: &mut Node<'_>) {
    node.set_policies(&[isolate("a", &[], &[]), isolate("b", &[], &[])]);
    for (from, to, reason) in [
        (C, A, Reason::PolicyIngress),
        (A, C, Reason::PolicyEgress),
        (A, B, Reason::PolicyEgress),
    ] {
        let reply = frames::arp(2, (from.mac, from.ip4), (to.mac, to.ip4));
        node.passes(&frames::ethernet(to.mac, from.mac, ARP, &reply));
        let message = frames::advertisement(from.ip6, to.ip6, from.ip6, 0x60, &[]);
        let advertisement = |hop_limit| {
            let ip = Ipv6Fields {
                hop_limit,
                ..Ipv6Fields::default()
            };
            packet6(from, to, &ip, ICMPV6, &message)
        };
        node.passes(&advertisement(255));
        // With any other hop limit, the message is not neighbour discovery (RFC 4861 section 7.1).
        node.drops(&advertisement(64), reason);
    }
    // The gateway would forward this message to any address.
    let message = frames::advertisement(A.ip6, C.ip6, A.ip6, 0x60, &[]);
    let ip = Ipv6Fields {
        hop_limit: 255,
        ..Ipv6Fields::default()
    };
    let mut forwarded = packet6(A, C, &ip, ICMPV6, &message);
    forwarded[..6].copy_from_slice(&GATEWAY.mac);
    node.drops(&forwarded, Reason::PolicyEgress);

    let request = frames::arp(1, (A.mac, A.ip4), ([0; 6], C.ip4));
    let request = frames::ethernet(frames::BROADCAST, A.mac, ARP, &request);
    let reply = node.send(&request).expect("the program replies");
    assert_eq!(reply[..12], [A.mac, C.mac].concat());
}
