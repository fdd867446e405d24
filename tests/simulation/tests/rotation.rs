//! Tests of key rotation without agent crashes, under good and degraded network conditions.

use std::time::Duration;

use overlay_cluster::{
    key::epochs::{RotationPhase, RotationPolicy},
    replicated::command::Command,
};
use overlay_ebpf::abi::PeerIndex;
use overlay_key_rotation::{Direction, SaUsage, SlotKey, schedule::RotationStep};
use overlay_simulation::{NetworkConditions, Simulation, ms, seconds};

use crate::{assert_no_loss_or_alarms, sized, start_encrypted_cluster};

#[test]
fn twenty_rotations_lose_no_packets() {
    let mut sim = start_encrypted_cluster(1, 5, NetworkConditions::default());
    for _ in 0..20 {
        sim.rotate();
        sim.wait_for_convergence(seconds(30));
        sim.run(seconds(5));
    }
    assert_no_loss_or_alarms(&sim, "default conditions");
}

#[test]
fn rotations_on_degraded_network_lose_no_packets() {
    for seed in 0..sized(3, 6) {
        let mut sim = start_encrypted_cluster(seed, 4, NetworkConditions::degraded());
        for _ in 0..6 {
            sim.rotate();
        }
        sim.wait_for_convergence(seconds(120));
        assert_no_loss_or_alarms(&sim, &format!("seed {seed}"));
    }
}

fn assert_rotates_in_seconds(sim: &mut Simulation) {
    let start = sim.clock();
    sim.rotate();
    let is_activated = |(at, step): &&(_, RotationStep)| {
        *at >= start && matches!(step, RotationStep::Activate(..))
    };
    let (activated, _) = sim
        .rotation_steps
        .iter()
        .find(is_activated)
        .expect("activated");
    assert!(
        activated.since(start) <= seconds(5),
        "{:?}",
        activated.since(start)
    );
    assert_no_loss_or_alarms(sim, &format!("{} nodes", sim.hosts.len()));
}

#[test]
fn rotation_starts_when_interval_elapses() {
    let mut sim = start_encrypted_cluster(1, 3, NetworkConditions::default());
    sim.skip_time(Duration::from_secs(12 * 3600));
    sim.run(seconds(120));
    assert_eq!(sim.cluster().epochs().current().number, 2);
    sim.wait_for_convergence(seconds(10));
    assert_no_loss_or_alarms(&sim, "twelve hours");
}

fn report_usage(sim: &mut Simulation, host: usize, slot: (PeerIndex, SlotKey), usage: SaUsage) {
    let machine = sim.hosts[host].machine.as_mut().expect("alive");
    machine.handle_usage(&[(slot, usage)].into(), sim.now, &mut sim.rng);
    sim.process_actions(host);
}

/// Reports `usage` for the SAs from host 1 to host 2 on each of the `observers`. Returns whether
/// the pair then replaces these SAs.
fn is_replaced_after(sim: &mut Simulation, observers: &[usize], usage: SaUsage) -> bool {
    let before = sim.tx_slot(1, 2).expect("open");
    for &host in observers {
        let peer = sim.hosts[3 - host].index.expect("joined");
        let direction = [Direction::Out, Direction::In][host - 1];
        report_usage(
            sim,
            host,
            (
                peer,
                SlotKey {
                    direction,
                    ..before
                },
            ),
            usage,
        );
    }
    sim.run(seconds(3));
    sim.tx_slot(1, 2).expect("open") != before
}

#[test]
fn either_node_of_a_pair_replaces_busy_sas_without_a_manager_or_loss() {
    let mut sim = start_encrypted_cluster(1, 3, NetworkConditions::default());
    sim.kill(0);
    let usage = |sequence| SaUsage {
        sequence,
        ..SaUsage::default()
    };
    assert!(!is_replaced_after(&mut sim, &[1, 2], usage((1 << 30) - 1)));
    // The slot numbers wrap within these rounds.
    for observers in [&[1][..], &[2], &[1, 2]].repeat(90) {
        assert!(is_replaced_after(&mut sim, observers, usage(1 << 30)));
    }
    assert_eq!(sim.cluster().epochs().current().number, 1);
    assert_no_loss_or_alarms(&sim, "packet limit");
}

