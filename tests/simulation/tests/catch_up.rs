//! Tests when a node that has just started considers the other nodes' records complete. Until
//! then, its DNS resolver returns SERVFAIL instead of NXDOMAIN.

use std::time::Duration;

use overlay_simulation::{NetworkConditions, Simulation, container_request, ms, seconds};

use crate::gossip::start_plain_cluster;

const CATCH_UP_TIMEOUT: Duration = seconds(3);

fn is_synced(sim: &Simulation, host: usize) -> bool {
    let machine = sim.hosts[host].machine.as_ref();
    machine.is_some_and(|machine| machine.remote().is_synced())
}

/// Waits until `host` is synced, and checks that it knows `names` remote containers at that moment.
#[track_caller]
fn assert_catches_up(sim: &mut Simulation, host: usize, names: usize) {
    let synced = sim.run_until(CATCH_UP_TIMEOUT, ms(1), |sim| is_synced(sim, host));
    assert!(synced, "host {host} has not caught up");
    let machine = sim.hosts[host].machine.as_ref().expect("runs");
    let endpoints = machine.remote().accepted().endpoints();
    let named = endpoints.filter(|(_, endpoint)| !endpoint.name.is_empty());
    assert_eq!(named.count(), names, "host {host}");
}

#[track_caller]
fn assert_waits(sim: &mut Simulation, host: usize, time: Duration) {
    assert!(!sim.run_until(time, ms(10), |sim| is_synced(sim, host)));
}

fn start_cluster(seed: u64, hosts: usize) -> Simulation {
    let mut sim = start_plain_cluster(seed, hosts, NetworkConditions::default());
    sim.run(seconds(5));
    sim
}

#[test]
fn first_node_stays_synced_while_nodes_join_and_attach() {
    let mut sim = start_cluster(1, 1);
    for _ in 0..3 {
        let joined = sim.join(false);
        sim.start(joined);
        assert_catches_up(&mut sim, joined, joined);
        sim.attach(joined, container_request(format!("web-{joined}")));
        let is_unsynced = |sim: &mut Simulation| !is_synced(sim, 0) || !is_synced(sim, joined);
        assert!(!sim.run_until(seconds(5), ms(1), is_unsynced));
    }
}

#[test]
fn restarted_node_catches_up_while_any_other_member_is_down() {
    for seed in 0..5 {
        for (restarted, down) in [(0, None), (1, None), (0, Some(1)), (1, Some(0))] {
            let mut sim = start_cluster(seed, 4);
            if let Some(down) = down {
                sim.kill(down);
            }
            sim.kill(restarted);
            sim.run(seconds(20));
            sim.start(restarted);
            assert_catches_up(&mut sim, restarted, 3);
        }
    }
}

#[test]
fn member_that_never_started_does_not_block_the_catch_up() {
    let mut sim = start_cluster(2, 3);
    sim.join(false);
    let joined = sim.join(false);
    sim.start(joined);
    assert_catches_up(&mut sim, joined, 3);
}

#[test]
fn exchange_with_a_peer_that_also_just_started_is_not_enough() {
    for seed in 0..10 {
        let mut sim = start_cluster(seed, 5);
        // A power loss leaves no restored endpoints that would reveal the missing records.
        sim.lose_power(1);
        (2..5).chain([0]).for_each(|host| sim.kill(host));
        sim.start_all();
        assert_catches_up(&mut sim, 1, 4);
    }
}

#[test]
fn isolated_node_waits_for_a_member_that_has_containers() {
    for (isolated, other) in [(0, 1), (1, 0)] {
        let mut sim = start_cluster(3, 2);
        sim.kill(other);
        sim.kill(isolated);
        sim.start(isolated);
        assert_waits(&mut sim, isolated, seconds(100));
        sim.start(other);
        assert_catches_up(&mut sim, isolated, 1);
    }
}

#[test]
fn sole_manager_does_not_wait_for_members_without_addresses() {
    let mut sim = Simulation::new(4, 2, 1, NetworkConditions::default(), "10.9.0.0/16", false);
    sim.start(0);
    assert_catches_up(&mut sim, 0, 0);
}

#[test]
fn node_waits_a_minute_for_the_names_of_restored_endpoints() {
    let mut sim = start_cluster(5, 3);
    (0..3).for_each(|host| sim.kill(host));
    sim.start(0);
    sim.start(1);
    assert_waits(&mut sim, 0, seconds(59));
    assert_catches_up(&mut sim, 0, 1);
}
