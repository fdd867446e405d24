//! Routing rules in a container that keep overlay traffic from leaving through another interface
//! when the overlay interface is removed.
//!
//! An unreachable route would have the same effect, but container runtimes do not assign an address
//! that such a route covers.

use ipnet::IpNet;
use overlay_dataplane::objects::reply_route::FALLBACK_PRIORITY;
use overlay_primitives::address::family::Family;
use rtnetlink::packet_route::{
    route::RouteHeader,
    rule::{RuleAction, RuleAttribute},
};

use crate::{
    routes::family,
    routing_rules,
    rtnl::{self, Handle, Tolerate as _},
};

/// Both rule priorities precede every rule that looks up all destinations in the main table.
const LOOKUP_PRIORITY: u32 = FALLBACK_PRIORITY - 2;
const UNREACHABLE_PRIORITY: u32 = FALLBACK_PRIORITY - 1;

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
        let mut request = handle.inner().rule().add();
        let message = request.message_mut();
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
