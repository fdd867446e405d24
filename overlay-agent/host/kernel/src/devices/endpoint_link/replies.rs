//! Reads and installs an endpoint's [`ReplyRoute`]s in its container's network namespace.
//!
//! A route is added before its rules and removed after them. An interface without such a route
//! therefore needs no listing of the rules.

use std::collections::BTreeSet;

use overlay_dataplane::objects::{
    reply_route::{ReplyRoute, specific_routes_rule},
    routing_rule::{DeviceRoute, MAIN_TABLE, RouteHop, RoutingRule, TABLE_BASE, table_of},
};
use overlay_primitives::address::family::Family;

use super::EndpointLinkError;
use crate::{
    devices::links,
    routing::{device_routes, routing_rules},
    rtnl::{Handle, RtnlError},
};

/// Returns the reply routes of the interface `ifindex`, or `None` if their rules were changed.
/// `routes` are the table routes of all interfaces in the namespace.
pub(super) async fn observe(
    handle: &Handle,
    ifindex: u32,
    routes: &[DeviceRoute],
) -> Result<Option<BTreeSet<ReplyRoute>>, RtnlError> {
    let mut found = Vec::new();
    for route in routes.iter().filter(|route| route.hop.ifindex == ifindex) {
        let rules = routing_rules::list_own(handle, route.family).await?;
        let via = route.hop.via;
        found.push(via.and_then(|via| ReplyRoute::from_rules(via, table_of(ifindex), &rules)));
    }
    Ok(found.into_iter().collect())
}

/// Updates the reply routes of the interface `ifindex` to match `desired`. `routes` is as for
/// [`observe`].
pub(super) async fn set(
    handle: &Handle,
    ifindex: u32,
    routes: &[DeviceRoute],
    desired: &BTreeSet<ReplyRoute>,
) -> Result<(), RtnlError> {
    for family in [Family::V4, Family::V6] {
        let routes = routes.iter().filter(|route| route.family == family);
        let (own, others): (Vec<&DeviceRoute>, Vec<_>) =
            routes.partition(|route| route.hop.ifindex == ifindex);
        let mut desired = desired.iter();
        let desired = desired.find(|route| Family::from_address(route.source) == family);
        if own.is_empty() && desired.is_none() {
            continue;
        }
        let mut rules = routing_rules::list_own(handle, family).await?;
        let shared = specific_routes_rule(family);
        let other_tables: Vec<_> = others.iter().map(|it| table_of(it.hop.ifindex)).collect();
        remove_rules_of(&other_tables, &mut rules);
        if desired.is_none() && !others.is_empty() {
            rules.retain(|rule| *rule != shared);
        }
        // The kernel keeps the rules of a deleted interface, and they could hide the new rules.
        let is_stale =
            |rule: &mut RoutingRule| ![MAIN_TABLE, table_of(ifindex)].contains(&rule.table);
        for stale in rules.extract_if(.., is_stale).collect::<Vec<_>>() {
            routing_rules::remove(handle, &stale).await?;
        }
        if let Some(desired) = desired {
            let via = Some(desired.via);
            let hop = RouteHop { ifindex, via };
            device_routes::set(handle, &DeviceRoute { family, hop }).await?;
        }
        let chains = desired.map(|route| route.rules(table_of(ifindex)));
        routing_rules::update(handle, rules, &chains.unwrap_or_default()).await?;
        if let (None, Some(route)) = (desired, own.first()) {
            device_routes::remove(handle, route).await?;
        }
    }
    Ok(())
}

/// Removes the rules of the interfaces that no longer exist, which the kernel keeps.
pub(super) async fn remove_orphaned_rules(handle: &Handle) -> Result<(), EndpointLinkError> {
    for family in [Family::V4, Family::V6] {
        let rules = routing_rules::list_own(handle, family).await?;
        let tables = rules.iter().map(|rule| rule.table);
        let tables = BTreeSet::from_iter(tables.filter(|table| *table >= TABLE_BASE));
        let mut orphaned = Vec::new();
        for &table in &tables {
            let device = links::name_by_index(handle, table - TABLE_BASE).await?;
            orphaned.extend(device.is_none().then_some(table));
        }
        let mut kept = rules.clone();
        remove_rules_of(&orphaned, &mut kept);
        if !orphaned.is_empty() && orphaned.len() == tables.len() {
            kept.retain(|rule| *rule != specific_routes_rule(family));
        }
        for rule in rules.iter().filter(|rule| !kept.contains(rule)) {
            routing_rules::remove(handle, rule).await?;
        }
    }
    Ok(())
}

/// Removes from `rules` those that belong to the interfaces with these tables. A rule for the main
/// table belongs to the interface that has its source address.
fn remove_rules_of(tables: &[u32], rules: &mut Vec<RoutingRule>) {
    let removed = rules.extract_if(.., |rule| tables.contains(&rule.table));
    let sources: BTreeSet<_> = removed.map(|rule| rule.source).collect();
    rules.retain(|rule| rule.table != MAIN_TABLE || !sources.contains(&rule.source));
}
