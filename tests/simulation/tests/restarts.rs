//! Agents that die and come back, machines that reboot, nodes that sleep.

use std::collections::BTreeSet;

use overlay_core::{
    dataplane::desired::DataPlane,
    key::{epochs::RotationPhase, rotation::Alarm},
};
use overlay_simulation::{NetworkConditions, Simulation, container_request, ms, seconds};

use crate::{assert_whole, started};

/// One rotation in which the agent of the last host dies after so many actions, and is back a moment later. Whether it came
/// so far.
fn dies_after(seed: u64, actions: usize, down: u64, weather: NetworkConditions) -> bool {
    let mut world = started(seed, 3, weather);
    world.hosts[2].crash_after = Some(world.hosts[2].actions + actions);
    world.request_rotation();
    let died = world.run_until(seconds(40), ms(10), |world| {
        world.hosts[2].machine.is_none()
    });
    if !died {
        return false;
    }
    world.run(ms(down));
    world.start(2);
    let ends = world.run_until(seconds(180), ms(100), |world| {
        let epochs = world.cluster().epochs();
        epochs.phase() == RotationPhase::Stable && epochs.current().number == 2
    });
    assert!(
        ends,
        "the rotation ends: {:?}",
        world.cluster().epochs().phase()
    );
    world.wait_for_convergence(seconds(60));
    assert_whole(&world, &format!("after action {actions}, seed {seed}"));
    true
}

#[test]
fn a_restart_at_every_step_of_a_rotation_loses_nothing() {
    for action in (1..100).step_by(3) {
        assert!(
            dies_after(3, action, 1000, NetworkConditions::default()),
            "it does so much"
        );
    }
    for action in (1..100).step_by(9) {
        dies_after(action as u64, action, 300, NetworkConditions::degraded());
    }
}

#[test]
fn agents_that_crash_again_and_again_keep_their_traffic() {
    let mut world = started(5, 4, NetworkConditions::default());
    for round in 0..60 {
        let host = 2 + round % 2;
        world.kill(host);
        world.run(ms(100));
        world.start(host);
        world.run(ms(400 + 97 * round as u64 % 1500));
    }
    world.wait_for_convergence(seconds(60));
    assert_whole(&world, "crashes");
}

/// It leaves more slots than fit, and its peers may send in any of them.
#[test]
fn an_agent_that_dies_again_and_again_within_a_rotation_loses_nothing() {
    for seed in 0..60 {
        let weather = match seed % 2 {
            0 => NetworkConditions::default(),
            _ => NetworkConditions::degraded(),
        };
        let mut world = started(seed, 3, weather);
        world.request_rotation();
        for death in 0..2 + seed % 4 {
            world.run(ms(100 + 371 * (seed + 7 * death) % 3000));
            world.kill(2);
            world.run(ms(100));
            world.start(2);
        }
        world.run(seconds(60));
        world.wait_for_convergence(seconds(120));
        assert_whole(&world, &format!("seed {seed}"));
    }
}

#[test]
fn slots_come_round_when_agents_restart_for_ever() {
    let mut world = started(6, 2, NetworkConditions::default());
    for _ in 0..150 {
        world.kill(1);
        world.start(1);
        world.run(seconds(10));
        assert_eq!(world.broken_pairs(), []);
    }
    assert_whole(&world, "for ever");
}

#[test]
fn a_machine_that_reboots_meets_its_peers_again() {
    for seed in 0..10 {
        let mut world = started(seed, 3, NetworkConditions::default());
        for _ in 0..5 {
            world.lose_power(2);
            world.run(seconds(2));
            world.start(2);
            world.attach(2, container_request("web-2"));
            world.run(seconds(1));
            world.wait_for_convergence(seconds(40));
        }
        assert_eq!(world.lost, []);
    }
}

