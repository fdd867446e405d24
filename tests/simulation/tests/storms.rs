//! Everything at once, from a seed, then quiet: all must heal.

use overlay_core::key::rotation::SlotKey;
use overlay_simulation::{NetworkConditions, Simulation, container_request, ms, seconds};
use rand::RngExt as _;

use crate::started;

fn disturb(world: &mut Simulation) {
    let host = world.rng.random_range(1..world.hosts.len());
    let up = world.hosts[host].machine.is_some();
    match world.rng.random_range(0..9) {
        0 | 1 if up => world.kill(host),
        0..=3 if !up => world.start(host),
        2 if up => world.lose_power(host),
        4 => {
            let side = world.rng.random_range(0..2);
            world.set_partition(host, side);
        }
        5 | 6 => world.request_rotation(),
        7 if up => {
            let peers = world.hosts[host].kernel.peers.iter();
            let slots = peers.flat_map(|(peer, state)| state.slots.keys().map(|key| (*peer, *key)));
            let slots: Vec<(_, SlotKey)> = slots.collect();
            if !slots.is_empty() {
                let (peer, key) = slots[world.rng.random_range(0..slots.len())];
                world.lose_sa(host, peer, key);
            }
        }
        _ => {}
    }
}

fn storm(seed: u64, hosts: usize) {
    let mut world = started(seed, hosts, NetworkConditions::degraded());
    world.conditions.sa_failure_rate = 0.05;
    for _ in 0..60 {
        disturb(&mut world);
        let pause = world.rng.random_range(0..6000);
        world.run(ms(pause));
    }
    world.conditions.sa_failure_rate = 0.0;
    for host in 0..hosts {
        world.set_partition(host, 0);
        if world.hosts[host].machine.is_none() {
            world.start(host);
        }
        if world.hosts[host].containers.is_empty() {
            world.attach(host, container_request(format!("web-{host}")));
        }
    }
    world.run(seconds(90));
    world.wait_for_convergence(seconds(180));
    let before = world.expected_losses;
    world.rotate();
    world.wait_for_convergence(seconds(60));
    assert_eq!(world.expected_losses, before, "seed {seed}: quiet again");
    assert_eq!(world.alarms, [], "seed {seed}");
}

#[test]
fn small_clusters_heal_after_any_storm() {
    for seed in 0..12 {
        storm(seed, 3 + (seed % 4) as usize);
    }
}

#[test]
fn a_cluster_of_twenty_heals_after_a_storm() {
    storm(1000, 20);
}
