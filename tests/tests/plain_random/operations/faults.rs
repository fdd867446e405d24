//! Faults of agents, hosts, the underlay and etcd. Most last until the cluster is healed.

use std::{
    collections::BTreeSet,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result};
use overlay_tests::lab::{WIRE, eventually};
use rand::{RngExt as _, seq::SliceRandom as _};

use super::attach_bystander;
use crate::plain_random::{
    checks::reachability::check_pair,
    heal::heal,
    model::Value,
    world::{NotApplicable, World, log, require},
};

fn pick_victim(world: &mut World) -> Result<u32> {
    let mut hosts = world.members();
    hosts.retain(|host| world.is_running(*host));
    world.pick(&hosts)
}

/// Picks a host whose traffic the fault will interrupt.
fn pick_disturbed(world: &mut World) -> Result<u32> {
    let host = pick_victim(world)?;
    world.disturb(host);
    Ok(host)
}

pub fn kill(world: &mut World) -> Result<()> {
    let host = pick_victim(world)?;
    world.kill_agent(host)
}

pub fn restart(world: &mut World) -> Result<()> {
    let host = pick_victim(world)?;
    match world.rng.random_bool(0.5) {
        true => world.kill_agent(host)?,
        false => world.stop_agent(host)?,
    }
    world.start_agent(host)
}

pub fn freeze(world: &mut World) -> Result<()> {
    let host = pick_victim(world)?;
    world.freeze_agent(host)
}

pub fn power_off(world: &mut World) -> Result<()> {
    let host = pick_victim(world)?;
    world.power_off(host)
}

pub fn reboot(world: &mut World) -> Result<()> {
    let host = pick_victim(world)?;
    world.power_off(host)?;
    world.start_agent(host)
}

/// Cuts the power of all hosts, and starts some or all of them again in a random order.
pub fn blackout(world: &mut World) -> Result<()> {
    let mut hosts = world.members();
    hosts.iter().try_for_each(|host| world.power_off(*host))?;
    hosts.shuffle(&mut world.rng);
    hosts.truncate(world.pick(&[2, 3, hosts.len()])?);
    log(format_args!("  the power returns to {hosts:?}"));
    hosts.iter().try_for_each(|host| world.start_agent(*host))
}

/// Cuts the power of all hosts of a healthy cluster. Two workers return before any manager, and new
/// containers on them must reach each other by name.
pub fn power_cut(world: &mut World) -> Result<()> {
    const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
    heal(world)?;
    let mut workers = world.with_role(&Value::Worker);
    require(workers.len() >= 2)?;
    workers.shuffle(&mut world.rng);
    workers.truncate(2);
    for host in world.members() {
        world.power_off(host)?;
    }
    log(format_args!("  the power returns to {workers:?}"));
    workers.iter().try_for_each(|it| world.start_agent(*it))?;
    let started = Instant::now();
    for host in &workers {
        attach_bystander(world, *host)?;
    }
    let names = Vec::from_iter(world.containers.keys());
    let timeout = RECOVERY_TIMEOUT.saturating_sub(started.elapsed());
    eventually(timeout, || check_pair(world, names[0], names[1]))
        .with_context(|| format!("nodes {workers:?} have no traffic after a power cut"))
}

pub fn partition(world: &mut World) -> Result<()> {
    let mut side = BTreeSet::new();
    for _ in 0..world.pick(&[1, 1, 2])? {
        side.insert(pick_disturbed(world)?);
    }
    let ports: Vec<_> = side.iter().map(|host| world.port(*host)).collect();
    let ports = format!("{{ {} }}", ports.join(", "));
    world.drop_packets(&format!("iifname {ports} oifname != {ports}"))?;
    world.drop_packets(&format!("iifname != {ports} oifname {ports}"))?;
    world.outages.cut_off.extend(side);
    Ok(())
}

/// Drops what a host sends, what it receives, or what it sends to one other host.
pub fn one_way(world: &mut World) -> Result<()> {
    let (host, mut others) = (pick_disturbed(world)?, world.members());
    others.retain(|other| *other != host);
    let other = world.pick(&others)?;
    let (port, other_port) = (world.port(host), world.port(other));
    let (expression, is_cut_off) = world.pick(&[
        (format!("iifname {port}"), true),
        (format!("oifname {port}"), true),
        (format!("iifname {port} oifname {other_port}"), false),
    ])?;
    world.outages.cut_off.extend(is_cut_off.then_some(host));
    world.drop_packets(&expression)
}

pub fn packet_loss(world: &mut World) -> Result<()> {
    let host = pick_disturbed(world)?;
    let port = world.port(host);
    ["iifname", "oifname"].iter().try_for_each(|direction| {
        world.drop_packets(&format!("{direction} {port} numgen random mod 100 < 25"))
    })
}

/// Takes a host's device down and up, and restores its routes as a network manager would.
pub fn link_flap(world: &mut World) -> Result<()> {
    let host = pick_disturbed(world)?;
    let pause = Duration::from_millis(world.pick(&[100, 1000, 3000])?);
    log(format_args!("  node-{host}: link down for {pause:?}"));
    let netns = &world.cluster.lab.node(host)?.netns;
    let mut repair = format!("link set {WIRE} up");
    for family in ["-4", "-6"] {
        let route = netns.ip(&format!("{family} route show default dev {WIRE}"))?;
        if let Some(gateway) = route.split_whitespace().nth(2) {
            repair += &format!("\nroute replace default via {gateway} dev {WIRE}");
        }
    }
    netns.set_sysctl(&format!("net/ipv6/conf/{WIRE}/keep_addr_on_down"), "1")?;
    netns.ip(&format!("link set {WIRE} down"))?;
    thread::sleep(pause);
    netns.batch("ip", &repair)
}

/// Deletes a host's routes to the overlay networks, as a network manager that cleans up would.
pub fn flush_routes(world: &mut World) -> Result<()> {
    let host = world.pick(&world.members())?;
    log(format_args!("  node-{host}: routes flushed"));
    let netns = &world.cluster.lab.node(host)?.netns;
    netns.ip("-4 route flush root 10.7.0.0/16 type unicast")?;
    netns
        .ip("-6 route flush root fd00:7::/32 type unicast")
        .map(drop)
}

pub fn stop_etcd(world: &mut World) -> Result<()> {
    world.etcd.as_mut().ok_or(NotApplicable)?.stop();
    world.outages.is_etcd_down = true;
    Ok(())
}

/// Changes nothing until the agents have slowed their polls and their gossip, which the next step then
/// interrupts.
pub fn idle(world: &mut World) -> Result<()> {
    world.finish_commands()?;
    thread::sleep(Duration::from_secs(40));
    Ok(())
}
