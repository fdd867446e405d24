//! Operations that make the hosts themselves a mesh: their own endpoints, and relays.

use anyhow::Result;
use rand::RngExt as _;

use super::objects::gateway_option;
use crate::plain_random::world::World;

/// Attaches a host with options, or detaches it. The host's containers must not notice either.
pub fn change_host(world: &mut World) -> Result<()> {
    let mut networks = world.networks();
    networks.retain(|it| gateway_option(it).is_some());
    let network = world.pick(&networks)?;
    let host = world.pick(&world.responsive(world.members()))?;
    let dns = match world.variant.mixed_releases {
        true => "--dns",
        false => "--dns-search",
    };
    let line = match world.rng.random_bool(0.7) {
        true => {
            format!("endpoint attach {network} --host --name h{host} --label app=host {dns}")
        }
        false => format!("endpoint detach {network} h{host}"),
    };
    // The agents of the previous release lack this option.
    let forwards =
        line.contains("--host") && !world.outdated.contains(&host) && world.rng.random_bool(0.5);
    let line = line + if forwards { " --forward-bridges" } else { "" };
    world.submit(host, &line, "", Vec::new())
}

pub fn change_relays(world: &mut World) -> Result<()> {
    let (manager, relay) = (world.pick_manager()?, world.pick(&world.members())?);
    let line = match world.rng.random_bool(0.7) {
        true => format!("node allow-relay node-{relay}"),
        false => "node allow-relay --none".to_owned(),
    };
    world.submit(manager, &line, "", Vec::new())
}

/// Detaches all hosts, and allows no relay.
pub fn dissolve_mesh(world: &mut World, manager: u32) -> Result<()> {
    world.run(manager, "node allow-relay --none", "", Vec::new())?;
    for host in world.members() {
        for endpoint in world.list(host, "endpoints")? {
            let field = |name| endpoint[name].as_str().unwrap_or_default();
            if endpoint["labels"]["app"] == "host" {
                let line = format!("endpoint detach {} {}", field("network"), field("name"));
                world.run(host, &line, "", Vec::new())?;
            }
        }
    }
    Ok(())
}
