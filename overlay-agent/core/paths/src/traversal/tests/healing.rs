//! Tests of pairs that find a new path by themselves.

use super::*;

/// Returns a manager, and one hidden node behind each of two routers.
fn hidden_pair(nats: [Nat; 2]) -> Network {
    Network::new(&[
        host(1, 1, Nat::OneToOne),
        host(2, 2, nats[0]),
        host(3, 3, nats[1]),
    ])
}

#[test]
fn hidden_nodes_punch_a_hole_unless_a_router_is_symmetric() {
    let kinds = [Nat::Preserving, Nat::Accepting];
    for nats in kinds
        .into_iter()
        .flat_map(|one| kinds.map(|other| [one, other]))
    {
        let mut network = hidden_pair(nats);
        network.expect_path(2, 3, 10);
        network.run(600);
        assert!(network.connects(2, 3), "{nats:?}");
    }
    let mut network = hidden_pair([Nat::Preserving, Nat::Symmetric]);
    network.run(20);
    assert!(network.nodes[&2].unreachable_peers().eq([id(3)]));
}

#[test]
fn second_node_behind_one_address_is_reached_at_its_observed_port() {
    let hidden = [(2, 2), (2, 3), (3, 4)].map(|(site, n)| host(site, n, Nat::Preserving));
    let mut network = Network::new(&[&[host(1, 1, Nat::OneToOne)], &hidden[..]].concat());
    network.run(10);
    assert!(network.connects(2, 4) && network.connects(3, 4));
}

#[test]
fn waiting_for_a_hidden_peer_does_not_occupy_its_port() {
    let mut network = hidden_pair([Nat::Accepting; 2]);
    network.run(1);
    network.down = Some(3);
    network.run(100);
    network.down = None;
    let now = network.now;
    network.node(2).handle_member_hint(id(3), true, now);
    network.node(3).handle_member_hint(id(2), true, now);
    network.expect_path(2, 3, 10);
}

#[test]
fn occupied_port_becomes_free_during_the_next_pause() {
    let mut network = hidden_pair([Nat::Accepting; 2]);
    network.run(60);
    network.router(3).forget_connections();
    let (to, now) = (network.route(2, 3).address.unwrap(), network.now);
    network.internet.send((2, PORT), to, None, now);
    network.run(100);
    assert_eq!(network.reasons(2, 3), [RouteReason::NoPath; 2]);
    network.expect_path(2, 3, 200);
}

#[test]
fn punched_pair_follows_a_new_public_address() {
    for offset in 0..5 {
        let mut network = hidden_pair([Nat::Preserving; 2]);
        network.run(20 + offset);
        network.router(3).change_address();
        network.expect_path(2, 3, 13);
    }
}

#[test]
fn worker_follows_the_name_of_its_manager_also_after_a_restart() {
    let mut network = Network::new(&[host(1, 1, Nat::OneToOne), host(2, 2, Nat::Symmetric)]);
    let (name, now) = (HostPort::Name(Internet::name_of(1), PORT), network.now);
    network.node(2).add_join_hosts(&[name], now);
    assert!(network.node(2).is_manager_name(&Internet::name_of(1)));
    assert!(!network.node(2).is_manager_name(&Internet::name_of(2)));
    network.run(20);
    network.router(1).change_address();
    network.expect_path(1, 2, 10);
    let text = serde_json::to_string(&network.node(2).stored()).unwrap();
    network.router(1).change_address();
    network.start(2, 2, &serde_json::from_str(&text).unwrap());
    network.expect_path(1, 2, 6);
}

#[test]
fn tcp_tries_the_current_address_of_a_manager_that_answers_no_probes() {
    let mut network = Network::new(&[host(1, 1, Nat::OneToOne), host(2, 2, Nat::Symmetric)]);
    let (name, now) = (HostPort::Name(Internet::name_of(1), 7791), network.now);
    network.node(2).add_join_hosts(&[name], now);
    network.run(20);
    let listed = network.view.peers[&id(1)].contact.control;
    let addresses = |it: &Network| it.nodes[&2].stored().tcp_addresses(&id(1), listed, true);
    let forwarded = [PORT, 7791].map(|port| (network.public_ip(1), port).into());
    assert_eq!(addresses(&network), forwarded);
    network.down = Some(1);
    network.router(1).change_address();
    network.run(15);
    assert!(network.nodes[&2].silent_peers().eq([id(1)]));
    assert!(addresses(&network).contains(&(network.public_ip(1), 7791).into()));
}

