//! Tests of the addresses that stand for something else: those with link scope, and the gateways
//! of other nodes.

use overlay_ebpf::abi::{GATEWAY_MAC, MacAddr};
use overlay_policy::link_scope::link_local_address;

use super::*;
use crate::{
    desired::{RemoteEndpoint, UdpRoute},
    testing::index,
};

#[test]
fn selector_matches_the_link_local_address_except_in_a_plain_pod_network() {
    let mut desired = with_ingress(vec![tcp_rule([app_peer("web")], [80])]);
    let mut compiler = PolicyCompiler::default();
    let mut verdicts = |desired: &DataPlane| {
        let entries = run(&mut compiler, desired).0;
        assert_eq!(entries, compile_policies(desired));
        [WEB, DB].map(|it| {
            allows(
                &entries,
                Ingress,
                link_local_address(Pod::new(it).mac()),
                80,
            )
        })
    };
    assert_eq!(verdicts(&desired), [true, false]);
    (desired.policies.namespaces).insert("shop".into(), Default::default());
    for replicate in [false, true] {
        desired.networks.get_mut(&vni(NETWORK)).unwrap().replicate = replicate;
        assert_eq!(verdicts(&desired), [replicate, false]);
    }
}

#[test]
fn ipv4_block_matches_link_local_addresses_only_in_an_ipv4_network() {
    let mut desired = with_ingress(vec![tcp_rule([block("10.0.0.0/8", &[])], [80])]);
    desired.local_endpoints[0].addresses.truncate(1);
    let (mut compiler, remote) = (PolicyCompiler::default(), ip("fe80::1"));
    assert!(!allows(
        &run(&mut compiler, &desired).0,
        Ingress,
        remote,
        80
    ));
    let network = desired.networks.get_mut(&vni(NETWORK)).unwrap();
    network.subnets.truncate(1);
    assert!(allows(&run(&mut compiler, &desired).0, Ingress, remote, 80));
}

#[test]
fn block_with_the_vtep_of_another_node_admits_its_gateway_for_ingress_only() {
    let (mut desired, gateway) = (cluster(), ip("10.0.0.99"));
    let [first, second] = GATEWAY_MAC;
    desired.remote_endpoints.insert(RemoteEndpoint {
        vni: vni(NETWORK),
        peer: index(2),
        mac: MacAddr([first, second, 0, 0, 0, 2]),
        addresses: [gateway].into_iter().collect(),
    });
    let mut compiler = PolicyCompiler::default();
    for (cidr, vtep, expected) in [
        ("192.0.2.0/24", "192.0.2.2", true),
        ("192.0.2.0/24", "198.51.100.2", false),
        ("198.51.100.0/24", "198.51.100.2", true),
    ] {
        let mut peer = desired.peers[&index(2)].clone();
        peer.vtep = ip(vtep);
        desired.peers.insert(index(2), peer);
        let rules = Some(vec![tcp_rule([block(cidr, &[])], [80])]);
        isolate(&mut desired, ("shop", "db"), rules.clone(), rules);
        let entries = run(&mut compiler, &desired).0;
        assert_eq!(entries, compile_policies(&desired));
        let verdicts = [Ingress, Egress].map(|it| allows(&entries, it, gateway, 80));
        assert_eq!(verdicts, [expected, false], "{cidr}, {vtep}");
        assert!(!allows(&entries, Ingress, Pod::new(WEB).ipv4(), 80));
    }

    // Behind NAT, only the address on the wire counts.
    let mut peer = desired.peers[&index(2)].clone();
    peer.udp = Some(UdpRoute {
        address: "203.0.113.2:4500".parse().unwrap(),
        spreads_lanes: false,
        lane_ports: Default::default(),
        is_translated: true,
        avoids_uplink: false,
        relay: None,
    });
    desired.peers.insert(index(2), peer);
    assert!(!allows(
        &run(&mut compiler, &desired).0,
        Ingress,
        gateway,
        80
    ));
}
