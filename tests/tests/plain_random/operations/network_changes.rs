//! Operations that change a running network, or the cluster's settings for networks.

use anyhow::{Result, bail};
use overlay_tests::ensure_invariant;
use rand::RngExt as _;

use super::{
    containers::attach_to,
    objects::{gateway_option, pick_missing_network},
};
use crate::plain_random::world::{World, require};

/// Changes a setting that no container may notice. The cluster file resets it.
pub fn change_settings(world: &mut World) -> Result<()> {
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
    world.submit(manager, &update_command(setting, network), "", Vec::new())
}

fn update_command(setting: &str, network: &str) -> String {
    format!("network update --timeout 20s {setting} {network}")
}

/// Turns a network's gateways or egress on or off. A network keeps the option with which it was
/// created, because its published ports need that option.
pub fn change_gateway(world: &mut World) -> Result<()> {
    let (network, manager) = (world.pick(&world.networks())?, world.pick_manager()?);
    let settings: &[&str] = match gateway_option(network) {
        None => &["--opt gateway", "--opt gateway", "--opt gateway=false"],
        Some("gateway") => &["--opt egress", "--opt egress", "--opt egress=false"],
        Some(_) => &[],
    };
    let setting = world.pick(settings)?;
    world.submit(manager, &update_command(setting, network), "", Vec::new())
}

/// Adds or widens a subnet, and attaches a container there. The subnet may belong to another network.
pub fn grow(world: &mut World) -> Result<()> {
    let (network, manager) = (world.pick(&world.networks())?, world.pick_manager()?);
    let (number, length) = (world.pick(&[16, 17, 18])?, world.pick(&[27, 26])?);
    let subnets = world.subnets(&format!("10.7.{number}.0/{length}"));
    let setting = format!("--subnet {}", subnets.join(" --subnet "));
    world.submit(manager, &update_command(&setting, network), "", Vec::new())?;
    let host = world.rng.random_range(2..1_u32 << (32 - length));
    attach_to(world, network, format!("10.7.{number}.{host}").parse().ok())
}

/// Closes a network to new containers during one attach. Its containers must stay attached.
pub fn suspend_attaching(world: &mut World) -> Result<()> {
    let (network, manager) = (world.pick(&world.networks())?, world.pick_manager()?);
    let [close, open] =
        ["--attachable=false", "--attachable=true"].map(|it| update_command(it, network));
    world.submit(manager, &close, "", Vec::new())?;
    attach_to(world, network, None)?;
    world.submit(manager, &open, "", Vec::new())
}

/// Changes the default egress of Docker containers, which the test's containers must not notice.
pub fn change_egress_default(world: &mut World) -> Result<()> {
    let line = world.pick(&["network egress-default on", "network egress-default off"])?;
    let manager = world.pick_manager()?;
    world.submit(manager, line, "", Vec::new())
}

/// Checks that a cluster that requires encryption refuses an unencrypted network. The requirement
/// then ends, because [`encrypt`] needs such a network.
pub fn refuse_cleartext(world: &mut World) -> Result<()> {
    let ((name, subnet), manager) = (pick_missing_network(world)?, world.pick_manager()?);
    let [on, off] = ["on", "off"].map(|it| format!("network require-encryption {it}"));
    if world.run(manager, &on, "", Vec::new())?.is_some() {
        let is_created = create_unencrypted(world, manager, name, &subnet)?;
        ensure_invariant!(!is_created, "the unencrypted network {name} was created");
    }
    world.run(manager, &off, "", Vec::new()).map(drop)
}

/// Returns whether the manager has acknowledged the new network.
fn create_unencrypted(world: &mut World, manager: u32, name: &str, subnet: &str) -> Result<bool> {
    let (line, changes) = world.network_creation(name, subnet);
    let line = line.replace("--opt encrypted", "");
    Ok(world.run(manager, &line, "", changes)?.is_some())
}

/// Creates an unencrypted network with two containers. Returns its name and the manager that was
/// used, unless the creation has failed.
fn populate_unencrypted(world: &mut World) -> Result<Option<(&'static str, u32)>> {
    let ((name, subnet), manager) = (pick_missing_network(world)?, world.pick_manager()?);
    if !create_unencrypted(world, manager, name, &subnet)? {
        return Ok(None);
    }
    attach_to(world, name, None)?;
    attach_to(world, name, None)?;
    Ok(Some((name, manager)))
}

/// Starts to encrypt a new network. The following steps overlap with the change.
pub fn encrypt(world: &mut World) -> Result<()> {
    let Some((name, manager)) = populate_unencrypted(world)? else {
        return Ok(());
    };
    world.submit(manager, &encryption_command(name), "", Vec::new())
}

/// Kills the agent of a host in a new network, and encrypts the network without that host. The host
/// must catch up when its agent returns.
pub fn encrypt_without_node(world: &mut World) -> Result<()> {
    let Some((name, manager)) = populate_unencrypted(world)? else {
        return Ok(());
    };
    let workloads = world.workloads().into_iter();
    let hosts = workloads.filter(|it| it.network == name && it.host != manager);
    let host = world.pick(&world.responsive(hosts.map(|it| it.host).collect()))?;
    world.kill_agent(host)?;
    let line = format!("{} --cut-off node-{host}", encryption_command(name));
    world.submit(manager, &line, "", Vec::new())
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
