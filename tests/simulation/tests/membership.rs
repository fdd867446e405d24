//! Tests of eviction, and of pairs of nodes that stop and resume sharing a network.

use std::collections::BTreeSet;

use overlay_cluster::key::epochs::{Readiness, RotationPhase};
use overlay_key_rotation::{Alarm, schedule::RotationStep};
use overlay_simulation::{
    FrameVerdict, NetworkConditions, Simulation, container_request, ms, seconds,
};

use crate::{sized, start_encrypted_cluster};

fn installed_keys(sim: &Simulation, host: usize) -> BTreeSet<u64> {
    let peers = sim.hosts[host].kernel.peers.values();
    let slots = peers.flat_map(|peer| peer.slots.values());
    slots.flat_map(|slot| slot.keys.values().copied()).collect()
}

/// Evicts the last host, which ignores its removal. If `after` is set, the eviction happens that
/// many milliseconds into a rotation.
fn evict_last_host(hosts: usize, after: Option<u64>, conditions: NetworkConditions) -> Simulation {
    let mut sim = start_encrypted_cluster(hosts as u64 + after.unwrap_or(0), hosts, conditions);
    let victim = hosts - 1;
    let index = sim.hosts[victim].index.expect("joined");
    if let Some(after) = after {
        sim.request_rotation();
        sim.run(ms(after));
    }
    let known = sim.cluster().epochs().newest();
    sim.evict(victim);
    let closed = sim.run_until(seconds(2), ms(20), |sim| {
        let others = &sim.hosts[..victim];
        others
            .iter()
            .all(|host| !host.kernel.peers.contains_key(&index))
    });
    assert!(closed, "the evicted node's SAs remain after two seconds");
    let rotated = sim.run_until(seconds(180), ms(100), |sim| {
        let epochs = sim.cluster().epochs();
        epochs.phase() == RotationPhase::Stable && epochs.current().number > known
    });
    assert!(
        rotated,
        "no rotation followed the eviction: {:?}",
        sim.cluster().epochs().phase()
    );
    let machine = sim.hosts[victim].machine.as_ref().expect("alive");
    let newest = machine
        .keys()
        .rotation()
        .records()
        .map(|record| record.epoch.number)
        .max();
    assert!(
        newest <= Some(known),
        "the evicted node obtained the next epoch"
    );
    let others: BTreeSet<_> = (0..victim)
        .flat_map(|host| installed_keys(&sim, host))
        .collect();
    assert!(
        installed_keys(&sim, victim).is_disjoint(&others),
        "the evicted node has keys that are in use"
    );
    sim.wait_for_convergence(seconds(60));
    assert_eq!(sim.lost, []);
    sim
}

#[test]
fn evicted_node_is_cut_off_immediately_and_never_gets_next_epoch() {
    evict_last_host(4, None, NetworkConditions::default());
    evict_last_host(sized(10, 20), None, NetworkConditions::default());
}

#[test]
fn eviction_at_any_rotation_step_loses_no_packets() {
    for after in (0..16_000).step_by(800) {
        evict_last_host(4, Some(after), NetworkConditions::default());
    }
}

/// Installing the new keys takes longer than the urgent rotation after an eviction waits. Nodes
/// that lack the new keys keep sending with the previous epoch's keys, which receivers accept
/// although that epoch is retired.
#[test]
fn eviction_with_slow_kernels_loses_no_packets() {
    // Both sizes take about the same time to install the SAs of all peers.
    let (hosts, sa_install_time) = sized((10, ms(64)), (30, ms(20)));
    let conditions = NetworkConditions {
        sa_install_time,
        ..NetworkConditions::default()
    };
    let sim = evict_last_host(hosts, None, conditions);
    let waited =
        |(_, step): &(_, RotationStep)| matches!(step, RotationStep::Activate(_, Readiness::All));
    assert!(!sim.rotation_steps.iter().any(waited));
}

#[test]
fn node_removes_its_keys_on_learning_of_eviction() {
    let mut sim = start_encrypted_cluster(1, 3, NetworkConditions::default());
    sim.evict(2);
    sim.hosts[2].ignores_log = false;
    sim.pull_now(2);
    sim.run(seconds(5));
    assert_eq!(sim.alarms, [(2, Alarm::Evicted)]);
    assert!(sim.hosts[2].kernel.peers.is_empty());
    let machine = sim.hosts[2].machine.as_ref().expect("alive");
    assert_eq!(
        machine.keys().rotation().records().count(),
        0,
        "the node kept its keys"
    );
}

#[test]
fn nodes_that_reconnect_within_one_epoch_never_reuse_a_key() {
    for seed in 0..sized(2, 6) {
        let conditions = match seed % 2 {
            0 => NetworkConditions::default(),
            _ => NetworkConditions::degraded(),
        };
        let mut sim = start_encrypted_cluster(seed, 2, conditions);
        let vni = sim.first_network();
        for round in 0..40 {
            // The container often restarts before both hosts have learned of its exit.
            sim.stop_container(1, vni, "web-1");
            sim.run(ms(3020 + 170 * (round % 9)));
            sim.attach(1, container_request("web-1"));
            sim.run(ms(20 + 900 * (round % 4)));
        }
        sim.run(seconds(30));
        sim.wait_for_convergence(seconds(120));
        assert_eq!(sim.cluster().epochs().current().number, 1);
    }
}

#[test]
fn last_container_exit_removes_the_nodes_sas() {
    let mut sim = start_encrypted_cluster(8, 3, NetworkConditions::default());
    let vni = sim.first_network();
    sim.stop_container(2, vni, "web-2");
    sim.run(seconds(30));
    let peers = |host: usize| sim.hosts[host].kernel.peers.len();
    assert_eq!([peers(0), peers(1), peers(2)], [1, 1, 0]);
    assert!(sim.tx_slot(0, 1).is_some() && sim.tx_slot(1, 0).is_some());
}

/// The peer learns that the last container has stopped only after the next one has started. It
/// removes the pair's SAs, and installs new ones when it learns of the new container.
#[test]
fn successor_of_the_last_container_loses_no_packets_once_it_is_announced() {
    let mut late_teardowns = 0;
    for pause in (5..200).step_by(15) {
        let conditions = NetworkConditions {
            delay: (ms(20), ms(100)),
            ..NetworkConditions::default()
        };
        let mut sim = start_encrypted_cluster(pause, 2, conditions);
        let vni = sim.first_network();
        let mut next = container_request("next");
        if pause % 2 == 0 {
            let own = sim.addresses(vni).filter(|(host, _)| *host == 1);
            next.addresses = own.map(|(_, address)| address).collect();
        }
        sim.stop_container(1, vni, "web-1");
        // The agent detaches the container after three seconds.
        sim.run(ms(3000 + pause));
        sim.attach(1, next);
        let is_connected = |sim: &mut Simulation| {
            let verdicts = sim
                .addresses(vni)
                .map(|(host, to)| sim.trace_frame(1 - host, vni, to));
            verdicts.eq([FrameVerdict::Delivered; 2]) && sim.find_endpoint_mismatch().is_none()
        };
        assert!(sim.run_until(seconds(5), ms(1), is_connected), "{pause} ms");
        let is_interrupted = sim.run_until(seconds(5), ms(1), |sim| !is_connected(sim));
        assert!(!is_interrupted, "{pause} ms");
        assert_eq!(sim.lost, [], "{pause} ms");
        late_teardowns += sim.late_teardowns;
    }
    assert!(late_teardowns > 0, "no pause caused the race");
}
