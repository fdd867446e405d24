//! Plans the changes to services, and rejects what the managers would reject.
//!
//! The managers validate each request alone. The plan therefore frees a port or an address before
//! another service takes it.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use anyhow::{anyhow, bail, ensure};
use overlay_api::{
    network::{Allocations, NetworkAllocations},
    service::{Service, ServiceCreate, ServiceUpdate},
};
use overlay_cluster::{
    replicated::row_error::{MAX_SERVICE_ENTRIES, MAX_SERVICE_RANGES, ServiceError},
    rows::{RowFields, log::MAX_VALUE_LEN},
};
use overlay_primitives::address::{
    family::{Family, address_from_u128, bounds},
    port::{Protocol, PublishedPort},
    subnet::Subnet,
};
use overlay_service::row::{MapEntryCount, ServiceAttributes};
use serde_json::{Value, json};

use super::{
    format::{ClusterFile, ServiceEntry, State},
    networks::Subnets,
    plan::{Change, Cluster, Request, Step},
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
    networks: &Subnets,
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
            let request = Request::RemoveService(entry.network.to_string(), entry.name.clone());
            let change = Change::new("service", entry.label(), describe(&old), Value::Null);
            steps.push(Step::new(request, change));
        }
    }
    let mut after = before.clone();
    // The services of a network are removed with it.
    after.retain(|(network, _), _| networks.contains_key(*network));
    let mut created = BTreeMap::<&str, Vec<&ServiceEntry>>::new();
    for entry in &file.services {
        let (network, name) = key(entry);
        match (entry.state, before.get(&key(entry))) {
            (State::Absent, _) => {}
            (State::Present, _) if !networks.contains_key(network) => bail!(
                "service {name} needs network {network}, which does not exist: add it to `networks`"
            ),
            (State::Present, Some(old)) => {
                let new = desired(entry, old.addresses.clone());
                if new != *old {
                    after.insert(key(entry), new);
                    updated.push(entry);
                }
            }
            (State::Present, None) => created.entry(network).or_default().push(entry),
        }
    }
    let mut creations = Vec::new();
    for (network, entries) in &created {
        let used = cluster.allocations.networks.get(*network).cloned();
        let (subnets, used) = (&networks[*network], used.unwrap_or_default());
        creations.extend(plan_creations(entries, subnets, &used, &mut after)?);
    }
    if updated.is_empty() && created.is_empty() {
        return Ok(steps);
    }
    check_capacity(&after)?;
    for entry in updated.iter().chain(created.values().flatten()) {
        let len = RowFields::from_value(&after[&key(entry)]).len();
        ensure!(
            len <= MAX_VALUE_LEN,
            "service {} takes {len} bytes in the cluster state, and the limit is {MAX_VALUE_LEN}: \
             use fewer ports or labels",
            entry.label()
        );
        check_published(entry, &before, &after, &cluster.allocations)
            .map_err(|error| anyhow!("service {}: {error}", entry.label()))?;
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
    steps.extend(creations);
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

/// Plans the new services of one network, and adds them to `after`. An address that the manager
/// will allocate appears there as another free address of the same subnet.
fn plan_creations<'a>(
    entries: &[&'a ServiceEntry],
    subnets: &[Subnet],
    used: &NetworkAllocations,
    after: &mut Services<'a>,
) -> anyhow::Result<Vec<Step>> {
    let network = entries.first().map(|it| it.network.as_str());
    let mut holders = BTreeMap::new();
    for (&(_, name), service) in after.iter().filter(|(id, _)| Some(id.0) == network) {
        holders.extend(service.addresses.iter().map(|it| (*it, name)));
    }
    for &entry in entries {
        check_requested(entry, subnets, used, &mut holders)
            .map_err(|error| anyhow!("service {}: {error}", entry.label()))?;
        after.insert(key(entry), desired(entry, entry.addresses.clone()));
    }
    let mut requests = Vec::from_iter(entries.iter().map(|it| it.addresses.clone()));
    for subnet in subnets {
        let has_address =
            |entry: &ServiceEntry| entry.addresses.iter().any(|it| subnet.net().contains(it));
        let is_contested = entries.iter().any(|it| has_address(it));
        let (first, last) = bounds(&subnet.range());
        let candidates = (first..=last).rev();
        let candidates = candidates.map(|it| address_from_u128(subnet.family(), it));
        let mut free = candidates.filter(|address| {
            subnet.is_usable(*address)
                && !holders.contains_key(address)
                && !used.floating_addresses.contains(address)
                && !used.blocks.iter().any(|it| it.contains(address))
        });
        for (&entry, requested) in entries.iter().zip(&mut requests) {
            if has_address(entry) {
                continue;
            }
            let Some(address) = free.next() else {
                bail!(
                    "service {} needs an address, but none is free in {}: remove services or \
                     endpoints, or use a larger network",
                    entry.label(),
                    subnet.range()
                );
            };
            // If two services each specify one IP family, no order keeps the manager from
            // allocating the address that the other one specifies.
            if is_contested && !requested.is_empty() {
                requested.push(address);
            }
            if let Some(service) = after.get_mut(&key(entry)) {
                service.addresses.push(address);
            }
        }
    }
    let mut creations = Vec::from_iter(entries.iter().copied().zip(requests));
    creations.sort_by_key(|(_, addresses)| addresses.is_empty());
    let steps = creations.into_iter().map(|(entry, addresses)| {
        let new = describe(&after[&key(entry)]);
        let request = Request::CreateService(ServiceCreate {
            name: entry.name.clone(),
            network: entry.network.to_string(),
            addresses,
            ports: entry.ports.iter().copied().collect(),
            selector: entry.selector.clone(),
            affinity: entry.affinity,
            prefer: entry.prefer,
            published: entry.published.iter().copied().collect(),
            publish_on: entry.publish_on.clone(),
            health: entry.health.clone(),
        });
        let change = Change::new("service", entry.label(), Value::Null, new);
        Step::new(request, change)
    });
    Ok(steps.collect())
}

/// Checks the addresses that a new service specifies, and adds them to `holders`.
fn check_requested<'a>(
    entry: &'a ServiceEntry,
    subnets: &[Subnet],
    used: &NetworkAllocations,
    holders: &mut BTreeMap<IpAddr, &'a str>,
) -> anyhow::Result<()> {
    let mut families = BTreeSet::new();
    for &address in &entry.addresses {
        let subnet = subnets.iter().find(|it| it.is_usable(address));
        let is_usable = subnet.is_some() || subnets.is_empty();
        if !is_usable || !families.insert(Family::from_address(address)) {
            let network = entry.network.to_string();
            return Err(ServiceError::NotUsable { address, network }.into());
        }
        if let Some(holder) = holders.insert(address, entry.name.as_str()) {
            let service = holder.to_owned();
            return Err(ServiceError::Taken { address, service }.into());
        }
        let is_outside_range = subnet.is_some_and(|it| !it.range().contains(&address));
        let reason = if used.floating_addresses.contains(&address) {
            "a floating address"
        } else if used.blocks.iter().any(|it| it.contains(&address)) {
            "leased to a node for its endpoints"
        } else if used.docker_allocates && is_outside_range {
            "reserved for the Docker daemon that created the network"
        } else {
            continue;
        };
        bail!("{address} is {reason}: choose another address, or omit it to have one allocated");
    }
    Ok(())
}

