//! Tests of nodes that fetch epoch secrets from other members, because no manager is reachable.
//!
//! Host 0 is the only manager.

use overlay_cluster::{
    key::{
        epochs::{NewEpoch, RotationPhase},
        schedule::EpochSecrets,
    },
    replicated::{shared_secrets::SharedSecrets, view::EpochsView},
};
use overlay_node::NodeMachine;
use overlay_simulation::{
    FrameVerdict, NetworkConditions, Simulation, container_request, ms, seconds,
};
use rand::RngExt as _;

use crate::{sized, start_encrypted_cluster};

pub(crate) fn start(seed: u64, hosts: usize) -> Simulation {
    start_encrypted_cluster(seed, hosts, NetworkConditions::default())
}

pub(crate) fn machine(sim: &Simulation, host: usize) -> &NodeMachine {
    sim.hosts[host].machine.as_ref().expect("a running agent")
}

pub(crate) fn epochs(sim: &Simulation, host: usize) -> &EpochsView {
    let machine = machine(sim, host);
    machine.keys().epochs(machine.view())
}

/// Returns the response of `giver` to a request from `caller`.
fn response(sim: &Simulation, giver: usize, caller: usize) -> SharedSecrets {
    let giver = machine(sim, giver);
    giver.share_secrets(&sim.hosts[caller].id)
}

/// Reboots a host or switches it on, and starts its container.
pub(crate) fn boot(sim: &mut Simulation, host: usize) {
    sim.lose_power(host);
    sim.start(host);
    sim.attach(host, container_request(format!("web-{host}")));
    sim.run(seconds(2));
}

pub(crate) fn has_traffic(sim: &Simulation, one: usize, other: usize) -> bool {
    let vni = sim.first_network();
    [(one, other), (other, one)].into_iter().all(|(from, to)| {
        let address = sim.addresses(vni).find(|(host, _)| *host == to);
        address.is_some_and(|(_, ip)| sim.trace_frame(from, vni, ip) == FrameVerdict::Delivered)
    })
}

#[track_caller]
fn expect_traffic(sim: &mut Simulation, one: usize, other: usize) {
    let is_open = sim.run_until(seconds(60), ms(250), |sim| has_traffic(sim, one, other));
    assert!(is_open, "hosts {one} and {other}: {:?}", sim.broken_pairs());
}

/// Rotates the keys, and waits until the connected hosts have seen the end of the rotation.
pub(crate) fn rotate(sim: &mut Simulation) {
    sim.rotate();
    sim.run(seconds(1));
}

#[test]
fn hosts_of_a_cut_off_site_reboot_in_turn_and_regain_traffic() {
    let mut sim = start(1, 4);
    (1..4).for_each(|host| sim.set_partition(host, 1));
    rotate(&mut sim);
    // The last host can get the secret only from hosts that have rebooted before.
    for (host, other) in [(1, 3), (2, 1), (3, 2)] {
        boot(&mut sim, host);
        expect_traffic(&mut sim, host, other);
    }

    (1..4).for_each(|host| sim.set_partition(host, 0));
    sim.wait_for_convergence(seconds(90));
}

#[test]
fn rebooted_host_asks_its_neighbours_first_and_finds_a_distant_member() {
    let mut sim = Simulation::new(2, 30, 1, NetworkConditions::default(), "10.9.0.0/16", true);
    sim.start(0);
    sim.start(1);
    sim.run(seconds(2));
    sim.kill(0);
    sim.start(28);
    // The address of host 28 ends in 29, and those of hosts 27 and 29 end in 28 and 30.
    let sources = machine(&sim, 28).reachability().secret_sources(0);
    assert_eq!(sources[0].0, sim.hosts[27].id);
    assert_eq!(sources[1].0, sim.hosts[29].id);
    assert_eq!(machine(&sim, 28).keys().missing_secrets().len(), 1);
    sim.run(seconds(10));
    assert_eq!(machine(&sim, 28).keys().missing_secrets(), []);
}

#[test]
fn hosts_that_were_off_during_rotations_adopt_the_signed_epoch() {
    let mut sim = start(3, 4);
    (2..4).for_each(|host| sim.lose_power(host));
    (0..2).for_each(|_| rotate(&mut sim));
    sim.kill(0);
    boot(&mut sim, 2);
    expect_traffic(&mut sim, 2, 1);
    // Host 2 relays the statement, although its own view lacks the epoch.
    sim.lose_power(1);
    boot(&mut sim, 3);
    expect_traffic(&mut sim, 3, 2);

    sim.start(0);
    boot(&mut sim, 1);
    rotate(&mut sim);
    sim.wait_for_convergence(seconds(90));
    assert_eq!(epochs(&sim, 3), &machine(&sim, 3).view().epochs);
}

#[test]
fn hosts_that_missed_a_rotation_and_a_change_of_members_regain_traffic() {
    let mut sim = start(5, 5);
    (2..4).for_each(|host| sim.lose_power(host));
    sim.leave(4);
    sim.run(seconds(1));
    rotate(&mut sim);
    // This join changes the members after the last change of the epochs.
    let joined = sim.join(false);
    sim.start(joined);
    sim.run(seconds(5));
    sim.kill(0);
    boot(&mut sim, 2);
    expect_traffic(&mut sim, 2, 1);
    // Host 2 relays the members of the statement, although its own view lacks the new one.
    sim.lose_power(1);
    boot(&mut sim, 3);
    expect_traffic(&mut sim, 3, 2);
    assert!(!machine(&sim, 3).view().peers.contains_key(&sim.hosts[4].id));

    sim.start(0);
    let has_caught_up = sim.run_until(seconds(30), ms(250), |sim| {
        machine(sim, 3).view().peers == *sim.cluster().peers()
    });
    assert!(has_caught_up);
}

