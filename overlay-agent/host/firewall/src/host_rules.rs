//! Defines the gateways' firewall rules for the traffic that an attached host
//! [forwards](HostForwarding) on its own account.
//!
//! The rules only exempt this traffic from the overlay's drops. The host's firewall still decides
//! about it, as it does for any other interface.

use overlay_dataplane::{
    endpoint_name::gateway_name,
    objects::GatewayTable,
    routing::{Gateway, HostForwarding},
};
use overlay_nftables::{Expression, Hook, RuleBuilder, Side::Destination, TableContents};

use super::conditions::{Conditions as _, DNAT, any_gateway, nat, rule, with_subnets};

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

/// Admits packets for a network's addresses from the host's other interfaces, unless they arrive on
/// another interface than the route to their source uses.
pub(super) fn admissions(table: &GatewayTable) -> Vec<RuleBuilder> {
    let mut rules = Vec::new();
    for (gateway, _) in open_gateways(table) {
        let subnets = gateway.subnets(&table.cluster_subnets);
        for inbound in with_subnets(rule(), Destination, &subnets) {
            rules.push(inbound.reply().with_status(DNAT));
        }
    }
    let verified = rules
        .into_iter()
        .map(|it| it.without_reverse_path().negated());
    verified.map(RuleBuilder::accept).collect()
}

/// Accepts forwarded packets that enter a network, unless they come from another network.
pub(super) fn inbound(table: &GatewayTable) -> Vec<RuleBuilder> {
    let mut rules = Vec::new();
    for (_, device) in open_gateways(table) {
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
    for (_, device) in open_gateways(table) {
        rules.push(rule().with_status(DNAT).input(&device).accept());
    }
    rules
}

pub(super) fn add_nat_chain(contents: &mut TableContents, table: &GatewayTable) {
    let mut rules = Vec::new();
    for (_, device) in open_gateways(table) {
        // The reply to a connection between two members would otherwise bypass this host.
        let returning = rule().input(&device).output(&device);
        rules.push(returning.then(Expression::Masquerade));
    }
    if !rules.is_empty() {
        // The chain follows the SNAT rules of the host, which have priority 100.
        contents.add_chain("masquerade_for_host", nat(Hook::POSTROUTING, 101), rules);
    }
}
