//! Tests the report about tasks that get no address. The long test
//! `tasks_without_a_free_address_are_reported` shows that a real swarm has such tasks.

use std::time::Duration;

use anyhow::{Result, ensure};
use overlay_tests::cluster::check_problem_text;
use serde_json::json;

use super::world::World;
use crate::simulation::Simulation;

const HOST: u8 = 1;
const CODE: &str = "docker_swarm_task_unallocated";
/// The time in which the agent lists the tasks at least once.
const LISTING_TIME: Duration = Duration::from_secs(22);

/// Creates or replaces a service whose task is in `state`.
fn set_service(world: &World, name: &str, network: &str, state: &str) {
    let service = json!({
        "ID": name,
        "Spec": {"Name": name, "TaskTemplate": {"Networks": [{"Target": network}]}},
        "Task": {"ID": name, "ServiceID": name, "DesiredState": "running", "Status": {"State": state}},
    });
    world.docker.send_modify(|docker| {
        let services = &mut docker.swarms[world.swarm].services;
        services.insert(name.to_owned(), service);
    });
}

#[test]
fn task_is_reported_while_it_stays_unallocated_in_an_overlay_network() -> Result<()> {
    Simulation::run(|simulation| {
        let world = World::set_up(simulation, &[HOST])?;
        let blue = world.create_network(HOST, "blue", "10.0.9.0/29", json!({}));
        let simulation = &*world.simulation;
        let expect = |is_reported| check_problem_text(&simulation.status(HOST)?, CODE, is_reported);
        set_service(&world, "stuck", &blue, "new");
        set_service(&world, "unschedulable", &blue, "pending");
        set_service(&world, "foreign", "another-network", "new");
        // Every task is new for a moment, so one listing proves nothing.
        simulation.advance(Duration::from_secs(10))?;
        expect(false)?;

        simulation.wait_until(LISTING_TIME, || expect(true))?;
        let problems = simulation.status(HOST)?["problems"].to_string();
        ensure!(problems.contains("network blue: stuck\""), "{problems}");

        set_service(&world, "stuck", &blue, "pending");
        simulation.wait_until(LISTING_TIME, || expect(false))
    })
}
