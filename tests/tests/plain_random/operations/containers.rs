//! Operations on containers and their endpoints.

use std::{net::IpAddr, time::Instant};

use anyhow::Result;
use overlay_tests::lab::Netns;
use rand::RngExt as _;

use super::objects::{APPS, gateway_option};
use crate::plain_random::{
    container::{Container, OWN_MTU, SERVER_PORT, Workload},
    model::{Changes, Key, Value},
    world::{BYSTANDER_APP, BYSTANDER_NETWORK, NotApplicable, World, log},
};

/// A container's published port is this number plus the container's number.
const PUBLISHED_PORT_BASE: u16 = 9000;

/// Starts a container, and returns the command that attaches it and the command's effect.
fn start_container(
    world: &mut World,
    host: u32,
    network: &'static str,
    app: &'static str,
) -> Result<(String, Changes)> {
    let number = world.next_number();
    let name = format!("c{number}");
    let publishes = gateway_option(network).is_some() && world.rng.random_bool(0.4);
    let workload = Workload {
        name: name.clone(),
        host,
        network,
        app,
        published: publishes.then_some(PUBLISHED_PORT_BASE + number),
        addresses: Vec::new(),
    };
    // With the lab's prefix, the next lab removes the namespace if this process is killed.
    let netns = format!("{}-{name}", world.cluster.lab.node(host)?.netns.name());
    let mut line = format!(
        "endpoint attach {network} --netns {netns} --name {name} --label app={app} --format json"
    );
    if let Some(port) = workload.published {
        line += &format!(" --publish {port}:{SERVER_PORT}");
    }
    let container = Container::start(workload, Netns::new(&netns)?)?;
    world.containers.insert(name.clone(), container);
    Ok((line, vec![(Key::Endpoint(name), Some(Value::Attached))]))
}

pub fn attach_bystander(world: &mut World, host: u32) -> Result<()> {
    let (line, changes) = start_container(world, host, BYSTANDER_NETWORK, BYSTANDER_APP)?;
    world.run(host, &line, "", changes).map(drop)
}

pub(super) fn attach_to(
    world: &mut World,
    network: &'static str,
    address: Option<IpAddr>,
) -> Result<()> {
    let host = world.pick(&world.responsive(world.members()))?;
    let app = world.pick(&APPS)?;
    let (mut line, changes) = start_container(world, host, network, app)?;
    if let Some(address) = address {
        line += &format!(" --ip {address}");
    }
    // A host with an outdated view can attach to a network that the managers have removed.
    let history = world.model.history(&Key::Network(network.into()));
    if history.contains(&None) && history.len() > 1 {
        for (key, _) in &changes {
            world.model.permit(key.clone(), None, Instant::now());
        }
    }
    world.submit(host, &line, "", changes)
}

pub fn attach(world: &mut World) -> Result<()> {
    let network = world.pick(&world.networks())?;
    attach_to(world, network, None)
}

fn pick_workload(world: &mut World) -> Result<Workload> {
    let mut workloads = world.workloads();
    workloads.retain(|it| it.network != BYSTANDER_NETWORK && !it.addresses.is_empty());
    world.pick(&workloads)
}

pub(super) fn detach_workload(world: &mut World, workload: &Workload) -> Result<()> {
    let line = format!("endpoint detach {} {}", workload.network, workload.name);
    let changes = vec![(Key::Endpoint(workload.name.clone()), None)];
    world.submit(workload.host, &line, "", changes)
}

pub fn detach(world: &mut World) -> Result<()> {
    let workload = pick_workload(world)?;
    detach_workload(world, &workload)
}

pub fn exit(world: &mut World) -> Result<()> {
    let name = pick_workload(world)?.name;
    log(format_args!("  {name} exits"));
    world.destroy_containers(|it| it.name == name);
    Ok(())
}

/// Lets a container change its interface, which no later operation may undo.
pub fn change_interface(world: &mut World) -> Result<()> {
    let name = pick_workload(world)?.name;
    let container = world.containers.get_mut(&name).ok_or(NotApplicable)?;
    let (index, _) = container.interface().ok_or(NotApplicable)?;
    log(format_args!("  {name} sets its own MTU"));
    // A pending detach may have removed the interface.
    let changed = container.netns.ip(&format!("link set eth0 mtu {OWN_MTU}"));
    container.changed_interface = changed.is_ok().then_some(index);
    Ok(())
}

/// Gives the address of a container to a new one, without waiting for the detach to succeed.
pub fn move_address(world: &mut World) -> Result<()> {
    let workload = pick_workload(world)?;
    detach_workload(world, &workload)?;
    attach_to(world, workload.network, workload.addresses.first().copied())
}
