//! Adds and removes the routing rules of a VPN client, which precede a host's main table.

use anyhow::Result;

use crate::plain_random::world::{World, log};

const RULE: &str = "pref 5270 lookup 52";
/// The VPN's routes. They cover the overlay's subnets, but not the underlay.
const ROUTES: [(&str, &str); 2] = [("-4", "10.0.0.0/8"), ("-6", "fc00::/7")];

fn is_connected(world: &World, host: u32) -> Result<bool> {
    let netns = &world.cluster.lab.node(host)?.netns;
    Ok(!netns.ip(&format!("rule show {RULE}"))?.is_empty())
}

/// `verb` is `add` or `del`.
fn change(world: &World, host: u32, verb: &str) -> Result<()> {
    log(format_args!("  node-{host}: {verb} the rules of a VPN"));
    let netns = &world.cluster.lab.node(host)?.netns;
    ROUTES.iter().try_for_each(|(family, subnet)| {
        netns.ip(&format!("{family} route {verb} {subnet} dev lo table 52"))?;
        netns.ip(&format!("{family} rule {verb} {RULE}")).map(drop)
    })
}

pub fn toggle_vpn(world: &mut World) -> Result<()> {
    let mut hosts = world.members();
    // A site's own subnet is within the VPN's routes.
    hosts.retain(|it| world.variant.site_of(*it).is_none());
    let host = world.pick(&hosts)?;
    match is_connected(world, host)? {
        true => change(world, host, "del"),
        false => change(world, host, "add"),
    }
}

pub fn disconnect_vpns(world: &World) -> Result<()> {
    for host in world.members() {
        if is_connected(world, host)? {
            change(world, host, "del")?;
        }
    }
    Ok(())
}