#[test]
fn pair_survives_the_end_of_a_long_vpn_and_returns_to_the_next_one() {
    let mut network = hidden_pair([Nat::Preserving; 2]);
    network.run(20);
    for _ in 0..2 {
        network.internet.vpns.extend([(1, 2), (1, 3), (2, 3)]);
        network.run(70);
        assert_eq!(network.reasons(2, 3), [RouteReason::PrivateAddress; 2]);
        network.run(1000);
        network.internet.vpns.clear();
        network.expect_path(2, 3, 13);
        assert!(network.connects(1, 2) && network.connects(1, 3));
    }
}

#[test]
fn dual_stack_pair_uses_ipv6_only_while_ipv4_has_no_path() {
    let hosts =
        [(1, Nat::OneToOne), (2, Nat::Symmetric), (3, Nat::Symmetric)].map(|(n, nat)| Host {
            ipv6: Some([0x2001, 0xdb8, 0, 0, 0, 0, 0, n.into()].into()),
            ..host(n, n, nat)
        });
    let mut network = Network::new(&hosts);
    let uses_ipv6 = |it: &Network, a, b| [it.route(a, b), it.route(b, a)].map(|it| it.is_ipv6_only);
    network.run(10);
    assert_eq!(uses_ipv6(&network, 1, 2), [false; 2]);
    assert_eq!(network.reasons(1, 2), [RouteReason::Nat; 2]);
    assert_eq!(uses_ipv6(&network, 2, 3), [true; 2]);
    assert_eq!(network.route(2, 3).transport, Transport::Esp);
    network.internet.vpns.insert((2, 3));
    network.run(70);
    assert_eq!(uses_ipv6(&network, 2, 3), [false; 2]);
}

#[test]
fn second_family_of_a_silent_peer_is_probed_only_from_release_0_6_on() {
    let hosts = [1, 2].map(|n| Host {
        ipv6: Some([0x2001, 0xdb8, 0, 0, 0, 0, 0, n.into()].into()),
        ..host(n, n, Nat::OneToOne)
    });
    for (version, expected) in [("0.5", false), ("0.5.1", false), ("0.10.0", true)] {
        let mut network = Network::new(&hosts);
        let manager = &mut network.view.peers.get_mut(&id(1)).unwrap().contact;
        manager.software = SoftwareVersion::new(version).unwrap();
        network.start(2, 2, &StoredRoutes::default());
        for second in 0..3 {
            let now = Instant::from_start(Duration::from_secs(second));
            network.node(2).advance(now, |_| true);
        }
        let probes = network.node(2).take_probes();
        let has_ipv6 = probes.iter().any(|it| it.to.is_ipv6());
        assert_eq!(has_ipv6, expected, "{version}");
    }
}

#[test]
fn single_stack_worker_reaches_the_second_family_of_its_manager() {
    let hosts = [1, 2].map(|n| Host {
        ipv6: Some([0x2001, 0xdb8, 0, 0, 0, 0, 0, n.into()].into()),
        ..host(n, n, Nat::OneToOne)
    });
    let mut network = Network::new(&hosts);
    let worker = &mut network.view.peers.get_mut(&id(2)).unwrap().contact;
    worker.vteps = hosts[1].ipv6.into_iter().collect();
    worker.control.set_ip(hosts[1].ipv6.unwrap());
    for n in [1, 2] {
        network.start(n, 2, &StoredRoutes::default());
    }
    network.expect_path(1, 2, 2);
    assert_eq!(network.reasons(1, 2), [RouteReason::Direct; 2]);
}

#[test]
fn join_address_of_a_restarted_manager_adds_no_site_to_a_flat_cluster() {
    let mut network = Network::new(&[1, 2].map(|n| host(n, n, Nat::OneToOne)));
    network.internet.vpns.insert((1, 2));
    network.run(10);
    network.down = Some(1);
    network.run(30);
    network.down = None;
    network.start(1, 2, &StoredRoutes::default());
    network.run(200);
    assert!(network.nodes.values().all(|it| !it.has_address_rows()));
    network.node(2).changes().take_recovered();
    network.internet.vpns.clear();
    network.expect_path(1, 2, 25);
    assert_eq!(network.node(2).changes().take_recovered(), [id(1)]);
}

#[test]
fn new_public_address_ends_the_connections_at_both_ends() {
    let mut network = with_hidden_nodes();
    for n in [1, 2] {
        network.node(n).changes().take_moved();
    }
    let site = network.hosts[&2].site;
    network.router(site).change_address();
    network.run(30);
    assert!(network.node(1).changes().take_moved().contains(&id(2)));
    assert!(network.node(2).changes().take_moved().contains(&id(1)));
}

#[test]
fn quick_restart_of_a_peer_ends_its_connections() {
    let mut network = with_hidden_nodes();
    network.node(1).changes().take_recovered();
    let stored = network.node(2).stored();
    network.start(2, 2, &stored);
    network.run(1);
    assert_eq!(network.node(1).changes().take_recovered(), [id(2)]);
}
