//! Tests when a Node that nobody has chosen can become a manager.

use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::{
    helper_pods::{BOOTSTRAP, FIRST_MANAGER, deployment_path, node_of},
    world::{Operation::*, World, is_eligible, name},
};
use crate::simulation::Simulation;

const LIMIT: Duration = Duration::from_secs(90);

/// Waits until `ovl-bootstrap` runs on a manager's Node, and `ovl-first-manager` has stopped.
pub fn wait_for_idle_pods(world: &World<'_>) -> Result<()> {
    world.wait_until(LIMIT, || {
        let (nodes, found) = (world.nodes()?, node_of(&world.server, BOOTSTRAP));
        let is_host = |it: &Value| Some(name(it)) == found.as_deref() && is_eligible(it);
        ensure!(nodes.iter().any(is_host), "{found:?}");
        ensure!(node_of(&world.server, FIRST_MANAGER).is_none());
        Ok(())
    })
}

/// Replaces all Nodes, and checks that the new ones wait for an administrator.
fn check_no_manager_is_chosen_again(world: &mut World<'_>) -> Result<()> {
    world.wait_until(LIMIT, || {
        let nodes = [BOOTSTRAP, FIRST_MANAGER].map(|it| node_of(&world.server, it));
        ensure!(nodes == [None, None], "the pods run on {nodes:?}");
        Ok(())
    })?;
    for operation in [PowerOff(2), PowerOff(3), DeleteDeadNodes, Add(2), Add(3)] {
        world.apply(operation)?;
    }
    let end = world.simulation.now() + LIMIT;
    world.wait_until(2 * LIMIT, || {
        ensure!(world.simulation.now() >= end);
        Ok(())
    })?;
    let nodes = world.nodes()?;
    ensure!(!nodes.iter().any(is_eligible), "{nodes:?}");
    world.step(&[MakeEligible(3)])
}

#[test]
fn cluster_with_a_control_plane_node_never_chooses_a_first_manager() -> Result<()> {
    Simulation::run(|simulation| {
        check_no_manager_is_chosen_again(&mut World::install(simulation, &[2, 3], Some(2))?)
    })
}

#[test]
fn hosted_cluster_without_recovery_chooses_a_first_manager_only_once() -> Result<()> {
    Simulation::run(|simulation| {
        let mut world = World::install(simulation, &[2, 3], None)?;
        world.server.call(
            &format!("PATCH {}", deployment_path(BOOTSTRAP)),
            json!({"metadata": {"annotations": {"overlay/recovery": "false"}}}),
        )?;
        check_no_manager_is_chosen_again(&mut world)
    })
}
