//! Injects seeded random faults of all kinds, then stops them and checks that the cluster recovers.

use std::collections::BTreeSet;

use overlay_cluster::replicated::command::Command;
use overlay_key_rotation::{Alarm, SlotKey};
use overlay_simulation::{
    DiskSnapshot, NetworkConditions, Simulation, container_request, ms, seconds,
};
use rand::RngExt as _;

use crate::{sized, start_encrypted_cluster};

fn inject_random_fault(sim: &mut Simulation, snapshots: &mut [DiskSnapshot]) {
    let host = sim.rng.random_range(1..sim.hosts.len());
    let up = sim.hosts[host].machine.is_some();
    match sim.rng.random_range(0..11) {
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
        8 => snapshots[host] = sim.snapshot_disk(host),
        9 => sim.revert_disk(&snapshots[host]),
        _ => {}
    }
}

/// Restarts the reverted hosts that an alarm reports for using a generation again, and clears those
/// alarms.
fn restart_reverted_hosts(sim: &mut Simulation) {
    let mut reported = BTreeSet::new();
    sim.alarms.retain(|(reporter, alarm)| {
        let host = match alarm {
            Alarm::GenerationBehind { .. } | Alarm::Cloned { .. } => Some(*reporter),
            Alarm::PeerCloned { peer, .. } => {
                sim.hosts.iter().position(|it| it.index == Some(*peer))
            }
            _ => None,
        };
        let host = host.filter(|it| sim.hosts[*it].was_reverted);
        reported.extend(host);
        host.is_none()
    });
    for host in reported {
        sim.kill(host);
        sim.start(host);
    }
}

fn run_chaos(seed: u64, hosts: usize) {
    let mut sim = start_encrypted_cluster(seed, hosts, NetworkConditions::degraded());
    sim.conditions.sa_failure_rate = 0.05;
    let mut snapshots: Vec<_> = (0..hosts).map(|host| sim.snapshot_disk(host)).collect();
    for _ in 0..60 {
        inject_random_fault(&mut sim, &mut snapshots);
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
    sim.run(seconds(60));
    restart_reverted_hosts(&mut sim);
    sim.run(seconds(30));
    sim.wait_for_convergence(seconds(180));
    sim.rotate();
    sim.wait_for_convergence(seconds(60));
    assert_eq!(sim.lost, [], "seed {seed}");
    assert!(sim.cluster().outdated().is_none(), "seed {seed}");
    assert_eq!(sim.alarms, [], "seed {seed}");
}

#[test]
fn small_clusters_recover_from_random_faults() {
    for seed in 0..sized(4, 12) {
        run_chaos(seed, 3 + (seed % 4) as usize);
    }
}

#[test]
fn workers_keep_their_traffic_and_the_eviction_when_the_manager_is_reverted() {
    const EVICTED: usize = 3;
    for seed in 0..6 {
        let mut sim = start_encrypted_cluster(seed, 4, NetworkConditions::degraded());
        let snapshot = sim.snapshot_disk(0);
        sim.evict(EVICTED);
        sim.run(seconds(60));
        let views = |sim: &Simulation| {
            [1, 2].map(|it| sim.hosts[it].machine.as_ref().unwrap().view().clone())
        };
        let before = views(&sim);

        sim.revert_disk(&snapshot);
        // Depending on the seed, the manager stays behind the workers or overtakes them.
        for _ in 0..seed {
            sim.commit(Command::ConfirmTime);
        }
        sim.start(0);
        sim.run(seconds(30));
        assert!(sim.cluster().outdated().is_some(), "seed {seed}");
        assert!(views(&sim) == before, "seed {seed}");

        sim.restore(0, &sim.managers.snapshot());
        sim.run(seconds(90));
        sim.attach(0, container_request("web-0".to_owned()));
        sim.run(seconds(10));
        sim.wait_for_convergence(seconds(180));
        assert!(!sim.cluster().peers().contains_key(&sim.hosts[EVICTED].id));
        assert_eq!(sim.lost, [], "seed {seed}");
    }
}

#[test]
fn larger_clusters_recover_from_random_faults() {
    for hosts in sized(vec![10], vec![10, 20]) {
        run_chaos(1000, hosts);
    }
}
