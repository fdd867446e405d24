//! Tests a stack that was encrypted while it ran, and that is removed and deployed again.

use std::time::Duration;

use anyhow::{Result, ensure};
use overlay_api_server::Backend as _;
use serde_json::{Value, from_value, json};

use super::{
    refusals::expect_refusal,
    world::{SETTLE_TIME, World},
};
use crate::simulation::Simulation;

const HOST: u8 = 1;
const NAME: &str = "shop_default";

fn inspect(world: &World) -> Result<Value> {
    (world.simulation).call(HOST, |api| async move { api.network(NAME.into()).await })
}

fn forget(world: &World) -> Result<Value> {
    (world.simulation).call(HOST, |api| async move {
        api.forget_encryption(NAME.into()).await
    })
}

/// Starts `overlay network update --encrypted --opt mtu=1400`.
fn encrypt(world: &World) -> Result<Value> {
    let request = from_value(json!({"encrypted": true, "mtu": 1400}))?;
    (world.simulation).call(HOST, |api| async move {
        api.change_network(NAME.into(), request).await
    })
}

fn remove_stack(world: &World) {
    world.docker.send_modify(|docker| {
        let daemon = docker.daemons.entry(HOST).or_default();
        daemon.networks.retain(|_, it| it["Name"] != NAME);
        daemon.events.push("network", "remove");
    });
}

fn wait_for_removal(world: &World) -> Result<()> {
    let check = || expect_refusal(inspect(world), "does not exist");
    world.simulation.wait_until(SETTLE_TIME, check)
}

/// Returns the cluster network as it first appears.
fn deploy(world: &World, options: Value) -> Result<Value> {
    let id = world.create_network(HOST, NAME, "10.0.9.0/24", options);
    world.simulation.wait_until(SETTLE_TIME, || {
        let network = inspect(world)?;
        ensure!(network.to_string().contains(&id), "{network}");
        Ok(network)
    })
}

#[test]
fn network_stays_encrypted_across_deployments_until_it_is_forgotten() -> Result<()> {
    Simulation::run(|simulation| {
        let mut world = World::set_up(simulation, &[HOST])?;
        ensure!(deploy(&world, json!({"mtu": "1450"}))?["encrypted"] == false);
        expect_refusal(forget(&world), "retains no encryption")?;
        encrypt(&world)?;
        world.simulation.wait_until(SETTLE_TIME, || {
            ensure!(inspect(&world)?["encrypted"] == true);
            Ok(())
        })?;

        // The agent sees the removal and the new network at the same time.
        remove_stack(&world);
        let network = deploy(&world, json!({"mtu": "1450"}))?;
        ensure!(
            network["encrypted"] == true && network["mtu"] == 1400,
            "{network}"
        );
        ensure!(network.to_string().contains("overlay.encrypted-later"));
        expect_refusal(forget(&world), "still exists")?;

        // The agent has stored Docker's options by now, so it recognizes a new MTU in the stack file.
        world.simulation.advance(Duration::from_secs(10))?;
        remove_stack(&world);
        let network = deploy(&world, json!({"mtu": "1410"}))?;
        ensure!(
            network["encrypted"] == true && network["mtu"] == 1410,
            "{network}"
        );

        // The name survives the loss of the only manager, and an option does not override it.
        remove_stack(&world);
        wait_for_removal(&world)?;
        world.simulation.advance(Duration::from_secs(10))?;
        world.restore_only_host(HOST)?;
        let listed =
            (world.simulation).call(HOST, |api| async move { api.retained_encryption().await })?;
        ensure!(listed["networks"] == json!([NAME]), "{listed}");
        // A manager of release 0.7 would send this request.
        let cleartext = from_value(json!({"name": NAME, "labels": {"overlay.swarm": "true"}}))?;
        let created =
            (world.simulation).call(
                HOST,
                |api| async move { api.create_network(cleartext).await },
            );
        expect_refusal(created, "requires encryption")?;
        ensure!(deploy(&world, json!({"encrypted": "false"}))?["encrypted"] == true);

        remove_stack(&world);
        wait_for_removal(&world)?;
        forget(&world)?;
        ensure!(deploy(&world, json!({}))?["encrypted"] == false);
        Ok(())
    })
}
