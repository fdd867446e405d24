//! Tests connection tracking, changes of the rules, and the limits of enforcement.

use std::{collections::BTreeMap, ops::Range};

use overlay_ebpf::abi::{
    Ip, LocalPortKey, PolicyDenialKey, PolicyPorts, PolicyRule, PolicyRuleKey, ids::mapped,
};
use overlay_policy::PolicyMode;
use overlay_tests::testrun::{
    fixture::{A, B, C, D, TestEndpoint},
    frames::{SCTP, TCP, UDP},
};

use super::{
    cluster::{self, DEVICE_E, E, allow, endpoint_key, isolate, isolate_ingress},
    flow::Flow,
    node::{self, Node},
};
use crate::kernel_programs::common::Reason;

#[test]
fn only_packets_of_allowed_connections_pass() {
    node::run(&[
        stray_packets_do_not_pass_as_replies,
        tracked_tuple_cannot_be_opened_in_reverse,
        connections_older_than_the_first_policy_keep_their_direction,
        change_ends_only_the_connections_that_it_denies,
        rule_with_the_lowest_order_decides,
        audited_rule_allows_and_records,
    ]);
}

#[test]
fn denials_are_recorded_and_enforcement_fails_closed() {
    node::run(&[
        audit_mode_records_what_enforcement_drops,
        uninitialized_state_drops_the_traffic_of_selected_endpoints,
        full_table_drops_only_new_connections,
    ]);
}

#[test]
fn endpoints_share_the_connection_table() {
    node::run(&[
        flood_of_datagrams_does_not_evict_a_neighbours_flows,
        replies_on_evicted_flows_are_told_apart_from_other_denials,
        leaked_connections_do_not_block_a_neighbour,
        port_scan_does_not_evict_a_neighbours_port,
        entries_of_a_removed_endpoint_are_reused,
    ]);
}

/// No other test uses the ports from 7000 to 7009, so `policy_ports` has no record of them.
fn stray_packets_do_not_pass_as_replies(node: &mut Node<'_>) {
    node.set_policies(&[isolate_ingress("a", &[])]);
    for protocol in [TCP, UDP, SCTP] {
        for (source_port, port) in [(7000, 47_000), (47_001, 7001), (7002, 7003)] {
            let stray = Flow::new(C, A, protocol, port).with_source_port(source_port);
            node.drops(&stray.data(), Reason::PolicyIngress);
            node.drops(&stray.reversed().reply(), Reason::PolicyIngress);
            node.opens(stray.reversed());
            // The connection admits neither other ports nor other hosts.
            let other_port = stray.with_source_port(7009);
            node.drops(&other_port.data(), Reason::PolicyIngress);
            node.drops(&Flow { from: D, ..stray }.data(), Reason::PolicyIngress);
        }
    }
}

fn tracked_tuple_cannot_be_opened_in_reverse(node: &mut Node<'_>) {
    node.set_policies(&[isolate_ingress("a", &[])]);
    for protocol in [TCP, SCTP] {
        let flow = Flow::new(A, C, protocol, 80);
        node.opens(flow);
        node.drops(&flow.reversed().request(), Reason::PolicyIngress);
        node.continues(flow.reversed());
    }
}

fn connections_older_than_the_first_policy_keep_their_direction(node: &mut Node<'_>) {
    // The connections to the high ports come from lower ones, so the numbers suggest the wrong
    // direction.
    let flows = |from: TestEndpoint, to: TestEndpoint, port: u16| {
        let mut flows = Vec::new();
        for (port, source_port) in [(port, 51_000), (port + 50_000, 7110)] {
            for is_ipv6 in [false, true] {
                let flow = Flow::new(from, to, TCP, port).with_ipv6(is_ipv6);
                // Either end can send the first packet after the change.
                flows.push(flow.with_source_port(source_port));
                flows.push(flow.with_source_port(source_port + 1).reversed());
            }
        }
        flows
    };
    let allowed = [flows(C, A, 7100), flows(A, C, 7101), flows(B, A, 7100)].concat();
    let (inbound, outbound) = (flows(C, A, 7102), flows(A, C, 7103));
    for pair in [&allowed[..], &inbound, &outbound].concat().chunks(2) {
        node.opens(pair[0]);
        node.opens(pair[1].reversed());
    }
    let datagrams = Flow::new(C, A, UDP, 7100);
    node.opens(datagrams);

    let (ingress, egress) = (allow("", &[7100, 57_100]), allow("c", &[7101, 57_101]));
    node.set_policies(&[isolate("a", &[ingress], &[egress])]);
    for flow in allowed {
        node.continues(flow);
    }
    for flow in inbound {
        node.ends(flow, Reason::PolicyIngress);
    }
    for flow in outbound {
        node.ends(flow, Reason::PolicyEgress);
    }
    node.continues(datagrams);
}

