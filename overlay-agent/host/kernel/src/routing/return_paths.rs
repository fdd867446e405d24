//! Reads and installs the host's [`ReturnPaths`].
//!
//! The routes are added after the rules and removed before them. A host without such rules
//! therefore needs no listing of its routes, which can be slow.

use std::collections::BTreeSet;

use overlay_dataplane::objects::return_paths::ReturnPaths;
use overlay_primitives::address::family::Family;
use rtnetlink::packet_route::rule::RuleMessage;

use super::{device_routes, routing_rules};
use crate::rtnl::{Handle, RtnlError};

const FAMILIES: [Family; 2] = [Family::V4, Family::V6];

/// `listed` contains the host's routing rules of both IP families.
pub(crate) async fn observe(
    handle: &Handle,
    listed: &[RuleMessage],
) -> Result<Option<ReturnPaths>, RtnlError> {
    let (rules, mut routes) = (routing_rules::parse_own(listed), BTreeSet::new());
    for family in FAMILIES {
        if rules.iter().any(|rule| rule.family == family) {
            routes.extend(device_routes::list(handle, family).await?);
        }
    }
    Ok(ReturnPaths::new(rules, routes))
}

/// Installs `desired`, or removes all rules and routes if it is `None`.
pub(crate) async fn apply(handle: &Handle, desired: Option<&ReturnPaths>) -> Result<(), RtnlError> {
    let ReturnPaths { rules, routes } = desired.cloned().unwrap_or_default();
    let (mut installed_rules, mut installed_routes) = (Vec::new(), BTreeSet::new());
    for family in FAMILIES {
        installed_rules.extend(routing_rules::list_own(handle, family).await?);
        installed_routes.extend(device_routes::list(handle, family).await?);
    }
    for route in installed_routes.difference(&routes) {
        device_routes::remove(handle, route).await?;
    }
    routing_rules::update(handle, installed_rules, &rules).await?;
    for route in routes.difference(&installed_routes) {
        device_routes::set(handle, route).await?;
    }
    Ok(())
}
