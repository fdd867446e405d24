//! Tests a cluster that follows a swarm, with only Docker's operations after `overlay init --swarm`.

mod clean_ups;
mod docker;
mod event_log;
mod events;
mod ingress;
mod init;
mod refusals;
mod retained_encryption;
mod socket;
mod unallocated_tasks;
mod world;

use std::time::Duration;

use anyhow::{Result, ensure};
use overlay_api_server::Backend as _;
use overlay_cluster::identity::Role;
use overlay_tests::contracts;
use serde_json::json;

use self::{
    refusals::expect_refusal,
    socket::SharedDocker,
    world::{Operation::*, SETTLE_TIME, World},
};
use crate::{request::Request, simulation::Simulation};

#[test]
fn fake_docker_keeps_the_contract() -> Result<()> {
    let docker = SharedDocker::default();
    docker.send_modify(|it| {
        it.daemons.entry(1).or_default().is_running = true;
        it.join(1, None, true);
    });
    contracts::swarm::check(&|line, content_type, body| {
        Ok(socket::handle(
            &docker,
            1,
            &Request::new(line, content_type, body.clone())?,
        ))
    })
}

#[test]
fn members_roles_and_evictions_follow_the_swarm() -> Result<()> {
    Simulation::run(|simulation| {
        let mut world = World::set_up(simulation, &[1, 2, 3])?;
        world.step(&[], "1m 2 3")?;

        // The eviction rotates the keys, and does not depend on the node's cooperation.
        let epoch =
            |world: &World| anyhow::Ok(world.simulation.status(1)?["epoch"]["number"].as_u64());
        let before = epoch(&world)?;
        world.apply(Remove(3))?;
        world.simulation.wait_until(SETTLE_TIME, || {
            ensure!(epoch(&world)? > before);
            world.simulation.check_members(1, "1m 2")
        })?;
        world.step(&[PowerOff(3), Leave(3), Join(3), PowerOn(3)], "1m 2 3")?;

        world.step(&[Promote(2), Promote(3)], "1m 2m 3m")?;
        world.wait_for_voters(2, 3)?;
        world.step(&[PowerOff(1)], "1m? 2m 3m")?;
        world.step(&[Demote(1), Remove(1), Demote(3)], "2m 3")?;

        // The only manager hands over to a host that is still a worker of the cluster.
        world.step(&[PowerOff(2), Promote(3), Demote(2), PowerOn(2)], "2 3m")
    })
}

#[test]
fn restore_on_a_new_host_replaces_the_root_right_after_two_rotations() -> Result<()> {
    Simulation::run(|simulation| {
        let mut world = World::set_up(simulation, &[1, 2])?;
        let rotate = || (world.simulation).call(1, |api| async move { api.rotate_ca().await });
        let roots = [rotate()?["root"].take(), rotate()?["root"].take()];
        world.simulation.advance(Duration::from_secs(20))?;
        world.step(&[PowerOff(1), Reinstall(1), ForceNewCluster(1)], "1m 2")?;
        let log = world.simulation.log();
        ensure!(!log.contains("failed to rotate the cluster's root CA"));
        let token = world.simulation.join_token(1, Role::Worker)?;
        ensure!(
            roots
                .iter()
                .all(|it| it.as_str().is_some_and(|it| it != token.root.to_string())),
            "{roots:?}"
        );
        Ok(())
    })
}

#[test]
fn cluster_recovers_with_the_swarm() -> Result<()> {
    Simulation::run(|simulation| {
        let mut world = World::set_up(simulation, &[1, 2, 3])?;
        world.step(&[Promote(2), RotateSwarmToken], "1m 2m 3")?;
        world.step(&[PowerOff(1), ForceNewCluster(2), Remove(1)], "2m 3")?;

        // A manager that is promoted after the recovery votes.
        world.step(&[Promote(3)], "2m 3m")?;
        world.wait_for_voters(2, 2)?;
        world.step(&[Demote(3)], "2m 3")?;

        // The swarm's backup is all that remains of the only manager.
        let late = serde_json::from_value(json!({"name": "late"}))?;
        world
            .simulation
            .call(2, |api| async move { api.create_network(late).await })?;
        world.simulation.advance(Duration::from_secs(20))?;
        world.step(&[PowerOff(2), Reinstall(2), ForceNewCluster(2)], "2m 3")?;
        world
            .simulation
            .call(3, |api| async move { api.network("late".into()).await })?;

        // A new swarm adopts the cluster.
        [Leave(2), Leave(3)]
            .into_iter()
            .try_for_each(|it| world.apply(it))?;
        ensure!(world.create_swarm(&[3, 2])?["is_new"] == false);
        world.step(&[], "2 3m")?;
        ensure!(
            !world
                .simulation
                .log()
                .contains("failed to rotate the cluster's root CA")
        );

        // An invalid option must not remove a cluster that has lost its managers but still carries traffic.
        [PowerOff(3), Leave(2)]
            .into_iter()
            .try_for_each(|it| world.apply(it))?;
        world
            .docker
            .send_modify(|it| world.swarm = it.join(2, None, true));
        world.simulation.advance(Duration::from_secs(60))?;
        for (option, cause) in [
            (
                json!({"advertise": [], "vxlan_port": 7790}),
                "both VXLAN and gossip",
            ),
            (
                json!({"advertise": [], "listen": "203.0.113.9:7790"}),
                "203.0.113.9",
            ),
        ] {
            let request = serde_json::from_value(option)?;
            let result =
                world.simulation.call(
                    2,
                    |api| async move { api.follow_orchestrator(request).await },
                );
            expect_refusal(result, cause)?;
            ensure!(world.simulation.status(2)?["node"]["role"] == "worker");
        }
        Ok(())
    })
}

#[test]
fn recovery_restores_the_newer_of_the_backup_and_the_survivors_log() -> Result<()> {
    for is_backup_newer in [true, false] {
        Simulation::run(|simulation| {
            let mut world = World::set_up(simulation, &[1, 2, 3])?;
            world.step(&[Promote(2), Promote(3)], "1m 2m 3m")?;
            world.wait_for_voters(2, 3)?;
            world.simulation.advance(Duration::from_secs(20))?;
            let earlier = world.docker.borrow().swarms[world.swarm].configs.clone();

            world.simulation.set_partitioned(2, is_backup_newer)?;
            let late = serde_json::from_value(json!({"name": "late"}))?;
            (world.simulation).call(1, |api| async move { api.create_network(late).await })?;
            world.simulation.advance(Duration::from_secs(20))?;
            world.apply(PowerOff(1))?;
            world.apply(PowerOff(3))?;
            world.simulation.set_partitioned(2, false)?;
            if !is_backup_newer {
                (world.docker).send_modify(|it| it.swarms[world.swarm].configs = earlier);
            }
            world.step(&[ForceNewCluster(2), Remove(1), Remove(3)], "2m")?;
            (world.simulation).call(2, |api| async move { api.network("late".into()).await })?;
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn invitation_is_repeated_if_its_task_fails_before_the_volume_exists() -> Result<()> {
    Simulation::run(|simulation| {
        let mut world = World::set_up(simulation, &[1, 2])?;
        world.step(&[], "1m 2")?;
        [Reinstall(3), RejectNextTask(3), Join(3)]
            .into_iter()
            .try_for_each(|it| world.apply(it))?;
        // An invitation that counts as delivered is repeated only after 15 seconds.
        let simulation = &*world.simulation;
        simulation.wait_until(Duration::from_secs(14), || {
            ensure!(simulation.nodes(1)?.len() == 3);
            Ok(())
        })?;
        world.step(&[], "1m 2 3")
    })
}
