//! Compiles the routing rules that lead a packet past the overlay's route to a LAN.
//!
//! The packet skips each rule that would find that route, and meets all other rules of the host. It then
//! follows a copy of the main table's route that applied before the LAN was announced.
//!
//! The rules for source addresses cover only IPv4. If an IPv6 socket without an address meets the LAN's
//! `unreachable` route, the kernel selects a source address and repeats the lookup. A rule for that address
//! would then send a new connection in cleartext while the gateway is missing.

use std::collections::BTreeSet;

use ipnet::IpNet;
use overlay_primitives::address::family::{Family, nets_overlap};

use super::BYPASS_MARK;
use crate::{
    compile::owned_egress::MARK_MASK,
    objects::{
        Objects,
        routing_rule::{DeviceRoute, MAIN_PRIORITY, RoutingRule, table_of},
        subnet_filter::LanBypass,
    },
    routing::Routing,
    underlay::UnderlayState,
    uplinks::Uplinks,
};

/// The rules of other software come first.
const LAST_PRIORITY: u32 = MAIN_PRIORITY - 1;

/// Returns the addresses of the uplinks that cannot enter the overlay, because the peers reject them.
pub(super) fn sources(
    routing: &Routing,
    underlay: &UnderlayState,
    routed: &BTreeSet<IpNet>,
) -> BTreeSet<IpNet> {
    let uplinks = underlay.uplinks.get(&Family::V4);
    let uplinks = uplinks.filter(|_| routed.iter().any(|it| it.addr().is_ipv4()));
    let addresses = (uplinks.into_iter()).flat_map(|it| it.addresses.values().flatten());
    let mut sources = BTreeSet::from_iter(addresses.copied().map(IpNet::from));
    let own_lans = routing.gateways.iter().flat_map(|it| &it.lans.own);
    for subnet in own_lans.chain(&routing.gateway_subnets) {
        sources.retain(|it| !subnet.contains(it));
    }
    sources
}

/// Makes the reverse-path check of a request use its mark. That would also change the check for the
/// packets that the administrator marks for routing.
pub(super) fn validate_marks(
    underlay: &UnderlayState,
    routed: &BTreeSet<IpNet>,
    objects: &mut Objects,
) {
    let uplinks = underlay.uplinks.get(&Family::V4);
    let Some(uplinks) = uplinks.filter(|it| it.tested_marks.is_empty()) else {
        return;
    };
    for (ifindex, device) in &uplinks.device_names {
        if uplinks.filtering_devices.contains(ifindex)
            && routed.iter().any(|it| it.addr().is_ipv4())
        {
            let sysctl = format!("net/ipv4/conf/{device}/src_valid_mark");
            objects.sysctls.insert(sysctl, "1".into());
        }
    }
}

/// Returns the rules for one IP family, and adds their routes. The rules must precede `subnet_rules`,
/// which select the main table before the rules of other software.
pub(in crate::compile) fn detour(
    bypass: &LanBypass,
    (family, uplinks): (Family, &Uplinks),
    subnet_rules: &[RoutingRule],
    routes: &mut BTreeSet<DeviceRoute>,
) -> Vec<RoutingRule> {
    let mut rules = Vec::new();
    let lans = bypass.lans.iter().copied();
    for lan in lans.filter(|it| Family::from_address(it.addr()) == family) {
        let hops = uplinks.hops_to(lan);
        for (selector, device) in selectors(bypass, family, uplinks, lan) {
            let own_hop = hops.iter().find(|it| Some(it.ifindex) == device);
            let hop = own_hop.or(hops.first()).copied();
            if let Some(hop) = hop
                && !(routes.iter()).any(|it| it.family == family && it.hop.ifindex == hop.ifindex)
            {
                routes.insert(DeviceRoute { family, hop });
            }
            let table = hop.map(|it| table_of(it.ifindex));
            let replaced = uplinks.main_rules.iter();
            rules.extend(replaced.filter_map(|it| replace(it, &selector, table)));
            let skipped = subnet_rules.iter().filter(|it| it.destination == Some(lan));
            rules.extend(skipped.map(|it| RoutingRule {
                priority: it.priority,
                goto: Some(it.priority + 1),
                ..selector.clone()
            }));
            rules.extend(table.map(|table| RoutingRule { table, ..selector }));
        }
    }
    rules
}

/// Returns the rules, without a table, that match the bypassing packets for `lan`. A rule for an
/// address comes with the ifindex of that address.
fn selectors(
    bypass: &LanBypass,
    family: Family,
    uplinks: &Uplinks,
    lan: IpNet,
) -> Vec<(RoutingRule, Option<u32>)> {
    let to_lan = RoutingRule {
        destination: Some(lan),
        ..RoutingRule::lookup(family, LAST_PRIORITY, 0)
    };
    let marked = RoutingRule {
        mark: Some(BYPASS_MARK),
        mark_mask: Some(MARK_MASK),
        ..to_lan.clone()
    };
    let mut selectors = vec![(marked, None)];
    for (&ifindex, addresses) in &uplinks.addresses {
        let addresses = addresses.iter().copied().map(IpNet::from);
        for source in addresses.filter(|it| bypass.sources.contains(it)) {
            let rule = RoutingRule {
                source: Some(source),
                ..to_lan.clone()
            };
            selectors.push((rule, Some(ifindex)));
        }
    }
    selectors
}

/// Returns the rule that replaces one of [`Uplinks::main_rules`] for the packets of `selector`.
fn replace(main: &RoutingRule, selector: &RoutingRule, table: Option<u32>) -> Option<RoutingRule> {
    let both = |first: Option<IpNet>, second: Option<IpNet>| match first.zip(second) {
        Some((first, second)) if !nets_overlap(&first, &second) => Err(()),
        _ => Ok(first
            .into_iter()
            .chain(second)
            .max_by_key(IpNet::prefix_len)),
    };
    // A rule that ignores the default route passes the packet on to the next rule.
    let is_passed_on = |next: &u32| main.suppress_prefix_length.is_some() && *next <= LAST_PRIORITY;
    let goto = main.goto.filter(is_passed_on);
    Some(RoutingRule {
        priority: main.priority.checked_sub(1)?,
        source: both(main.source, selector.source).ok()?,
        destination: both(main.destination, selector.destination).ok()?,
        mark: selector.mark,
        mark_mask: selector.mark_mask,
        table: goto.map_or(table, |_| Some(0))?,
        suppress_prefix_length: None,
        goto,
        ..main.clone()
    })
}
