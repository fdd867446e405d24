//! Routing rules in a container that keep overlay traffic from leaving through another interface
//! when the overlay interface is removed.
//!
//! An unreachable route would have the same effect, but container runtimes do not assign an address
//! that such a route covers.

use std::collections::BTreeSet;

use ipnet::IpNet;
use overlay_dataplane::{
    objects::reply_route::FALLBACK_PRIORITY,
    workload::{FoundInterface, InterfaceRecord},
};
use overlay_primitives::address::family::Family;
use rtnetlink::packet_route::{
    route::RouteHeader,
    rule::{RuleAction, RuleAttribute, RuleMessage},
};

use super::{EndpointLinkError, routes::FoundRoutes};
use crate::{
    devices::links,
    namespaces::netns::Netns,
    routing::{routes::family, routing_rules},
    rtnl::{self, Handle, Tolerate as _},
};

/// Both rule priorities precede every rule that looks up all destinations in the main table.
const LOOKUP_PRIORITY: u32 = FALLBACK_PRIORITY - 2;
const UNREACHABLE_PRIORITY: u32 = FALLBACK_PRIORITY - 1;

/// Returns the subnets that have both rules.
pub(super) async fn list(handle: &Handle) -> Result<BTreeSet<IpNet>, rtnl::RtnlError> {
    let rules = routing_rules::list_all(handle).await?;
    let subnets = |priority, action| -> BTreeSet<IpNet> {
        let priority = RuleAttribute::Priority(priority);
        let selected = rules.iter().filter(|it| {
            it.header.action == action
                && it.header.src_len == 0
                && it.attributes.contains(&priority)
        });
        let destinations = selected.filter_map(|rule| {
            rule.attributes.iter().find_map(|it| match it {
                RuleAttribute::Destination(to) => IpNet::new(*to, rule.header.dst_len).ok(),
                _ => None,
            })
        });
        destinations.collect()
    };
    Ok(&subnets(LOOKUP_PRIORITY, RuleAction::ToTable)
        & &subnets(UNREACHABLE_PRIORITY, RuleAction::Unreachable))
}

/// Returns the subnets that need the rules and lack them. These are the subnets in `record`, and
/// those whose traffic would now reach the namespace `host` through another interface. A default route
/// into a tunnel or a nested namespace is the workload's choice, and needs no rules.
pub(super) async fn missing(
    handle: &Handle,
    host: &Netns,
    record: &InterfaceRecord,
    found: Option<&FoundInterface>,
    routes: &FoundRoutes,
) -> Result<BTreeSet<IpNet>, EndpointLinkError> {
    let (mut needed, unrouted) = (record.guards.clone(), record.unrouted_subnets(found));
    if !unrouted.is_empty() && leads_to(handle, &routes.other_default_devices, host).await? {
        needed.extend(unrouted);
    }
    match needed.is_empty() {
        true => Ok(needed),
        false => Ok(&needed - &list(handle).await?),
    }
}

/// Whether any device with these ifindexes is linked to a device in `host`.
pub(super) async fn leads_to(
    handle: &Handle,
    devices: &BTreeSet<u32>,
    host: &Netns,
) -> Result<bool, EndpointLinkError> {
    if devices.is_empty() {
        return Ok(false);
    }
    // The kernel assigns the ID when it lists a device that refers to the namespace.
    let all = links::list(handle).await?;
    let id = rtnl::netns_id(handle, host).await?;
    let mut selected = all.values().filter(|it| devices.contains(&it.index));
    Ok(id.is_some() && selected.any(|it| it.peer_netns_id == id))
}

/// Adds rules that allow traffic for `net` to use only routes to `net` or to its subnets. Less
/// specific routes, such as the default route, are ignored.
pub(super) async fn add_rules(handle: &Handle, net: &IpNet) -> Result<(), rtnl::RtnlError> {
    let suppress_length = u32::from(net.prefix_len()).saturating_sub(1);
    let rules = [
        (
            LOOKUP_PRIORITY,
            RuleAction::ToTable,
            Some(RuleAttribute::SuppressPrefixLen(suppress_length)),
        ),
        (UNREACHABLE_PRIORITY, RuleAction::Unreachable, None),
    ];
    for (priority, action, extra_attribute) in rules {
        let mut message = RuleMessage::default();
        message.header.family = family(net.addr());
        message.header.dst_len = net.prefix_len();
        message.header.table = match action {
            RuleAction::ToTable => RouteHeader::RT_TABLE_MAIN,
            _ => RouteHeader::RT_TABLE_UNSPEC,
        };
        message.header.action = action;
        message.attributes = vec![
            RuleAttribute::Destination(net.addr()),
            RuleAttribute::Priority(priority),
        ];
        message.attributes.extend(extra_attribute);
        let request = handle.inner().rule().add(message);
        let added = request.execute().await.tolerate(
            || format!("add the routing rules that keep traffic for {net} off the default route"),
            &[libc::EEXIST],
        )?;
        if added.is_some() && priority == UNREACHABLE_PRIORITY {
            move_mtu_rules_last(handle, Family::from_address(net.addr())).await?;
        }
    }
    Ok(())
}

/// The rules of [`reply_mtu`](super::reply_mtu) have the same priority as an unreachable rule, and
/// jump to the main table. The kernel evaluates equal priorities in the order of their addition.
async fn move_mtu_rules_last(handle: &Handle, family: Family) -> Result<(), rtnl::RtnlError> {
    let mut rules = routing_rules::list_own(handle, family).await?;
    rules.retain(|it| it.priority == UNREACHABLE_PRIORITY);
    routing_rules::update(handle, rules.clone(), &[]).await?;
    routing_rules::update(handle, Vec::new(), &[rules]).await
}