fn change_ends_only_the_connections_that_it_denies(node: &mut Node<'_>) {
    let set_ports = |node: &mut Node<'_>, ports: &[u16]| {
        // The rule for the clients' ports would let a connection continue in reverse.
        let rules = [allow("c", ports), allow("c", &[50_000, 50_001])];
        node.set_policies(&[isolate("a", &rules, &rules)]);
    };
    for (from, to, reason) in [(C, A, Reason::PolicyIngress), (A, C, Reason::PolicyEgress)] {
        for protocol in [TCP, UDP, SCTP] {
            set_ports(node, &[80, 81]);
            // Either end can send the first packet after the change.
            let [kept, ended] = [80, 81].map(|port| {
                let flow = Flow::new(from, to, protocol, port);
                let other = flow.with_source_port(50_001);
                node.opens(flow);
                node.opens(other);
                [flow, other.reversed()]
            });
            set_ports(node, &[80]);
            for (kept, ended) in kept.into_iter().zip(ended) {
                node.continues(kept);
                node.ends(ended, reason);
            }
        }
    }
    node.set_policies(&[]);
    node.continues(Flow::new(C, A, TCP, 81));
}

/// NetworkPolicy has no deny rules, so the test adds them to the compiled rules.
fn rule_with_the_lowest_order_decides(node: &mut Node<'_>) {
    let policies = [isolate_ingress("a", &[allow("c", &[])])];
    let mut entries = cluster::compile(cluster::policy_set(&policies));
    for rule in entries.rules.values_mut() {
        rule.order = 5;
    }
    let rule_set = entries.targets[&endpoint_key(A.mac)].ingress;
    for (port, order) in [(21_u16, 4), (22, 5), (23, 6)] {
        let key = PolicyRuleKey {
            length: PolicyRuleKey::WHOLE,
            rule_set: PolicyRuleKey::id(rule_set),
            selector: PolicyRuleKey::id(PolicyRuleKey::ANY_PEER),
            reserved: 0,
            protocol: TCP,
            port: port.to_be_bytes(),
        };
        let action = PolicyRule::DENY;
        entries.rules.insert(key, PolicyRule { order, action });
    }
    node.set_entries(entries);
    let request = |port| Flow::new(C, A, TCP, port).request();
    node.drops(&request(21), Reason::PolicyIngress);
    node.drops(&request(22), Reason::PolicyIngress);
    node.passes(&request(23));
    node.passes(&request(24));
}

fn audit_mode_records_what_enforcement_drops(node: &mut Node<'_>) {
    let mut policies = cluster::policy_set(&[isolate("a", &[allow("c", &[80])], &[])]);
    let enforcing = cluster::compile(policies.clone());
    policies
        .modes
        .scopes
        .insert((None, None), PolicyMode::Audit);
    node.set_entries(cluster::compile(policies));
    let (inbound, outbound) = (Flow::new(C, A, TCP, 81), Flow::new(A, D, UDP, 53));
    let denials = |mode: u8, count: u64| {
        let key = |remote: TestEndpoint, flow: Flow, flags: u8| {
            let [local, remote] = [A, remote].map(|it| mapped(it.ip4));
            PolicyDenialKey {
                local: Ip { bytes: local },
                remote: Ip { bytes: remote },
                endpoint: endpoint_key(A.mac),
                port: flow.port,
                protocol: flow.protocol,
                flags: flags | mode,
            }
        };
        let keys = [
            key(C, inbound, PolicyDenialKey::INGRESS),
            key(D, outbound, 0),
        ];
        BTreeMap::from(keys.map(|key| (key, count)))
    };
    for flow in [inbound, outbound, Flow::new(C, A, TCP, 80)] {
        node.opens(flow);
    }
    let recorded = node.harness.policy_tables.take_denials().unwrap();
    assert_eq!(recorded, denials(PolicyDenialKey::AUDIT, 1));

    node.set_entries(enforcing);
    node.ends(inbound, Reason::PolicyIngress);
    node.ends(outbound, Reason::PolicyEgress);
    let recorded = node.harness.policy_tables.take_denials().unwrap();
    assert_eq!(recorded, denials(0, 3));
}

