//! Tests that `endpoint_tx` drops the frames of a forwarding gateway whose source a peer would refuse.
//! The receive programs share the check for a router's sources.

use overlay_ebpf::abi::{Address, AddressKey, PrefixKey, ids::mapped};
use overlay_tests::testrun::{
    Row,
    fixture::{A, B, C, MapFixture, NODE, PEER4, PLAIN, TestEndpoint, device},
    frames::Ip6,
    row,
};

use super::common::*;

const GATEWAY: TestEndpoint = TestEndpoint {
    mac: [2, b'g', 0, 0, 0, NODE as u8],
    ..A
};
const REMOTE_GATEWAY: TestEndpoint = TestEndpoint {
    mac: [2, b'g', 0, 0, 0, PEER4 as u8],
    ..C
};

/// Returns the gateway's MAC with addresses outside the network.
const fn outside(last: u8) -> TestEndpoint {
    TestEndpoint {
        ip4: [198, 51, 100, last],
        ip6: [0xfd, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, last],
        ..GATEWAY
    }
}

const IN_LAN: TestEndpoint = outside(1);
const EXTERNAL: TestEndpoint = outside(2);

const fn key(address: Ip6) -> AddressKey {
    AddressKey {
        vni: PLAIN,
        address,
    }
}

fn add_gateway(fixture: &mut MapFixture) {
    fixture.add_local(PLAIN, GATEWAY, device::A);
    for (length, address, reserved) in [
        (PrefixKey::VNI_BITS, [0; 16], [0; 2]),
        (PrefixKey::WHOLE, mapped(IN_LAN.ip4), Address::HOST_LAN),
        (PrefixKey::WHOLE, IN_LAN.ip6, Address::HOST_LAN),
    ] {
        let (first, mac) = (key(address), GATEWAY.mac);
        let prefixes = &mut fixture.prefixes;
        prefixes.insert(PrefixKey { length, first }, Address { mac, reserved });
    }
}

fn add_gateway_and_backend(fixture: &mut MapFixture) {
    add_gateway(fixture);
    for address in [mapped(C.ip4), C.ip6] {
        let entry = fixture.maps.addresses.entry(key(address));
        entry.and_modify(|it| it.reserved = Address::BACKEND);
    }
}

/// Permits the gateway of `node` to send from the addresses of `EXTERNAL`.
fn add_router(fixture: &mut MapFixture, node: u32, reserved: [u8; 2]) {
    fixture.add_remote(PLAIN, REMOTE_GATEWAY, PEER4);
    for address in [mapped(EXTERNAL.ip4), EXTERNAL.ip6] {
        let (length, vni) = (PrefixKey::WHOLE, PrefixKey::router_table(node));
        let (first, mac) = (AddressKey { vni, address }, GATEWAY.mac);
        let prefixes = &mut fixture.prefixes;
        prefixes.insert(PrefixKey { length, first }, Address { mac, reserved });
    }
}

fn add_exit_node(fixture: &mut MapFixture) {
    add_gateway(fixture);
    add_router(fixture, NODE, Address::TO_GATEWAYS);
}

fn add_other_exit_node(fixture: &mut MapFixture) {
    add_gateway(fixture);
    add_router(fixture, PEER4, Address::TO_GATEWAYS);
}

fn add_router_without_owner(fixture: &mut MapFixture) {
    add_gateway(fixture);
    add_router(fixture, NODE, Address::TO_ENDPOINTS);
}

/// Another host is the owner of the addresses, and this host has a router's entries for them.
fn add_owner_and_router(fixture: &mut MapFixture, reserved: [u8; 2]) {
    add_gateway(fixture);
    add_router(fixture, NODE, reserved);
    for address in [mapped(EXTERNAL.ip4), EXTERNAL.ip6] {
        let (length, first) = (PrefixKey::WHOLE, key(address));
        let (mac, reserved) = (REMOTE_GATEWAY.mac, [0; 2]);
        let prefixes = &mut fixture.prefixes;
        prefixes.insert(PrefixKey { length, first }, Address { mac, reserved });
    }
}

pub fn rows() -> Vec<Row> {
    let tx = |what: &str, inner: &Inner| {
        row(format!("{} {what}", inner.name), program::ENDPOINT_TX).packet(inner.frame.clone())
    };
    let is_sent = |what: &str, inner: Inner| {
        tx(what, &inner)
            .redirects(outer4(TO_NIC4, PLAIN, &inner))
            .leaves_marked(0, ORIGIN_PLAINTEXT)
            .sent(PEER4, inner.frame.len())
    };
    let link_local = TestEndpoint {
        ip6: GATEWAY.link_local(),
        ..GATEWAY
    };
    let mut rows = vec![
        is_sent("from the link-local address is sent", ping6(link_local, C)).with_maps(add_gateway),
    ];
    for ping in [ping4, ping6] {
        rows.extend([
            is_sent("from the gateway's address is sent", ping(GATEWAY, C)).with_maps(add_gateway),
            is_sent("from the host's LAN is sent", ping(IN_LAN, C)).with_maps(add_gateway),
            is_sent("from outside is sent to a backend", ping(EXTERNAL, C))
                .with_maps(add_gateway_and_backend),
            tx("from outside is not sent to a peer", &ping(EXTERNAL, C))
                .with_maps(add_gateway)
                .drops(Reason::SpoofedAddress),
            tx("from outside reaches a local endpoint", &ping(EXTERNAL, B))
                .with_maps(add_gateway)
                .redirects(ping(EXTERNAL, B).frame),
            is_sent(
                "from an exit node reaches a gateway",
                ping(EXTERNAL, REMOTE_GATEWAY),
            )
            .with_maps(add_exit_node),
            tx("from an exit node reaches no container", &ping(EXTERNAL, C))
                .with_maps(add_exit_node)
                .drops(Reason::SpoofedAddress),
            tx(
                "uses no other node's route",
                &ping(EXTERNAL, REMOTE_GATEWAY),
            )
            .with_maps(add_other_exit_node)
            .drops(Reason::SpoofedAddress),
            tx(
                "from an exit node cannot claim a LAN",
                &ping(EXTERNAL, REMOTE_GATEWAY),
            )
            .with_maps(|it| add_owner_and_router(it, Address::TO_GATEWAYS))
            .drops(Reason::SpoofedAddress),
            is_sent("from a standby router is sent", ping(EXTERNAL, C))
                .with_maps(|it| add_owner_and_router(it, Address::TO_ENDPOINTS)),
            tx("from another network's LAN is not sent", &ping(EXTERNAL, C))
                .with_maps(add_router_without_owner)
                .drops(Reason::SpoofedAddress),
        ]);
    }
    rows
}
