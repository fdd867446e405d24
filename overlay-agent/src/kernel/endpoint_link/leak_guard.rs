//! Rules in a container, by which nothing for an overlay network takes another way when its interface is gone.
//!
//! A route would do the same, and engines give an interface no address that such a route covers.

use ipnet::IpNet;
use rtnetlink::packet_route::{
    route::RouteHeader,
    rule::{RuleAction, RuleAttribute},
};

use crate::kernel::{
    routes::family,
    rtnl::{self, Handle, Tolerate as _},
};

/// Before the rule for everything, which has 32766.
const LOOKUP_PRIORITY: u32 = 32_764;
const UNREACHABLE_PRIORITY: u32 = 32_765;

/// Lets a container reach a network by routes to it or to a part of it, and by no wider one.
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
        request.execute().await.tolerate(
            || format!("add the routing rules that keep traffic for {net} off the default route"),
            &[libc::EEXIST],
        )?;
    }
    Ok(())
}
