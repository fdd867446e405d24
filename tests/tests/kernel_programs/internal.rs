//! The devices of the overlay itself.

use std::net::Ipv6Addr;

use overlay_ebpf::abi::Config;
use overlay_tests::testrun::{
    Row,
    fixture::{A, B, C, ENCRYPTED, device},
    frames::{self, IPV6},
    row,
};

use super::common::*;

const OVERLAY_MARK: u32 = 0x6120_00a7;

pub fn rows() -> Vec<Row> {
    let packet = outer4(TO_STACK, ENCRYPTED, &ping4(A, C));
    let over6 = outer6(TO_STACK, ENCRYPTED, &ping6(A, C));
    let large = outer4(TO_STACK, ENCRYPTED, &tcp4(A, C, 1, 2, 2800));
    let reentry = |name: &str, packet: &[u8]| row(name, program::REENTRY).packet(packet);
    let sink = |name: &str, packet: &[u8]| row(name, program::SINK).packet(packet);
    let mut rows = vec![
        reentry(
            "a packet of `endpoint_tx` over IPv4 goes on to XFRM",
            &packet,
        )
        .marked(OVERLAY_MARK, ORIGIN_ENCRYPT)
        .passes(),
        reentry(
            "a packet of `endpoint_tx` over IPv6 goes on to XFRM",
            &over6,
        )
        .marked(OVERLAY_MARK, ORIGIN_ENCRYPT)
        .passes(),
        reentry("our mark alone opens nothing", &packet)
            .marked(OVERLAY_MARK, 0)
            .drops(Reason::LocalInjection),
        reentry("a packet without anything of ours is injected", &packet)
            .drops(Reason::LocalInjection),
        reentry("plain packets have no business here", &packet)
            .marked(OVERLAY_MARK, ORIGIN_PLAINTEXT)
            .drops(Reason::LocalInjection),
        reentry(
            "a mark that other software cleared leads to no policy",
            &packet,
        )
        .marked(0, ORIGIN_ENCRYPT)
        .drops(Reason::LocalInjection),
        reentry(
            "a mark that other software changed leads to no policy",
            &packet,
        )
        .marked(OVERLAY_MARK ^ 1, ORIGIN_ENCRYPT)
        .drops(Reason::LocalInjection),
        reentry("kube-proxy's bits do not spoil ours", &packet)
            .marked(OVERLAY_MARK | 0x4000, ORIGIN_ENCRYPT)
            .passes(),
        reentry("a GSO packet with its segments counted goes on", &large)
            .marked(OVERLAY_MARK, ORIGIN_ENCRYPT)
            .gso(1360, 3)
            .passes(),
        reentry("a GSO packet without a count would repeat a nonce", &large)
            .marked(OVERLAY_MARK, ORIGIN_ENCRYPT)
            .gso(1360, 0)
            .drops(Reason::GsoSegsZero),
        reentry("an injected GSO packet is first of all injected", &large)
            .gso(1360, 0)
            .drops(Reason::LocalInjection),
        reentry(
            "a frame on its second way is delivered to the device in its mark",
            &ping4(C, A).frame,
        )
        .marked(device::A, ORIGIN_DELIVER)
        .redirects(ping4(C, A).frame)
        .leaves_marked(0, 0),
        reentry("an ordinary frame is injected", &ping4(A, B).frame).drops(Reason::LocalInjection),
        reentry(
            "fourteen bytes are injected",
            &frames::ethernet([2; 6], [4; 6], IPV6, &[]),
        )
        .drops(Reason::LocalInjection),
        sink("nothing of ours arrives at a sink", &packet)
            .marked(OVERLAY_MARK, ORIGIN_ENCRYPT)
            .drops(Reason::ForeignTraffic),
        sink(
            "a plain frame does not arrive at a sink",
            &ping4(A, B).frame,
        )
        .drops(Reason::ForeignTraffic),
        sink(
            "the kernel's report of its multicast groups is nobody's",
            &multicast_report(),
        )
        .consumed(),
        sink(
            "fourteen bytes do not arrive at a sink",
            &frames::ethernet([2; 6], [4; 6], IPV6, &[]),
        )
        .drops(Reason::ForeignTraffic),
    ];
    let unset: fn(&mut Config) = |config| config.abi_version = 0;
    rows.push(
        sink("a sink needs no configuration", &packet)
            .with_maps(|fixture| fixture.update_config(unset))
            .drops(Reason::ForeignTraffic)
            .without_event(),
    );
    rows
}

/// As it comes from a device without addresses (RFC 3810 section 5.2).
fn multicast_report() -> Vec<u8> {
    let groups: Ipv6Addr = "ff02::16".parse().expect("an address");
    let report = frames::ipv6(
        Ipv6Addr::UNSPECIFIED.octets(),
        groups.octets(),
        0,
        &[58, 0, 5, 2, 0, 0, 1, 0, 143],
    );
    frames::ethernet([0x33; 6], [4; 6], IPV6, &report)
}