fn uninitialized_state_drops_the_traffic_of_selected_endpoints(node: &mut Node<'_>) {
    node.set_policies(&[isolate("a", &[allow("", &[])], &[allow("", &[])])]);
    let (inbound, outbound) = (Flow::new(C, A, TCP, 80), Flow::new(A, C, TCP, 80));
    node.opens(inbound);
    let frames = [
        inbound.data(),
        outbound.request(),
        Flow::new(C, B, TCP, 80).request(),
    ];
    let revision = node.harness.policy_tables.replace_revision(0).unwrap();
    let drops = frames.map(|frame| node.send(&frame).err());
    (node.harness.policy_tables.replace_revision(revision)).unwrap();
    let (ingress, egress) = (Reason::PolicyIngress, Reason::PolicyEgress);
    assert_eq!(drops, [Some(ingress), Some(egress), None]);
    node.continues(inbound);
}

fn audited_rule_allows_and_records(node: &mut Node<'_>) {
    let policies = [isolate("a", &[], &[allow("c", &[80])])];
    let mut entries = cluster::compile(cluster::policy_set(&policies));
    for rule in entries.rules.values_mut() {
        rule.order = PolicyRule::AUDITED_ORDER;
    }
    node.set_entries(entries);
    node.opens(Flow::new(A, C, TCP, 80));
    let denials = node.harness.policy_tables.take_denials().unwrap();
    let denials = Vec::from_iter(denials.iter().map(|(key, n)| (key.port, key.flags, *n)));
    assert_eq!(denials, [(80, PolicyDenialKey::AUDIT, 1)]);
}

fn full_table_drops_only_new_connections(node: &mut Node<'_>) {
    node.set_policies(&[isolate("a", &[allow("c", &[80])], &[])]);
    let capacity = u16::try_from(node.harness.policy_tables.capacity()).unwrap();
    let flow = |number: u16| Flow::new(C, A, TCP, 80).with_source_port(10_000 + number);
    // Half-open connections give way to new ones.
    for number in 0..2 * capacity {
        node.passes(&flow(capacity + 1 + number).request());
    }
    let mut established = Vec::new();
    for flow in (0..=capacity).map(flow) {
        match node.send(&flow.request()) {
            Ok(_) => {
                node.passes(&flow.reply());
                node.passes(&flow.data());
                established.push(flow);
            }
            Err(reason) => assert_eq!(reason, Reason::PolicyTableFull),
        }
    }
    let count = u16::try_from(established.len()).unwrap();
    assert!((capacity / 2..=capacity).contains(&count), "{count}");
    for flow in established {
        node.passes(&flow.reversed().data());
    }
    node.opens(Flow::new(C, B, TCP, 80));
    node.harness.policy_tables.clear_connections().unwrap();
}

/// Makes `host` open connections to `C`, and returns how many of them the table has accepted.
fn fill_table(node: &mut Node<'_>, host: TestEndpoint, protocol: u8, ports: Range<u16>) -> usize {
    let opens = |port: &u16| {
        let flow = Flow::new(host, C, protocol, 80).with_source_port(*port);
        let frames = [flow.request(), flow.reply(), flow.data()];
        frames.iter().all(|frame| node.send(frame).is_ok())
    };
    ports.filter(opens).count()
}

