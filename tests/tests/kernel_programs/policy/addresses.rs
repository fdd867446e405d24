//! Tests the addresses that need more than a lookup of the rules: hosts, services, link-local
//! addresses, and destinations that do not match their MAC address.

use overlay_ebpf::abi::{
    Address, AddressKey, BackendKey, Ip, NetworkFlags, PolicyDenialKey, SERVICE_MAC, Service,
    ServiceKey, ids::mapped,
};
use overlay_policy::{IpBlock, PolicyPeer, PolicyRule};
use overlay_tests::testrun::{
    fixture::{A, B, C, D, PLAIN, TestEndpoint},
    frames::{self, TCP, UDP},
};

use super::{
    cluster::{FAR_GATEWAY, GATEWAY, allow, compile, host, isolate, policy_set},
    flow::Flow,
    node::{self, Node},
};
use crate::kernel_programs::common::Reason;

#[test]
fn rules_apply_to_the_real_sender_and_receiver() {
    node::run(&[
        allowed_address_does_not_lead_to_another_endpoint,
        link_local_addresses_match_the_rules_for_their_endpoint,
        broadcast_needs_a_rule_for_the_whole_network,
        rules_apply_to_the_backend_of_a_service,
    ]);
}

#[test]
fn own_host_is_exempt_only_from_ingress_rules() {
    node::run(&[
        sockets_of_the_own_host_pass_ingress,
        audited_packets_for_the_own_host_cannot_be_forwarded,
        egress_rules_apply_to_the_own_host,
    ]);
}

/// Returns the IP addresses of `host` with the MAC address of `next_hop`.
const fn via(host: TestEndpoint, next_hop: TestEndpoint) -> TestEndpoint {
    TestEndpoint {
        mac: next_hop.mac,
        ..host
    }
}

fn allowed_address_does_not_lead_to_another_endpoint(node: &mut Node<'_>) {
    let rules = [
        allow("c", &[80]),
        allow("10.0.9.200/32", &[80]),
        allow("fd00:9::c8/128", &[80]),
        allow("", &[53]),
    ];
    node.set_policies(&[isolate("a", &[], &rules)]);
    for is_ipv6 in [false, true] {
        let flow = |to, port| Flow::new(A, to, TCP, port).with_ipv6(is_ipv6);
        node.opens(flow(C, 80));
        node.passes(&flow(via(host(200), GATEWAY), 80).request());
        for next_hop in [B, D] {
            let forged = flow(via(C, next_hop), 80);
            node.drops(&forged.request(), Reason::PolicyEgress);
            // The tuple is that of the tracked connection.
            node.drops(&forged.data(), Reason::PolicyEgress);
            let external = flow(via(host(200), next_hop), 80);
            node.drops(&external.request(), Reason::PolicyEgress);
            node.passes(&flow(via(C, next_hop), 53).request());
        }
        node.continues(flow(C, 80));
    }
}

/// Returns a rule for port 81 at all addresses outside the network.
fn internet_only() -> PolicyRule {
    let block = |(cidr, except): (&str, &str)| {
        PolicyPeer::Block(IpBlock {
            cidr: cidr.parse().unwrap(),
            except: vec![except.parse().unwrap()],
        })
    };
    PolicyRule {
        peers: [("0.0.0.0/0", "10.0.0.0/8"), ("::/0", "fc00::/7")]
            .map(block)
            .into(),
        ..allow("", &[81])
    }
}

fn link_local_addresses_match_the_rules_for_their_endpoint(node: &mut Node<'_>) {
    let rules = [
        allow("c", &[80]),
        internet_only(),
        allow("fd00:9::/64", &[82]),
        allow("d", &[83]),
    ];
    node.set_policies(&[isolate("a", &rules, &rules)]);
    let [a, c] = [A, C].map(|host| TestEndpoint {
        ip6: host.link_local(),
        ..host
    });
    for (from, to, reason) in [(c, a, Reason::PolicyIngress), (a, c, Reason::PolicyEgress)] {
        let flow = |port| Flow::new(from, to, TCP, port).with_ipv6(true);
        node.opens(flow(80));
        node.drops(&flow(81).request(), reason);
        node.opens(flow(82));
        node.drops(&flow(83).request(), reason);
    }
}

/// The frames have the gateway's MAC address, because a frame for all endpoints has no single
/// verdict. The parent module has the cases for those.
fn broadcast_needs_a_rule_for_the_whole_network(node: &mut Node<'_>) {
    node.set_policies(&[isolate(
        "a",
        &[],
        &[internet_only(), allow("10.0.9.0/24", &[82])],
    )]);
    for ip4 in [[255; 4], [224, 0, 0, 18]] {
        let flow = |port| Flow::new(A, TestEndpoint { ip4, ..GATEWAY }, UDP, port);
        node.drops(&flow(81).request(), Reason::PolicyEgress);
        node.passes(&flow(82).request());
    }
}

