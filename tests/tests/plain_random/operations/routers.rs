//! Operations on the routers of a LAN and of a route, and on the hosts that use them.

use anyhow::{Context as _, Result, bail};
use overlay_tests::cluster::node_name;
use rand::{RngExt as _, seq::SliceRandom as _};
use serde_json::{Value as Json, json};

use super::objects::EGRESS_NETWORK;
use crate::plain_random::world::{World, log, require};

const LAN: &str = "172.29.0.0/24";
/// A server in the LAN. Every host also reaches it along its default route.
pub const LAN_SERVER: &str = "172.29.0.9";
/// A server among the route's destinations.
pub const ROUTE_SERVER: &str = "203.0.113.9";
/// The label `app` of the containers that the route selects.
pub const ROUTED_APP: &str = "web";
const ROUTE: &str = "world";

/// Returns the members in a random order. The hosts behind NAT are left out, because the underlay
/// cannot route replies to them for a LAN without SNAT.
fn shuffled_routers(world: &mut World) -> Vec<u32> {
    let mut hosts = world.members();
    hosts.retain(|it| world.variant.site_of(*it).is_none());
    hosts.shuffle(&mut world.rng);
    hosts
}

fn host_entry(host: u32) -> Json {
    json!({"node": node_name(host), "network": EGRESS_NETWORK, "name": format!("h{host}")})
}

fn absent(mut entry: Json) -> Json {
    entry["state"] = "absent".into();
    entry
}

fn submit_file(world: &mut World, file: &Json) -> Result<()> {
    require(world.networks().contains(&EGRESS_NETWORK))?;
    let manager = world.pick_manager()?;
    log(format_args!("  the file is {file}"));
    world.submit(manager, "apply -f -", &file.to_string(), Vec::new())
}

/// Makes two hosts routers of the LAN, and attaches or detaches a third host.
pub fn change_lan_routers(world: &mut World) -> Result<()> {
    let mut entries = Vec::new();
    for (rank, host) in shuffled_routers(world).into_iter().take(3).enumerate() {
        let mut entry = host_entry(host);
        if rank < 2 {
            entry["owns"] = json!([LAN]);
            entry["router_rank"] = json!(world.pick(&[1, 2, 3])? * 10 + host);
            entry["no_snat"] = world.rng.random_bool(0.4).into();
        } else if world.rng.random_bool(0.3) {
            entry = absent(entry);
        } else {
            entry["accept_routes"] = world.pick(&[json!([]), json!([LAN]), Json::Null])?;
        }
        entries.push(entry);
    }
    submit_file(world, &json!({"hosts": entries}))
}

/// Creates, changes or removes the route, and lets one host use it.
pub fn change_route(world: &mut World) -> Result<()> {
    let manager = world.pick_manager()?;
    let listed = world.list(manager, "routes").unwrap_or_default();
    if listed.iter().any(|it| it["name"] == ROUTE) && world.rng.random_bool(0.3) {
        let line = format!("route rm --yes {ROUTE}");
        return world.submit(manager, &line, "", Vec::new());
    }
    let routers = shuffled_routers(world).into_iter().map(node_name);
    let mut route = json!({
        "name": ROUTE,
        "network": EGRESS_NETWORK,
        "via": Vec::from_iter(routers.take(world.pick(&[1, 2, 2])?)),
        "selector": {"app": ROUTED_APP},
    });
    match world.rng.random_bool(0.5) {
        true => route["to"] = json!([format!("{ROUTE_SERVER}/32")]),
        // An exit route that leaves out the LAN and the ranges of the operation `vpn`.
        false => route["except"] = json!(["10.0.0.0/8", LAN, "fc00::/7"]),
    }
    let mut user = host_entry(world.pick(&world.members())?);
    user["routes"] = json!([ROUTE]);
    submit_file(world, &json!({"routes": [route], "hosts": [user]}))
}

fn detach_assigned(world: &mut World, manager: u32, hosts: &[Json]) -> Result<()> {
    let entry = |it: &Json| absent(json!({"node": it["node"], "network": it["network"]}));
    let file = json!({"hosts": Vec::from_iter(hosts.iter().map(entry))});
    let output = world.run(manager, "apply -f -", &file.to_string(), Vec::new())?;
    output.context("the hosts cannot be detached").map(drop)
}

/// Fails after a repair that an operator owes: of a route whose router has left the cluster, or of
/// a host whose route was removed.
pub fn repair_route(world: &mut World, manager: u32) -> Result<()> {
    let listed = world.list(manager, "routes")?;
    let Some(route) = listed.iter().find(|it| it["name"] == ROUTE) else {
        let mut users = world.list(manager, "assigned-hosts")?;
        users.retain(|it| it["routes"].is_array());
        if !users.is_empty() {
            detach_assigned(world, manager, &users)?;
            bail!("hosts used the removed route");
        }
        return Ok(());
    };
    let mut routers = route["routers"].as_array().into_iter().flatten();
    if route["retained"] != true && routers.any(|it| it["state"] == "removed") {
        let line = format!("route update {ROUTE} --via {}", node_name(manager));
        world.run(manager, &line, "", Vec::new())?;
        bail!("the route had a removed router");
    }
    Ok(())
}

/// Removes the route, and detaches the hosts that a cluster file has attached.
pub fn remove_routers(world: &mut World, manager: u32) -> Result<()> {
    let hosts = world.list(manager, "assigned-hosts")?;
    if !hosts.is_empty() {
        detach_assigned(world, manager, &hosts)?;
    }
    if (world.list(manager, "routes")?.iter()).any(|it| it["name"] == ROUTE) {
        let output = world.run(manager, &format!("route rm --yes {ROUTE}"), "", Vec::new())?;
        output.context("the route cannot be removed")?;
    }
    Ok(())
}
