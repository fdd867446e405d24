//! Keeps a host's own connections with a LAN that another host routes, such as a neighbouring
//! subnet of a VPC.
//!
//! A packet from an uplink's address cannot enter the overlay, because the peers reject its source.
//! It therefore keeps the host's default route. The rules select by source address, so strict
//! reverse-path filtering accepts the requests, and no connection needs to be tracked.
//!
//! The rules cover only IPv4. If an IPv6 socket without an address meets the LAN's `unreachable`
//! route, the kernel selects a source address and repeats the lookup. A rule for that address would
//! then send a new connection in cleartext while the gateway is missing.

use std::collections::BTreeSet;

use ipnet::IpNet;
use overlay_primitives::address::family::{Family, nets_overlap};

use crate::{
    objects::{
        routing_rule::{DeviceRoute, MAIN_PRIORITY, RoutingRule, table_of},
        subnet_filter::LanBypass,
    },
    routing::Routing,
    underlay::UnderlayState,
    unreachable::lan_fallbacks,
};

/// Returns the packets that bypass the routes to the LANs of other hosts.
pub fn select(routing: &Routing, underlay: &UnderlayState) -> LanBypass {
    let lans = lan_fallbacks(routing, &underlay.owned_subnet_conflicts).into_keys();
    let mut lans = BTreeSet::from_iter(lans.filter(|it| it.addr().is_ipv4()));
    let uplinks = underlay.uplinks.get(&Family::V4).into_iter();
    // The rules precede the main table, and must not undo its routes.
    for route in uplinks.clone().flat_map(|it| &it.overriding_routes) {
        lans.retain(|lan| !nets_overlap(lan, route));
    }
    let addresses = uplinks.flat_map(|it| it.addresses.values().flatten());
    let mut sources = BTreeSet::from_iter(addresses.copied().map(IpNet::from));
    // The peers accept the addresses in this host's own LANs, so those use the overlay.
    let own_lans = routing.gateways.iter().flat_map(|it| &it.lans.own);
    for subnet in own_lans.chain(&routing.gateway_subnets) {
        sources.retain(|it| !subnet.contains(it));
    }
    match lans.is_empty() || sources.is_empty() {
        true => LanBypass::default(),
        false => LanBypass {
            sources,
            lans,
            has_foreign_nat: underlay.has_foreign_nat,
        },
    }
}

/// Adds the rules and routes for the packets of [`select`]. The rules follow those of other software.
pub(super) fn compile(
    routing: &Routing,
    underlay: &UnderlayState,
    rules: &mut Vec<RoutingRule>,
    routes: &mut BTreeSet<DeviceRoute>,
) {
    let family = Family::V4;
    let Some(uplinks) = underlay.uplinks.get(&family) else {
        return;
    };
    let LanBypass { sources, lans, .. } = select(routing, underlay);
    // The administrator's own rule for such an address selects the way back.
    rules.retain(|rule| {
        !(rule.source.is_some_and(|it| sources.contains(&it))
            && rule.destination.is_some_and(|it| lans.contains(&it)))
    });
    for (&ifindex, addresses) in &uplinks.addresses {
        // A default route with a lower metric may belong to a VPN, and takes precedence.
        let hops = uplinks.default_routes.iter();
        let best = hops.min_by_key(|(metric, hop)| (*metric, hop.ifindex != ifindex));
        let Some(&(_, hop)) = best else {
            continue;
        };
        let addresses = addresses.iter().copied().map(IpNet::from);
        for source in addresses.filter(|it| sources.contains(it)) {
            routes.insert(DeviceRoute { family, hop });
            rules.extend(lans.iter().map(|lan| RoutingRule {
                source: Some(source),
                destination: Some(*lan),
                ..RoutingRule::lookup(family, MAIN_PRIORITY - 1, table_of(hop.ifindex))
            }));
        }
    }
}
