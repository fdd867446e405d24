//! Tests `reentry`, `loopback_rx` and `sink`, the BPF programs on devices that have no wire.

use std::net::Ipv6Addr;

use overlay_ebpf::{
    abi::{Config, ConfigFlags},
    packet::flow,
};
use overlay_tests::testrun::{
    Row,
    fixture::{A, B, C, ENCRYPTED, device},
    frames::{self, IPV6},
    row,
};

use super::common::*;

const OVERLAY_MARK: u32 = 0x6120_00a7;

/// Returns an IPv6 packet with the flow label that belongs to its destination and lane 0.
fn with_sa_flow_label(packet: &[u8]) -> Vec<u8> {
    let word = |n: usize| u16::from_ne_bytes([packet[38 + 2 * n], packet[39 + 2 * n]]);
    let label = flow::flow_label(flow::sa_hash::<8>(&std::array::from_fn(word), 0));
    let mut packet = packet.to_vec();
    packet[14..18].copy_from_slice(&(6 << 28 | label).to_be_bytes());
    packet
}

pub fn rows() -> Vec<Row> {
    let packet = outer4(TO_STACK, ENCRYPTED, &ping4(A, C));
    let over6 = outer6(TO_STACK, ENCRYPTED, &ping6(A, C));
    let large = outer4(TO_STACK, ENCRYPTED, &tcp4(A, C, 1, 2, 2800));
    let reentry = |name: &str, packet: &[u8]| row(name, program::REENTRY).packet(packet);
    let sink = |name: &str, packet: &[u8]| row(name, program::SINK).packet(packet);
    let mut rows = vec![
        reentry(
            "a packet from `endpoint_tx` over IPv4 passes to XFRM",
            &packet,
        )
        .marked(OVERLAY_MARK, ORIGIN_ENCRYPT)
        .passes(),
        reentry(
            "a packet from `endpoint_tx` over IPv6 passes to XFRM with the flow label of its SA",
            &over6,
        )
        .bytes(with_sa_flow_label(&over6))
        .marked(OVERLAY_MARK, ORIGIN_ENCRYPT)
        .passes(),
        reentry("a mark without an origin tag is dropped", &packet)
            .marked(OVERLAY_MARK, 0)
            .drops(Reason::LocalInjection),
        reentry("a packet without mark and origin tag is injected", &packet)
            .drops(Reason::LocalInjection),
        reentry("a packet of an unencrypted network is dropped", &packet)
            .marked(OVERLAY_MARK, ORIGIN_PLAINTEXT)
            .drops(Reason::LocalInjection),
        reentry("a packet whose mark was cleared is dropped", &packet)
            .marked(0, ORIGIN_ENCRYPT)
            .drops(Reason::LocalInjection),
        reentry("a packet whose mark was changed is dropped", &packet)
            .marked(OVERLAY_MARK ^ 1, ORIGIN_ENCRYPT)
            .drops(Reason::LocalInjection),
        reentry("kube-proxy's mark bits are ignored", &packet)
            .marked(OVERLAY_MARK | 0x4000, ORIGIN_ENCRYPT)
            .passes(),
        reentry("a GSO packet with a segment count passes", &large)
            .marked(OVERLAY_MARK, ORIGIN_ENCRYPT)
            .gso(1360, 3)
            .passes(),
        reentry("a GSO packet without a count would repeat a nonce", &large)
            .marked(OVERLAY_MARK, ORIGIN_ENCRYPT)
            .gso(1360, 0)
            .drops(Reason::GsoSegsZero),
        reentry("a GSO packet is dropped on an untested kernel", &large)
            .with_maps(|fixture| fixture.set_flag(ConfigFlags::SEGMENT_BEFORE_ESP))
            .marked(OVERLAY_MARK, ORIGIN_ENCRYPT)
            .gso(1360, 3)
            .drops(Reason::GsoUnsafe),
        reentry("an injected GSO packet is counted as an injection", &large)
            .gso(1360, 0)
            .drops(Reason::LocalInjection),
        reentry(
            "a frame on its second pass is delivered to the device in its mark",
            &ping4(C, A).frame,
        )
        .marked(device::A, ORIGIN_DELIVER)
        .redirects(ping4(C, A).frame)
        .leaves_marked(0, 0),
        reentry("an ordinary frame is injected", &ping4(A, B).frame).drops(Reason::LocalInjection),
        reentry(
            "the kernel's MLD report is discarded without being counted",
            &multicast_report(),
        )
        .consumed(),
        reentry(
            "fourteen bytes are injected",
            &frames::ethernet([2; 6], [4; 6], IPV6, &[]),
        )
        .drops(Reason::LocalInjection),
        sink("a sink drops overlay packets", &packet)
            .marked(OVERLAY_MARK, ORIGIN_ENCRYPT)
            .drops(Reason::ForeignTraffic),
        sink("a sink drops an ordinary frame", &ping4(A, B).frame).drops(Reason::ForeignTraffic),
        sink(
            "a sink discards the kernel's MLD report without counting it",
            &multicast_report(),
        )
        .consumed(),
        sink(
            "a sink drops a bare Ethernet header",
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
    rows.extend(loopback_rows(&packet, &over6, &large));
    rows
}

fn loopback_rows(over4: &[u8], over6: &[u8], large: &[u8]) -> Vec<Row> {
    let on_lo = |name: &str, packet: &[u8]| row(name, program::LOOPBACK_RX).packet(packet);
    let mut rows = vec![
        on_lo("a packet from `endpoint_tx` passes to XFRM", over4)
            .marked(OVERLAY_MARK, ORIGIN_ENCRYPT)
            .passes(),
        on_lo("an IPv6 packet gets the flow label of its SA", over6)
            .bytes(with_sa_flow_label(over6))
            .marked(OVERLAY_MARK, ORIGIN_ENCRYPT)
            .passes(),
        on_lo("a GSO packet without a count would repeat a nonce", large)
            .marked(OVERLAY_MARK, ORIGIN_ENCRYPT)
            .gso(1360, 0)
            .drops(Reason::GsoSegsZero),
        on_lo("the host's own packet passes", &ping4(A, B).frame).passes(),
        on_lo(
            "the host's own packet may have any mark",
            &ping6(A, B).frame,
        )
        .marked(OVERLAY_MARK, 0)
        .passes(),
        on_lo(
            "the host's own packet needs no configuration",
            &tcp4(A, B, 1, 2, 9).frame,
        )
        .with_maps(|fixture| fixture.update_config(|config| config.abi_version = 0))
        .passes(),
    ];
    let mut tagged = over4.to_vec();
    tagged.splice(12..12, [0x81, 0, 0, 0]);
    let hidden = on_lo("a priority tag does not hide a marked packet", &tagged);
    rows.push(hidden.marked(OVERLAY_MARK, 0).drops(Reason::LocalInjection));
    for (family, packet, l4) in [("IPv4", over4, 34), ("IPv6", over6, 54)] {
        let mut from_lane = packet.to_vec();
        from_lane[l4..l4 + 2].copy_from_slice(&flow::lane_port(0x123).to_be_bytes());
        let [mut to_other_host, mut to_other_port] = [from_lane.clone(), from_lane.clone()];
        to_other_host[l4 - 1] ^= 0x80;
        to_other_port[l4 + 3] ^= 1;
        let named = |name: &str, packet: &[u8]| on_lo(&format!("{name} over {family}"), packet);
        rows.extend([
            named("the mark would select an SA", packet)
                .marked(OVERLAY_MARK, 0)
                .drops(Reason::LocalInjection),
            named("the ports would match the flowtable", &from_lane).drops(Reason::LocalInjection),
            named("the same ports may reach another address", &to_other_host).passes(),
            named("a lane's port may reach another port", &to_other_port).passes(),
        ]);
    }
    rows
}

/// Builds the MLDv2 report that a device without addresses sends (RFC 3810 section 5.2).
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
