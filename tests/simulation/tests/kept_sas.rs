//! Tests that a host whose agent misses key rotations keeps its encrypted traffic.
//!
//! Host 0 is the only manager.

use overlay_simulation::{FrameVerdict, NetworkConditions, Simulation, ms, seconds};

use crate::{assert_no_loss_or_alarms, sized, start_encrypted_cluster};

/// The host that misses the rotations.
const ABSENT: usize = 2;

/// Checks that the containers of the first three hosts reach each other.
#[track_caller]
fn assert_traffic(sim: &Simulation, context: &str) {
    let vni = sim.first_network();
    for (to, address) in sim.addresses(vni).filter(|(host, _)| *host < 3) {
        for from in 0..3 {
            let verdict = sim.trace_frame(from, vni, address);
            assert_eq!(
                verdict,
                FrameVerdict::Delivered,
                "{context}: {from} to {to}"
            );
        }
    }
}

fn is_overdue(sim: &Simulation, host: usize, peer: usize) -> bool {
    let machine = sim.hosts[host].machine.as_ref().expect("a running agent");
    let peer = sim.hosts[peer].index.expect("joined");
    machine.keys().rotation().is_overdue(peer)
}

/// Checks that the first three hosts end up with one key slot per peer and direction, without loss.
fn assert_recovery(sim: &mut Simulation, context: &str) {
    sim.wait_for_convergence(seconds(120));
    let is_clean = sim.run_until(seconds(120), ms(250), |sim| {
        let mut peers = sim.hosts[..3]
            .iter()
            .flat_map(|it| it.kernel.peers.values());
        peers.all(|peer| peer.slots.len() == 2)
    });
    assert!(is_clean, "{context}: old SAs remain");
    assert!(!is_overdue(sim, 1, ABSENT), "{context}");
    assert_traffic(sim, context);
    assert_no_loss_or_alarms(sim, context);
}

#[test]
fn stopped_agent_keeps_its_traffic_through_rotations_and_restarts_of_its_peers() {
    let mut sim = start_encrypted_cluster(1, 3, NetworkConditions::default());
    sim.kill(ABSENT);
    // The slot numbers of the running pair wrap around at full size.
    for round in 0..sized(12, 300) {
        sim.rotate();
        if round % 3 == 2 {
            sim.kill(round % 2);
            sim.start(round % 2);
        }
        sim.run(seconds(20));
        assert_traffic(&sim, &format!("round {round}"));
        assert!(is_overdue(&sim, 1, ABSENT) && !is_overdue(&sim, 1, 0));
    }
    sim.run(seconds(3600));
    assert_traffic(&sim, "an hour later");
    sim.start(ABSENT);
    assert_recovery(&mut sim, "return");
}

/// The agent may stop after its peers have switched to the new epoch, but before it has done so.
#[test]
fn agent_that_stops_at_any_rotation_step_keeps_its_traffic() {
    for action in (1..100).step_by(sized(4, 1)) {
        let conditions = match action % 3 {
            0 => NetworkConditions::degraded(),
            _ => NetworkConditions::default(),
        };
        let context = format!("after action {action}");
        let mut sim = start_encrypted_cluster(action as u64, 3, conditions);
        sim.hosts[ABSENT].crash_after = Some(sim.hosts[ABSENT].actions + action);
        (0..3).for_each(|_| sim.rotate());
        sim.run(seconds(30));
        assert!(sim.hosts[ABSENT].machine.is_none(), "{context}");
        assert_traffic(&sim, &context);
        sim.start(ABSENT);
        assert_recovery(&mut sim, &context);
    }
}

#[test]
fn pair_of_stopped_agents_keeps_its_traffic_and_returns_in_different_epochs() {
    let mut sim = start_encrypted_cluster(2, 3, NetworkConditions::default());
    for host in [ABSENT, 1] {
        sim.kill(host);
        (0..2).for_each(|_| sim.rotate());
    }
    for host in [ABSENT, 1] {
        sim.run(seconds(30));
        assert_traffic(&sim, &format!("before host {host} starts"));
        sim.start(host);
        sim.rotate();
    }
    assert_recovery(&mut sim, "return");
}

#[test]
fn agent_that_hears_nothing_during_rotations_keeps_its_traffic() {
    let mut sim = start_encrypted_cluster(3, 3, NetworkConditions::default());
    sim.set_partition(ABSENT, 1);
    (0..4).for_each(|_| sim.rotate());
    sim.run(seconds(30));
    assert_traffic(&sim, "cut off");
    sim.set_partition(ABSENT, 0);
    assert_recovery(&mut sim, "return");
}

#[test]
fn eviction_cuts_off_only_the_evicted_node_while_an_agent_is_stopped() {
    const EVICTED: usize = 3;
    let mut sim = start_encrypted_cluster(4, 4, NetworkConditions::default());
    let evicted = sim.hosts[EVICTED].index.expect("joined");
    let knows = |sim: &Simulation, host: usize| sim.hosts[host].kernel.peers.contains_key(&evicted);
    // The running hosts have only kept SAs for the node when it is evicted.
    [ABSENT, EVICTED].into_iter().for_each(|it| sim.kill(it));
    sim.rotate();
    sim.run(seconds(30));
    assert!(is_overdue(&sim, 1, EVICTED));
    sim.evict(EVICTED);
    sim.run(seconds(1));
    assert!(!knows(&sim, 0) && !knows(&sim, 1));
    sim.run(seconds(120));
    assert_eq!(sim.cluster().epochs().current().number, 3);
    assert_traffic(&sim, "eviction");

    sim.start(ABSENT);
    sim.run(seconds(1));
    assert!(!knows(&sim, ABSENT));
    assert_recovery(&mut sim, "return");
}

#[test]
fn running_pair_replaces_its_sas_before_the_maximum_age_that_ends_kept_sas() {
    let mut sim = start_encrypted_cluster(5, 4, NetworkConditions::default());
    // One side's limit is enough, and the pair needs no manager.
    sim.hosts[1].settings.max_key_age = seconds(60);
    sim.kill(1);
    sim.start(1);
    sim.run(seconds(10));
    sim.kill(0);
    sim.run(seconds(25));
    assert!(sim.tx_slot(1, 0).is_some());
    let is_closed = |sim: &mut Simulation| !sim.broken_pairs().is_empty();
    assert!(!sim.run_until(seconds(300), ms(50), is_closed));
    assert_eq!(sim.lost, []);
    assert_eq!(sim.tx_slot(1, 0), None);
    assert!(sim.tx_slot(2, 0).is_some());
    sim.start(0);
    sim.wait_for_convergence(seconds(60));
}
