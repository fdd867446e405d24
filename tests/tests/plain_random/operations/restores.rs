//! Creates backups, and restores them as "Backup and restore" in docs/operation.md describes.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result};
use overlay_tests::{
    cluster::{SETTLE_TIMEOUT, node_name},
    lab::eventually,
};
use serde_json::Value as Json;

use crate::plain_random::{
    heal::heal,
    model::{Key, Model, Value},
    remedies,
    world::{BYSTANDER_NETWORK, NotApplicable, World},
};

#[derive(Debug)]
pub struct Backup {
    path: String,
    /// The model at the time of the backup. The manager may have had any state in its history.
    model: Model,
    /// The members that the manager listed.
    nodes: Vec<Json>,
}

impl Backup {
    /// Returns the role that the backup records for the current identity of `host`.
    fn role_of(&self, world: &World, host: u32) -> Result<Option<String>> {
        let own = world.get(host, "nodes/self")?;
        let listed = self.nodes.iter().find(|it| it["id"] == own["id"]);
        Ok(listed.and_then(|it| it["role"].as_str()).map(str::to_owned))
    }
}

pub fn back_up(world: &mut World) -> Result<()> {
    world.finish_commands()?;
    let (manager, number) = (world.pick_manager()?, world.next_number());
    let path = format!(
        "{}/backup-{number}",
        world.cluster.lab.directory().display()
    );
    let line = format!("backup --out {path} --key-out {path}.key");
    if world.run(manager, &line, "", Vec::new())?.is_some()
        && let Ok(nodes) = world.list(manager, "nodes")
    {
        let model = world.model.clone();
        world.backup = Some(Backup { path, model, nodes });
    }
    Ok(())
}

/// Heals the cluster, and returns the last backup or a new one. A backup is restored only once.
fn take_backup(world: &mut World) -> Result<Backup> {
    heal(world)?;
    if world.backup.is_none() {
        back_up(world)?;
    }
    let backup = world.backup.take();
    backup.context("a healthy manager cannot create a backup")
}

/// Returns the model of the cluster after `backup` was restored on `manager`.
fn restored_model(world: &mut World, backup: &Backup, manager: u32) -> Result<Model> {
    let (mut model, now) = (Model::default(), Instant::now());
    let is_managed = |key: &Key| !matches!(key, Key::Node(_) | Key::Endpoint(_));
    for key in backup.model.keys().into_iter().filter(is_managed) {
        let history = backup.model.history(&key);
        model.overwrite(key.clone(), history.first().cloned().flatten());
        for value in history {
            model.permit(key.clone(), value, now);
        }
    }
    let mut is_known = BTreeMap::new();
    for host in world.members() {
        is_known.insert(host, backup.role_of(world, host)?.is_some());
        model.overwrite(Key::Node(host), Some(Value::Worker));
        if !is_known[&host] {
            model.permit(Key::Node(host), None, now);
        }
    }
    model.overwrite(Key::Node(manager), Some(Value::Manager));
    for workload in world.workloads() {
        let key = Key::Endpoint(workload.name);
        model.overwrite(key.clone(), Some(Value::Attached));
        // The backup may lack the endpoint's network or address block.
        if backup.model.history(&key).contains(&None) || !is_known[&workload.host] {
            model.permit(key, None, now);
            if workload.network == BYSTANDER_NETWORK {
                world.disturb(workload.host);
            }
        }
    }
    Ok(model)
}

fn restore(world: &mut World, backup: &Backup, host: u32, options: &str) -> Result<()> {
    for other in world.responsive(world.with_role(&Value::Manager)) {
        if other != host {
            world.stop_agent(other)?;
        }
    }
    let line = format!(
        "restore {0} --key-file {0}.key --yes {options}",
        backup.path
    );
    let output = world.run(host, &line, "", Vec::new())?;
    output.context("the restore failed")?;
    // A backup file always restores a cluster with the built-in Raft log.
    world.etcd = None;
    world.allow_rejoins();
    Ok(())
}

pub fn restore_on_manager(world: &mut World) -> Result<()> {
    let backup = take_backup(world)?;
    let mut hosts = Vec::new();
    for host in world.with_role(&Value::Manager) {
        if backup.role_of(world, host)?.as_deref() == Some("manager") {
            hosts.push(host);
        }
    }
    let host = world.pick(&hosts)?;
    let model = restored_model(world, &backup, host)?;
    restore(world, &backup, host, "")?;
    world.model = model;
    heal(world)
}

/// Destroys a manager, and restores the cluster on the spare host.
pub fn restore_on_new_host(world: &mut World) -> Result<()> {
    let backup = take_backup(world)?;
    let (lost, host) = (world.pick_manager()?, world.spare);
    let name = node_name(host);
    // The backup is from before an earlier restore if it lists the spare host.
    if backup.nodes.iter().any(|it| it["name"] == name.as_str()) {
        return Err(NotApplicable.into());
    }
    let mut model = restored_model(world, &backup, host)?;
    model.overwrite(Key::Node(lost), None);
    world.replace_disk(lost, None)?;
    world.start_agent(host)?;
    let addresses = world.cluster.advertise_addresses(host)?;
    restore(
        world,
        &backup,
        host,
        &format!("--name {name} --advertise {addresses}"),
    )?;
    let mut survivors = [Value::Manager, Value::Worker]
        .map(|it| world.with_role(&it))
        .concat();
    survivors.retain(|it| *it != lost);
    (world.model, world.spare) = (model, lost);
    for survivor in survivors {
        world.start_agent(survivor)?;
        // A former manager may be locked.
        remedies::follow(world, survivor, Duration::ZERO)?;
        let status = world.get(survivor, "status")?;
        eventually(SETTLE_TIMEOUT, || remedies::join(world, survivor, &status))?;
    }
    heal(world)
}