fn check_capacity(services: &Services<'_>) -> Result<(), ServiceError> {
    let counts = services.values().map(ServiceAttributes::max_map_entries);
    let count = counts.fold(MapEntryCount::default(), |sum, it| sum + it);
    match count.total > MAX_SERVICE_ENTRIES || count.ranges > MAX_SERVICE_RANGES {
        true => Err(ServiceError::Full),
        false => Ok(()),
    }
}

/// Returns the port with which `holder` blocks the published `port` of `service`.
fn find_conflict(
    service: &ServiceAttributes,
    port: &PublishedPort,
    holder: &ServiceAttributes,
) -> Option<PublishedPort> {
    let other = holder.published.iter().find(|it| it.overlaps(port))?;
    service.can_share_node(holder).then_some(*other)
}

/// Checks the published ports of a new or changed service in the state `after`.
fn check_published<'a>(
    entry: &'a ServiceEntry,
    before: &Services<'a>,
    after: &Services<'a>,
    allocations: &Allocations,
) -> Result<(), ServiceError> {
    let id = key(entry);
    let service = &after[&id];
    service.check_published()?;
    for &port in &service.published {
        let number = port.host.get();
        let is_reserved = allocations.control_ports.contains(&number)
            || (port.protocol == Protocol::Udp && allocations.tunnel_ports.contains(&number));
        let is_added = (before.get(&id)).is_none_or(|old| !old.published.contains(&port));
        if is_added && is_reserved && port.host_ports().is_single() {
            return Err(ServiceError::PublishedClusterPort(port));
        }
        for (&(network, name), holder) in after {
            if let Some(other) = find_conflict(service, &port, holder)
                && (network, name) != id
            {
                return Err(ServiceError::PublishedTaken {
                    port,
                    other,
                    service: name.to_owned(),
                    network: network.to_owned(),
                });
            }
        }
    }
    Ok(())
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
            others.any(|(_, taker)| find_conflict(old, port, taker).is_some())
        };
        let kept = Vec::from_iter(old.published.iter().copied().filter(|it| !is_taken(it)));
        if kept.len() < old.published.len() {
            let update = ServiceUpdate {
                published: Some(kept),
                ..ServiceUpdate::default()
            };
            let (network, name) = (entry.network.to_string(), entry.name.clone());
            steps.push(Step {
                request: Request::UpdateService(network, name, update),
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
    let request = Request::UpdateService(entry.network.to_string(), entry.name.clone(), update);
    let change = Change::new("service", entry.label(), describe(old), describe(new));
    Step::new(request, change)
}
