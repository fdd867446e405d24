//! Tests of hosts that resume from a memory snapshot, which restores their agent and their kernel.

use std::collections::BTreeSet;

use overlay_cluster::{checkpoint::Checkpoint, id::Generation};
use overlay_gossip::envelope::BootNonce;
use overlay_key_rotation::Direction;
use overlay_simulation::{NetworkConditions, Simulation, seconds};

use crate::{assert_no_loss_or_alarms, heartbeats::idle_cluster, start_encrypted_cluster};

const HOST: usize = 2;

fn cluster() -> Simulation {
    let mut sim = start_encrypted_cluster(1, 5, NetworkConditions::default());
    sim.run_resume_checks(2);
    sim
}

/// Returns the keys of the outbound SAs of [`HOST`], and the nonce that determines its gossip key.
fn keys(sim: &Simulation) -> (BTreeSet<u64>, BootNonce) {
    let host = &sim.hosts[HOST];
    let slots = host.kernel.peers.values().flat_map(|peer| &peer.slots);
    let outbound = slots.filter(|(key, _)| key.direction == Direction::Out);
    let data = outbound.flat_map(|(_, slot)| slot.keys.values().copied());
    let store = host.machine.as_ref().expect("alive").gossip().store();
    let record = store.node_record(host.id).expect("published").1;
    (data.collect(), record.boot)
}

fn assert_replaced(sim: &Simulation, old: &(BTreeSet<u64>, BootNonce), case: &str) {
    let (data, gossip) = keys(sim);
    assert!(data.is_disjoint(&old.0), "{case}: an old SA remains");
    assert_ne!(gossip, old.1, "{case}");
}

#[test]
fn resumed_host_replaces_its_data_and_gossip_keys_within_seconds() {
    for case in [
        "idle",
        "rotation",
        "restarts",
        "manager down",
        "peer down",
        "clock",
    ] {
        let mut sim = cluster();
        let old = keys(&sim);
        match case {
            "rotation" => sim.request_rotation(),
            "restarts" => (0..3).for_each(|_| {
                sim.kill(HOST);
                sim.start(HOST);
                sim.run_resume_checks(5);
            }),
            "manager down" => sim.kill(0),
            "peer down" | "clock" => sim.kill(3),
            _ => {}
        }
        sim.run_resume_checks(if case == "rotation" { 120 } else { 3 });
        // The second resume must not derive the keys of the first one again.
        for _ in 0..2 {
            sim.resume_from(HOST, cluster());
            if case == "clock" {
                // The clock is corrected before a witness responds.
                let wall = sim.clock().saturating_add(seconds(60));
                let machine = sim.hosts[HOST].machine.as_mut().expect("alive");
                machine.check_for_resume(wall, sim.now, &mut sim.rng);
            }
            assert_eq!(keys(&sim).0, old.0, "the simulation must be deterministic");
            sim.run_resume_checks(1);
            assert_replaced(&sim, &old, case);
            sim.run_resume_checks(4);
            let is_up = |host: usize| sim.hosts[host].machine.is_some();
            let mut broken = sim.broken_pairs();
            broken.retain(|&(from, to, _)| is_up(from) && is_up(to));
            assert_eq!(broken, [], "{case}");
        }
        sim.run_resume_checks(30);
        let running = sim.running_hosts().count();
        for machine in sim.hosts.iter().filter_map(|host| host.machine.as_ref()) {
            assert_eq!(machine.keys().rotation().alarms().next(), None, "{case}");
            assert_eq!(
                machine.reachability().up_nodes().len(),
                running - 1,
                "{case}"
            );
        }
    }
}

#[test]
fn host_without_sas_notices_a_resume_although_its_witnesses_take_turns() {
    for lost in [None, Some(0), Some(1), Some(3), Some(4)] {
        let mut sim = idle_cluster(1, 5, false);
        let old = keys(&sim);
        sim.run_resume_checks(4);
        lost.into_iter().for_each(|host| sim.kill(host));
        sim.resume_from(HOST, idle_cluster(1, 5, false));
        sim.run_resume_checks(1 + u32::from(lost.is_some()));
        assert_replaced(&sim, &old, &format!("{lost:?} is down"));
    }
}

#[test]
fn clock_step_replaces_all_keys_without_loss() {
    let mut sim = cluster();
    let old = keys(&sim);
    sim.skip_time(seconds(5));
    for _ in 0..30 {
        sim.run_resume_checks(1);
        for machine in sim.hosts.iter().filter_map(|host| host.machine.as_ref()) {
            assert_eq!(machine.reachability().up_nodes().len(), 4);
            assert_eq!(machine.keys().last_nonce_exposure(), None);
        }
    }
    assert_replaced(&sim, &old, "clock step");
    assert_no_loss_or_alarms(&sim, "clock step");
}

#[test]
fn forged_and_replayed_checkpoints_change_no_key() {
    let mut sim = cluster();
    let old = keys(&sim);
    let sign = |host: usize, position| {
        Checkpoint::sign(sim.cluster().id(), &sim.hosts[host].key, position)
    };
    let replayed = sign(HOST, (Generation(1), 1));
    let mut forged = sign(1, (Generation(9), 9));
    forged.node = replayed.node;
    for host in 0..sim.hosts.len() {
        for checkpoint in [replayed, forged] {
            let from = sim.hosts[1].address;
            let machine = sim.hosts[host].machine.as_mut().expect("alive");
            machine.handle_datagram(from, &checkpoint.encode(), sim.now, &mut sim.rng);
        }
    }
    sim.run_resume_checks(5);
    assert_eq!(keys(&sim), old);
    // The forged checkpoint must not have displaced the real ones either.
    sim.resume_from(HOST, cluster());
    sim.run_resume_checks(1);
    assert_replaced(&sim, &old, "resume");
}