#[test]
fn rejected_packets_cause_at_most_one_replacement_per_minute() {
    let mut sim = start_encrypted_cluster(1, 3, NetworkConditions::default());
    let usage = SaUsage {
        has_regressed: true,
        ..SaUsage::default()
    };
    let rounds = (0..30).filter(|_| is_replaced_after(&mut sim, &[2], usage));
    assert_eq!(Vec::from_iter(rounds), [0, 20]);
    assert_no_loss_or_alarms(&sim, "replayed packets");
}

#[test]
fn sa_near_its_byte_limit_triggers_key_rotation() {
    let mut sim = start_encrypted_cluster(1, 3, NetworkConditions::default());
    let peer = sim.hosts[1].index.expect("joined");
    let slot: SlotKey = sim.tx_slot(0, 1).expect("open");
    let usage = SaUsage {
        sequence: 1,
        bytes: 1 << 45,
        has_regressed: false,
    };
    report_usage(&mut sim, 0, (peer, slot), usage);
    sim.run(seconds(120));
    let epochs = sim.cluster().epochs();
    assert_eq!(
        (epochs.current().number, epochs.phase()),
        (2, RotationPhase::Stable),
        "expected exactly one rotation"
    );
    assert_no_loss_or_alarms(&sim, "volume");
}

#[test]
fn rotation_survives_manager_outage_at_any_step() {
    for after in (0..20_000).step_by(1000) {
        let mut sim = start_encrypted_cluster(after, 3, NetworkConditions::default());
        sim.request_rotation();
        sim.run(ms(after));
        (0..3).for_each(|host| sim.hosts[host].partition = 1);
        sim.run(seconds(60));
        (0..3).for_each(|host| sim.hosts[host].partition = 0);
        sim.run(seconds(60));
        sim.wait_for_convergence(seconds(60));
        assert_no_loss_or_alarms(&sim, &format!("after {after} ms"));
    }
}

#[test]
fn node_with_lagging_cluster_log_loses_no_packets_during_key_rotation() {
    for delay in [3, 9, 12, 20] {
        let mut sim = start_encrypted_cluster(delay, 4, NetworkConditions::default());
        sim.hosts[3].log_delay = seconds(delay);
        for _ in 0..4 {
            sim.rotate();
        }
        sim.wait_for_convergence(seconds(90));
        assert_no_loss_or_alarms(&sim, &format!("{delay} s late"));
    }
}

#[test]
fn rotations_with_slow_sa_installation_lose_no_packets() {
    for seed in 0..sized(2, 4) {
        let conditions = NetworkConditions {
            sa_install_time: ms(150),
            ..NetworkConditions::default()
        };
        let mut sim = start_encrypted_cluster(seed, 5, conditions);
        for _ in 0..4 {
            sim.rotate();
        }
        sim.wait_for_convergence(seconds(60));
        assert_no_loss_or_alarms(&sim, &format!("seed {seed}"));
    }
}

#[test]
fn intermittent_sa_install_failures_lose_no_packets() {
    for seed in 0..sized(3, 24) {
        let mut sim = start_encrypted_cluster(seed, 4, NetworkConditions::default());
        // A series of failures can outlast the simulator's short deadline and grace period.
        sim.commit(Command::SetRotationPolicy(RotationPolicy::default()));
        sim.conditions.sa_failure_rate = 0.3;
        for _ in 0..5 {
            sim.rotate();
            sim.wait_for_convergence(seconds(60));
        }
        assert_eq!(sim.lost, [], "seed {seed}");
    }
}

#[test]
fn a_rotation_costs_at_most_four_short_messages_per_peer() {
    let mut sim = start_encrypted_cluster(1, 20, NetworkConditions::default());
    sim.run(seconds(20));
    sim.hosts
        .iter_mut()
        .for_each(|host| host.traffic = Default::default());
    sim.rotate();
    // Include the messages that end the old SAs.
    sim.run(seconds(60));
    let sent = sim.traffic();
    let pairs = 20 * 19;
    assert!(sent.acknowledgements <= pairs * 4, "{sent:?}");
    assert!(sent.acknowledgement_bytes <= pairs * 1000, "{sent:?}");
    assert!(
        sent.digests <= 20 * 60 && sent.digest_bytes <= 20 * 4000,
        "{sent:?}"
    );
}

