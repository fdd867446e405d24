//! Ends all faults, does what an operator would do, and waits until the cluster matches the model.

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::cluster::node_name;

use super::{
    checks::{self, state::View},
    model::{Key, Model, Value},
    operations::{attach_bystander, finish_encryption, repair_route},
    remedies,
    world::{BYSTANDER_NETWORK, World, log},
};

const HEAL_TIMEOUT: Duration = Duration::from_secs(120);

pub fn heal(world: &mut World) -> Result<()> {
    heal_within(world, HEAL_TIMEOUT)
}

pub fn heal_within(world: &mut World, timeout: Duration) -> Result<()> {
    world.end_outages()?;
    log("  all faults have ended");
    world.finish_commands()?;
    if were_all_managers_replaced(world) {
        world.allow_rejoins();
    }
    let started = Instant::now();
    loop {
        let waited = started.elapsed();
        for host in world.members() {
            if let Err(error) = attend(world, host, waited) {
                log(format_args!("  node-{host} has to wait: {error:#}"));
            }
        }
        match remove_lost_node(world).and_then(|()| compare(world)) {
            Ok(view) => {
                log(format_args!("  healed after {:.1?}", started.elapsed()));
                settle(world, view);
                return Ok(());
            }
            Err(error) if waited >= timeout => {
                return Err(error.context(format!("the cluster did not heal in {timeout:?}")));
            }
            Err(error) => {
                let summary = format!("{error:#}").replace('\n', "; ");
                log(format_args!("  waiting: {summary:.300}"));
            }
        }
        thread::sleep(Duration::from_secs(1) + waited / 10);
    }
}

/// A node that was offline meanwhile then knows no current manager.
fn were_all_managers_replaced(world: &World) -> bool {
    let stayed = |host| world.model.history(&Key::Node(host)) == [Some(Value::Manager)].into();
    !world.members().into_iter().any(stayed)
}

/// Follows the remedies on a host, and replaces its bystander if that is gone.
fn attend(world: &mut World, host: u32, waited: Duration) -> Result<()> {
    remedies::follow(world, host, waited)?;
    let Ok(endpoints) = world.list(host, "endpoints") else {
        return Ok(());
    };
    let is_listed = |name: &str| endpoints.iter().any(|it| it["name"] == name);
    let mut bystanders = world.workloads();
    bystanders.retain(|it| it.host == host && it.network == BYSTANDER_NETWORK);
    let is_gone =
        |name: &String| !is_listed(name) && world.model.may_be_absent(&Key::Endpoint(name.clone()));
    let status = world.get(host, "status")?;
    if bystanders.iter().all(|it| is_gone(&it.name))
        && status["state"] == "member"
        && status["managers"]["quorum"] == true
    {
        world.destroy_containers(|it| it.host == host && it.network == BYSTANDER_NETWORK);
        attach_bystander(world, host)?;
    }
    Ok(())
}

/// Removes the member whose host was destroyed, which is the last step of a restore.
fn remove_lost_node(world: &mut World) -> Result<()> {
    let (manager, name) = (remedies::working_manager(world)?, node_name(world.spare));
    if world
        .list(manager, "nodes")?
        .iter()
        .any(|it| it["name"] == name.as_str())
    {
        let output = world.run(manager, &format!("node rm --yes {name}"), "", Vec::new())?;
        output.with_context(|| format!("the lost {name} cannot be removed"))?;
    }
    Ok(())
}

/// Runs the checks of a healed cluster, and returns the view that all nodes share.
fn compare(world: &mut World) -> Result<View> {
    let view = checks::state::check(world)?;
    let manager = remedies::working_manager(world)?;
    if world.variant.encrypted {
        // The capture must not contain the traffic of the reachability check.
        finish_encryption(world, manager)?;
    }
    if world.variant.supports_routers() {
        repair_route(world, manager)?;
    }
    checks::status::check_succeeds(world, &view)?;
    checks::reachability::check(world, &view)?;
    checks::routers::check(world, &view, manager)?;
    checks::interfaces::check(world)?;
    // An interrupted command that is still in the log takes effect before this change does.
    let label = format!("--label-add=change={}", world.next_number());
    world
        .cluster
        .overlay(manager, &["node", "update", &label, "self"])?;
    ensure!(
        checks::state::check(world)? == view,
        "the state is still changing"
    );
    Ok(view)
}

/// Makes the observed state the start of the model's next history.
fn settle(world: &mut World, view: View) {
    world.destroy_containers(|it| !view.state.contains_key(&Key::Endpoint(it.name.clone())));
    for container in world.containers.values_mut() {
        container.workload.addresses = view.addresses_of(&container.workload.name).to_vec();
    }
    world.model = Model::from_state(view.state);
    world.is_rolled_back = false;
}
