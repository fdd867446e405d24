//! Tests that the pod network follows the Nodes, and that it recovers without a command.

mod api;
mod bootstrap;
mod helper_pods;
mod store;
mod webhook;
mod world;

use std::time::Duration;

use anyhow::{Result, ensure};
use overlay_api_server::Backend as _;
use overlay_cluster::identity::Role;
use overlay_tests::{contracts, kubernetes::STANDBY_LABEL};
use serde_json::{Value, json};

use self::{
    api::ApiServer,
    world::{Operation::*, World, name},
};
use crate::{
    request::{Request, text},
    simulation::Simulation,
};

#[test]
fn fake_api_server_keeps_the_contract() -> Result<()> {
    let server = ApiServer::default();
    contracts::kubernetes::check(&|line, content_type, body| {
        let request = Request::new(line, content_type, body.clone())?;
        if request.parameter("watch").is_empty() {
            return Ok(server.handle(&request));
        }
        let after = request.parameter("resourceVersion").parse()?;
        Ok((
            200,
            server.0.borrow().store.events_after(after, &request).into(),
        ))
    })
}

#[test]
fn hosted_cluster_outlives_two_managers_and_then_all_managers() -> Result<()> {
    Simulation::run(|simulation| {
        let mut world = World::install(simulation, &[2, 3, 4, 5], None)?;
        let managers = world.wait_for_managers(3)?;
        bootstrap::enable_recovery(&world)?;
        bootstrap::wait_for_idle_pods(&world)?;
        let (lost, replaced) = (managers[0], managers[1]);
        world.step(&[PowerOff(lost), PowerOff(replaced), Add(replaced)])?;
        let managers = world.wait_for_managers(3)?;
        world.step(&[Add(lost)])?;
        let mut step = Vec::from_iter(managers.iter().copied().map(PowerOff));
        step.extend([DeleteDeadNodes, Add(managers[0])]);
        world.step(&step)?;
        bootstrap::wait_for_idle_pods(&world)
    })
}

/// Rebuilds the only control-plane Node from an old backup of etcd, and then cuts the new manager off.
#[test]
fn restore_of_etcd_and_takeover_repeat_no_key_and_readmit_no_evicted_node() -> Result<()> {
    Simulation::run(|simulation| {
        let mut world = World::install(simulation, &[2, 3, 4, 5], Some(2))?;
        world.step(&[BackUpEtcd])?;
        // Only the workers will remember this eviction. The evicted host returns with its old key.
        world.step(&[EvictWhileOff(5)])?;
        world.step(&[PowerOff(2), RestoreEtcd, Reimage(2), Return(5)])?;
        // The new Node has the address of a dead one, and needs a block while the former leader runs.
        world.step(&[Partition(2), PowerOff(5), MakeEligible(3), Add(5)])?;
        world.step(&[Heal(2)])
    })
}

#[test]
fn membership_tracks_nodes_and_survives_control_plane_replacement() -> Result<()> {
    let token = |world: &World, role| world.simulation.join_token(3, role);
    let wait_for_standby = |world: &World, expected: &[&str]| {
        world.wait_until(Duration::from_secs(90), || {
            let nodes = world.nodes()?;
            let labelled = nodes
                .iter()
                .filter(|it| it["metadata"]["labels"][STANDBY_LABEL].is_string());
            ensure!(labelled.map(name).eq(expected.iter().copied()), "{nodes:?}");
            Ok(())
        })
    };
    Simulation::run(|simulation| {
        let mut world = World::install(simulation, &[2, 3, 4], Some(2))?;
        world.wait_for_members(3, "2m 3 4")?;

        // With two control-plane Nodes, a worker is promoted as the third manager. The quorum then
        // survives the sudden loss of the old Node.
        world.step(&[JoinControlPlane(3)])?;
        world.wait_for_managers(3)?;
        world.apply(PowerOff(2))?;
        world.wait_for_members(3, "2m? 3m 4m")?;
        wait_for_standby(&world, &["node-2"])?;
        let known_to_manager = token(&world, Role::Manager)?;
        world.apply(DeleteDeadNodes)?;
        world.wait_for_members(3, "3m 4")?;
        wait_for_standby(&world, &[])?;
        // The lost manager's disk has the key of the CA.
        world.wait_until(Duration::from_secs(280), || {
            ensure!(
                token(&world, Role::Manager)?.root != known_to_manager.root,
                "the CA root is unchanged"
            );
            Ok(())
        })?;

        // An autoscaler adds a Node with the same address, and another Node loses its disk.
        world.step(&[Reimage(2)])?;
        world.step(&[PowerOff(4), Reimage(4)])?;
        world.wait_for_members(3, "2 3m 4")?;

        let known_to_worker = token(&world, Role::Worker)?;
        world.step(&[EvictWhileOff(2)])?;
        ensure!(token(&world, Role::Worker)? != known_to_worker);
        world.step(&[Return(2)])?;
        world.wait_for_members(3, "2 3m 4")
    })
}

