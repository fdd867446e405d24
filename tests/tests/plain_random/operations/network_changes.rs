//! Operations that change a running network.

use anyhow::{Result, bail};

use super::{containers::attach_to, objects::pick_missing_network};
use crate::plain_random::world::{World, require};

/// Changes a setting that no container may notice. The cluster file resets it.
pub fn change_settings(world: &mut World) -> Result<()> {
    require(world.outdated.is_empty())?;
    let (network, manager) = (world.pick(&world.networks())?, world.pick_manager()?);
    let setting = world.pick(&[
        "--opt mtu=1300",
        "--opt mtu=0",
        "--opt replicate",
        "--opt replicate=false",
        "--label-add team=shop",
        "--label-rm team",
        "--encrypted --dry-run",
    ])?;
    require(world.variant.encrypted || !setting.contains("--encrypted"))?;
    let line = format!("network update --timeout 20s {setting} {network}");
    world.submit(manager, &line, "", Vec::new())
}

/// Creates an unencrypted network with two containers, and starts to encrypt it. The following
/// steps overlap with the change.
pub fn encrypt(world: &mut World) -> Result<()> {
    require(world.outdated.is_empty())?;
    let ((name, subnet), manager) = (pick_missing_network(world)?, world.pick_manager()?);
    let (line, changes) = world.network_creation(name, &subnet);
    let line = line.replace("--opt encrypted", "");
    if world.run(manager, &line, "", changes)?.is_none() {
        return Ok(());
    }
    attach_to(world, name, None)?;
    attach_to(world, name, None)?;
    world.submit(manager, &encryption_command(name), "", Vec::new())
}

fn encryption_command(network: &str) -> String {
    format!("network update --encrypted --yes --timeout 20s {network}")
}

/// Fails until every member lists every network as encrypted. Repeats the command for a change
/// that was refused, interrupted before it began, or undone by a restore.
pub fn finish_encryption(world: &mut World, manager: u32) -> Result<()> {
    for host in world.members() {
        let networks = world.list(host, "networks")?;
        let unencrypted = networks.iter().find(|it| it["encrypted"] == false);
        if let Some(name) = unencrypted.and_then(|it| it["name"].as_str()) {
            world.run(manager, &encryption_command(name), "", Vec::new())?;
            bail!("node-{host} lists network {name} as unencrypted");
        }
    }
    Ok(())
}
