//! What whole clusters live through, simulated: see [`overlay_simulation`] for what is checked at every step.

mod addresses;
mod calm;
mod gossip;
mod hostile;
mod membership;
mod months;
mod restarts;
mod storms;

use overlay_simulation::{NetworkConditions, Simulation, seconds};

/// A cluster with one manager, in which all pairs have traffic.
fn started(seed: u64, hosts: usize, weather: NetworkConditions) -> Simulation {
    let mut world = Simulation::new(seed, hosts, 1, weather, "10.9.0.0/16", true);
    world.start_all();
    world.attach_everywhere();
    world.wait_for_convergence(seconds(120));
    // From now on losses count.
    world.run(seconds(20));
    world.lost.clear();
    world.expected_losses = 0;
    world
}

/// Nothing was lost, and nobody is alarmed.
fn assert_whole(world: &Simulation, of: &str) {
    assert_eq!(
        (&world.lost[..], world.expected_losses),
        (&[][..], 0),
        "{of}"
    );
    assert_eq!(world.alarms, [], "{of}");
}
