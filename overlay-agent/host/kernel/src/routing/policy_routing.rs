//! Lists, adds and removes the agent's routing rules on the host, and the routes in its tables.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use overlay_dataplane::objects::{
    Change, ClosedTable, MarkAction, MarkRule, TableNextHop, TableRoute,
    exit_routing::EXIT_TABLES,
    policy_routing::MAIN_TABLE,
    route_rules::ROUTE_TABLES,
    routing_rule::{HOST_BACKEND_TABLES, RouteHop},
};
use overlay_primitives::address::family::address_from_u128;
use rtnetlink::packet_route::{
    route::{RouteAttribute, RouteMessage, RouteScope, RouteType},
    rule::{RuleAction, RuleAttribute, RuleMessage},
};

use super::{
    device_routes,
    route_ownership::{METRIC, exit_rule_number, is_own_route, is_own_rule},
    route_writer::{self, RouteWriter},
    routes,
    routing_rules::{self, address_family, ip_family},
};
use crate::{
    devices::links::{self, LinkDevice},
    host::HostError,
    rtnl::{Handle, RtnlError},
};

/// Returns the rules in `listed` that [`apply_rule`] added.
pub(crate) fn observe_rules(listed: &[RuleMessage]) -> BTreeSet<MarkRule> {
    listed.iter().filter_map(parse_rule).collect()
}

/// Returns the routes that the agent added to the tables of its mark rules and of the hosts that are
/// backends. Without such rules in `listed`, the route dump is skipped, because a host may have a
/// million routes.
pub(crate) async fn observe_routes(
    handle: &Handle,
    devices: &BTreeMap<String, LinkDevice>,
    listed: &[RuleMessage],
) -> Result<(BTreeMap<TableRoute, TableNextHop>, BTreeSet<ClosedTable>), RtnlError> {
    let mut tables = BTreeMap::<_, BTreeSet<u32>>::new();
    for rule in observe_rules(listed) {
        if let MarkAction::Lookup { table, .. } = rule.action {
            tables.entry(rule.family).or_default().insert(table);
        }
    }
    // The agent's other tables belong to `return_paths`.
    for rule in routing_rules::parse_own(listed) {
        if HOST_BACKEND_TABLES.contains(&rule.table) {
            tables.entry(rule.family).or_default().insert(rule.table);
        }
    }
    for rule in listed.iter().filter(|it| exit_rule_number(it).is_some()) {
        if let Some(family) = ip_family(rule.header.family) {
            tables.entry(family).or_default().extend(EXIT_TABLES);
        }
    }
    let (mut found, mut closed) = (BTreeMap::new(), BTreeSet::new());
    for (family, tables) in tables {
        let own = |message: RouteMessage| {
            let table = routes::table(&message);
            // The mark rule of a route's table may have been deleted.
            let is_read = tables.contains(&table) || ROUTE_TABLES.contains(&table);
            // These routes belong to `exit`.
            let is_exit = EXIT_TABLES.contains(&table) && routes::metric(&message) == METRIC;
            (is_read && !is_exit && is_own_route(&message)).then(|| {
                let is_closed = message.header.kind == RouteType::Unreachable;
                let closed = is_closed.then_some(ClosedTable { family, table });
                (parse_route(&message, devices), closed)
            })
        };
        for (route, table) in handle.dump_routes(address_family(family), own).await? {
            found.extend(route);
            closed.extend(table);
        }
    }
    Ok((found, closed))
}

pub(crate) async fn apply_closed(
    handle: &Handle,
    change: &Change<ClosedTable>,
) -> Result<(), RtnlError> {
    let (ClosedTable { family, table }, action) = (*change.key(), || change.to_string());
    let mut message = RouteMessage::default();
    message.header.address_family = address_family(family);
    message.header.kind = RouteType::Unreachable;
    message.attributes = vec![
        RouteAttribute::Table(table),
        RouteAttribute::Priority(METRIC),
    ];
    match change {
        Change::Set(..) => RouteWriter::new(handle).set(message, action).await,
        Change::Remove(_) => route_writer::remove(handle, message, action).await,
    }
}

pub(crate) async fn apply_rule(
    handle: &Handle,
    change: &Change<MarkRule>,
) -> Result<(), RtnlError> {
    let (message, action) = (rule_message(change.key()), || change.to_string());
    match change {
        Change::Set(..) => routing_rules::add_own(handle, message, action).await,
        Change::Remove(_) => routing_rules::remove_own(handle, message, action).await,
    }
}