#[test]
fn member_that_a_statement_omits_returns_if_a_reverted_manager_lists_it() {
    let mut sim = start(6, 4);
    let omitted = sim.hosts[3].id;
    sim.lose_power(2);
    let manager_disk = sim.snapshot_disk(0);
    sim.leave(3);
    sim.run(seconds(1));
    rotate(&mut sim);
    sim.kill(0);
    boot(&mut sim, 2);
    expect_traffic(&mut sim, 2, 1);
    assert!(!machine(&sim, 2).view().peers.contains_key(&omitted));

    sim.lose_power(1);
    sim.revert_disk(&manager_disk);
    sim.start(0);
    let has_returned = sim.run_until(seconds(30), ms(250), |sim| {
        machine(sim, 2).view().peers.contains_key(&omitted)
    });
    assert!(has_returned);
    assert_eq!(epochs(&sim, 2), &machine(&sim, 2).view().epochs);
}

#[test]
fn worker_cannot_invent_a_secret_or_an_epoch_or_bring_back_an_old_one() {
    let mut sim = start(4, 3);
    let old = response(&sim, 1, 2);
    rotate(&mut sim);
    let own = epochs(&sim, 2).current;
    sim.lose_power(2);
    rotate(&mut sim);
    let genuine = response(&sim, 1, 2);
    let later = genuine.secrets[0].0;
    sim.set_partition(2, 1);
    boot(&mut sim, 2);

    let wrong = EpochSecrets::random(&mut sim.rng);
    let invented = NewEpoch::random(0, later.number, &mut sim.rng);
    let with_secret = |name, secrets| SharedSecrets {
        secrets: vec![(name, secrets)],
        ..genuine.clone()
    };
    let forged = [
        old,
        with_secret(own, wrong.clone()),
        with_secret(later, wrong),
        with_secret(invented.name, invented.secrets),
        SharedSecrets {
            statement: None,
            ..genuine.clone()
        },
        SharedSecrets {
            members: vec![sim.hosts[0].id, sim.hosts[2].id],
            ..genuine.clone()
        },
    ];
    let giver = sim.hosts[1].id;
    sim.deliver_shared_secrets(2, &forged.map(|it| (giver, it)));
    assert_eq!(machine(&sim, 2).keys().missing_secrets(), [own]);
    assert_eq!(machine(&sim, 2).view().peers.len(), 3);

    sim.deliver_shared_secrets(2, &[(giver, genuine)]);
    assert_eq!(machine(&sim, 2).keys().missing_secrets(), []);
    assert_eq!(epochs(&sim, 2).current, later);
}

#[test]
fn evicted_node_gets_no_later_secret_from_any_member() {
    const VICTIM: usize = 5;
    for seed in 0..sized(4, 20) {
        let mut sim = start(seed, 6);
        let (manager_disk, worker_disk) = (sim.snapshot_disk(0), sim.snapshot_disk(2));
        // Hosts 3 and 4 miss the eviction, so their views keep the victim.
        sim.lose_power(3);
        sim.set_partition(4, 1);
        if seed % 2 == 1 {
            sim.request_rotation();
            sim.run(ms(seed * 3));
        }
        let known = sim.cluster().epochs().newest();
        sim.evict(VICTIM);
        let is_rotated = sim.run_until(seconds(180), ms(50), |sim| {
            check_victim(sim, VICTIM, known);
            let epochs = sim.cluster().epochs();
            epochs.phase() == RotationPhase::Stable && epochs.current().number > known
        });
        assert!(is_rotated, "seed {seed}");
        sim.run(seconds(1));

        // Host 3 finds only a later secret. It must remove the victim when it takes that secret.
        sim.kill(0);
        sim.kill(VICTIM);
        sim.start(3);
        sim.run(seconds(3));
        assert!(response(&sim, 1, 3).secrets[0].0.number > known);
        assert!(epochs(&sim, 3).current.number > known);
        let members = &machine(&sim, 3).view().peers;
        assert!(!members.contains_key(&sim.hosts[VICTIM].id));
        check_victim(&sim, VICTIM, known);
        sim.set_partition(4, 0);
        sim.start(VICTIM);
        for _ in 0..12 {
            let host = sim.rng.random_range(2..=VICTIM);
            if host == 2 && sim.chance(0.5) {
                sim.revert_disk(&worker_disk);
            }
            sim.lose_power(host);
            sim.start(host);
            sim.run(seconds(3));
            check_victim(&sim, VICTIM, known);
        }

        // A reverted manager lists the victim again, but host 1 does not follow it.
        sim.revert_disk(&manager_disk);
        sim.start(0);
        sim.run(seconds(5));
        assert_eq!(response(&sim, 1, VICTIM), SharedSecrets::default());
    }
}

/// Checks that no running member would give `victim` a secret of an epoch after `known`.
fn check_victim(sim: &Simulation, victim: usize, known: u32) {
    for host in sim.running_hosts() {
        for (name, _) in response(sim, host, victim).secrets {
            assert!(name.number <= known, "host {host} shares epoch {name}");
        }
    }
}
