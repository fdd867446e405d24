//! Defines the chains of the gateway table that mark published connections by their uplink.
//!
//! A forwarded packet has the mark only while the kernel routes it. A packet or a connection that
//! other software has marked keeps that mark.

use std::collections::BTreeSet;

use ipnet::IpNet;
use overlay_dataplane::objects::{GatewayTable, return_paths::UplinkMark};
use overlay_nftables::{
    CtKey, DataType, Expression, Hook, MetaKey, Register, RuleBuilder, Side, TableContents, Verdict,
};
use overlay_primitives::address::family::Family;

use super::conditions::{
    CONFIRMED, Conditions as _, DNAT, any_gateway, filter, reroute, rule, with_subnets,
};

const MARK_REQUEST: &str = "mark_request";
const MARK_CONNECTION: &str = "mark_connection";
/// The IP protocol numbers of ICMP and ICMPv6.
const ICMP: [[u8; 1]; 2] = [[1], [58]];

/// `subnets` are the gateways' subnets.
pub(super) fn add_chains(
    contents: &mut TableContents,
    table: &GatewayTable,
    subnets: &BTreeSet<IpNet>,
) {
    let uplinks = &table.uplink_marks;
    if uplinks.is_empty() {
        return;
    }
    let gateways = any_gateway();
    let marks = || uplinks.iter().map(|it| it.mark.to_ne_bytes());
    let packet_marked = |it: RuleBuilder| it.meta(MetaKey::MARK).one_of(DataType::MARK, marks());
    let connection_marked = |it: RuleBuilder| it.ct(CtKey::MARK).one_of(DataType::MARK, marks());
    let mark_reply = |start: RuleBuilder| {
        let unmarked = connection_marked(start.reply()).mark(0);
        unmarked.ct(CtKey::MARK).set_meta(MetaKey::MARK)
    };

    let loaded = || {
        uplinks
            .iter()
            .map(|it| match_uplink(it).constant(it.mark.to_ne_bytes()))
    };
    let rules = loaded().map(|it| it.set_meta(MetaKey::MARK).verdict(Verdict::Return));
    contents.add_chain(MARK_REQUEST, None, rules);
    let rules = loaded().map(|it| it.set_ct(CtKey::MARK).verdict(Verdict::Return));
    contents.add_chain(MARK_CONNECTION, None, rules);

    // The IPv6 reverse-path filter of firewalld has priority 10. The mark is removed right after
    // it, so that later chains of other software still see an unmarked packet.
    let ipv6 = subnets
        .iter()
        .copied()
        .filter(|it| it.addr().is_ipv6())
        .collect();
    let ipv6_requests = || {
        with_subnets(rule(), Side::Destination, &ipv6)
            .into_iter()
            .map(request)
    };
    let rules = ipv6_requests().map(mark_request);
    contents.add_chain("before_rp_filter", filter(Hook::PREROUTING, 9), rules);
    let rules = ipv6_requests().map(|it| packet_marked(it).set_mark(0));
    contents.add_chain("after_rp_filter", filter(Hook::PREROUTING, 11), rules);

    let mut rules = vec![mark_reply(rule().input(&gateways))];
    for to_endpoint in with_subnets(rule(), Side::Destination, subnets) {
        // A request needs the mark only for the reverse-path check.
        rules.push(mark_request(request(to_endpoint.clone())));
        // The first packet may already cause an ICMP error, before the forward hook.
        rules.push(mark_connection(
            request(to_endpoint).without_status(CONFIRMED),
        ));
    }
    contents.add_chain("before_routing", filter(Hook::PREROUTING, 10000), rules);

    let first_packet =
        request(connection_marked(rule()).output(&gateways)).without_status(CONFIRMED);
    let rules = [
        request(packet_marked(rule()).output(&gateways)).set_mark(0),
        connection_marked(packet_marked(rule()).input(&gateways)).set_mark(0),
        // Let the later chains of other software mark the connection first.
        first_packet.constant([0; 4]).set_ct(CtKey::MARK),
    ];
    contents.add_chain("after_routing", filter(Hook::FORWARD, -410), rules);

    let rules = [mark_connection(request(rule().output(&gateways)))];
    contents.add_chain("record_uplink", filter(Hook::POSTROUTING, 10000), rules);

    let icmp = rule()
        .meta(MetaKey::L4PROTO)
        .one_of(DataType::PROTOCOL, ICMP);
    contents.add_chain("route_errors", reroute(10000), [mark_reply(icmp)]);
}

/// Matches the packets from the client of a published port.
fn request(start: RuleBuilder) -> RuleBuilder {
    start.original().with_status(DNAT)
}

fn mark_request(start: RuleBuilder) -> RuleBuilder {
    start.mark(0).verdict(Verdict::Jump(MARK_REQUEST.into()))
}

fn mark_connection(start: RuleBuilder) -> RuleBuilder {
    let unmarked = start.ct(CtKey::MARK).equals([0; 4]);
    unmarked.verdict(Verdict::Jump(MARK_CONNECTION.into()))
}

fn match_uplink(uplink: &UplinkMark) -> RuleBuilder {
    let Some(addresses) = uplink.addresses else {
        return rule().family(uplink.family).input(&uplink.device);
    };
    // Each key matches only connections of its IP family.
    let key = match uplink.family {
        Family::V4 => CtKey::DESTINATION_IPV4,
        Family::V6 => CtKey::DESTINATION_IPV6,
    };
    let original_destination = Expression::Ct {
        key,
        direction: Some(0),
        to: Register::FIRST,
    };
    rule()
        .input(&uplink.device)
        .then(original_destination)
        .in_subnets(&[addresses])
}
