//! Injects seeded random faults of all kinds, then stops them and checks that the cluster recovers.

use overlay_core::key::rotation::SlotKey;
use overlay_simulation::{NetworkConditions, Simulation, container_request, ms, seconds};
use rand::RngExt as _;

use crate::start_encrypted_cluster;

fn inject_random_fault(sim: &mut Simulation) {
    let host = sim.rng.random_range(1..sim.hosts.len());
    let up = sim.hosts[host].machine.is_some();
    match sim.rng.random_range(0..9) {
        0 | 1 if up => sim.kill(host),
        0..=3 if !up => sim.start(host),
        2 if up => sim.lose_power(host),
        4 => {
            let partition = sim.rng.random_range(0..2);
            sim.set_partition(host, partition);
        }
        5 | 6 => sim.request_rotation(),
        7 if up => {
            let peers = sim.hosts[host].kernel.peers.iter();
            let slots = peers.flat_map(|(peer, state)| state.slots.keys().map(|key| (*peer, *key)));
            let slots: Vec<(_, SlotKey)> = slots.collect();
            if !slots.is_empty() {
                let (peer, key) = slots[sim.rng.random_range(0..slots.len())];
                sim.lose_sa(host, peer, key);
            }
        }
        _ => {}
    }
}

fn run_chaos(seed: u64, hosts: usize) {
    let mut sim = start_encrypted_cluster(seed, hosts, NetworkConditions::degraded());
    sim.conditions.sa_failure_rate = 0.05;
    for _ in 0..60 {
        inject_random_fault(&mut sim);
        let pause = sim.rng.random_range(0..6000);
        sim.run(ms(pause));
    }
    sim.conditions.sa_failure_rate = 0.0;
    for host in 0..hosts {
        sim.set_partition(host, 0);
        if sim.hosts[host].machine.is_none() {
            sim.start(host);
        }
        if sim.hosts[host].containers.is_empty() {
            sim.attach(host, container_request(format!("web-{host}")));
        }
    }
    sim.run(seconds(90));
    sim.wait_for_convergence(seconds(180));
    let before = sim.expected_losses;
    sim.rotate();
    sim.wait_for_convergence(seconds(60));
    assert_eq!(
        sim.expected_losses, before,
        "seed {seed}: loss after recovery"
    );
    assert_eq!(sim.alarms, [], "seed {seed}");
}

#[test]
fn small_clusters_recover_from_random_faults() {
    for seed in 0..12 {
        run_chaos(seed, 3 + (seed % 4) as usize);
    }
}

#[test]
fn twenty_nodes_recover_from_random_faults() {
    run_chaos(1000, 20);
}
