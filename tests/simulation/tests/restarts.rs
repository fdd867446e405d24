//! Tests of agent crashes, host reboots, and nodes that miss key rotations.

use std::collections::BTreeSet;

use overlay_cluster::key::epochs::RotationPhase;
use overlay_dataplane::desired::DataPlane;
use overlay_key_rotation::Alarm;
use overlay_simulation::{NetworkConditions, Simulation, container_request, ms, seconds};

use crate::{assert_no_loss_or_alarms, sized, start_encrypted_cluster};

/// Runs a rotation in which the last host's agent crashes after `actions` actions and restarts
/// `down` milliseconds later. Returns `false` if the agent never performed that many actions.
fn rotate_with_crash(seed: u64, actions: usize, down: u64, conditions: NetworkConditions) -> bool {
    let mut sim = start_encrypted_cluster(seed, 3, conditions);
    sim.hosts[2].crash_after = Some(sim.hosts[2].actions + actions);
    sim.request_rotation();
    let died = sim.run_until(seconds(40), ms(10), |sim| sim.hosts[2].machine.is_none());
    if !died {
        return false;
    }
    sim.run(ms(down));
    sim.start(2);
    let finished = sim.run_until(seconds(180), ms(100), |sim| {
        let epochs = sim.cluster().epochs();
        epochs.phase() == RotationPhase::Stable && epochs.current().number == 2
    });
    assert!(
        finished,
        "the rotation did not finish: {:?}",
        sim.cluster().epochs().phase()
    );
    sim.wait_for_convergence(seconds(60));
    assert_no_loss_or_alarms(&sim, &format!("after action {actions}, seed {seed}"));
    true
}

#[test]
fn restart_at_any_rotation_step_loses_no_packets() {
    for action in (1..100).step_by(3) {
        assert!(
            rotate_with_crash(3, action, 1000, NetworkConditions::default()),
            "the agent never reached the crash point"
        );
    }
    for action in (1..100).step_by(9) {
        assert!(
            rotate_with_crash(action as u64, action, 300, NetworkConditions::degraded()),
            "the agent never reached the crash point"
        );
    }
}

#[test]
fn traffic_to_a_stopped_agent_survives_restarts_of_all_other_agents() {
    // Host 0 is the first manager.
    for (hosts, down) in [(2, 1), (2, 0), (4, 3), (4, 0)] {
        let mut sim = start_encrypted_cluster(11, hosts, NetworkConditions::default());
        let others = (0..hosts).filter(|host| *host != down);
        let is_cut_off = |sim: &mut Simulation| {
            others.clone().any(|host| {
                let plan = sim.hosts[host].kernel.plan.as_ref().expect("a data plane");
                plan.remote_endpoints.len() != hosts - 1 || sim.tx_slot(host, down).is_none()
            })
        };
        let context = format!("{hosts} hosts, host {down} is down");
        sim.kill(down);
        for _ in 0..2 {
            others.clone().for_each(|host| sim.kill(host));
            others.clone().for_each(|host| sim.start(host));
            assert!(
                !sim.run_until(seconds(150), ms(100), is_cut_off),
                "{context}"
            );
        }
        sim.start(down);
        assert!(!sim.run_until(seconds(20), ms(1), is_cut_off), "{context}");
        sim.wait_for_convergence(seconds(60));
        assert_eq!(
            (&sim.lost[..], sim.expected_losses),
            (&[][..], 0),
            "{context}"
        );
    }
}

#[test]
fn crash_looping_agents_lose_no_packets() {
    let mut sim = start_encrypted_cluster(5, 4, NetworkConditions::default());
    for round in 0..60 {
        let host = 2 + round % 2;
        sim.kill(host);
        sim.run(ms(100));
        sim.start(host);
        sim.run(ms(400 + 97 * round as u64 % 1500));
    }
    sim.wait_for_convergence(seconds(60));
    assert_no_loss_or_alarms(&sim, "crashes");
}

/// Repeated restarts leave more IPsec key slots in the kernel than the limit per peer allows, and
/// the peers may be sending with the keys of any of those slots.
#[test]
fn repeated_crashes_during_rotation_lose_no_packets() {
    for seed in 0..sized(20, 60) {
        let conditions = match seed % 2 {
            0 => NetworkConditions::default(),
            _ => NetworkConditions::degraded(),
        };
        let mut sim = start_encrypted_cluster(seed, 3, conditions);
        sim.request_rotation();
        for death in 0..2 + seed % 4 {
            sim.run(ms(100 + 371 * (seed + 7 * death) % 3000));
            sim.kill(2);
            sim.run(ms(100));
            sim.start(2);
        }
        sim.run(seconds(60));
        sim.wait_for_convergence(seconds(120));
        assert_no_loss_or_alarms(&sim, &format!("seed {seed}"));
    }
}

#[test]
fn key_slot_numbers_wrap_around_after_many_restarts_without_packet_loss() {
    let mut sim = start_encrypted_cluster(6, 2, NetworkConditions::default());
    for _ in 0..150 {
        sim.kill(1);
        sim.start(1);
        sim.run(seconds(10));
        assert_eq!(sim.broken_pairs(), []);
    }
    assert_no_loss_or_alarms(&sim, "many restarts");
}

#[test]
fn rebooted_host_reconnects_to_peers() {
    for seed in 0..sized(3, 10) {
        let mut sim = start_encrypted_cluster(seed, 3, NetworkConditions::default());
        for _ in 0..5 {
            sim.lose_power(2);
            sim.run(seconds(2));
            sim.start(2);
            sim.attach(2, container_request("web-2"));
            sim.run(seconds(1));
            sim.wait_for_convergence(seconds(40));
        }
        assert_eq!(sim.lost, []);
    }
}