#[test]
fn pod_network_grows_with_its_settings_and_never_shrinks_under_pods() -> Result<()> {
    Simulation::run(|simulation| {
        let mut world = World::install(simulation, &[2, 3], Some(2))?;
        let configure = |world: &World, subnets: &str| {
            let text = format!("[kubernetes]\nenabled = true\nsubnets = [{subnets}]\n");
            let line = format!(
                "PATCH /api/v1/namespaces/{}/configmaps/overlay",
                api::NAMESPACE
            );
            let data = json!({"data": {"overlay-agent.toml": text}});
            world.server.call(&line, data).map(drop)
        };
        let has_subnets = |world: &World, expected: &[&str]| {
            let networks = world
                .simulation
                .call(3, |api| async move { api.networks().await })?;
            let subnets = networks[0]["subnets"].as_array().into_iter().flatten();
            ensure!(
                Vec::from_iter(subnets.map(|it| text(&it["subnet"]))) == expected,
                "{networks}: {}",
                world.simulation.status(2)?["problems"]
            );
            Ok(())
        };
        let limit = Duration::from_secs(30);
        configure(&world, "'10.77.0.0/16', '10.96.0.0/24'")?;
        world.wait_until(limit, || {
            let status = world.simulation.status(2)?.to_string();
            ensure!(
                status.contains("overlaps the Services' addresses"),
                "{status}"
            );
            Ok(())
        })?;
        let grown = ["10.76.0.0/15", "10.80.0.0/24"];
        configure(&world, "'10.76.0.0/15', '10.80.0.0/24'")?;
        world.wait_until(limit, || has_subnets(&world, &grown))?;
        configure(&world, "'10.77.0.0/16'")?;
        world.simulation.advance(limit)?;
        // The pods must have kept their addresses.
        world.step(&[])?;
        has_subnets(&world, &grown)
    })
}

#[test]
fn node_whose_pod_network_fails_is_marked_with_the_cause_until_it_works_again() -> Result<()> {
    let wait_for_condition = |world: &World, status: &str, cause: &str| {
        world.wait_until(Duration::from_secs(90), || {
            let mut node = world.server.call("GET /api/v1/nodes/node-3", Value::Null)?;
            let conditions: Vec<Value> =
                serde_json::from_value(node["status"]["conditions"].take())?;
            let is_expected = |it: &Value| {
                it["type"] == "NetworkUnavailable"
                    && it["status"] == status
                    && text(&it["message"]).contains(cause)
            };
            ensure!(conditions.iter().any(is_expected), "{conditions:?}");
            let events = world.server.call("GET /api/v1/events", Value::Null)?;
            ensure!(
                status == "False" || events.to_string().contains(cause),
                "{events}"
            );
            Ok(())
        })
    };
    Simulation::run(|simulation| {
        let mut world = World::install(simulation, &[2, 3], Some(2))?;
        // A cloud provider sets this condition until a pod network is installed.
        let unavailable =
            json!({"status": {"conditions": [{"type": "NetworkUnavailable", "status": "True"}]}});
        world
            .server
            .call("PATCH /api/v1/nodes/node-3/status", unavailable)?;
        wait_for_condition(&world, "False", "no fault")?;

        let mut kernel = world.simulation.hosts[&3].kernel.lock();
        let endpoints = kernel.plan.iter().flat_map(|it| &it.local_endpoints);
        kernel.rejected = endpoints.map(|it| it.name.clone()).collect();
        drop(kernel);
        // The new peer makes the agent apply its data plane again.
        world.step(&[Add(4)])?;
        wait_for_condition(&world, "True", "rejected by the test")?;
        world.step(&[PowerOff(3), Return(3)])?;
        wait_for_condition(&world, "False", "no fault")
    })
}
