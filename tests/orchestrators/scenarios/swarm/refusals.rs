//! Tests the refusals and problems of hosts whose swarm and cluster do not match.

use std::time::Duration;

use anyhow::{Result, ensure};
use overlay_api_server::Backend as _;
use overlay_tests::cluster::check_problem_text;
use serde_json::{Value, from_value, json};

use super::world::{Operation::*, SETTLE_TIME, World};
use crate::{host, simulation::Simulation};

pub fn expect_refusal(result: Result<Value>, text: &str) -> Result<()> {
    let is_refused = (result.as_ref()).is_err_and(|it| format!("{it:?}").contains(text));
    ensure!(is_refused, "expected {text:?}: {result:?}");
    Ok(())
}

fn wait_for_problem(world: &World, host: u8, text: &str, is_expected: bool) -> Result<()> {
    world.simulation.wait_until(SETTLE_TIME, || {
        check_problem_text(&world.simulation.status(host)?, text, is_expected)
    })
}

fn init(world: &World, host: u8) -> Result<Value> {
    let request = from_value(json!({"advertise": [host::address(host)]}))?;
    (world.simulation).call(host, |api| async move { api.init(request).await })
}

/// Joins the cluster of host 1 with its token for `role`.
fn join(world: &World, host: u8, role: &str) -> Result<Value> {
    let role = from_value(json!(role))?;
    let token = (world.simulation).call(1, |api| async move { api.token(role).await })?;
    let request = from_value(json!({"token": token["token"], "managers": token["managers"]}))?;
    (world.simulation).call(host, |api| async move { api.join(request).await })
}

#[test]
fn only_nodes_of_the_swarm_join() -> Result<()> {
    Simulation::run(|simulation| {
        let mut world = World::new(simulation, &[1, 2])?;
        world.simulation.advance(Duration::from_secs(1))?;
        expect_refusal(world.follow_swarm(1), "not in a Docker Swarm")?;
        let (created, again) = (world.create_swarm(&[1])?, world.follow_swarm(1)?);
        ensure!(created["is_new"] == true && again["is_new"] == false);
        ensure!(created["cluster"] == again["cluster"] && again["members"][0] == "node-1");
        for role in ["worker", "manager"] {
            expect_refusal(join(&world, 2, role), "admits only its nodes")?;
        }

        // The host belongs to another cluster, which it does not leave by itself.
        init(&world, 2)?;
        world.apply(Join(2))?;
        expect_refusal(world.follow_swarm(2), "a worker of its swarm")?;
        wait_for_problem(&world, 2, "if this host should change clusters", true)?;
        wait_for_problem(&world, 1, "run no task of an overlay network: node-2", true)?;
        let force = from_value(json!({"force": true}))?;
        (world.simulation).call(2, |api| async move { api.leave(force).await })?;
        let simulation = &*world.simulation;
        simulation.wait_until(SETTLE_TIME, || simulation.check_members(1, "1m 2"))?;

        let force = from_value(json!({"force": true}))?;
        let evicted = simulation.call(1, |api| async move {
            api.remove_node("node-2".into(), force).await
        });
        expect_refusal(evicted, "it would join again")
    })
}

#[test]
fn swarm_keeps_the_state_of_a_locked_manager_only_while_it_is_locked_itself() -> Result<()> {
    const UNLOCKED: &str = "docker_swarm_keys_unlocked";
    let wait_for_backup = |world: &World, is_expected: bool| {
        world.simulation.wait_until(SETTLE_TIME, || {
            let configs = json!(world.docker.borrow().swarms[world.swarm].configs).to_string();
            ensure!(configs.contains("ovl-state-") == is_expected, "{configs}");
            Ok(())
        })
    };
    Simulation::run(|simulation| {
        let mut world = World::set_up(simulation, &[1])?;
        world.apply(SetAutolock(true))?;
        wait_for_problem(&world, 1, UNLOCKED, true)?;
        let on = from_value(json!({"enabled": true}))?;
        (world.simulation).call(1, |api| async move { api.set_autolock(on).await })?;
        wait_for_problem(&world, 1, UNLOCKED, false)?;
        wait_for_backup(&world, true)?;
        world.apply(SetAutolock(false))?;
        wait_for_backup(&world, false)
    })
}

#[test]
fn swarm_without_a_manager_of_the_cluster_is_reported() -> Result<()> {
    const UNMANAGED: &str = "docker_swarm_unmanaged";
    Simulation::run(|simulation| {
        let world = World::new(simulation, &[1, 2])?;
        world.simulation.advance(Duration::from_secs(1))?;
        init(&world, 1)?;
        join(&world, 2, "worker")?;
        (world.docker).send_modify(|it| _ = it.join(2, None, true));
        wait_for_problem(&world, 2, UNMANAGED, true)?;
        let promotion = from_value(json!({"role": "manager"}))?;
        world.simulation.call(1, |api| async move {
            api.update_node("node-2".into(), promotion).await
        })?;
        wait_for_problem(&world, 2, UNMANAGED, false)
    })
}

#[test]
fn leaving_the_swarm_removes_only_records_that_the_cluster_can_read() -> Result<()> {
    for is_readable in [true, false] {
        Simulation::run(|simulation| {
            let mut world = World::set_up(simulation, &[1, 2])?;
            world.step(&[], "1m 2")?;
            let configs = || world.docker.borrow().swarms[world.swarm].configs.clone();
            ensure!(!configs().is_empty());
            // The records' key derives from the token. The agent gets no event of this change.
            if !is_readable {
                (world.docker).send_modify(|it| it.swarms[world.swarm].manager_token.push('0'));
            }
            let before = configs();
            (world.simulation).call(1, |api| async move { api.unfollow_orchestrator().await })?;
            let left = configs();
            ensure!(
                if is_readable {
                    left.is_empty()
                } else {
                    left == before
                },
                "{left:?}"
            );
            Ok(())
        })?;
    }
    Ok(())
}
