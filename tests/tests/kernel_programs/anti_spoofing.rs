//! Tests that `endpoint_tx` lets a container send only from its own MAC and IP addresses.

use overlay_ebpf::abi::ids::mapped;
use overlay_tests::testrun::{
    Row,
    fixture::{A, B, C, PEER4, PLAIN, UNKNOWN_HOST, UNKNOWN_VNI, device},
    frames::{self, BROADCAST, ICMP, ICMPV6, IPV4, IPV6, Ip4, Ip6, QINQ, VLAN},
    row,
};

use super::common::*;

fn tx(name: &str, packet: Vec<u8>) -> Row {
    row(name, program::ENDPOINT_TX).packet(packet)
}

fn from4(source: Ip4) -> Vec<u8> {
    let packet = frames::ipv4(source, C.ip4, ICMP, &frames::icmp_echo_request(40));
    frames::ethernet(C.mac, A.mac, IPV4, &packet)
}

fn from6(source: Ip6) -> Vec<u8> {
    let message = frames::icmpv6(source, C.ip6, (128, 0), [0, 1, 0, 1], &[9; 32]);
    let packet = frames::ipv6(source, C.ip6, ICMPV6, &message);
    frames::ethernet(C.mac, A.mac, IPV6, &packet)
}

pub fn rows() -> Vec<Row> {
    let good = ping4(A, C).frame;
    let own_link_local = Inner {
        name: "",
        hash: overlay_ebpf::packet::flow::hash_v6(A.link_local(), C.ip6, ICMPV6, 0),
        frame: from6(A.link_local()),
        tos: 0,
    };
    let mut group_source = good.clone();
    group_source[6] |= 1;
    vec![
        tx(
            "a frame from a device without an endpoint is dropped",
            good.clone(),
        )
        .on_device(device::UNDERLAY)
        .drops(Reason::UnknownPort),
        tx(
            "a frame from an endpoint of a closed network is dropped",
            good.clone(),
        )
        .with_maps(|fixture| {
            fixture.maps.networks.clear();
        })
        .drops(Reason::UnknownNetwork),
        tx(
            "a frame from an endpoint of an unknown network is dropped",
            good.clone(),
        )
        .with_maps(|fixture| fixture.add_local(UNKNOWN_VNI, A, device::A))
        .drops(Reason::UnknownNetwork),
        tx("another endpoint's MAC is spoofed", ping4(B, C).frame).drops(Reason::SpoofedMac),
        tx(
            "an unknown source MAC is spoofed",
            ping4(UNKNOWN_HOST, C).frame,
        )
        .drops(Reason::SpoofedMac),
        tx(
            "a spoofed MAC is dropped for any Ethertype",
            non_ip(B.mac, C.mac, 46).frame,
        )
        .drops(Reason::SpoofedMac),
        tx("a multicast source MAC is dropped", group_source).drops(Reason::SourceMacMulticast),
        tx("another endpoint's IPv4 address is spoofed", from4(B.ip4))
            .drops(Reason::SpoofedAddress),
        tx("an unknown IPv4 source is spoofed", from4(UNKNOWN_HOST.ip4))
            .drops(Reason::SpoofedAddress),
        tx(
            "the source 0.0.0.0 is spoofed, because DHCP is not supported",
            from4([0; 4]),
        )
        .drops(Reason::SpoofedAddress),
        tx("an IPv4 multicast source is dropped", from4([224, 0, 0, 1]))
            .drops(Reason::SpoofedAddress),
        tx("127.0.0.1 is spoofed", from4([127, 0, 0, 1])).drops(Reason::SpoofedAddress),
        tx(
            "the endpoint's address in another network is spoofed",
            good.clone(),
        )
        .with_maps(|fixture| {
            fixture
                .maps
                .addresses
                .retain(|key, _| key.vni != PLAIN || key.address[15] != A.ip4[3]);
        })
        .drops(Reason::SpoofedAddress),
        tx("another endpoint's IPv6 address is spoofed", from6(B.ip6))
            .drops(Reason::SpoofedAddress),
        tx("an unknown IPv6 source is spoofed", from6(UNKNOWN_HOST.ip6))
            .drops(Reason::SpoofedAddress),
        tx(
            "`::1` is spoofed",
            from6([0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1]),
        )
        .drops(Reason::SpoofedAddress),
        tx(
            "a foreign link-local address is spoofed",
            from6(B.link_local()),
        )
        .drops(Reason::SpoofedAddress),
        tx(
            "the endpoint's IPv4-mapped address is spoofed",
            from6(mapped(A.ip4)),
        )
        .drops(Reason::SpoofedAddress),
        tx(
            "an IPv6 multicast source is dropped",
            from6([0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1]),
        )
        .drops(Reason::SpoofedAddress),
        tx("unicast from `::` is dropped", from6([0; 16])).drops(Reason::SpoofedAddress),
        tx(
            "the endpoint's link-local address is a valid source",
            own_link_local.frame.clone(),
        )
        .redirects(outer4(TO_NIC4, PLAIN, &own_link_local))
        .leaves_marked(0, ORIGIN_PLAINTEXT)
        .sent(PEER4, own_link_local.frame.len()),
        tx(
            "a VLAN tag in the frame is dropped",
            frames::tagged(&good, VLAN),
        )
        .drops(Reason::VlanTag),
        tx(
            "a QinQ tag in the frame is dropped",
            frames::tagged(&good, QINQ),
        )
        .drops(Reason::VlanTag),
        tx(
            "two VLAN tags in the frame are dropped",
            frames::tagged(&frames::tagged(&good, VLAN), QINQ),
        )
        .drops(Reason::VlanTag),
        tx("a VLAN tag in the metadata is dropped", good.clone())
            .vlan_metadata(0x2007)
            .drops(Reason::VlanTag),
        tx("a priority tag in the metadata is dropped", good.clone())
            .vlan_metadata(0x2000)
            .drops(Reason::VlanTag),
        tx("a tagged broadcast is dropped before replication", {
            let mut frame = frames::tagged(&good, VLAN);
            frame[..6].copy_from_slice(&BROADCAST);
            frame
        })
        .with_maps(|fixture| fixture.set_flood_list(PLAIN, &[]))
        .drops(Reason::VlanTag),
        tx(
            "an unknown unicast address is dropped, not flooded",
            ping4(A, UNKNOWN_HOST).frame,
        )
        .drops(Reason::UnknownDestination),
        tx(
            "unknown unicast is not flooded even if replication is enabled",
            ping4(A, UNKNOWN_HOST).frame,
        )
        .with_maps(|fixture| {
            fixture.set_flood_list(PLAIN, &[overlay_tests::testrun::fixture::to_peer(PEER4)])
        })
        .drops(Reason::UnknownDestination),
    ]
}
