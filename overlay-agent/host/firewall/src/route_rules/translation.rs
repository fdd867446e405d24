//! Defines the chains that translate the source address of selected packets, and that verify their path
//! and the translated address.
//!
//! The kernel deletes a masqueraded connection whose output device changes (`nf_nat_oif_changed`,
//! include/net/netfilter/nf_nat.h). A connection that predates its route thus recovers with its next
//! packet, provided that the first one reaches the NAT hook.

use overlay_dataplane::{
    endpoint_name::gateway_name,
    firewall::rule_drop::RuleDrop,
    objects::route_rules::{MarkPurpose, NetworkRoutes, RouteMark, RouteRules},
};
use overlay_nftables::{
    Expression, Hook, MetaKey, RuleBuilder, Side::Source, TableContents, Verdict,
};
use overlay_primitives::address::family::Family;

use super::{
    CHECK_UNMARKED, SNAT, clear_mark, from, from_gateways, marked, selected, translated_to,
};
use crate::{
    conditions::{CONFIRMED, Conditions as _, any_gateway, filter, nat, rule},
    drops::Drops as _,
};

pub(super) fn add_chains(contents: &mut TableContents, routes: &RouteRules) {
    let hook = Hook::POSTROUTING;
    contents.add_chain("check_route_paths", filter(hook, 90), path_checks(routes));
    // The chain precedes the gateways' masquerading and the SNAT rules of the host.
    contents.add_chain("translate_routes", nat(hook, 98), translations(routes));
    // The kernel runs all NAT chains at priority 100.
    contents.add_chain(
        "check_route_sources",
        filter(hook, 110),
        source_checks(routes),
    );
}

/// Iterates over the networks whose routes lead to other hosts, each with the condition that matches
/// those packets.
fn overlay_packets(routes: &RouteRules) -> impl Iterator<Item = (&NetworkRoutes, RuleBuilder)> {
    routes.networks.iter().filter_map(|network| {
        let marks = routes.marks.iter().filter_map(|(mark, purpose)| {
            matches!(purpose, MarkPurpose::Route(vni, _) if *vni == network.vni).then_some(*mark)
        });
        let marks = Vec::from_iter(marks);
        (!marks.is_empty()).then(|| (network, marked(from(network), marks)))
    })
}

fn path_checks(routes: &RouteRules) -> Vec<RuleBuilder> {
    let mut rules = vec![
        from_gateways().negated().accept(),
        (selected(rule(), routes).negated().input(&any_gateway()))
            .verdict(Verdict::Goto(CHECK_UNMARKED.into())),
        marked(from_gateways(), [RouteMark::CLOSED]).drop_as(RuleDrop::RouteUnavailable),
    ];
    for (network, packets) in overlay_packets(routes) {
        let elsewhere = packets.clone().output(&gateway_name(network.vni)).negated();
        rules.push(elsewhere.drop_as(RuleDrop::RouteDiverted));
        // The NAT hook or the next chain drops these packets.
        let earlier = network.addresses.iter().map(|address| {
            translated_to(packets.clone().with_status(CONFIRMED), *address).negated()
        });
        rules.extend(earlier.map(|it| it.count_as(RuleDrop::RouteChanged)));
    }
    // A router never passes a packet on to another router.
    rules.extend(routes.egress_marks().map(|(mark, _)| {
        let returning = marked(rule(), [mark]).output(&any_gateway());
        returning.drop_as(RuleDrop::RouteDiverted)
    }));
    rules
}

fn translations(routes: &RouteRules) -> Vec<RuleBuilder> {
    let mut rules = Vec::new();
    for (mark, addresses) in routes.egress_marks() {
        let packets = marked(from_gateways(), [mark]);
        rules.extend(addresses.iter().map(|it| packets.clone().snat(*it)));
    }
    rules.push(selected(from_gateways(), routes).then(Expression::Masquerade));
    rules
}

fn source_checks(routes: &RouteRules) -> Vec<RuleBuilder> {
    // A connection keeps the overlay address after it has lost its route, and so do the host's own ICMP
    // errors about that connection.
    let addresses = routes.networks.iter().flat_map(|it| &it.addresses);
    let mut rules = Vec::from_iter(addresses.map(|address| {
        let translated = rule().address_is(Source, *address).with_status(SNAT);
        let leaving = translated.original().output(&any_gateway()).negated();
        (leaving.not_loopback(MetaKey::OIF).unless_restored()).drop_as(RuleDrop::RouteChanged)
    }));
    rules.push(from_gateways().negated().accept());
    for (network, packets) in overlay_packets(routes) {
        for address in &network.addresses {
            let foreign = packets.clone().address_is(Source, *address).negated();
            rules.push(foreign.clone().with_status(CONFIRMED).discard());
            rules.push(foreign.drop_as(RuleDrop::Untracked));
        }
    }
    for (mark, addresses) in routes.egress_marks() {
        let packets = marked(from_gateways(), [mark]);
        for address in addresses {
            let foreign = packets.clone().address_is(Source, *address).negated();
            rules.push(foreign.drop_as(RuleDrop::RouteChanged));
            let fixed = packets.clone().family(Family::from_address(*address));
            rules.push((fixed.local(Source).negated()).drop_as(RuleDrop::RouteAddressMissing));
        }
        rules.push((packets.local(Source).negated()).drop_as(RuleDrop::RouteChanged));
    }
    rules.push(clear_mark(selected(rule(), routes)));
    rules
}
