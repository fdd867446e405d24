//! Agents that live, in good and bad weather.

use std::time::Duration;

use overlay_core::key::{
    epochs::RotationPhase,
    rotation::{SaUsage, SlotKey, schedule::RotationStep},
};
use overlay_simulation::{NetworkConditions, Simulation, ms, seconds};

use crate::{assert_whole, started};

#[test]
fn twenty_rotations_lose_nothing() {
    let mut world = started(1, 5, NetworkConditions::default());
    for _ in 0..20 {
        world.rotate();
        world.wait_for_convergence(seconds(30));
        world.run(seconds(5));
    }
    assert_whole(&world, "calm");
}

#[test]
fn rotations_in_bad_weather_lose_nothing() {
    for seed in 0..6 {
        let mut world = started(seed, 4, NetworkConditions::degraded());
        for _ in 0..6 {
            world.rotate();
        }
        world.wait_for_convergence(seconds(120));
        assert_whole(&world, &format!("seed {seed}"));
    }
}

#[test]
fn fifty_nodes_rotate_in_seconds() {
    let mut world = started(1, 50, NetworkConditions::default());
    let start = world.clock();
    world.rotate();
    let is_activated = |(at, step): &&(_, RotationStep)| {
        *at >= start && matches!(step, RotationStep::Activate(..))
    };
    let (activated, _) = world
        .rotation_steps
        .iter()
        .find(is_activated)
        .expect("activated");
    assert!(
        activated.since(start) <= seconds(5),
        "{:?}",
        activated.since(start)
    );
    assert_whole(&world, "fifty");
}

#[test]
fn a_rotation_begins_by_itself_when_the_interval_is_over() {
    let mut world = started(1, 3, NetworkConditions::default());
    world.skip_time(Duration::from_secs(12 * 3600));
    world.run(seconds(120));
    assert_eq!(world.cluster().epochs().current().number, 2);
    world.wait_for_convergence(seconds(10));
    assert_whole(&world, "twelve hours");
}

#[test]
fn an_sa_near_its_limit_begins_a_rotation() {
    let mut world = started(1, 3, NetworkConditions::default());
    let peer = world.hosts[1].index.expect("joined");
    let slot: SlotKey = world.tx_slot(0, 1).expect("open");
    let usage = SaUsage {
        sequence: 1,
        bytes: 1 << 45,
    };
    let member = world.hosts[0].machine.as_mut().expect("alive");
    member.handle_usage(peer, slot, usage);
    world.run(seconds(120));
    let epochs = world.cluster().epochs();
    assert_eq!(
        (epochs.current().number, epochs.phase()),
        (2, RotationPhase::Stable),
        "one is enough"
    );
    assert_whole(&world, "volume");
}

#[test]
fn the_managers_may_be_gone_in_the_middle_of_every_step() {
    for after in (0..20_000).step_by(1000) {
        let mut world = started(after, 3, NetworkConditions::default());
        world.request_rotation();
        world.run(ms(after));
        (0..3).for_each(|host| world.hosts[host].partition = 1);
        world.run(seconds(60));
        (0..3).for_each(|host| world.hosts[host].partition = 0);
        world.run(seconds(60));
        world.wait_for_convergence(seconds(60));
        assert_whole(&world, &format!("after {after} ms"));
    }
}

#[test]
fn a_node_that_hears_of_every_step_late_loses_nothing() {
    for delay in [3, 9, 12, 20] {
        let mut world = started(delay, 4, NetworkConditions::default());
        world.hosts[3].log_delay = seconds(delay);
        for _ in 0..4 {
            world.rotate();
        }
        world.wait_for_convergence(seconds(90));
        assert_whole(&world, &format!("{delay} s late"));
    }
}

#[test]
fn slow_kernels_lose_nothing() {
    for seed in 0..4 {
        let weather = NetworkConditions {
            sa_install_time: ms(150),
            ..NetworkConditions::default()
        };
        let mut world = started(seed, 5, weather);
        for _ in 0..4 {
            world.rotate();
        }
        world.wait_for_convergence(seconds(60));
        assert_whole(&world, &format!("seed {seed}"));
    }
}

#[test]
fn a_kernel_that_refuses_sas_now_and_then_delays_and_breaks_nothing() {
    let mut world = started(9, 4, NetworkConditions::default());
    world.conditions.sa_failure_rate = 0.3;
    for _ in 0..5 {
        world.rotate();
        world.wait_for_convergence(seconds(60));
    }
    assert_eq!(world.lost, []);
}

#[test]
fn a_rotation_costs_two_short_messages_per_peer() {
    let mut world = started(1, 20, NetworkConditions::default());
    world.run(seconds(20));
    world
        .hosts
        .iter_mut()
        .for_each(|host| host.traffic = Default::default());
    world.rotate();
    let sent = world.traffic();
    let pairs = 20 * 19;
    assert!(sent.acknowledgements <= pairs * 5 / 2, "{sent:?}");
    assert!(sent.acknowledgement_bytes <= pairs * 600, "{sent:?}");
    assert!(
        sent.digests <= 20 * 60 && sent.digest_bytes <= 20 * 4000,
        "{sent:?}"
    );
}

#[test]
fn one_seed_is_one_run() {
    let run = |seed| {
        let mut world = started(seed, 5, NetworkConditions::degraded());
        world.rotate();
        (world.traffic(), world.rotation_steps.clone())
    };
    assert_eq!(run(3), run(3));
    assert_ne!(run(3), run(4));
}

/// Names of endpoints that are not there lead nowhere on any host.
#[test]
fn a_world_that_is_not_whole_is_found_out() {
    let mut world = started(2, 3, NetworkConditions::default());
    assert_eq!(world.find_endpoint_mismatch(), None);
    let vni = world.first_network();
    world.hosts[1].containers.remove(&(vni, "web-1".into()));
    assert!(world.find_endpoint_mismatch().is_some());
    let world: &mut Simulation = &mut world;
    world.hosts[2].kernel = Default::default();
    assert!(!world.broken_pairs().is_empty());
}

/// Traffic of a node in a rotation, and what it and the managers hold.
#[test]
fn nothing_grows_with_the_square_of_the_cluster() {
    let sizes = |hosts: usize| {
        let mut world = started(1, hosts, NetworkConditions::default());
        let before = world.traffic();
        world.rotate();
        let (after, each) = (world.traffic(), hosts as u64);
        let host = &world.hosts[hosts - 1];
        let view = host.machine.as_ref().expect("it runs").view();
        let snapshot = world.managers.snapshot();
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
                postcard::to_stdvec(view).expect("encodes").len() as u64,
            ),
            ("snapshot", snapshot.len() as u64),
            ("peers", host.kernel.peers.len() as u64),
        ]
    };
    for ((name, small), (_, large)) in sizes(15).into_iter().zip(sizes(60)) {
        println!("{name}: {small} at 15 nodes, {large} at 60");
        assert!(
            large <= 5 * small,
            "{name}: {small} at 15 nodes, {large} at 60"
        );
    }
}
