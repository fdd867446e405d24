//! Defines the gateways' firewall rules for egress from owned subnets. The rules mark the packets
//! that need the [routes to those subnets](overlay_dataplane::compile::owned_egress).

use std::collections::BTreeSet;

use overlay_dataplane::{
    compile::owned_egress::{MARK, MARK_MASK},
    endpoint_name::gateway_name,
    firewall::rule_drop::RuleDrop,
    objects::GatewayTable,
};
use overlay_nftables::{CtKey, DataType, Hook, MetaKey, RuleBuilder, Side, TableContents, Verdict};

use super::{
    conditions::{
        Conditions as _, HOST_ADDRESS_TYPES, any_gateway, filter, reroute, rule, with_subnets,
    },
    drops::Drops as _,
};

const FROM_OWNED: &str = "from_owned";

/// Returns the conditions that match the packets from the owned subnets that have egress.
fn match_sources(table: &GatewayTable) -> Vec<RuleBuilder> {
    let mut matches = Vec::new();
    for gateway in &table.gateways {
        let owned = table.owned_egress.iter();
        let owned = owned.filter(|(vni, _)| *vni == gateway.vni);
        let subnets: BTreeSet<_> = owned.map(|(_, subnet)| *subnet).collect();
        let from = rule().input(&gateway_name(gateway.vni));
        matches.extend(with_subnets(from, Side::Source, &subnets));
    }
    matches
}

/// Returns the exemptions from the gateways' reverse-path check.
pub(super) fn reverse_path_exemptions(table: &GatewayTable) -> impl Iterator<Item = RuleBuilder> {
    let sources = match_sources(table).into_iter();
    sources.map(|from| from.local(Side::Source).negated().accept())
}

pub(super) fn add_chains(contents: &mut TableContents, table: &GatewayTable) {
    if table.owned_egress.is_empty() {
        return;
    }
    let field_is = |loaded: RuleBuilder, value: u32| {
        loaded
            .and(MARK_MASK.to_ne_bytes())
            .equals(value.to_ne_bytes())
    };
    let connection = |value| field_is(rule().ct(CtKey::MARK), value);
    // A mark that other software has set in the same bits is never overwritten.
    let mark_packet = |start: RuleBuilder| {
        let unmarked = field_is(start.meta(MetaKey::MARK), 0);
        unmarked
            .meta(MetaKey::MARK)
            .or(MARK)
            .set_meta(MetaKey::MARK)
    };
    let reply = || connection(MARK).reply();

    let to_host = HOST_ADDRESS_TYPES.map(u32::to_ne_bytes);
    let rules = [
        // The host may know these source addresses from elsewhere, so the packets must not reach
        // its services or enter connections that others have opened.
        rule().reply().drop_as(RuleDrop::OwnedSubnet),
        rule()
            .address_type(Side::Destination)
            .one_of(DataType::ADDRESS_TYPE, to_host)
            .drop_as(RuleDrop::OwnedSubnet),
        connection(0).ct(CtKey::MARK).or(MARK).set_ct(CtKey::MARK),
        connection(MARK).negated().drop_as(RuleDrop::OwnedSubnet),
        mark_packet(rule()),
    ];
    contents.add_chain(FROM_OWNED, None, rules);

    // If the administrator routes the subnet through the gateway, its packets need no marks.
    let requests = match_sources(table).into_iter();
    let requests = requests.map(|from| {
        from.without_reverse_path()
            .verdict(Verdict::Goto(FROM_OWNED.into()))
    });
    // The chain runs after DNAT, and before the reverse-path check of firewalld.
    let rules = requests.chain([mark_packet(reply())]);
    contents.add_chain("mark_owned", filter(Hook::PREROUTING, -90), rules);

    // The host's own ICMP errors count as replies. Path MTU discovery needs them.
    contents.add_chain("mark_owned_errors", reroute(-90), [mark_packet(reply())]);

    let marked = field_is(connection(MARK).meta(MetaKey::MARK), MARK);
    let rules = [
        // Without the gateway or its routes, a reply would follow the default route.
        reply()
            .output(&any_gateway())
            .negated()
            .drop_as(RuleDrop::OwnedSubnet),
        marked
            .meta(MetaKey::MARK)
            .and((!MARK_MASK).to_ne_bytes())
            .set_meta(MetaKey::MARK),
    ];
    contents.add_chain("unmark_owned", filter(Hook::POSTROUTING, 90), rules);
}
