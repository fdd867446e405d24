//! Defines the rules that let the replies on a route pass the reverse-path checks. Without a packet
//! mark, the reverse path of a reply is the host's default route.

use overlay_dataplane::{
    endpoint_name::gateway_name,
    firewall::rule_drop::RuleDrop,
    objects::{
        GatewayTable,
        route_rules::{MarkPurpose, RouteRules},
    },
};
use overlay_nftables::{
    Expression, Hook, Register, RuleBuilder,
    Side::{Destination, Source},
    TableContents, octets,
};
use overlay_primitives::address::family::Family;

use super::{ICMP, SNAT, clear_mark, from_other_hosts, marked, set_mark, translated_to, unmarked};
use crate::{
    conditions::{Conditions as _, filter, reroute, rule, with_subnets},
    drops::Drops as _,
    host_rules::AFTER_CONNTRACK,
    routed_rules::of_family,
};

/// Matches the packets that other hosts send to the overlay address of a host that uses a route.
fn from_routers(routes: &RouteRules) -> impl Iterator<Item = RuleBuilder> {
    let senders = routes.networks.iter().filter(|it| !it.steered.is_empty());
    senders.flat_map(|network| {
        let addresses = network.addresses.iter();
        addresses.map(move |it| from_other_hosts(network).address_is(Destination, *it))
    })
}

/// Returns the exemptions from the gateways' reverse-path check, which precedes connection tracking. The
/// chain `check_route_replies` repeats the check for all packets but replies.
pub fn reverse_path_exemptions(table: &GatewayTable) -> impl Iterator<Item = RuleBuilder> {
    from_routers(&table.routes).map(|it| it.local(Source).negated().accept())
}

pub(super) fn add_chains(contents: &mut TableContents, table: &GatewayTable) {
    let routes = &table.routes;
    let rules = from_routers(routes).flat_map(|packets| {
        let spoofed = packets.clone().without_reverse_path();
        [
            packets.reply().accept(),
            spoofed.drop_and_record(RuleDrop::ReversePath),
        ]
    });
    let hook = filter(Hook::PREROUTING, AFTER_CONNTRACK);
    contents.add_chain("check_route_replies", hook, rules);

    let (mut replies, mut errors, mut marks) = (Vec::new(), Vec::new(), Vec::new());
    for network in &routes.networks {
        let mut gateways = table.gateways.iter();
        let gateway = gateways.find(|it| it.vni == network.vni);
        let Some((gateway, mark)) =
            gateway.zip(routes.mark_for(&MarkPurpose::Replies(network.vni)))
        else {
            continue;
        };
        let start = unmarked(from_other_hosts(network).reply().with_status(SNAT));
        let inbound = with_subnets(start, Destination, &gateway.subnets(&table.cluster_subnets));
        replies.extend(inbound.into_iter().map(|it| set_mark(it, mark)));
        marks.push(mark);
    }
    // The marks select the uplink of the fixed address.
    for (mark, addresses) in routes.egress_marks() {
        for address in addresses {
            let family = Family::from_address(*address);
            let connections = |start| unmarked(translated_to(start, *address).with_status(SNAT));
            let subnets = of_family(&table.cluster_subnets, family);
            let inbound = with_subnets(connections(rule().reply()), Destination, &subnets);
            replies.extend(inbound.into_iter().map(|it| set_mark(it, mark)));
            let icmp = ICMP.iter().filter(|it| it.0 == family);
            errors.extend(icmp.map(|(_, protocol, _)| {
                set_mark(connections(rule().protocol(*protocol).original()), mark)
            }));
            marks.push(mark);
        }
    }
    // The chain runs after NAT, and before the reverse-path check of firewalld.
    contents.add_chain("mark_route_replies", filter(Hook::PREROUTING, -90), replies);
    // Path MTU discovery needs the router's own ICMP errors.
    contents.add_chain("mark_route_errors", reroute(-90), errors);
    // The chain follows NAT.
    contents.add_chain(
        "adopt_route_errors",
        filter(Hook::POSTROUTING, 110),
        adopt_errors(table),
    );
    // The chain `mark_replies` needs an unmarked packet.
    let unmark = (!marks.is_empty()).then(|| clear_mark(marked(rule().reply(), marks)));
    contents.add_chain("unmark_route_replies", filter(Hook::FORWARD, -410), unmark);
}

/// Gives this host's address to the ICMP errors that a router itself sends about a connection, such as
/// "packet too big". The BPF programs do not let a gateway send from another member's address.
fn adopt_errors(table: &GatewayTable) -> Vec<RuleBuilder> {
    let mut rules = Vec::new();
    for network in table
        .routes
        .networks
        .iter()
        .filter(|it| !it.steered.is_empty())
    {
        for (family, protocol, _) in ICMP {
            let Some(own) = &family.first_of(&network.addresses) else {
                continue;
            };
            let error = rule().family(family).protocol(protocol).related();
            let returning = translated_to(error.reply().with_status(SNAT), *own);
            let returning = returning.output(&gateway_name(network.vni));
            let subnets = of_family(&table.cluster_subnets, family);
            let replace = Expression::SetSource {
                is_ipv6: family == Family::V6,
                from: Register::FIRST,
            };
            let from_members = with_subnets(returning, Source, &subnets).into_iter();
            rules.extend(from_members.map(|it| it.constant(octets(*own)).then(replace.clone())));
        }
    }
    rules
}
