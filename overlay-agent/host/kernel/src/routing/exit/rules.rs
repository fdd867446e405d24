//! Lists and replaces the routing rules of an [`ExitRouting`](overlay_dataplane::objects::ExitRouting).
//!
//! The rules share one priority, so the kernel evaluates the oldest rule first. Each rule has a
//! unique number, because the kernel treats a missing selector as a wildcard when it compares or deletes rules.

use std::collections::BTreeSet;

use overlay_dataplane::objects::{exit_routing::EXIT_PRIORITY, routing_rule::RoutingRule};
use overlay_primitives::{address::family::Family, ownership::Owned};
use rtnetlink::packet_route::rule::{RuleAttribute, RuleMessage};

use super::FAMILIES;
use crate::{
    routing::{
        route_ownership::{EXIT_RULE_NUMBERS, PERSISTENT_PROTOCOL, Rule, exit_rule_number},
        routing_rules::{self, address_family},
    },
    rtnl::{Handle, RtnlError, Tolerate as _},
};

fn of_family(listed: &[RuleMessage], family: Family) -> impl Iterator<Item = &RuleMessage> {
    (listed.iter()).filter(move |it| it.header.family == address_family(family))
}

/// Returns the installed rules, in the kernel's order.
pub(super) fn parse(listed: &[RuleMessage], family: Family) -> Vec<RoutingRule> {
    let own = of_family(listed, family).filter(|it| exit_rule_number(it).is_some());
    let rules = own.cloned().filter_map(|mut message| {
        (message.attributes).retain(|it| !matches!(it, RuleAttribute::SuppressIfGroup(_)));
        routing_rules::parse_any(&message)
    });
    rules.collect()
}

/// Whether the rules precede another rule with their priority, which their `goto` would skip.
pub(super) fn are_displaced(listed: &[RuleMessage], family: Family) -> bool {
    let priority = RuleAttribute::Priority(EXIT_PRIORITY);
    let rules = of_family(listed, family).filter(|it| it.attributes.contains(&priority));
    let mut from_first = rules.skip_while(|it| exit_rule_number(it).is_none());
    from_first.any(|it| exit_rule_number(it).is_none())
}

/// Moves the rules behind the others with their priority.
pub(crate) async fn keep_last(handle: &Handle) -> Result<(), RtnlError> {
    let listed = routing_rules::list_all(handle).await?;
    for family in FAMILIES {
        if are_displaced(&listed, family) {
            replace(handle, family, &parse(&listed, family)).await?;
        }
    }
    Ok(())
}

/// Appends `desired`, and then removes the former rules from the last to the first. A packet that passes
/// the remaining former rules thus meets all new ones.
pub(super) async fn replace(
    handle: &Handle,
    family: Family,
    desired: &[RoutingRule],
) -> Result<(), RtnlError> {
    let listed = routing_rules::list(handle, family).await?;
    if parse(&listed, family) == desired && !are_displaced(&listed, family) {
        return Ok(());
    }
    let former = Vec::from_iter(listed.iter().filter_map(exit_rule_number));
    let taken = BTreeSet::from_iter(&former);
    let free = EXIT_RULE_NUMBERS.filter(|it| !taken.contains(it));
    for (added, (rule, number)) in desired.iter().zip(free.clone()).enumerate() {
        let message = numbered(routing_rules::message(rule), number);
        let request = handle.inner().rule().add(message).execute();
        let action = || "add a routing rule for the host's routes".to_owned();
        if let Err(error) = request.await.tolerate(action, &[]) {
            // Each further attempt would leave another incomplete copy.
            if !former.is_empty() {
                remove(handle, family, &Vec::from_iter(free.take(added))).await?;
            }
            return Err(error);
        }
    }
    remove(handle, family, &former).await
}

async fn remove(handle: &Handle, family: Family, numbers: &[u32]) -> Result<(), RtnlError> {
    for &number in numbers.iter().rev() {
        let mut message = RuleMessage::default();
        message.header.family = address_family(family);
        if let Ok(request) = Owned::check(Rule(numbered(message, number)), ()) {
            let action = || "remove a routing rule for the host's routes".to_owned();
            routing_rules::delete(handle, request, action).await?;
        }
    }
    Ok(())
}

fn numbered(mut message: RuleMessage, number: u32) -> RuleMessage {
    message.attributes.extend([
        RuleAttribute::Protocol(PERSISTENT_PROTOCOL),
        RuleAttribute::SuppressIfGroup(number),
    ]);
    message
}
