//! Tests of gossip under packet loss, restarts and endpoint churn, and in large clusters.

use overlay_simulation::{Host, NetworkConditions, Simulation, container_request, ms, seconds};
use rand::RngExt as _;

/// Starts a cluster with one unencrypted network and a container on each host, and waits for it to
/// converge.
pub fn start_plain_cluster(seed: u64, hosts: usize, conditions: NetworkConditions) -> Simulation {
    let mut sim = Simulation::new(seed, hosts, 1, conditions, "10.9.0.0/16", false);
    sim.start_all();
    sim.attach_everywhere();
    sim.wait_for_convergence(seconds(120));
    sim
}

#[test]
fn gossip_in_small_clusters_stays_within_latency_and_bandwidth_limits() {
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
fn gossip_tolerates_twenty_percent_loss() {
    let mut sim = start_plain_cluster(5, 25, NetworkConditions::lossy(0.2));
    for round in 0..10 {
        let host = sim.rng.random_range(0..25);
        sim.attach(host, container_request(format!("more-{round}")));
        sim.run(ms(500));
        sim.wait_for_convergence(seconds(10));
    }
    let mut wrong = 0;
    for _ in 0..120 {
        sim.run(seconds(1));
        let up = |host: &Host| {
            let machine = host.machine.as_ref().expect("runs");
            machine.gossip().membership().up().len()
        };
        wrong += sim.hosts.iter().filter(|host| up(host) < 24).count();
    }
    assert!(
        wrong <= 120,
        "live nodes were considered down for {wrong} node-seconds"
    );
}

#[test]
fn restarted_node_withdraws_stale_endpoints() {
    let mut sim = start_plain_cluster(9, 5, NetworkConditions::default());
    sim.attach(4, container_request("lost"));
    sim.run(seconds(2));
    sim.kill(4);
    // The container exits while the agent is down.
    let vni = sim.first_network();
    sim.stop_container(4, vni, "lost");
    sim.start(4);
    sim.wait_for_convergence(seconds(30));
    assert_eq!(sim.hosts[4].containers.len(), 1);
}

#[test]
fn tombstones_stay_bounded_under_churn() {
    let mut sim = start_plain_cluster(10, 3, NetworkConditions::lossy(0.01));
    let vni = sim.first_network();
    for round in 0..300 {
        let name = format!("web-{round}");
        sim.attach(0, container_request(&name));
        sim.run(ms(300));
        sim.stop_container(0, vni, &name);
    }
    sim.run(seconds(120));
    assert_eq!(sim.find_endpoint_mismatch(), None);
    let owner = sim.hosts[0].id;
    for host in &sim.hosts {
        let gossip = host.machine.as_ref().expect("runs").gossip();
        let tombstones = gossip.store().tombstone_count(owner);
        assert!(tombstones < 200, "{tombstones}");
    }
}

/// The changes exceed what a node can retransmit in full, so its broadcast queue overflows.
#[test]
fn hundred_changes_per_second_reach_all_nodes_with_bounded_traffic() {
    let report = overlay_simulation::measure_churn(overlay_simulation::ChurnSettings {
        nodes: 40,
        endpoints_per_node: 10,
        changes_per_second: 100,
        duration: seconds(4),
        seed: 1,
        loss: 0.01,
    });
    let [_, p99, worst] = report.delays;
    assert!(p99 < ms(500) && worst < seconds(5), "{report:?}");
    assert!(report.busy_bytes_per_second < 700_000.0, "{report:?}");
}

/// Exercises the Raft log and gossip in a large cluster.
#[test]
#[ignore = "simulates a thousand nodes for minutes: run with --long"]
fn endpoint_reaches_thousand_nodes_within_seconds() {
    let hosts = 1000;
    let mut sim = Simulation::new(
        1,
        hosts,
        3,
        NetworkConditions::default(),
        "10.0.0.0/14",
        false,
    );
    sim.start_all();
    let up = |host: &Host| {
        host.machine
            .as_ref()
            .map_or(0, |it| it.gossip().membership().up().len())
    };
    let converged = sim.run_until(seconds(20), seconds(1), |sim| {
        sim.hosts.iter().all(|host| up(host) == hosts - 1)
    });
    assert!(converged, "membership did not converge");
    for host in [0, 400, 999] {
        sim.attach(host, container_request("web"));
    }
    let known = |host: &Host| {
        host.machine
            .as_ref()
            .map_or(0, |it| it.remote().accepted().len())
    };
    let propagated = sim.run_until(seconds(3), ms(250), |sim| {
        sim.hosts.iter().map(known).sum::<usize>() == 3 * (hosts - 1)
    });
    assert!(propagated, "the endpoints did not reach every node");
}
