//! Defines the gateways' firewall rules for the traffic that an attached host
//! [forwards](HostForwarding) on its own account.
//!
//! The rules only exempt this traffic from the overlay's drops. The host's firewall still decides
//! which packets pass.

use overlay_dataplane::{
    endpoint_name::gateway_name,
    firewall::rule_drop::RuleDrop,
    objects::GatewayTable,
    routing::{Gateway, HostForwarding},
};
use overlay_nftables::{
    CtKey, Expression, Hook, MetaKey, RuleBuilder,
    Side::{Destination, Source},
    TableContents,
};
use overlay_primitives::address::family::Family;

use super::{
    conditions::{Conditions as _, DNAT, any_gateway, nat, rule, with_subnets},
    drops::Drops as _,
    gateway_rules::TRACKED_STATES,
};

/// Follows connection tracking, and precedes DNAT.
pub(super) const AFTER_CONNTRACK: i32 = -190;

/// Returns each gateway that forwards for its host, with the name of its device.
fn open_gateways(table: &GatewayTable) -> impl Iterator<Item = (&Gateway, String)> {
    let gateways = table.gateways.iter();
    let open = gateways.filter(|it| it.host_forwarding != HostForwarding::Closed);
    open.map(|it| (it, gateway_name(it.vni)))
}

pub(super) fn are_needed(table: &GatewayTable) -> bool {
    open_gateways(table).next().is_some()
}

/// Continues `start` with the condition that the packet comes from a bridge for guests.
pub(super) fn from_guests(start: RuleBuilder, table: &GatewayTable) -> RuleBuilder {
    let bridged = (start.meta(MetaKey::IIFKIND)).equals(RuleBuilder::name("bridge"));
    let external = table.uplinks.union(&table.external_bridges);
    external.fold(bridged, |it, device| it.input(device).negated())
}

/// Admits packets for a network's addresses from the host's other interfaces, unless they arrive on
/// another interface than the route to their source uses.
pub(super) fn admissions(table: &GatewayTable) -> Vec<RuleBuilder> {
    let mut rules = Vec::new();
    for (gateway, _) in open_gateways(table) {
        let subnets = gateway.subnets(&table.cluster_subnets);
        for inbound in with_subnets(rule(), Destination, &subnets) {
            if gateway.forwards_bridges() {
                rules.push(from_guests(inbound.clone(), table));
            }
            rules.push(inbound.reply().with_status(DNAT));
        }
    }
    let verified = rules
        .into_iter()
        .map(|it| it.without_reverse_path().negated());
    verified.map(RuleBuilder::accept).collect()
}

/// Drops the IPv4 packets between networks that the kernel forwards only because of the host's NAT rules.
/// The rules must precede all that accept translated packets.
pub(super) fn isolation(table: &GatewayTable) -> Vec<RuleBuilder> {
    // The endpoints behind any gateway can connect to the services that the host publishes.
    if (table.gateways.iter()).any(|it| !it.ingress.service_addresses.is_empty()) {
        return Vec::new();
    }
    let closed = open_gateways(table).filter(|(gateway, _)| !gateway.forwards());
    let rules = closed.map(|(_, device)| {
        let leaving = rule().family(Family::V4).input(&device);
        let other = leaving.output(&any_gateway()).output(&device).negated();
        other.drop_and_record(RuleDrop::OtherNetwork)
    });
    rules.collect()
}

/// Accepts forwarded packets that enter a network, unless they come from another network.
pub(super) fn inbound(table: &GatewayTable) -> Vec<RuleBuilder> {
    let mut rules = Vec::new();
    for (gateway, device) in open_gateways(table) {
        if gateway.forwards_bridges() {
            // An untracked packet would not be masqueraded.
            let state = from_guests(rule(), table).output(&device).ct(CtKey::STATE);
            let tracked = state.and(TRACKED_STATES.to_ne_bytes()).differs_from([0; 4]);
            rules.push(tracked.accept());
        }
        let translated = rule().with_status(DNAT).output(&device);
        rules.push(translated.clone().input(&any_gateway()).negated().accept());
        rules.push(translated.input(&device).accept());
    }
    rules
}

/// Accepts forwarded packets that leave a network. The rules must follow those that isolate the
/// networks from each other.
pub(super) fn outbound(table: &GatewayTable) -> Vec<RuleBuilder> {
    let mut rules = Vec::new();
    for (gateway, device) in open_gateways(table) {
        if gateway.forwards_bridges() {
            let kind = rule().reply().meta(MetaKey::OIFKIND);
            rules.push(
                kind.equals(RuleBuilder::name("bridge"))
                    .input(&device)
                    .accept(),
            );
        }
        rules.push(rule().with_status(DNAT).input(&device).accept());
    }
    rules
}

pub(super) fn add_nat_chain(contents: &mut TableContents, table: &GatewayTable) {
    let mut rules = Vec::new();
    for (gateway, device) in open_gateways(table) {
        // The reply to a connection between two members would otherwise bypass this host.
        let returning = rule().input(&device).output(&device);
        rules.push(returning.then(Expression::Masquerade));
        if gateway.forwards_bridges() {
            // The machines in the host's own LANs and the clients of published ports keep their addresses.
            let from_lans = with_subnets(rule().output(&device), Source, &gateway.lans.own);
            rules.extend(from_lans.into_iter().map(RuleBuilder::accept));
            let direct = from_guests(rule(), table)
                .output(&device)
                .without_status(DNAT);
            rules.push(direct.then(Expression::Masquerade));
        }
    }
    if !rules.is_empty() {
        // The chain follows the SNAT rules of the host, which have priority 100.
        contents.add_chain("masquerade_for_host", nat(Hook::POSTROUTING, 101), rules);
    }
}