#[test]
fn simulation_is_deterministic_per_seed() {
    let run = |seed| {
        let mut sim = start_encrypted_cluster(seed, 5, NetworkConditions::degraded());
        sim.rotate();
        (sim.traffic(), sim.rotation_steps.clone())
    };
    assert_eq!(run(3), run(3));
    assert_ne!(run(3), run(4));
}

/// The convergence checks themselves must detect a stale endpoint and a kernel that has lost its
/// SAs.
#[test]
fn simulator_convergence_checks_detect_stale_endpoint_and_lost_sas() {
    let mut sim = start_encrypted_cluster(2, 3, NetworkConditions::default());
    assert_eq!(sim.find_endpoint_mismatch(), None);
    let vni = sim.first_network();
    sim.hosts[1].containers.remove(&(vni, "web-1".into()));
    assert!(sim.find_endpoint_mismatch().is_some());
    let sim: &mut Simulation = &mut sim;
    sim.hosts[2].kernel = Default::default();
    assert!(!sim.broken_pairs().is_empty());
}

/// Compares three sizes between a cluster and one with four times as many nodes: a node's traffic
/// during a key rotation, its cluster view, and the managers' snapshot. Both clusters must rotate
/// within seconds.
#[test]
fn per_node_traffic_and_state_grow_at_most_linearly() {
    let sizes = |hosts: usize| {
        let mut sim = start_encrypted_cluster(1, hosts, NetworkConditions::default());
        let before = sim.traffic();
        assert_rotates_in_seconds(&mut sim);
        let (after, each) = (sim.traffic(), hosts as u64);
        let host = &sim.hosts[hosts - 1];
        let view = host.machine.as_ref().expect("the agent is running").view();
        let snapshot = sim.managers.snapshot();
        [
            (
                "datagrams",
                (after.datagram_bytes - before.datagram_bytes) / each,
            ),
            (
                "messages to peers",
                (after.acknowledgement_bytes - before.acknowledgement_bytes) / each,
            ),
            ("reports", (after.digest_bytes - before.digest_bytes) / each),
            (
                "view",
                postcard::to_vec(view).expect("encodes").len() as u64,
            ),
            ("snapshot", snapshot.len() as u64),
            ("peers", host.kernel.peers.len() as u64),
        ]
    };
    let hosts = sized(7, 15);
    for ((name, small), (_, large)) in sizes(hosts).into_iter().zip(sizes(4 * hosts)) {
        let growth = format!("{name}: {small} at {hosts} nodes, {large} at {}", 4 * hosts);
        println!("{growth}");
        assert!(large <= 5 * small, "{growth}");
    }
}

#[test]
fn busy_pair_has_all_lanes_across_rotations_and_other_pairs_stay_small() {
    for seed in 1..=5 {
        let mut sim = start_encrypted_cluster(seed, 3, NetworkConditions::default());
        let index = |sim: &Simulation, host: usize| sim.hosts[host].index.expect("joined");
        let lanes = |sim: &Simulation| {
            [(1, 2), (2, 1), (0, 2)].map(|(from, to)| {
                let machine = sim.hosts[from].machine.as_ref().expect("alive");
                machine
                    .keys()
                    .rotation()
                    .transmit(index(sim, to))
                    .map(|it| it.lanes)
            })
        };
        let usual = lanes(&sim);
        for is_busy in [true, false] {
            // The request arrives in another phase of a rotation for each seed.
            sim.request_rotation();
            sim.run(Duration::from_millis(200 * seed));
            let requests = [(index(&sim, 1), is_busy.then(Default::default))].into();
            let machine = sim.hosts[2].machine.as_mut().expect("alive");
            machine.request_spreading(&requests, sim.now, &mut sim.rng);
            sim.process_actions(2);
            let expected = [
                if is_busy { Some(16) } else { usual[0] },
                usual[1],
                usual[2],
            ];
            for time in [3, 120] {
                sim.run(seconds(time));
                assert_eq!(lanes(&sim), expected, "seed {seed}");
            }
        }
        assert_no_loss_or_alarms(&sim, "busy pair");
    }
}