/// Returns one result per change, in order. The changes must concern different routes.
pub(crate) async fn apply_routes(
    handle: &Handle,
    changes: &[&Change<TableRoute, TableNextHop>],
) -> Vec<Result<(), HostError>> {
    let (mut writer, mut results) = (RouteWriter::new(handle), Vec::new());
    for change in changes {
        results.push(apply_route(handle, &mut writer, change).await);
    }
    results
}

async fn apply_route(
    handle: &Handle,
    writer: &mut RouteWriter<'_>,
    change: &Change<TableRoute, TableNextHop>,
) -> Result<(), HostError> {
    let TableRoute { table, to } = *change.key();
    let mut message = RouteMessage::default();
    message.header.address_family = routes::family(to.addr());
    message.header.destination_prefix_length = to.prefix_len();
    message.header.kind = RouteType::Unicast;
    message.attributes = vec![
        RouteAttribute::Table(table),
        RouteAttribute::Destination(to.addr().into()),
    ];
    let Some(hop) = change.value() else {
        // In a delete request, this scope matches a route of any scope.
        message.header.scope = RouteScope::Nowhere;
        return Ok(route_writer::remove(handle, message, || change.to_string()).await?);
    };
    let index = links::index(handle, &hop.device).await?;
    message.attributes.push(RouteAttribute::Oif(index));
    match hop.via {
        Some(via) => device_routes::set_router(&mut message, via),
        None if to.addr().is_ipv4() => message.header.scope = RouteScope::Link,
        None => {}
    }
    Ok(writer.set(message, || change.to_string()).await?)
}

fn rule_message(rule: &MarkRule) -> RuleMessage {
    let mut message = RuleMessage::default();
    message.header.family = address_family(rule.family);
    message.attributes = vec![
        RuleAttribute::Priority(rule.priority),
        RuleAttribute::FwMark(rule.mark),
        RuleAttribute::FwMask(rule.mask),
    ];
    message.header.action = match rule.action {
        MarkAction::Unreachable => RuleAction::Unreachable,
        MarkAction::Lookup {
            table,
            suppress_length,
        } => {
            message.attributes.push(RuleAttribute::Table(table));
            let suppress = suppress_length.map(RuleAttribute::SuppressPrefixLen);
            message.attributes.extend(suppress);
            RuleAction::ToTable
        }
    };
    message
}

/// Parses a rule that [`apply_rule`] added. Returns `None` for any other rule.
fn parse_rule(message: &RuleMessage) -> Option<MarkRule> {
    if !is_own_rule(message) || exit_rule_number(message).is_some() {
        return None;
    }
    let (mut priority, mut mark, mut mask) = (0, 0, 0);
    let (mut table, mut suppress_length) = (u32::from(message.header.table), None);
    for attribute in &message.attributes {
        match *attribute {
            RuleAttribute::Priority(value) => priority = value,
            RuleAttribute::FwMark(value) => mark = value,
            RuleAttribute::FwMask(value) => mask = value,
            RuleAttribute::Table(value) => table = value,
            // The kernel reports -1 for a rule that suppresses nothing.
            RuleAttribute::SuppressPrefixLen(value) if value != u32::MAX => {
                suppress_length = Some(value);
            }
            // These selectors belong to the rules of `return_paths`.
            RuleAttribute::IifName(_)
            | RuleAttribute::Source(_)
            | RuleAttribute::Destination(_) => return None,
            _ => {}
        }
    }
    Some(MarkRule {
        family: ip_family(message.header.family)?,
        priority,
        mark,
        mask,
        action: match message.header.action {
            RuleAction::ToTable => MarkAction::Lookup {
                table,
                suppress_length,
            },
            RuleAction::Unreachable => MarkAction::Unreachable,
            _ => return None,
        },
    })
}

/// Parses a route that the agent added to one of its own tables. Returns `None` for any other
/// route.
fn parse_route(
    message: &RouteMessage,
    devices: &BTreeMap<String, LinkDevice>,
) -> Option<(TableRoute, TableNextHop)> {
    let header = &message.header;
    if !is_own_route(message)
        || header.kind != RouteType::Unicast
        || device_routes::parse(message).is_some()
    {
        return None;
    }
    let any = address_from_u128(ip_family(header.address_family)?, 0);
    let to = routes::prefix(message).unwrap_or_else(|| IpNet::new_assert(any, 0));
    let RouteHop { ifindex, via } = routes::hops(message).pop()?;
    let table = routes::table(message);
    let device = devices.values().find(|it| it.index == ifindex)?;
    let device = device.name.clone();
    (table != MAIN_TABLE).then_some((TableRoute { table, to }, TableNextHop { device, via }))
}