/// Rotates the keys `epochs` times while one node is down, then restarts the node and checks that
/// it recovers.
fn rotate_with_node_down(epochs: u32, reboots: bool) -> Simulation {
    let mut sim = start_encrypted_cluster(u64::from(epochs), 5, NetworkConditions::default());
    let offline_peer = sim.hosts[4].index.expect("joined");
    sim.kill(4);
    if reboots {
        sim.lose_power(4);
    }
    for _ in 0..epochs {
        sim.rotate();
    }
    sim.run(seconds(30));
    for host in &sim.hosts[..4] {
        assert!(host.kernel.peers.contains_key(&offline_peer));
    }
    sim.start(4);
    if reboots {
        sim.attach(4, container_request("web-4"));
        sim.run(seconds(1));
    }
    sim.wait_for_convergence(seconds(40));
    sim.rotate();
    sim.wait_for_convergence(seconds(10));
    assert_eq!((&sim.lost[..], &sim.alarms[..]), (&[][..], &[][..]));
    sim
}

#[test]
fn node_recovers_after_missing_several_epochs() {
    for epochs in [0, 1, 2, 6] {
        let sim = rotate_with_node_down(epochs, false);
        assert_eq!(sim.expected_losses, 0, "{epochs} epochs");
        rotate_with_node_down(epochs, true);
    }
}

#[test]
fn partitioned_minority_recovers_after_several_epochs() {
    for epochs in [0, 1, 2, 6] {
        let mut sim = start_encrypted_cluster(epochs, 5, NetworkConditions::default());
        sim.set_partition(3, 1);
        sim.set_partition(4, 1);
        for _ in 0..epochs {
            sim.rotate();
        }
        sim.run(seconds(30));
        sim.set_partition(3, 0);
        sim.set_partition(4, 0);
        sim.wait_for_convergence(seconds(90));
        sim.rotate();
        sim.wait_for_convergence(seconds(10));
        assert_eq!(sim.lost, []);
    }
}

#[test]
fn node_restored_from_vm_snapshot_detects_its_outdated_restart_counter() {
    let mut sim = start_encrypted_cluster(1, 3, NetworkConditions::default());
    for _ in 0..3 {
        sim.kill(2);
        sim.start(2);
        sim.run(seconds(10));
    }
    // Simulate restoring a VM snapshot: the kernel state is lost and the generation counter goes
    // backwards.
    sim.lose_power(2);
    sim.hosts[2].disk.generation = 1;
    sim.start(2);
    sim.attach(2, container_request("web-2"));
    sim.run(seconds(30));
    let behind = |(host, alarm): &(usize, Alarm)| {
        *host == 2 && matches!(alarm, Alarm::GenerationBehind { .. } | Alarm::Cloned { .. })
    };
    assert!(sim.alarms.iter().any(behind) || sim.hosts[2].disk.generation > 4);
    sim.kill(2);
    sim.start(2);
    sim.wait_for_convergence(seconds(40));
}

#[test]
fn reverted_node_that_repeats_a_generation_reconnects_in_a_later_epoch() {
    for rotations in 0..4 {
        let mut sim = start_encrypted_cluster(rotations, 3, NetworkConditions::default());
        let snapshot = sim.snapshot_disk(2);
        sim.kill(2);
        sim.start(2);
        sim.run(seconds(10));
        // Each rotation raises the sequence numbers that the peers have seen.
        (0..rotations).for_each(|_| sim.rotate());
        sim.revert_disk(&snapshot);
        // The peers then have no old ephemeral key that would reveal the repeated generation.
        sim.rotate();
        sim.start(2);
        sim.attach(2, container_request("web-2"));
        sim.run(seconds(10));
        sim.wait_for_convergence(seconds(40));
    }
}

#[test]
fn first_data_plane_after_agent_restart_keeps_existing_endpoints_and_sas() {
    let mut sim = start_encrypted_cluster(7, 3, NetworkConditions::default());
    let plan = |sim: &Simulation| sim.hosts[2].kernel.plan.clone().expect("a plan");
    let sas = |plan: &DataPlane| {
        let peers = plan.peers.values();
        let sas = peers.map(|peer| {
            let sas = peer.sas.iter().map(|sa| (sa.direction, sa.slot, sa.lane));
            (peer.index, peer.transmit, sas.collect::<BTreeSet<_>>())
        });
        sas.collect::<Vec<_>>()
    };
    let before = plan(&sim);
    for is_view_older in [false, true] {
        sim.kill(2);
        let own = sim.hosts[2].id;
        let view = sim.hosts[2]
            .disk
            .view
            .as_mut()
            .expect("the host has a stored view");
        if is_view_older {
            view.leases.retain(|node, _| *node == own);
        }
        sim.start(2);
        sim.hosts[2].kernel.plan = None;
        sim.run(ms(3));
        let after = plan(&sim);
        assert_eq!(after.remote_endpoints, before.remote_endpoints);
        assert_eq!(after.local_endpoints, before.local_endpoints);
        assert_eq!(sas(&after).len(), 2);
        for ((peer, transmit, after), (_, sent, before)) in sas(&after).iter().zip(&sas(&before)) {
            assert_eq!(transmit, sent, "{peer}");
            assert!(after.is_superset(before), "{peer}");
        }
    }
}
