//! Starts hosts and etcd from copies of their disks.

use std::{thread, time::Duration};

use anyhow::{Context as _, Result};
use rand::RngExt as _;

use super::{membership::rotate_keys, objects::change_policy};
use crate::plain_random::{
    checks::status,
    heal::heal,
    model::{Key, Value},
    world::{NotApplicable, World, log, require},
};

/// The time for which a clone runs beside its original. It spans several rounds of gossip.
const CLONE_LIFETIME: Duration = Duration::from_secs(10);

/// Changes the cluster state after a snapshot, and waits until all nodes have seen the changes.
fn move_on(world: &mut World) -> Result<()> {
    let manager = world.pick_manager()?;
    let line = format!("node update --label-add step={} self", world.next_number());
    let output = world.run(manager, &line, "", Vec::new())?;
    output.context("a healthy cluster refuses a change")?;
    change_policy(world)?;
    if world.rng.random_bool(0.5) {
        rotate_keys(world)?;
    }
    heal(world)
}

/// Runs a copy of a member on the spare host. The original must keep its traffic and its identity.
pub fn clone_disk(world: &mut World) -> Result<()> {
    heal(world)?;
    let (original, clone) = (world.pick(&world.members())?, world.spare);
    log(format_args!(
        "  node-{clone} starts from a copy of node-{original}"
    ));
    let snapshot = world.snapshot_disk(original)?;
    world.replace_disk(clone, Some(&snapshot))?;
    world.start_agent(clone)?;
    thread::sleep(CLONE_LIFETIME);
    status::wait_for_failure(world, clone, "it is a clone", status::DETECTION_TIMEOUT)?;
    let output = world.run(clone, "leave --force --yes", "", Vec::new())?;
    output.context("the clone cannot leave")?;
    world.replace_disk(clone, None)?;
    heal(world)
}

/// Reverts a worker or a minority of the managers, which must catch up without help.
pub fn revert_disk(world: &mut World) -> Result<()> {
    heal(world)?;
    let hosts = match world.with_role(&Value::Manager).len() {
        0..3 => world.with_role(&Value::Worker),
        _ => world.members(),
    };
    let host = world.pick(&hosts)?;
    let snapshot = world.snapshot_disk(host)?;
    move_on(world)?;
    world.replace_disk(host, Some(&snapshot))?;
    heal(world)
}

/// Reverts all managers. The workers have seen the lost changes, so the cluster needs a restore.
pub fn revert_managers(world: &mut World) -> Result<()> {
    heal(world)?;
    require(!world.with_role(&Value::Worker).is_empty())?;
    let (managers, before) = (world.with_role(&Value::Manager), world.model.clone());
    let mut snapshots = Vec::new();
    for host in &managers {
        snapshots.push(world.snapshot_disk(*host)?);
    }
    move_on(world)?;
    for (host, snapshot) in managers.iter().zip(&snapshots) {
        world.replace_disk(*host, Some(snapshot))?;
    }
    for key in before.keys().union(&world.model.keys()) {
        if matches!(key, Key::Policy(_)) {
            world
                .model
                .overwrite(key.clone(), before.believed(key).cloned());
        }
    }
    world.is_rolled_back = true;
    heal(world)
}

/// Restores etcd from a snapshot. The managers keep running, so no change may be lost.
pub fn revert_etcd(world: &mut World) -> Result<()> {
    require(world.etcd.is_some())?;
    heal(world)?;
    let name = world.next_number().to_string();
    let snapshot = world
        .etcd
        .as_ref()
        .ok_or(NotApplicable)?
        .save_snapshot(&name)?;
    move_on(world)?;
    world
        .etcd
        .as_mut()
        .ok_or(NotApplicable)?
        .restore_snapshot(&snapshot)?;
    world.is_rolled_back = true;
    heal(world)
}
