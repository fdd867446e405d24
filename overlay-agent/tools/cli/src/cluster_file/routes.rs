//! The list `routes` of a cluster file, and the steps that apply it.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use ipnet::IpNet;
use overlay_api::{
    dry_run::ChangeCall,
    routing::{RouteChanges, RouteDefinition, RouteDetail, RouteKind, RouteUpdate, RouterSpec},
};
use overlay_cluster::{
    names::{Labels, NetworkName},
    network::connectivity::ConnectivityOptions,
};
use overlay_endpoint::route::{Route, admission};
use overlay_policy::retained::retained_name;
use overlay_primitives::text::subnet;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    format::{ClusterFile, ItemError, State},
    plan::{Change, Cluster, Step},
};
use crate::route::parse_router;

/// Maximum number of routes that one step changes. That many rows fit in one Raft command.
const MAX_BATCH: usize = 32;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RouteFields {
    name: String,
    network: NetworkName,
    #[serde(default)]
    state: State,
    #[serde(default)]
    via: Vec<RouterFields>,
    #[serde(default, deserialize_with = "subnet::deserialize_list")]
    to: Vec<IpNet>,
    #[serde(default, deserialize_with = "subnet::deserialize_list")]
    except: Vec<IpNet>,
    #[serde(default, deserialize_with = "Labels::deserialize_new")]
    selector: Labels,
}

#[derive(Debug, Deserialize)]
#[serde(
    untagged,
    expecting = "a router is NODE, NODE=ADDR, or a mapping with `node` and `addresses`"
)]
enum RouterFields {
    Text(String),
    Fields(RouterSpec),
}

#[derive(Debug)]
pub struct RouteEntry {
    pub state: State,
    pub route: RouteDefinition,
}

impl RouteEntry {
    pub fn label(&self) -> String {
        format!("{}/{}", self.route.network, self.route.name)
    }
}

pub(super) fn convert(fields: RouteFields) -> Result<RouteEntry, ItemError> {
    admission::check_name(&fields.name)?;
    if fields.state == State::Present && fields.via.is_empty() {
        return Err("the route has no router: list the routers' nodes in `via`".into());
    }
    let via = fields.via.into_iter().map(|it| match it {
        RouterFields::Text(text) => parse_router(&text),
        RouterFields::Fields(it) => Ok(RouterSpec::new(it.node, it.addresses)),
    });
    let mut route = RouteDefinition::default();
    route.via = via.collect::<Result<_, String>>()?;
    (route.name, route.network) = (fields.name, fields.network.to_string());
    (route.to, route.except, route.selector) = (fields.to, fields.except, fields.selector);
    let state = fields.state;
    Ok(RouteEntry { state, route })
}

/// Returns the steps for routes. `networks` are the networks that exist afterwards.
pub fn plan(file: &ClusterFile, cluster: &Cluster, networks: &BTreeSet<&str>) -> Result<Vec<Step>> {
    // The agent lists the routes of a removed network under its retained name.
    let key = |network: &str, name: &str| (retained_name(network), name.to_owned());
    let stored = cluster
        .routes
        .iter()
        .filter(|it| it.kind == RouteKind::Route);
    let mut routes =
        BTreeMap::from_iter(stored.map(|it| (key(&it.network, &it.name), current(it))));
    let (mut steps, mut changed) = (Vec::new(), Vec::new());
    for entry in &file.routes {
        let RouteDefinition { name, network, .. } = &entry.route;
        let (before, after) = match entry.state {
            State::Absent => (routes.remove(&key(network, name)), Value::Null),
            State::Present => {
                ensure!(
                    networks.contains(network.as_str()),
                    "route {name} needs network {network}, which does not exist: add it to `networks`"
                );
                let after = desired(&entry.route);
                (routes.insert(key(network, name), after.clone()), after)
            }
        };
        let before = before.unwrap_or_default();
        if before == after {
            continue;
        }
        let change = Change::new("route", entry.label(), before, after);
        match entry.state == State::Absent && !keeps_gateways(file, network) {
            true => {
                let request = ChangeCall::RemoveRoute(network.clone(), name.clone());
                steps.push(Step::new(request, change));
            }
            false => changed.push((entry, change)),
        }
    }
    for entry in file.hosts.iter().filter(|it| it.state == State::Present) {
        let (node, network) = (&entry.host.node, &entry.host.network);
        for name in &entry.host.routes {
            ensure!(
                routes.contains_key(&key(network, name)),
                "host {node} needs route {name}, which does not exist in network {network}: add it \
                 to `routes`"
            );
        }
    }
    // If the changes take several steps, a route is in place before the one that it replaces goes.
    changed.sort_by_key(|(entry, _)| entry.state == State::Absent);
    let mut changed = changed.into_iter().peekable();
    while changed.peek().is_some() {
        steps.push(batch(changed.by_ref().take(MAX_BATCH)));
    }
    Ok(steps)
}

/// Whether the file leaves the gateways of `network` in place. Otherwise, its routes must go first.
fn keeps_gateways(file: &ClusterFile, network: &str) -> bool {
    let mut entries = file.networks.iter();
    let entry = entries.find(|it| it.request.name.as_str() == network);
    entry.is_none_or(|it| {
        it.state == State::Present && ConnectivityOptions::from_labels(&it.request.labels).gateway
    })
}

fn batch<'a>(changed: impl Iterator<Item = (&'a RouteEntry, Change)>) -> Step {
    let (mut request, mut changes) = (RouteChanges::default(), Vec::new());
    for (RouteEntry { state, route }, change) in changed {
        let route = route.clone();
        match state {
            State::Present => request.set.push(route),
            State::Absent => request.remove.push((route.network, route.name)),
        }
        changes.push(change);
    }
    let request = ChangeCall::ApplyRoutes(request);
    Step { request, changes }
}

fn current(route: &RouteDetail) -> Value {
    let via = route.routers.iter();
    let via = Vec::from_iter(via.map(|it| RouterSpec::new(&it.node, it.addresses.clone())));
    json!({"via": via, "to": route.to, "except": route.except, "selector": route.selector})
}

fn desired(definition: &RouteDefinition) -> Value {
    let mut route = Route::default();
    RouteUpdate::from(definition.clone()).apply_without_routers(&mut route);
    json!({
        "via": definition.via, "to": route.destinations.included,
        "except": route.destinations.excluded, "selector": definition.selector,
    })
}
