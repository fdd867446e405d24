//! Adds and removes a firewall rule that copies a host's packets. The agent turns GSO off and on.

use anyhow::Result;
use overlay_tests::lab::WIRE;

use crate::plain_random::world::{NotApplicable, World, log};

/// Returns whether the host had the rule.
fn remove(world: &World, host: u32) -> Result<bool> {
    let netns = &world.cluster.lab.node(host)?.netns;
    Ok(netns.run("nft", "delete table netdev ids").is_ok())
}

pub fn toggle_sensor(world: &mut World) -> Result<()> {
    let host = world.pick(&world.members())?;
    log(format_args!("  node-{host}: toggle a `dup` rule"));
    if !remove(world, host)? {
        // The loopback device has no egress filter, so it must get no copy of a GSO packet.
        let hook = format!("type filter hook egress device {WIRE} priority 0");
        let chain = format!("chain out {{ {hook}; meta length < 200 dup to lo; }}");
        let netns = &world.cluster.lab.node(host)?.netns;
        let added = netns.run("nft", &format!("table netdev ids {{ {chain}; }}"));
        // Some kernels lack the module.
        added.map_err(|_| NotApplicable)?;
    }
    Ok(())
}

pub fn remove_sensors(world: &World) -> Result<()> {
    let mut hosts = world.members().into_iter();
    hosts.try_for_each(|host| remove(world, host).map(drop))
}