fn rules_apply_to_the_backend_of_a_service(node: &mut Node<'_>) {
    const VIP: TestEndpoint = TestEndpoint {
        mac: SERVICE_MAC,
        ..host(100)
    };
    let (vni, address, list) = (PLAIN, mapped(VIP.ip4), 4);
    let added = node.harness.change_maps(|maps| {
        let maps = maps.service_maps_mut()?;
        let bytes = mapped(C.ip4);
        (maps.backends).put(&BackendKey { list, position: 0 }, &Ip { bytes })?;
        let service = Service {
            list,
            backends: 1,
            target_port: 8080,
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
    let set_egress = |node: &mut Node<'_>, peer: &str, port: u16| {
        node.set_policies(&[isolate("a", &[], &[allow(peer, &[port])])]);
        let owner = Address {
            mac: SERVICE_MAC,
            reserved: [0; 2],
        };
        let fixture = &mut node.fixture;
        (fixture.maps.addresses).insert(AddressKey { vni, address }, owner);
        fixture.update_network(vni, |network| network.flags |= NetworkFlags::SERVICES);
        node.harness.fill(&node.fixture).unwrap();
    };
    // The addresses and ports of an IPv4 packet without options.
    let tuple = |frame: &[u8]| frame[14 + 12..14 + 24].to_vec();
    for (protocol, source_port) in [(TCP, 50_100), (UDP, 50_200)] {
        let to_service = Flow::new(A, VIP, protocol, 80);
        set_egress(node, "10.0.9.100/32", 80);
        node.drops(&to_service.request(), Reason::PolicyEgress);

        set_egress(node, "c", 8080);
        let to_service = to_service.with_source_port(source_port);
        let to_backend = Flow::new(A, C, protocol, 8080).with_source_port(source_port);
        let sent = node.send(&to_service.request()).unwrap();
        assert_eq!(tuple(&sent), tuple(&to_backend.request()));
        let received = node.send(&to_backend.reply()).unwrap();
        assert_eq!(tuple(&received), tuple(&to_service.reply()));
        node.send(&to_service.data()).unwrap();
    }
}

fn sockets_of_the_own_host_pass_ingress(node: &mut Node<'_>) {
    node.set_policies(&[isolate("a", &[allow("10.0.9.253/32", &[81])], &[])]);
    for is_ipv6 in [false, true] {
        let flow = |from| Flow::new(from, A, TCP, 80).with_ipv6(is_ipv6);
        node.opens(flow(GATEWAY));
        node.drops(&flow(FAR_GATEWAY).request(), Reason::PolicyIngress);
        node.drops(&flow(B).request(), Reason::PolicyIngress);
    }
    node.opens(Flow::new(FAR_GATEWAY, A, TCP, 81));
}

fn egress_rules_apply_to_the_own_host(node: &mut Node<'_>) {
    let mut set = policy_set(&[isolate("a", &[], &[allow("", &[53])])]);
    let (open, new) = (
        Flow::new(A, GATEWAY, TCP, 80),
        Flow::new(A, GATEWAY, UDP, 80),
    );
    node.set_entries(compile(set.clone()));
    node.send(&open.request()).unwrap();
    let audited = node.harness.policy_tables.take_denials().unwrap();
    let flags = Vec::from_iter(audited.keys().map(|key| key.flags));
    assert_eq!(flags, [PolicyDenialKey::AUDIT]);

    set.modes.enforces_host_paths = true;
    node.set_entries(compile(set));
    node.ends(open, Reason::PolicyEgress);
    node.drops(&new.request(), Reason::PolicyEgress);
    node.opens(Flow::new(A, GATEWAY, UDP, 53));
    node.opens(Flow::new(GATEWAY, A, TCP, 80));
}

fn audited_packets_for_the_own_host_cannot_be_forwarded(node: &mut Node<'_>) {
    node.set_policies(&[isolate("a", &[], &[allow("", &[53])])]);
    for is_ipv6 in [false, true] {
        let flow = |to, port| Flow::new(A, to, TCP, port).with_ipv6(is_ipv6);
        let with_last_hop = |frame: Vec<u8>| {
            if is_ipv6 {
                return frames::patch8(frame, 14 + 7, 1);
            }
            let frame = frames::patch16(frames::patch8(frame, 14 + 8, 1), 14 + 10, 0);
            let checksum = frames::internet_checksum(&frame[14..14 + 20]);
            frames::patch16(frame, 14 + 10, checksum)
        };
        node.opens(flow(GATEWAY, 53));
        let denied = flow(GATEWAY, 80);
        let (request, data) = (denied.request(), denied.data());
        assert_eq!(node.send(&request), Ok(with_last_hop(request)));
        node.passes(&denied.reply());
        assert_eq!(node.send(&data), Ok(with_last_hop(data)));

        // The denial is enforced only if the host reports that it could not forward the packet.
        let (at, time_exceeded) = if is_ipv6 { (14 + 40, 3) } else { (14 + 20, 11) };
        let error = |from| frames::patch8(denied.error(from, A), at, time_exceeded);
        node.harness.policy_tables.take_denials().unwrap();
        node.passes(&denied.error(GATEWAY, A));
        node.passes(&error(B));
        node.passes(&error(GATEWAY));
        let denials = node.harness.policy_tables.take_denials().unwrap();
        let denials = Vec::from_iter(denials.iter().map(|(key, n)| (key.port, key.flags, *n)));
        assert_eq!(denials, [(80, 0, 1)]);

        node.drops(&flow(FAR_GATEWAY, 80).request(), Reason::PolicyEgress);
        // Every host has the gateway address, so the MAC address decides which one is reached.
        let other_host = flow(via(GATEWAY, FAR_GATEWAY), 80);
        node.drops(&other_host.request(), Reason::PolicyEgress);
        node.drops(&other_host.data(), Reason::PolicyEgress);
    }
}
