//! Operations on members, their credentials and their software.

use std::{thread, time::Duration};

use anyhow::Result;
use overlay_tests::lab::overlay_binary;

use crate::plain_random::{
    heal::heal,
    model::{Key, Value},
    world::World,
};

pub fn change_role(world: &mut World) -> Result<()> {
    let mut hosts = world.members();
    // A manager cannot be hidden behind NAT.
    hosts.retain(|it| world.variant.site_of(*it).is_none() && !world.leaving.contains(it));
    let (host, manager) = (world.pick(&hosts)?, world.pick_manager()?);
    let key = Key::Node(host);
    let (verb, role) = match world.model.believed(&key) {
        Some(Value::Manager) => ("demote", Value::Worker),
        _ => ("promote", Value::Manager),
    };
    let line = format!("node {verb} node-{host}");
    world.submit(manager, &line, "", vec![(key, Some(role))])
}

fn remove(world: &mut World, mut hosts: Vec<u32>, options: &str) -> Result<()> {
    let manager = world.pick_manager()?;
    hosts.retain(|host| *host != manager);
    let host = world.pick(&hosts)?;
    world.disturb(host);
    let line = format!("node rm --yes {options} node-{host}");
    world.submit(manager, &line, "", vec![(Key::Node(host), None)])
}

/// Removes a node without `--force`, which succeeds only if the node is down.
pub fn remove_node(world: &mut World) -> Result<()> {
    let mut hosts = world.members();
    if hosts.iter().any(|host| !world.is_running(*host)) {
        hosts.retain(|host| !world.is_running(*host));
    }
    remove(world, hosts, "")
}

pub fn evict_node(world: &mut World) -> Result<()> {
    // The eviction of a current or former manager replaces the CA root without a link.
    world.allow_rejoins();
    remove(world, world.members(), "--force")
}

pub fn leave(world: &mut World) -> Result<()> {
    // With `--force`, a node that is being promoted would leave and take its vote with it.
    world.finish_commands()?;
    let mut workers = world.responsive(world.members());
    workers.retain(|it| world.model.history(&Key::Node(*it)) == [Some(Value::Worker)].into());
    let host = world.pick(&workers)?;
    world.disturb(host);
    world.leaving.insert(host);
    let changes = vec![(Key::Node(host), None)];
    world.submit(host, "leave --force --yes", "", changes)
}

fn submit_on_manager(world: &mut World, line: &str) -> Result<()> {
    let manager = world.pick_manager()?;
    world.submit(manager, line, "", Vec::new())
}

pub fn rotate_keys(world: &mut World) -> Result<()> {
    submit_on_manager(world, "keys rotate")
}

pub fn wait_for_rotation(world: &mut World) -> Result<()> {
    submit_on_manager(world, "keys rotate --wait --timeout 20s")
}

pub fn rotate_ca(world: &mut World) -> Result<()> {
    submit_on_manager(world, "ca rotate")
}

pub fn rotate_token(world: &mut World) -> Result<()> {
    let line = world.pick(&["token rotate worker", "token rotate manager"])?;
    submit_on_manager(world, line)
}

/// The command is never interrupted, because the operator needs the key that it prints.
pub fn change_autolock(world: &mut World) -> Result<()> {
    let manager = world.pick_manager()?;
    let line = world.pick(&[
        "autolock on",
        "autolock on",
        "autolock off",
        "unlock-key --rotate",
    ])?;
    let key = world.run(manager, &format!("{line} --quiet"), "", Vec::new())?;
    let keys = world.unlock_keys.entry(manager).or_default();
    keys.extend(key.filter(|key| !key.trim().is_empty()));
    Ok(())
}

/// Kills and restarts each agent of a healthy cluster in turn.
pub fn rolling_restart(world: &mut World) -> Result<()> {
    heal(world)?;
    for host in world.members() {
        world.kill_agent(host)?;
        thread::sleep(Duration::from_millis(500));
        world.start_agent(host)?;
        world.stop_agent(host)?;
        world.start_agent(host)?;
    }
    heal(world)
}

pub fn upgrade(world: &mut World) -> Result<()> {
    let host = world.pick(&Vec::from_iter(world.outdated.clone()))?;
    if world.is_running(host) {
        world.stop_agent(host)?;
    }
    world
        .cluster
        .agent_mut(host)?
        .set_release(overlay_binary()?);
    world.outdated.remove(&host);
    world.start_agent(host)
}
