//! What nodes tell each other, on bad links and when they forget.

use overlay_simulation::{Host, NetworkConditions, Simulation, container_request, ms, seconds};
use rand::RngExt as _;

/// A cluster with one plain network, in which all know all.
pub fn plain(seed: u64, hosts: usize, weather: NetworkConditions) -> Simulation {
    let mut world = Simulation::new(seed, hosts, 1, weather, "10.9.0.0/16", false);
    world.start_all();
    world.attach_everywhere();
    world.wait_for_convergence(seconds(120));
    world
}

#[test]
fn a_small_cluster_keeps_the_promises_of_a_large_one() {
    for hosts in [3, 25] {
        let report = overlay_simulation::measure_gossip(hosts, 1, 0.01);
        println!("{}", report.table_row());
        assert!(report.idle_bytes_per_second() <= 1000.0);
        assert!(report.change_median <= seconds(1) && report.change_worst <= seconds(3));
        assert!(report.cold_start <= seconds(15) && report.crash_all <= seconds(15));
        assert!(report.heal_records.max(report.heal_members) <= seconds(30));
    }
}

#[test]
fn a_fifth_of_all_datagrams_may_be_lost() {
    let mut world = plain(5, 25, NetworkConditions::lossy(0.2));
    for round in 0..10 {
        let host = world.rng.random_range(0..25);
        world.attach(host, container_request(format!("more-{round}")));
        world.run(ms(500));
        world.wait_for_convergence(seconds(10));
    }
    let mut wrong = 0;
    for _ in 0..120 {
        world.run(seconds(1));
        let up = |host: &Host| {
            let member = host.machine.as_ref().expect("runs");
            member.gossip().membership().up().len()
        };
        wrong += world.hosts.iter().filter(|host| up(host) < 24).count();
    }
    assert!(
        wrong <= 120,
        "{wrong} seconds long a node took another for dead that was not"
    );
}

#[test]
fn a_restarted_node_takes_back_what_it_no_longer_has() {
    let mut world = plain(9, 5, NetworkConditions::default());
    world.attach(4, container_request("lost"));
    world.run(seconds(2));
    world.kill(4);
    // The container ended while the agent was down.
    let vni = world.first_network();
    world.stop_container(4, vni, "lost");
    world.start(4);
    world.wait_for_convergence(seconds(30));
    assert_eq!(world.hosts[4].containers.len(), 1);
}

#[test]
fn deletions_without_end_leave_no_tombstones_without_end() {
    let mut world = plain(10, 3, NetworkConditions::lossy(0.01));
    let vni = world.first_network();
    for round in 0..300 {
        let name = format!("web-{round}");
        world.attach(0, container_request(&name));
        world.run(ms(300));
        world.stop_container(0, vni, &name);
    }
    world.run(seconds(120));
    assert_eq!(world.find_endpoint_mismatch(), None);
    let owner = world.hosts[0].id;
    for host in &world.hosts {
        let gossip = host.machine.as_ref().expect("runs").gossip();
        let tombstones = gossip.store().tombstone_count(owner);
        assert!(tombstones < 200, "{tombstones}");
    }
}

/// The managers' log and gossip at the size that a cluster may have.
#[test]
fn a_thousand_nodes_hear_of_a_container_within_seconds() {
    let hosts = 1000;
    let mut world = Simulation::new(
        1,
        hosts,
        3,
        NetworkConditions::default(),
        "10.0.0.0/14",
        false,
    );
    world.start_all();
    let up = |host: &Host| {
        host.machine
            .as_ref()
            .map_or(0, |it| it.gossip().membership().up().len())
    };
    let whole = world.run_until(seconds(20), seconds(1), |world| {
        world.hosts.iter().all(|host| up(host) == hosts - 1)
    });
    assert!(whole, "all know all");
    for host in [0, 400, 999] {
        world.attach(host, container_request("web"));
    }
    let known = |host: &Host| {
        host.machine
            .as_ref()
            .map_or(0, |it| it.accepted_endpoints().len())
    };
    let told = world.run_until(seconds(3), ms(250), |world| {
        world.hosts.iter().map(known).sum::<usize>() == 3 * (hosts - 1)
    });
    assert!(told, "each has heard of each container");
}
