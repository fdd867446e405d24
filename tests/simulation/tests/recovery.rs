//! Recovers clusters from a state that lacks an eviction and the key rotation after it.

use overlay_cluster::key::epochs::RotationPhase;
use overlay_simulation::{NetworkConditions, Simulation, ms, seconds};

use crate::start_encrypted_cluster;

const EVICTED: usize = 3;

/// Returns a cluster of four hosts, and its state from before the eviction of the last one.
fn cluster_with_old_state(seed: u64) -> (Simulation, Vec<u8>) {
    let mut sim = start_encrypted_cluster(seed, 4, NetworkConditions::default());
    let old = sim.managers.snapshot();
    sim.evict(EVICTED);
    settle(&mut sim);
    (sim, old)
}

/// Runs until no rotation is in progress or required, and all members use the current epoch.
fn settle(sim: &mut Simulation) {
    let is_settled = sim.run_until(seconds(120), ms(250), |sim| {
        let epochs = sim.cluster().epochs();
        epochs.phase() == RotationPhase::Stable && !epochs.is_urgent()
    });
    assert!(is_settled, "{:?}", sim.cluster().epochs().phase());
    sim.wait_for_convergence(seconds(120));
}

/// Runs `recover`, and checks that all members follow the host `manager` into a later incarnation.
fn check_recovery(sim: &mut Simulation, manager: usize, recover: impl FnOnce(&mut Simulation)) {
    let before = sim.cluster().epochs().current();
    recover(sim);
    let log = sim.cluster();
    // The plan itself repeats the eviction, before any node can report it.
    assert!(!log.peers().contains_key(&sim.hosts[EVICTED].id));
    let managers = log.member_list().managers().map(|it| *it.0);
    assert_eq!(Vec::from_iter(managers), [sim.hosts[manager].id]);

    settle(sim);
    let after = sim.cluster().epochs().current();
    assert!(after.incarnation > before.incarnation, "{after:?}");
    for host in &sim.hosts[..EVICTED] {
        let view = host.machine.as_ref().unwrap().view();
        assert_eq!(view.epochs.current, after);
    }
    assert_eq!(sim.lost, []);
}

#[test]
fn nodes_follow_two_restores_of_the_same_backup() {
    let (mut sim, backup) = cluster_with_old_state(1);
    check_recovery(&mut sim, 0, |sim| sim.restore(0, &backup));
    check_recovery(&mut sim, 1, |sim| sim.restore(1, &backup));
}

#[test]
fn nodes_and_the_former_manager_follow_a_takeover_by_a_worker() {
    let (mut sim, saved) = cluster_with_old_state(2);
    check_recovery(&mut sim, 1, |sim| {
        sim.kill(0);
        sim.take_over(1, &saved);
        sim.start(0);
    });
}
