//! Defines the gateway table's rules for [routes](overlay_dataplane::routing::routers), on senders and
//! on routers.
//!
//! A selected packet gets its route's mark before the kernel routes it. The chains in the postrouting
//! hook then verify its output device and its source address, so no mark, routing rule or conntrack
//! entry can send the packet another way.

mod replies;
mod selection;
mod translation;

use std::collections::BTreeSet;

use overlay_dataplane::{
    endpoint_name::gateway_name,
    firewall::rule_drop::RuleDrop,
    objects::{
        GatewayTable,
        route_rules::{MarkPurpose, NetworkRoutes, RouteMark, RouteRules},
    },
    routing::Gateway,
};
use overlay_ebpf::abi::GATEWAY_MAC;
use overlay_nftables::{
    CtKey, DataType, Element, Expression, Header, Hook, MetaKey, Register, RuleBuilder, Set,
    TableContents, Verdict, octets,
};
use overlay_primitives::address::family::Family;

pub(super) use self::replies::reverse_path_exemptions;
use self::selection::{CHECK_UNMARKED, SELECT};
use super::{
    conditions::{Conditions as _, DNAT, any_gateway, filter, rule},
    drops::{BEFORE_ROUTING, Drops as _},
};

/// `IPS_SRC_NAT`.
const SNAT: u32 = 1 << 4;
/// `ARPHRD_ETHER`.
const ETHERNET: u16 = 1;
/// The offset of the source address in an Ethernet header.
const SOURCE_MAC_OFFSET: u32 = 6;
/// The protocol number of ICMP in each IP family, and the type of its redirect messages.
const ICMP: [(Family, u8, u8); 2] = [(Family::V4, 1, 5), (Family::V6, 58, 137)];

pub(super) fn add_chains(contents: &mut TableContents, table: &GatewayTable) {
    let routes = &table.routes;
    if routes.is_empty() {
        return;
    }
    selection::add_chains(contents, routes);
    replies::add_chains(contents, table);
    translation::add_chains(contents, routes);
    for network in routes.networks.iter().filter(|it| !it.served.is_empty()) {
        contents.add_set(Set {
            name: local_macs(network),
            flags: 0,
            key: DataType::MAC_ADDRESS,
            value: None,
            elements: (network.local_endpoints.iter())
                .map(|(mac, _)| Element::new(mac.0))
                .collect(),
        });
    }

    let outbound = overlay_marks(routes).chain([RouteMark::CLOSED]);
    let rules = [
        from_gateways().negated().accept(),
        (unmarked(rule()).negated().input(&any_gateway()))
            .verdict(Verdict::Goto(CHECK_UNMARKED.into())),
        from_gateways().verdict(Verdict::Jump(SELECT.into())),
        (marked(rule(), outbound)
            .input(&any_gateway())
            .without_route())
        .drop_and_record(RuleDrop::RouteUnavailable),
    ];
    // The chain follows DNAT, and the reverse-path check of firewalld.
    let hook = filter(Hook::PREROUTING, BEFORE_ROUTING - 1000);
    contents.add_chain("mark_routes", hook, rules);

    // A transparent proxy would open the connection again from the host.
    let intercepted = selected(rule(), routes).input(&any_gateway());
    let rules = [intercepted.drop_as(RuleDrop::RouteDiverted)];
    contents.add_chain("check_route_input", filter(Hook::INPUT, -10), rules);

    // The kernel sends redirects if either the gateway's or the global sysctl permits them.
    let redirects = ICMP.map(|(family, protocol, redirect)| {
        let start = rule().family(family).protocol(protocol);
        let message = start.payload(Header::TRANSPORT, 0, 1).equals([redirect]);
        message.output(&any_gateway()).discard()
    });
    contents.add_chain("drop_redirects", filter(Hook::OUTPUT, -10), redirects);
}