/// A node that is away while the others rotate so often.
fn sleeps(epochs: u32, reboots: bool) -> Simulation {
    let mut world = started(u64::from(epochs), 5, NetworkConditions::default());
    let sleeper = world.hosts[4].index.expect("joined");
    world.kill(4);
    if reboots {
        world.lose_power(4);
    }
    for _ in 0..epochs {
        world.rotate();
    }
    world.run(seconds(30));
    for host in &world.hosts[..4] {
        let open = host.kernel.peers.contains_key(&sleeper);
        assert_eq!(open, epochs == 0, "traffic goes on until the epoch retires");
    }
    world.start(4);
    if reboots {
        world.attach(4, container_request("web-4"));
        world.run(seconds(1));
    }
    world.wait_for_convergence(seconds(40));
    world.rotate();
    world.wait_for_convergence(seconds(10));
    assert_eq!((&world.lost[..], &world.alarms[..]), (&[][..], &[][..]));
    world
}

#[test]
fn a_node_heals_that_slept_for_any_number_of_epochs() {
    for epochs in [0, 1, 2, 6] {
        let world = sleeps(epochs, false);
        assert!(
            epochs > 0 || world.expected_losses == 0,
            "its SAs were never gone"
        );
        sleeps(epochs, true);
    }
}

#[test]
fn a_minority_cut_off_for_several_epochs_comes_back() {
    for epochs in [0, 1, 2, 6] {
        let mut world = started(epochs, 5, NetworkConditions::default());
        world.set_partition(3, 1);
        world.set_partition(4, 1);
        for _ in 0..epochs {
            world.rotate();
        }
        world.run(seconds(30));
        world.set_partition(3, 0);
        world.set_partition(4, 0);
        world.wait_for_convergence(seconds(90));
        world.rotate();
        world.wait_for_convergence(seconds(10));
        assert_eq!(world.lost, []);
    }
}

#[test]
fn a_node_that_was_set_back_hears_of_its_later_generation() {
    let mut world = started(1, 3, NetworkConditions::default());
    for _ in 0..3 {
        world.kill(2);
        world.start(2);
        world.run(seconds(10));
    }
    // A snapshot: neither the kernel nor the counter is what it was.
    world.lose_power(2);
    world.hosts[2].generation = 1;
    world.start(2);
    world.attach(2, container_request("web-2"));
    world.run(seconds(30));
    let behind = |(host, alarm): &(usize, Alarm)| {
        *host == 2 && matches!(alarm, Alarm::GenerationBehind { .. } | Alarm::Cloned { .. })
    };
    assert!(world.alarms.iter().any(behind) || world.hosts[2].generation > 4);
    world.kill(2);
    world.start(2);
    world.wait_for_convergence(seconds(40));
}

#[test]
fn an_agent_that_starts_anew_wants_at_once_what_the_one_before_left() {
    let mut world = started(7, 3, NetworkConditions::default());
    let plan = |world: &Simulation| world.hosts[2].kernel.plan.clone().expect("a plan");
    let sas = |plan: &DataPlane| {
        let peers = plan.peers.values();
        let sas = peers.map(|peer| {
            let sas = peer.sas.iter().map(|sa| (sa.direction, sa.slot, sa.lane));
            (peer.index, peer.transmit, sas.collect::<BTreeSet<_>>())
        });
        sas.collect::<Vec<_>>()
    };
    let before = plan(&world);
    for is_view_older in [false, true] {
        world.kill(2);
        let own = world.hosts[2].id;
        let view = world.hosts[2].disk.view.as_mut().expect("it has one");
        if is_view_older {
            view.leases.retain(|node, _| *node == own);
        }
        world.start(2);
        world.hosts[2].kernel.plan = None;
        world.run(ms(3));
        let after = plan(&world);
        assert_eq!(after.remote_endpoints, before.remote_endpoints);
        assert_eq!(after.local_endpoints, before.local_endpoints);
        assert_eq!(sas(&after).len(), 2);
        for ((peer, transmit, after), (_, sent, before)) in sas(&after).iter().zip(&sas(&before)) {
            assert_eq!(transmit, sent, "{peer}");
            assert!(after.is_superset(before), "{peer}");
        }
    }
}
