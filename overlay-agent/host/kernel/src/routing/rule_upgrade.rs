//! Converts the host's routing rules and tables of release 0.6 to the form that systemd-networkd
//! leaves alone.

use overlay_dataplane::objects::policy_routing::MAIN_TABLE;
use overlay_primitives::{address::family::Family, ownership::Owned};
use rtnetlink::packet_route::{
    route::{RouteAttribute, RouteFlags, RouteMessage},
    rule::RuleMessage,
};

use super::{
    route_ownership::{OLD_RULE_MARKER, PERSISTENT_PROTOCOL, PROTOCOL, Route, Rule},
    route_writer, routes,
    routing_rules::{self, address_family},
};
use crate::rtnl::{Handle, RtnlError};

pub(crate) fn is_needed(rules: &[RuleMessage]) -> bool {
    (rules.iter()).any(|it| it.attributes.contains(&OLD_RULE_MARKER))
}

/// No packet misses a rule meanwhile, because all new rules exist before an old one is removed.
pub(crate) async fn run(handle: &Handle) -> Result<(), RtnlError> {
    let action = || "convert a routing rule or route of an earlier release".to_owned();
    for family in [Family::V4, Family::V6] {
        let mut rules = routing_rules::list(handle, family).await?;
        rules.retain(|it| it.attributes.contains(&OLD_RULE_MARKER));
        if rules.is_empty() {
            continue;
        }
        for old in handle
            .dump_routes(address_family(family), old_route)
            .await?
        {
            match route_writer::replace(handle, &old, convert(old.0.clone()), action).await {
                Err(error) if matches!(error.errno(), Some(libc::ENODEV | libc::ENETDOWN)) => {}
                result => result?,
            }
        }
        for mut rule in rules.clone() {
            rule.attributes.retain(|it| *it != OLD_RULE_MARKER);
            routing_rules::add_own(handle, rule, action).await?;
        }
        for rule in rules.into_iter().flat_map(|it| Owned::check(Rule(it), ())) {
            routing_rules::delete(handle, rule, action).await?;
        }
    }
    Ok(())
}

fn old_route(route: RouteMessage) -> Option<Owned<Route>> {
    let is_old = route.header.protocol == PROTOCOL && routes::table(&route) != MAIN_TABLE;
    Owned::check(Route(route), ()).ok().filter(|_| is_old)
}

fn convert(mut route: RouteMessage) -> RouteMessage {
    route.header.protocol = PERSISTENT_PROTOCOL;
    route.header.flags &= RouteFlags::OnLink;
    (route.attributes).retain(|it| !matches!(it, RouteAttribute::CacheInfo(_)));
    route
}
