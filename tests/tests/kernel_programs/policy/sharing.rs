//! Tests that a busy endpoint or service does not take a neighbour's entries in a shared table.

use overlay_ebpf::{
    abi::{
        Address, AddressKey, BackendKey, ConnectionKeys, Ip, NetworkFlags, PolicyDenialKey,
        PrefixKey, SERVICE_MAC, Service, ServiceKey, ids::mapped,
    },
    packet::tuple::Tuple,
};
use overlay_tests::testrun::{
    fixture::{A, B, C, D, PLAIN, TestEndpoint, device},
    frames::{TCP, UDP},
};

use super::{
    cluster::{GATEWAY, allow, host, isolate},
    flow::Flow,
    node::{self, Node},
};
use crate::kernel_programs::common::Reason;

#[test]
fn neighbours_keep_their_entries_in_shared_tables() {
    node::run(&[
        fragments_do_not_displace_those_of_a_neighbour,
        full_buckets_of_keys_do_not_block_a_neighbour,
        external_connections_of_a_removed_service_are_reused,
        port_scan_does_not_hide_the_denials_of_a_neighbour,
    ]);
}

/// Returns the address of a service that forwards port 80 to `backends`.
fn add_service(node: &mut Node<'_>, last: u8, backends: &[TestEndpoint]) -> TestEndpoint {
    let vip = TestEndpoint {
        mac: SERVICE_MAC,
        ..host(last)
    };
    let (vni, address, list) = (PLAIN, mapped(vip.ip4), 4 * u64::from(last));
    let added = node.harness.change_maps(|maps| {
        let maps = maps.service_maps_mut()?;
        for (position, backend) in (0..).zip(backends) {
            let bytes = mapped(backend.ip4);
            (maps.backends).put(&BackendKey { list, position }, &Ip { bytes })?;
        }
        let service = Service {
            list,
            backends: backends.len() as u32,
            target_port: 80,
            affinity: 0,
        };
        [TCP, UDP].into_iter().try_for_each(|protocol| {
            let key = ServiceKey {
                address: Ip { bytes: address },
                vni,
                port: 80,
                protocol: protocol.into(),
            };
            maps.services.put(&key, &service)
        })
    });
    added.unwrap();
    let owner = Address {
        mac: SERVICE_MAC,
        reserved: [0; 2],
    };
    let fixture = &mut node.fixture;
    (fixture.maps.addresses).insert(AddressKey { vni, address }, owner);
    fixture.update_network(vni, |network| network.flags |= NetworkFlags::SERVICES);
    node.harness.fill(&node.fixture).unwrap();
    vip
}

fn fragments_do_not_displace_those_of_a_neighbour(node: &mut Node<'_>) {
    let rules = [allow("", &[80])];
    node.set_policies(&[isolate("a", &[], &rules), isolate("b", &[], &rules)]);
    let vip = add_service(node, 101, &[C, D]);
    let flow = |from, port| Flow::new(from, vip, UDP, 80).with_source_port(port);
    let backend = |frame: Vec<u8>| frame[..6].to_vec();
    let [first, later] = flow(B, 52_000).fragments(1, 80);
    let chosen = node.send(&first).map(backend).unwrap();
    // A fragment without ports would follow the latest flow, which gets the other backend.
    let other = if chosen == C.mac { D } else { C };
    add_service(node, 101, &[other]);
    node.send(&flow(B, 52_001).request()).unwrap();
    add_service(node, 101, &[C, D]);
    // These datagrams overwrite most entries of `policy_frags` and `fragments`.
    for identification in 0..12_000 {
        let [first, _] = flow(A, 52_002).fragments(identification, 80);
        node.send(&first).unwrap();
    }
    assert_eq!(node.send(&later).map(backend), Ok(chosen));
}

fn full_buckets_of_keys_do_not_block_a_neighbour(node: &mut Node<'_>) {
    let vip = add_service(node, 102, &[C]);
    let flow = |from, port| Flow::new(from, vip, UDP, 80).with_source_port(port);
    // The four buckets that follow from a tuple alone, in the harness's table of 64 connections.
    let buckets = |from: TestEndpoint, device: u32, source_port: u16| {
        let [source, destination] = [from, vip].map(|it| Ip {
            bytes: mapped(it.ip4),
        });
        let tuple = Tuple {
            source,
            destination,
            device,
            source_port,
            destination_port: 80,
            protocol: UDP.into(),
        };
        let length = u64::from(ConnectionKeys::length(64));
        [0, 16, 8, 24].map(|bits| (u64::from(tuple.hash().rotate_left(bits)) * length) >> 32)
    };
    let has_one_bucket = |port: &u16| {
        let all = buckets(B, device::B, *port);
        all == [all[0]; 4]
    };
    let port = (1024..=u16::MAX).find(has_one_bucket).unwrap();
    let bucket = buckets(B, device::B, port)[0];
    let colliding = (1024..=u16::MAX).filter(|it| buckets(A, device::A, *it)[0] == bucket);
    for other in colliding.take(ConnectionKeys::WAYS as usize) {
        node.send(&flow(A, other).request()).unwrap();
    }
    let sent = node.send(&flow(B, port).request()).unwrap();
    // A failed lookup would open a second connection, with another source port.
    assert_eq!(node.send(&flow(B, port).data()), Ok(sent));
}

fn external_connections_of_a_removed_service_are_reused(node: &mut Node<'_>) {
    let key = |address| AddressKey {
        vni: PLAIN,
        address,
    };
    let everything = PrefixKey {
        length: PrefixKey::VNI_BITS,
        first: key([0; 16]),
    };
    let gateway = Address {
        mac: GATEWAY.mac,
        reserved: [0; 2],
    };
    node.fixture.prefixes.insert(everything, gateway);
    let client = TestEndpoint {
        ip4: [192, 0, 2, 7],
        ..GATEWAY
    };
    // The table has 64 entries, and established connections are never evicted.
    for (last, ports) in [(103, 53_000..53_040), (104, 54_000..54_028)] {
        let vip = add_service(node, last, &[C]);
        for port in ports {
            let flow = |to| Flow::new(client, to, TCP, 80).with_source_port(port);
            for frame in [flow(vip).request(), flow(C).reply(), flow(vip).data()] {
                node.send(&frame).unwrap();
            }
        }
        node.fixture.maps.addresses.remove(&key(mapped(vip.ip4)));
    }
    node.fixture.prefixes.clear();
}

fn port_scan_does_not_hide_the_denials_of_a_neighbour(node: &mut Node<'_>) {
    node.set_policies(&[isolate("a", &[], &[])]);
    for port in 1..=PolicyDenialKey::CAPACITY as u16 {
        node.drops(&Flow::new(C, A, UDP, port).request(), Reason::PolicyIngress);
    }
    // The scan's target keeps its own quota too.
    node.drops(&Flow::new(D, A, UDP, 80).request(), Reason::PolicyIngress);
    node.drops(&Flow::new(A, C, UDP, 9000).request(), Reason::PolicyEgress);
    let denials = node.harness.policy_tables.take_denials().unwrap();
    let count = |host: TestEndpoint| {
        let senders = denials.keys().map(|key| key.sender().bytes);
        senders.filter(|it| *it == mapped(host.ip4)).count()
    };
    assert_eq!(
        [C, D, A].map(count),
        [PolicyDenialKey::CAPACITY / 4 * 3, 1, 1]
    );
}
