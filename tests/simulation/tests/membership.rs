//! Nodes that are evicted, and pairs that part and meet.

use std::collections::BTreeSet;

use overlay_core::key::{
    epochs::{Readiness, RotationPhase},
    rotation::{Alarm, schedule::RotationStep},
};
use overlay_simulation::{NetworkConditions, Simulation, container_request, ms, seconds};

use crate::started;

fn keys(world: &Simulation, host: usize) -> BTreeSet<u64> {
    let peers = world.hosts[host].kernel.peers.values();
    let slots = peers.flat_map(|peer| peer.slots.values());
    slots.flat_map(|slot| slot.keys.values().copied()).collect()
}

/// Evicts the last host, which does all to stay, so long into a rotation.
fn evict(hosts: usize, after: Option<u64>, weather: NetworkConditions) -> Simulation {
    let mut world = started(hosts as u64 + after.unwrap_or(0), hosts, weather);
    let victim = hosts - 1;
    let index = world.hosts[victim].index.expect("joined");
    if let Some(after) = after {
        world.request_rotation();
        world.run(ms(after));
    }
    let known = world.cluster().epochs().newest();
    world.evict(victim);
    let closed = world.run_until(seconds(2), ms(20), |world| {
        let others = &world.hosts[..victim];
        others
            .iter()
            .all(|host| !host.kernel.peers.contains_key(&index))
    });
    assert!(closed, "within two seconds no kernel has an SA of it");
    let follows = world.run_until(seconds(180), ms(100), |world| {
        let epochs = world.cluster().epochs();
        epochs.phase() == RotationPhase::Stable && epochs.current().number > known
    });
    assert!(
        follows,
        "a new epoch follows: {:?}",
        world.cluster().epochs().phase()
    );
    let member = world.hosts[victim].machine.as_ref().expect("alive");
    let newest = member
        .rotation()
        .records()
        .map(|record| record.epoch.number)
        .max();
    assert!(newest <= Some(known), "it never opens the next epoch");
    let others: BTreeSet<_> = (0..victim).flat_map(|host| keys(&world, host)).collect();
    assert!(
        keys(&world, victim).is_disjoint(&others),
        "it can read nothing"
    );
    world.wait_for_convergence(seconds(60));
    assert_eq!(world.lost, []);
    world
}

#[test]
fn an_evicted_node_is_closed_out_at_once_and_never_opens_the_next_epoch() {
    evict(4, None, NetworkConditions::default());
    evict(20, None, NetworkConditions::default());
}

#[test]
fn an_eviction_in_the_middle_of_every_step_of_a_rotation_costs_the_others_nothing() {
    for after in (0..16_000).step_by(800) {
        evict(4, Some(after), NetworkConditions::default());
    }
}

/// The staging takes longer than an urgent rotation waits: what has not been staged then is sent in the epoch before,
/// which receivers keep for a while after it has retired.
#[test]
fn an_eviction_with_slow_kernels_costs_the_others_nothing() {
    let weather = NetworkConditions {
        sa_install_time: ms(20),
        ..NetworkConditions::default()
    };
    let world = evict(30, None, weather);
    let waited =
        |(_, step): &(_, RotationStep)| matches!(step, RotationStep::Activate(_, Readiness::All));
    assert!(!world.rotation_steps.iter().any(waited));
}

#[test]
fn a_node_that_hears_of_its_own_removal_closes_itself() {
    let mut world = started(1, 3, NetworkConditions::default());
    world.evict(2);
    world.hosts[2].ignores_log = false;
    world.pull_now(2);
    world.run(seconds(5));
    assert_eq!(world.alarms, [(2, Alarm::Evicted)]);
    assert!(world.hosts[2].kernel.peers.is_empty());
    let member = world.hosts[2].machine.as_ref().expect("alive");
    assert_eq!(member.rotation().records().count(), 0, "its keys are gone");
}

#[test]
fn a_pair_that_parts_and_meets_within_one_epoch_never_repeats_a_key() {
    for seed in 0..6 {
        let weather = match seed % 2 {
            0 => NetworkConditions::default(),
            _ => NetworkConditions::degraded(),
        };
        let mut world = started(seed, 2, weather);
        let vni = world.first_network();
        for round in 0..40 {
            // Often before both have heard of it.
            world.stop_container(1, vni, "web-1");
            world.run(ms(3020 + 170 * (round % 9)));
            world.attach(1, container_request("web-1"));
            world.run(ms(20 + 900 * (round % 4)));
        }
        world.run(seconds(30));
        world.wait_for_convergence(seconds(120));
        assert_eq!(world.cluster().epochs().current().number, 1);
    }
}

#[test]
fn a_container_that_ends_takes_the_sas_of_its_pairs_along() {
    let mut world = started(8, 3, NetworkConditions::default());
    let vni = world.first_network();
    world.stop_container(2, vni, "web-2");
    world.run(seconds(30));
    let peers = |host: usize| world.hosts[host].kernel.peers.len();
    assert_eq!([peers(0), peers(1), peers(2)], [1, 1, 0]);
    assert!(world.tx_slot(0, 1).is_some() && world.tx_slot(1, 0).is_some());
}