/// Checks that the connections of `B` open and continue while `A` keeps filling the table.
fn check_neighbour_of_greedy_endpoint(node: &mut Node<'_>, greedy_protocol: u8) {
    node.set_policies(&[isolate_ingress("a", &[]), isolate_ingress("b", &[])]);
    fill_table(node, A, greedy_protocol, 10_000..10_500);
    // Three entries are within an endpoint's share even if they fall into one bucket.
    let flows = [(UDP, 53), (UDP, 54), (TCP, 80)].map(|(kind, port)| Flow::new(B, C, kind, port));
    for flow in flows {
        node.opens(flow);
    }
    fill_table(node, A, greedy_protocol, 11_000..11_500);
    for flow in flows {
        node.continues(flow.reversed());
    }
}

fn flood_of_datagrams_does_not_evict_a_neighbours_flows(node: &mut Node<'_>) {
    check_neighbour_of_greedy_endpoint(node, UDP);
}

fn replies_on_evicted_flows_are_told_apart_from_other_denials(node: &mut Node<'_>) {
    node.set_policies(&[isolate_ingress("a", &[])]);
    let capacity = u16::try_from(node.harness.policy_tables.capacity()).unwrap();
    let flow = |number: u16| Flow::new(A, C, UDP, 53).with_source_port(20_000 + number);
    for number in 0..2 * capacity {
        node.passes(&flow(number).request());
    }
    let denied = (0..2 * capacity).filter(|it| node.send(&flow(*it).reply()).is_err());
    let denied = denied.count() as u64;
    let unsolicited = flow(2 * capacity);
    node.drops(&unsolicited.reply(), Reason::PolicyIngress);
    let denials = node.harness.policy_tables.take_denials().unwrap();
    let count = |port: u16, flags: u8| -> u64 {
        let matching = denials
            .iter()
            .filter(|(key, _)| (key.port, key.flags) == (port, flags));
        matching.map(|(_, count)| count).sum()
    };
    // Two records can have the same index, and the older one is then lost.
    let evicted = count(0, PolicyDenialKey::INGRESS | PolicyDenialKey::EVICTED);
    assert!(evicted > denied / 2, "{evicted} of {denied}");
    assert_eq!(count(unsolicited.source_port, PolicyDenialKey::INGRESS), 1);
    assert_eq!(denials.values().sum::<u64>(), denied + 1);
}

fn leaked_connections_do_not_block_a_neighbour(node: &mut Node<'_>) {
    check_neighbour_of_greedy_endpoint(node, TCP);
}

fn port_scan_does_not_evict_a_neighbours_port(node: &mut Node<'_>) {
    // Only the record in `policy_ports` shows that `B` has opened this connection.
    let flow = Flow::new(B, C, TCP, 57_200).with_source_port(7200);
    node.opens(flow);
    let device = node.fixture.maps.endpoints[&endpoint_key(B.mac)].ifindex;
    let bucket = PolicyPorts::bucket(PolicyPorts::record(device, flow.port, false));
    for port in 1024..=u16::MAX {
        let collides = |is_server| {
            PolicyPorts::bucket(PolicyPorts::record(DEVICE_E, port, is_server)) == bucket
        };
        if collides(false) {
            node.passes(&Flow::new(E, C, TCP, port).request());
        }
        if collides(true) {
            node.passes(&Flow::new(C, E, TCP, port).reply());
        }
    }
    node.set_policies(&[isolate_ingress("b", &[])]);
    node.continues(flow.reversed());
}

fn entries_of_a_removed_endpoint_are_reused(node: &mut Node<'_>) {
    node.set_policies(&[isolate_ingress("a", &[]), isolate_ingress("b", &[])]);
    fill_table(node, A, TCP, 10_000..10_500);
    let ifindex = node.fixture.maps.endpoints[&endpoint_key(A.mac)].ifindex;
    let ports = &mut node.fixture.maps.local_ports;
    ports.remove(&LocalPortKey { ifindex });
    node.harness.fill(&node.fixture).unwrap();
    // While `A` exists, `B` gets only half of the table.
    let opened = fill_table(node, B, TCP, 10_000..10_500);
    let capacity = node.harness.policy_tables.capacity();
    assert!(opened > capacity * 3 / 4, "{opened}");
    node.harness.policy_tables.clear_connections().unwrap();
}
