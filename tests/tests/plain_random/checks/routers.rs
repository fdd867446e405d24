//! Checks that each sender's connections pass the router that its host lists as in use, and that the
//! other senders leave through their own hosts.

use std::net::IpAddr;

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::node_name,
    lab::{Netns, traffic::observed_source},
};
use serde_json::Value as Json;

use super::{expect_none, state::View};
use crate::plain_random::{
    model::Key,
    operations::{EGRESS_NETWORK, LAN_SERVER, ROUTE_SERVER, ROUTED_APP},
    world::World,
};

/// The range of all overlay networks.
const OVERLAY_RANGE: &str = "10.7.0.0/16";

/// A container or an attached host.
struct Sender<'a> {
    name: String,
    host: u32,
    netns: &'a Netns,
    address: IpAddr,
    uses_route: bool,
    uses_lan: bool,
}

pub fn check(world: &World, view: &View, manager: u32) -> Result<()> {
    let has_network = view
        .state
        .contains_key(&Key::Network(EGRESS_NETWORK.into()));
    if !world.variant.supports_routers() || !has_network {
        return Ok(());
    }
    let assigned = world.list(manager, "assigned-hosts")?;
    let mut differences = Vec::new();
    for sender in senders(world, view, &assigned)? {
        let errors = [
            check_route(world, &sender, manager),
            check_lan(world, &sender, &assigned),
        ];
        let errors = errors.into_iter().filter_map(Result::err);
        differences.extend(errors.map(|it| format!("{}: {it:#}", sender.name)));
    }
    expect_none(&differences)
}

fn senders<'a>(world: &'a World, view: &View, assigned: &[Json]) -> Result<Vec<Sender<'a>>> {
    let mut senders = Vec::new();
    for (name, container) in &world.containers {
        let workload = &container.workload;
        if workload.network == EGRESS_NETWORK
            && let Some(address) = view.addresses_of(name).first()
        {
            senders.push(Sender {
                name: name.clone(),
                host: workload.host,
                netns: &container.netns,
                address: *address,
                uses_route: workload.app == ROUTED_APP,
                uses_lan: true,
            });
        }
    }
    for entry in assigned {
        let host = number_of(&entry["node"])?;
        let endpoints = world.list(host, "endpoints")?;
        let is_own = |it: &&Json| it["name"] == entry["name"] && it["network"] == EGRESS_NETWORK;
        let own = endpoints.iter().find(is_own);
        let address = own.and_then(|it| it["addresses"][0].as_str());
        let address = address.with_context(|| format!("node-{host} is not attached"))?;
        senders.push(Sender {
            name: node_name(host),
            host,
            netns: &world.cluster.lab.node(host)?.netns,
            address: address.parse()?,
            uses_route: entry["routes"].is_array(),
            uses_lan: !is_router(entry) && entry["accept_routes"] != Json::Array(Vec::new()),
        });
    }
    Ok(senders)
}

fn number_of(node: &Json) -> Result<u32> {
    let number = node.as_str().and_then(|it| it.strip_prefix("node-"));
    let number = number.with_context(|| format!("{node} is not a node"))?;
    Ok(number.parse()?)
}

pub fn is_router(assigned: &Json) -> bool {
    assigned["owns"][0].is_string()
}

/// Returns the route or the LAN, as `host` lists it.
fn group(world: &World, host: u32, kind: &str) -> Result<Option<Json>> {
    let mut listed = world.list(host, "routes")?.into_iter();
    Ok(listed.find(|it| it["kind"] == kind))
}

fn router_in_use(world: &World, host: u32, kind: &str) -> Result<u32> {
    let group = group(world, host, kind)?.with_context(|| format!("no {kind} is listed"))?;
    number_of(&group["in_use"]).with_context(|| format!("no router is in use for {group}"))
}

/// Returns the address at which the underlay's router sees `host`.
fn public_address(world: &World, host: u32) -> Result<IpAddr> {
    const OUTSIDE: u32 = 0;
    world.cluster.address_seen_by(OUTSIDE, host)
}

fn expect_source(world: &World, sender: &Sender<'_>, server: &str, source: IpAddr) -> Result<()> {
    let underlay = &world.cluster.lab.underlay.netns;
    let seen = observed_source(sender.netns, &format!("{server}:80"), underlay)?;
    ensure!(seen == source, "{server} sees {seen} instead of {source}");
    Ok(())
}

fn check_route(world: &World, sender: &Sender<'_>, manager: u32) -> Result<()> {
    let host = match sender.uses_route && group(world, manager, "route")?.is_some() {
        true => router_in_use(world, sender.host, "route")?,
        false => sender.host,
    };
    expect_source(world, sender, ROUTE_SERVER, public_address(world, host)?)
}

fn check_lan(world: &World, sender: &Sender<'_>, assigned: &[Json]) -> Result<()> {
    let entry_of = |host| {
        let mut routers = assigned.iter().filter(|it| is_router(it));
        routers.find(|it| it["node"] == node_name(host).as_str())
    };
    // A LAN without a router is blocked for some time.
    if !assigned.iter().any(is_router) {
        return Ok(());
    }
    if !sender.uses_lan {
        let own = public_address(world, sender.host)?;
        return expect_source(world, sender, LAN_SERVER, own);
    }
    let router = router_in_use(world, sender.host, "lan")?;
    let entry = entry_of(router).with_context(|| format!("node-{router} is not a router"))?;
    let address = public_address(world, router)?;
    if entry["no_snat"] != true {
        return expect_source(world, sender, LAN_SERVER, address);
    }
    let underlay = &world.cluster.lab.underlay.netns;
    underlay.ip(&format!("route add {OVERLAY_RANGE} via {address}"))?;
    let result = expect_source(world, sender, LAN_SERVER, sender.address);
    underlay.ip(&format!("route del {OVERLAY_RANGE}"))?;
    result
}
