//! Tests the jobs with which users remove unused configs and volumes.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Result, ensure};
use overlay_api_server::Backend as _;
use serde_json::json;

use super::world::{Operation::*, World};
use crate::{request::text, simulation::Simulation};

const RESTORE_TIME: Duration = Duration::from_secs(30);

/// Returns the kinds of the records in the swarm.
fn records(world: &World) -> BTreeSet<String> {
    let docker = world.docker.borrow();
    let configs = docker.swarms[world.swarm].configs.values();
    let kinds = configs.map(|it| text(&it["Spec"]["Labels"]["overlay.swarm-record"]).to_owned());
    kinds.collect()
}

#[test]
fn removed_configs_return_and_can_restore_the_cluster() -> Result<()> {
    Simulation::run(|simulation| {
        let mut world = World::set_up(simulation, &[1])?;
        let late = serde_json::from_value(json!({"name": "late"}))?;
        (world.simulation).call(1, |api| async move { api.create_network(late).await })?;
        for _ in 0..2 {
            // A change of the cluster would cause a new backup anyway.
            world.simulation.advance(RESTORE_TIME)?;
            let configs = || world.docker.borrow().swarms[world.swarm].configs.clone();
            let before = configs();
            world.simulation.advance(RESTORE_TIME)?;
            ensure!(configs() == before, "an intact record was written again");

            (world.docker).send_modify(|it| it.swarms[world.swarm].configs.clear());
            world.simulation.wait_until(RESTORE_TIME, || {
                let kinds = records(&world);
                ensure!(kinds.iter().eq(["cluster", "state"]), "{kinds:?}");
                Ok(())
            })?;
        }
        world.restore_only_host(1)?;
        (world.simulation).call(1, |api| async move { api.network("late".into()).await })?;
        Ok(())
    })
}

#[test]
fn removed_invitation_returns_until_the_node_has_an_agent() -> Result<()> {
    Simulation::run(|simulation| {
        let mut world = World::set_up(simulation, &[1])?;
        world.apply(Join(2))?;
        for _ in 0..3 {
            world.docker.send_modify(|it| {
                let daemon = it.daemons.entry(2).or_default();
                daemon.is_running = true;
                daemon.volumes.clear();
            });
            world.simulation.wait_until(RESTORE_TIME, || {
                ensure!(world.docker.borrow().daemons[&2].volumes.len() == 1);
                Ok(())
            })?;
        }
        world.step(&[Reinstall(2)], "1m 2")
    })
}

#[test]
fn repetition_does_not_interrupt_a_slow_invitation() -> Result<()> {
    Simulation::run(|simulation| {
        let mut world = World::set_up(simulation, &[1])?;
        world.docker.send_modify(|it| {
            let daemon = it.daemons.entry(2).or_default();
            (daemon.is_running, daemon.is_stalled) = (true, true);
        });
        world.apply(Join(2))?;
        let services = || world.docker.borrow().swarms[world.swarm].services.clone();
        world.simulation.wait_until(RESTORE_TIME, || {
            ensure!(!services().is_empty());
            Ok(())
        })?;
        let first = services();
        world.simulation.advance(Duration::from_secs(18))?;
        ensure!(services() == first);
        Ok(())
    })
}
