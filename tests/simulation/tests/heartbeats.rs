//! Tests of idle clusters, in which checkpoints replace most probes of the failure detector.

use overlay_simulation::{NetworkConditions, Simulation, seconds};

pub fn idle_cluster(seed: u64, nodes: usize, encrypted: bool) -> Simulation {
    let conditions = NetworkConditions::default();
    let mut sim = Simulation::new(seed, nodes, 1, conditions, "10.9.0.0/16", encrypted);
    sim.start_all();
    sim.attach_everywhere();
    sim.wait_for_convergence(seconds(120));
    sim.run_resume_checks(60);
    sim
}

/// Returns the seconds until every running host counts `up` other hosts as up.
fn seconds_until_up(sim: &mut Simulation, up: usize) -> u32 {
    let is_done = |_: &u32| {
        sim.run_resume_checks(1);
        let mut machines = sim.hosts.iter().filter_map(|host| host.machine.as_ref());
        machines.all(|it| it.reachability().up_nodes().len() == up)
    };
    (1..60).find(is_done).expect("the hosts agree")
}

#[test]
fn idle_node_sends_little_more_than_its_checkpoints() {
    for (nodes, encrypted, checkpoints) in [(2, true, 1.0), (3, true, 2.0), (8, false, 1.0)] {
        let mut sim = idle_cluster(1, nodes, encrypted);
        let before = sim.traffic().datagrams;
        sim.run_resume_checks(120);
        let rate = (sim.traffic().datagrams - before) as f64 / 120.0 / nodes as f64;
        assert!((rate - checkpoints).abs() < 0.3, "{nodes} nodes: {rate}");
    }
}

#[test]
fn crash_in_an_idle_cluster_is_detected_as_soon_as_with_probes() {
    for (nodes, crashes, limit) in [(2, 1, 7), (3, 1, 7), (12, 1, 8), (12, 6, 10)] {
        for seed in 1..=2 {
            let mut sim = idle_cluster(seed, nodes, seed == 1);
            (1..=crashes).for_each(|host| sim.kill(host));
            let took = seconds_until_up(&mut sim, nodes - crashes - 1);
            println!("{crashes} of {nodes} nodes, seed {seed}: {took} s");
            assert!(took <= limit, "{crashes} of {nodes} nodes: {took} s");
        }
    }
}
