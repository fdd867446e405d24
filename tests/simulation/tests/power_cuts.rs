//! Tests of hosts that lose power together, while the only manager, host 0, is down.
//!
//! The simulation panics if any host installs an outbound key that has been used before.

use overlay_cluster::key::{epochs::RotationPhase, sealed::UnsealRequest};
use overlay_simulation::{Simulation, ms, seconds};

use crate::{
    shared_secrets::{boot, epochs, has_traffic, machine, rotate, start},
    sized,
};

fn cut_power(sim: &mut Simulation) {
    (0..sim.hosts.len()).for_each(|host| sim.lose_power(host));
}

/// Asserts that all pairs of `hosts` exchange traffic and gossip within 30 seconds.
#[track_caller]
fn expect_recovery(sim: &mut Simulation, hosts: &[usize]) {
    let is_connected = |sim: &Simulation, one: usize, other: usize| {
        let up = machine(sim, one).gossip().membership().up();
        one == other || (up.contains(&sim.hosts[other].id) && has_traffic(sim, one, other))
    };
    let has_recovered = sim.run_until(seconds(30), ms(250), |sim| {
        (hosts.iter()).all(|one| hosts.iter().all(|other| is_connected(sim, *one, *other)))
    });
    assert!(has_recovered, "{hosts:?}: {:?}", sim.broken_pairs());
}

fn lacks_secrets(sim: &Simulation, host: usize) -> bool {
    !machine(sim, host).keys().missing_secrets().is_empty()
}

#[test]
fn two_workers_recover_from_power_cuts_and_lose_nothing_when_the_manager_returns() {
    for seed in 0..sized(2, 20) {
        let mut sim = start(seed, 4);
        let disks = [1, 2].map(|host| sim.snapshot_disk(host));
        for wait in [0, 100] {
            cut_power(&mut sim);
            boot(&mut sim, 1);
            sim.run(seconds(wait));
            assert!(lacks_secrets(&sim, 1), "a host cannot unseal alone");
            // The sealed secrets outlast a run without secrets.
            boot(&mut sim, 1);
            sim.run(seconds(wait));
            boot(&mut sim, 2);
            expect_recovery(&mut sim, &[1, 2]);
        }
        // Reverted disks repeat the generations of earlier runs, but not their keys.
        disks.iter().for_each(|disk| sim.revert_disk(disk));
        (1..4).for_each(|host| boot(&mut sim, host));
        expect_recovery(&mut sim, &[1, 2, 3]);

        sim.run(seconds(30));
        sim.lost.clear();
        let peer = sim.hosts[2].index.unwrap();
        let keys = sim.hosts[1].kernel.peers[&peer].tx_keys();
        boot(&mut sim, 0);
        sim.wait_for_convergence(seconds(90));
        assert_eq!(sim.hosts[1].kernel.peers[&peer].tx_keys(), keys);
        rotate(&mut sim);
        assert_eq!(sim.lost, [], "seed {seed}");
    }
}

#[test]
fn workers_that_lost_power_in_different_epochs_meet_in_the_latest() {
    let mut sim = start(1, 5);
    (1..3).for_each(|host| sim.lose_power(host));
    rotate(&mut sim);
    sim.lose_power(3);
    rotate(&mut sim);
    let latest = epochs(&sim, 4).current;
    cut_power(&mut sim);

    (1..3).for_each(|host| boot(&mut sim, host));
    expect_recovery(&mut sim, &[1, 2]);
    sim.run(seconds(30));
    sim.lost.clear();
    boot(&mut sim, 4);
    expect_recovery(&mut sim, &[1, 2, 4]);
    assert_eq!(epochs(&sim, 1).current, latest);
    assert_eq!(sim.lost, []);

    // Host 1 has stored only its own earlier epoch.
    cut_power(&mut sim);
    [1, 3].into_iter().for_each(|host| boot(&mut sim, host));
    expect_recovery(&mut sim, &[1, 3]);
}

#[test]
fn rebooted_worker_reaches_a_running_member_that_missed_a_rotation() {
    let mut sim = start(2, 3);
    sim.set_partition(1, 1);
    rotate(&mut sim);
    [0, 2].into_iter().for_each(|host| sim.lose_power(host));
    sim.set_partition(1, 0);
    boot(&mut sim, 2);
    expect_recovery(&mut sim, &[1, 2]);
}

#[test]
fn workers_recover_from_a_power_cut_in_each_phase_of_a_rotation() {
    for is_activated in [false, true] {
        let mut sim = start(3, 4);
        // The managers wait for host 3, so the epoch stays staged for a while.
        sim.lose_power(3);
        sim.request_rotation();
        let has_both = |sim: &mut Simulation| {
            (1..3).all(|host| epochs(sim, host).live.len() == 2 && !lacks_secrets(sim, host))
        };
        assert!(sim.run_until(seconds(5), ms(1), has_both));
        sim.lose_power(1);
        let has_activated =
            |sim: &mut Simulation| matches!(epochs(sim, 2).phase, RotationPhase::Activated { .. });
        assert!(!has_activated(&mut sim));
        assert!(!is_activated || sim.run_until(seconds(60), ms(100), has_activated));
        cut_power(&mut sim);
        (1..3).for_each(|host| boot(&mut sim, host));
        expect_recovery(&mut sim, &[1, 2]);
    }
}

#[test]
fn disk_of_an_evicted_node_or_of_a_retired_epoch_stays_sealed() {
    let mut sim = start(4, 4);
    let old_disk = sim.snapshot_disk(2);
    let old = epochs(&sim, 2).current;
    sim.lose_power(3);
    sim.evict(3);
    sim.run(seconds(1));
    // The request names the current epoch, so only the caller decides.
    let request = sim.hosts[3]
        .disk
        .sealed_secrets
        .request(old, &sim.hosts[1].id)
        .unwrap();
    let later = UnsealRequest {
        epoch: epochs(&sim, 1).current,
        ..request
    };
    let holder = machine(&sim, 1);
    let key_for = |host: usize| {
        holder
            .keys()
            .unseal_key(holder.view(), &sim.hosts[host].id, &later)
    };
    assert!(key_for(2).is_some() && key_for(3).is_none());
    rotate(&mut sim);

    cut_power(&mut sim);
    sim.revert_disk(&old_disk);
    [1, 3].into_iter().for_each(|host| sim.start(host));
    sim.run(seconds(10));
    assert!(lacks_secrets(&sim, 1) && lacks_secrets(&sim, 3));

    sim.lose_power(3);
    let request = sim.hosts[2]
        .disk
        .sealed_secrets
        .request(old, &sim.hosts[1].id)
        .unwrap();
    let holder = machine(&sim, 1);
    let key = holder
        .keys()
        .unseal_key(holder.view(), &sim.hosts[2].id, &request);
    assert_eq!(key, None);
}
