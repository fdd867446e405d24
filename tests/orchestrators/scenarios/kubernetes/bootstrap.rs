//! Tests when a Node that nobody has chosen can become a manager.

use std::time::Duration;

use anyhow::{Result, ensure};
use overlay_tests::kubernetes::ROLE_LABEL;
use serde_json::{Value, json};

use super::{
    helper_pods::{BOOTSTRAP, FIRST_MANAGER, deployment_path, node_of},
    world::{Operation::*, World, is_eligible, name},
};
use crate::simulation::Simulation;

const LIMIT: Duration = Duration::from_secs(90);

/// Does what an upgrade with `bootstrap.recovery=true` does.
pub fn enable_recovery(world: &World<'_>) -> Result<()> {
    let metadata = json!({"annotations": {"overlay/recovery": "true"}});
    let patch = json!({"metadata": metadata});
    let line = format!("PATCH {}", deployment_path(BOOTSTRAP));
    world.server.call(&line, patch).map(drop)
}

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
    // A deployment tool that replaces the Deployment starts its pod again.
    let line = format!("PATCH {}", deployment_path(BOOTSTRAP));
    world.server.call(&line, json!({"spec": {"replicas": 1}}))?;
    let end = world.simulation.now() + LIMIT;
    world.wait_until(2 * LIMIT, || {
        ensure!(world.simulation.now() >= end);
        Ok(())
    })?;
    let nodes = world.nodes()?;
    ensure!(!nodes.iter().any(is_eligible), "{nodes:?}");
    let node = &world.simulation.hosts[&3].name;
    let command = format!("kubectl label --overwrite node {node} {ROLE_LABEL}=manager");
    world.wait_until(LIMIT, || {
        let status = world.simulation.status(3)?.to_string();
        ensure!(status.contains(&command), "{status}");
        Ok(())
    })?;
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
        check_no_manager_is_chosen_again(&mut World::install(simulation, &[2, 3], None)?)
    })
}

#[test]
fn drained_node_pool_hands_its_managers_over_without_recovery() -> Result<()> {
    Simulation::run(|simulation| {
        let mut world = World::install(simulation, &[2, 3], None)?;
        world.step(&[Add(4)])?;
        world.wait_for_managers(3)?;
        for node in ["node-2", "node-3"] {
            let line = format!("PATCH /api/v1/nodes/{node}");
            world
                .server
                .call(&line, json!({"spec": {"unschedulable": true}}))?;
        }
        ensure!(world.wait_for_managers(1)? == [4]);
        world.step(&[PowerOff(2), PowerOff(3), DeleteDeadNodes, Add(5)])
    })
}

#[test]
fn new_node_with_the_name_of_a_manager_becomes_a_worker() -> Result<()> {
    Simulation::run(|simulation| {
        let mut world = World::install(simulation, &[2, 3, 4, 5], None)?;
        let lost = world.wait_for_managers(3)?[2];
        for operation in [PowerOff(lost), DeleteDeadNodes, Reimage(lost)] {
            world.apply(operation)?;
        }
        let line = format!("GET /api/v1/nodes/node-{lost}");
        let role = world.wait_until(2 * LIMIT, || {
            let node = world.server.call(&line, Value::Null)?;
            let role = node["metadata"]["labels"][ROLE_LABEL].clone();
            ensure!(role.is_string(), "{node}");
            Ok(role)
        })?;
        ensure!(role == "worker", "{role}");
        world.step(&[])
    })
}
