//! Scenario tests on simulated clusters. [`overlay_simulation`] lists the invariants that are
//! checked at every step.

mod addresses;
mod catch_up;
mod chaos;
mod encryption;
mod gossip;
mod heartbeats;
mod hostile;
mod kept_sas;
mod membership;
mod months;
mod power_cuts;
mod recovery;
mod restarts;
mod resume;
mod rotation;
mod routers;
mod shared_secrets;
mod sites;
#[path = "../../src/test_size.rs"]
mod test_size;

use overlay_simulation::{NetworkConditions, Simulation, seconds};

use self::test_size::sized;

/// Starts a cluster with one manager in which every pair of hosts exchanges encrypted traffic.
fn start_encrypted_cluster(seed: u64, hosts: usize, conditions: NetworkConditions) -> Simulation {
    let mut sim = Simulation::new(seed, hosts, 1, conditions, "10.9.0.0/16", true);
    sim.start_all();
    sim.attach_everywhere();
    sim.wait_for_convergence(seconds(120));
    // Wait until all hosts count as healthy, then discard the losses from startup.
    sim.run(seconds(20));
    sim.lost.clear();
    sim.expected_losses = 0;
    sim
}

/// Asserts that no packet was lost, not even an expected loss, and that no node raised an alarm.
fn assert_no_loss_or_alarms(sim: &Simulation, context: &str) {
    assert_eq!(
        (&sim.lost[..], sim.expected_losses),
        (&[][..], 0),
        "{context}"
    );
    assert_eq!(sim.alarms, [], "{context}");
}
