//! Counts the packets that the kernel discards because their gateway does not forward.
//!
//! The gateway's sysctl stops these packets even if the firewall is flushed. It acts before the forward
//! hook, and has no counter of its own.

use overlay_dataplane::{
    endpoint_name::gateway_name, firewall::rule_drop::RuleDrop, objects::GatewayTable,
    routing::Gateway,
};
use overlay_nftables::{Hook, RuleBuilder, Side::Destination, TableContents, Verdict};
use overlay_primitives::address::family::Family;

use super::{
    conditions::{Conditions as _, DNAT, UNICAST, filter, rule, with_subnets},
    drops::{BEFORE_ROUTING, Drops as _},
    routed_rules::of_family,
};

const NOT_FORWARDED: &str = "not_forwarded";

/// Matches the packets from each gateway that does not forward.
pub(super) fn from_closed_gateways(table: &GatewayTable) -> impl Iterator<Item = RuleBuilder> {
    closed_gateways(table).map(|it| rule().input(&gateway_name(it.vni)))
}

fn closed_gateways(table: &GatewayTable) -> impl Iterator<Item = &Gateway> {
    (table.gateways.iter()).filter(|it| !it.has_forwarding_enabled(&table.gateways))
}

pub(super) fn add_chains(contents: &mut TableContents, table: &GatewayTable) {
    if closed_gateways(table).next().is_none() {
        return;
    }
    // Most packets from these gateways are for the host, and need no route lookup.
    let own = closed_gateways(table).flat_map(|it| &it.addresses);
    let for_host = own.map(|it| rule().address_is(Destination, *it).accept());
    let others =
        from_closed_gateways(table).map(|it| it.verdict(Verdict::Goto(NOT_FORWARDED.into())));
    let hook = filter(Hook::PREROUTING, BEFORE_ROUTING);
    contents.add_chain("check_forwarding", hook, for_host.chain(others));

    // A transparent proxy gets its packets through a mark and a local route.
    let mut rules = vec![
        rule().without_route().accept(),
        (rule().address_type(Destination))
            .differs_from(UNICAST.to_ne_bytes())
            .accept(),
    ];
    if table.gateways.iter().any(Gateway::forwards) {
        // IPv6 forwarding can be on for the whole host. The published ports are then reachable.
        let subnets = of_family(&table.cluster_subnets, Family::V6);
        let published = with_subnets(rule(), Destination, &subnets).into_iter();
        rules.extend(published.map(|it| it.with_status(DNAT).accept()));
    }
    let to_cluster = with_subnets(rule(), Destination, &table.cluster_subnets).into_iter();
    rules.extend(to_cluster.flat_map(|it| it.record_unrouted(RuleDrop::OtherNetwork)));
    // A condition on the connection would turn conntrack on for the whole host.
    if table.has_foreign_nat {
        rules.extend(
            rule()
                .with_status(DNAT)
                .record_unrouted(RuleDrop::Translated),
        );
    }
    rules.extend(rule().record_unrouted(RuleDrop::NoEgress));
    contents.add_chain(NOT_FORWARDED, None, rules);
}
