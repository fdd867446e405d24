//! Plans the changes to services.
//!
//! The managers validate each request alone. The plan therefore frees a port or an address before
//! another service takes it.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use anyhow::bail;
use overlay_api::{
    dry_run::ChangeCall,
    service::{Service, ServiceCreate, ServiceUpdate},
};
use overlay_primitives::address::port::PublishedPort;
use overlay_service::row::ServiceAttributes;
use serde_json::{Value, json};

use super::{
    format::{ClusterFile, ServiceEntry, State},
    plan::{Change, Cluster, Step},
};

/// Services by their network and their name.
type Services<'a> = BTreeMap<(&'a str, &'a str), ServiceAttributes>;

fn key(entry: &ServiceEntry) -> (&str, &str) {
    (entry.network.as_str(), entry.name.as_str())
}

/// Returns the steps for services. `networks` are the networks that exist afterwards.
pub fn plan(
    file: &ClusterFile,
    cluster: &Cluster,
    networks: &BTreeSet<&str>,
) -> anyhow::Result<Vec<Step>> {
    let stored = cluster.services.iter().filter(|it| it.kubernetes.is_none());
    let mut before: Services<'_> = stored
        .map(|it| ((it.network.as_str(), it.name.as_str()), current(it)))
        .collect();
    let (mut steps, mut updated) = (Vec::new(), Vec::new());
    for entry in &file.services {
        // An update cannot change an address, so a service with other addresses is recreated.
        let is_removed = before.get(&key(entry)).is_some_and(|old| {
            let is_moved = entry.addresses.iter().any(|it| !old.addresses.contains(it));
            entry.state == State::Absent || is_moved
        });
        if is_removed && let Some(old) = before.remove(&key(entry)) {
            let request = ChangeCall::RemoveService(entry.network.to_string(), entry.name.clone());
            let change = Change::new("service", entry.label(), describe(&old), Value::Null);
            steps.push(Step::new(request, change));
        }
    }
    let (mut after, mut created) = (Services::new(), Vec::new());
    for entry in &file.services {
        let (network, name) = key(entry);
        match (entry.state, before.get(&key(entry))) {
            (State::Absent, _) => {}
            (State::Present, _) if !networks.contains(network) => bail!(
                "service {name} needs network {network}, which does not exist: add it to `networks`"
            ),
            (State::Present, Some(old)) => {
                let new = desired(entry, old.addresses.clone());
                if new != *old {
                    after.insert(key(entry), new);
                    updated.push(entry);
                }
            }
            (State::Present, None) => created.push(entry),
        }
    }
    // Services that shrink make room in the BPF maps for those that grow.
    updated.sort_by_cached_key(|entry| {
        let old = before[&key(entry)].max_map_entries();
        let new = after[&key(entry)].max_map_entries();
        (new.ranges > old.ranges, new.total > old.total)
    });
    steps.extend(plan_port_releases(&updated, &before, &after));
    for entry in updated {
        steps.push(plan_update(
            entry,
            &before[&key(entry)],
            &after[&key(entry)],
        ));
    }
    // An allocated address must not be one that a later service specifies.
    created.sort_by_key(|it| (key(it).0, it.addresses.is_empty()));
    steps.extend(created.into_iter().map(plan_creation));
    Ok(steps)
}

fn current(service: &Service) -> ServiceAttributes {
    ServiceAttributes {
        addresses: service.addresses.clone(),
        ports: service.ports.iter().copied().collect(),
        selector: service.selector.clone(),
        affinity: service.affinity,
        prefer: service.prefer,
        published: service.published.iter().copied().collect(),
        publish_on: service.publish_on.clone(),
        health: service.health.clone(),
        aliases: BTreeSet::new(),
    }
}

fn desired(entry: &ServiceEntry, addresses: Vec<IpAddr>) -> ServiceAttributes {
    ServiceAttributes {
        addresses,
        ports: entry.ports.clone(),
        selector: entry.selector.clone(),
        affinity: entry.affinity,
        prefer: entry.prefer,
        published: entry.published.clone(),
        publish_on: entry.publish_on.clone(),
        health: entry.health.clone(),
        aliases: BTreeSet::new(),
    }
}

fn describe(it: &ServiceAttributes) -> Value {
    json!({
        "ports": it.ports, "selector": it.selector,
        "affinity": it.affinity, "published": it.published,
        "publish_on": it.publish_on, "health": it.health, "prefer": it.prefer,
    })
}

fn plan_creation(entry: &ServiceEntry) -> Step {
    let request = ChangeCall::CreateService(ServiceCreate {
        name: entry.name.clone(),
        network: entry.network.to_string(),
        addresses: entry.addresses.clone(),
        ports: entry.ports.iter().copied().collect(),
        selector: entry.selector.clone(),
        affinity: entry.affinity,
        prefer: entry.prefer,
        published: entry.published.iter().copied().collect(),
        publish_on: entry.publish_on.clone(),
        health: entry.health.clone(),
    });
    let new = describe(&desired(entry, Vec::new()));
    Step::new(
        request,
        Change::new("service", entry.label(), Value::Null, new),
    )
}

/// Returns the steps that unpublish the ports which pass from one of the `updated` services to
/// another. After these steps, the updates succeed in any order.
fn plan_port_releases<'a>(
    updated: &[&'a ServiceEntry],
    before: &Services<'a>,
    after: &Services<'a>,
) -> Vec<Step> {
    let takers = Vec::from_iter(updated.iter().map(|&it| (key(it), &after[&key(it)])));
    let mut steps = Vec::new();
    for &entry in updated {
        let old = &before[&key(entry)];
        let is_taken = |port: &PublishedPort| {
            let mut others = takers.iter().filter(|(id, _)| *id != key(entry));
            others.any(|(_, taker)| {
                old.can_share_node(taker) && taker.published.iter().any(|it| it.overlaps(port))
            })
        };
        let kept = Vec::from_iter(old.published.iter().copied().filter(|it| !is_taken(it)));
        if kept.len() < old.published.len() {
            let update = ServiceUpdate {
                published: Some(kept),
                ..ServiceUpdate::default()
            };
            let (network, name) = (entry.network.to_string(), entry.name.clone());
            steps.push(Step {
                request: ChangeCall::UpdateService(network, name, update),
                changes: Vec::new(),
            });
        }
    }
    steps
}

fn plan_update(entry: &ServiceEntry, old: &ServiceAttributes, new: &ServiceAttributes) -> Step {
    let update = ServiceUpdate {
        ports: Some(entry.ports.iter().copied().collect()),
        selector: Some(entry.selector.clone()),
        affinity: Some(entry.affinity),
        prefer: Some(entry.prefer),
        published: Some(entry.published.iter().copied().collect()),
        publish_on: Some(entry.publish_on.clone()),
        health: Some(entry.health.clone()),
        ..ServiceUpdate::default()
    };
    let request = ChangeCall::UpdateService(entry.network.to_string(), entry.name.clone(), update);
    let change = Change::new("service", entry.label(), describe(old), describe(new));
    Step::new(request, change)
}