/// Returns the rule that forwards the selected packets.
pub(super) fn forward(table: &GatewayTable) -> Option<RuleBuilder> {
    let routes = &table.routes;
    (!routes.is_empty()).then(|| selected(rule(), routes).input(&any_gateway()).accept())
}

/// Returns the rule that keeps other hosts from using a router's ordinary egress. It must follow the
/// rules that accept packets for routes and LANs.
pub(super) fn refuse_unserved(table: &GatewayTable, gateway: &Gateway) -> Option<RuleBuilder> {
    let mut networks = table.routes.networks.iter();
    let network = networks.find(|it| it.vni == gateway.vni && !it.served.is_empty())?;
    let request = from(network).original().without_status(DNAT);
    let frame = (request.meta(MetaKey::IIFTYPE)).equals(ETHERNET.to_ne_bytes());
    let sender = frame.payload(Header::LINK, SOURCE_MAC_OFFSET, 6);
    let remote = sender.in_set(&local_macs(network)).negated();
    Some(remote.drop_and_record(RuleDrop::RouteNotServed))
}

fn local_macs(network: &NetworkRoutes) -> String {
    format!("local_macs_{}", network.vni)
}

fn from_gateways() -> RuleBuilder {
    rule().input(&any_gateway())
}

fn from(network: &NetworkRoutes) -> RuleBuilder {
    rule().input(&gateway_name(network.vni))
}

/// Matches the packets from the gateways of other hosts. The BPF programs have verified the MAC address.
fn from_other_hosts(network: &NetworkRoutes) -> RuleBuilder {
    let prefix = from(network).payload(Header::LINK, SOURCE_MAC_OFFSET, 2);
    prefix.equals(GATEWAY_MAC)
}

/// Iterates over the marks of the packets that go to another host.
fn overlay_marks(routes: &RouteRules) -> impl Iterator<Item = RouteMark> {
    let marks = routes.marks.iter();
    marks.filter_map(|(mark, it)| matches!(it, MarkPurpose::Route(..)).then_some(*mark))
}

/// Matches the packets that have the mark of any route.
fn selected(start: RuleBuilder, routes: &RouteRules) -> RuleBuilder {
    let egress = routes.egress_marks().map(|(mark, _)| mark);
    let all = overlay_marks(routes).chain(egress);
    marked(start, all.chain([RouteMark::CLOSED]))
}

fn mark_field(start: RuleBuilder) -> RuleBuilder {
    start.meta(MetaKey::MARK).and(RouteMark::MASK.to_ne_bytes())
}

/// `marks` must not be empty.
fn marked(start: RuleBuilder, marks: impl IntoIterator<Item = RouteMark>) -> RuleBuilder {
    let values = BTreeSet::from_iter(marks.into_iter().map(|it| it.value().to_ne_bytes()));
    mark_field(start).one_of(DataType::MARK, values)
}

fn unmarked(start: RuleBuilder) -> RuleBuilder {
    mark_field(start).equals([0; 4])
}

/// The packet must be [`unmarked`].
fn set_mark(start: RuleBuilder, mark: RouteMark) -> RuleBuilder {
    let value = start.meta(MetaKey::MARK).or(mark.value());
    value.set_meta(MetaKey::MARK)
}

fn clear_mark(start: RuleBuilder) -> RuleBuilder {
    let rest = (start.meta(MetaKey::MARK)).and((!RouteMark::MASK).to_ne_bytes());
    rest.set_meta(MetaKey::MARK)
}

/// Matches the connections whose source address is `address` after SNAT (`ct reply ip daddr`).
fn translated_to(start: RuleBuilder, address: std::net::IpAddr) -> RuleBuilder {
    // Each key matches only connections of its IP family.
    let key = match Family::from_address(address) {
        Family::V4 => CtKey::DESTINATION_IPV4,
        Family::V6 => CtKey::DESTINATION_IPV6,
    };
    let load = Expression::Ct {
        key,
        direction: Some(1),
        to: Register::FIRST,
    };
    start.then(load).equals(octets(address))
}
