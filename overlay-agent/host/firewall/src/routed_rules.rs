//! Defines the gateway table's rules for the ranges outside the cluster that have a route to the
//! network: clients that may reach endpoints, and destinations that egress reaches without SNAT.

use std::collections::BTreeSet;

use ipnet::IpNet;
use overlay_dataplane::{
    endpoint_name::gateway_name, firewall::rule_drop::RuleDrop, objects::gateway::RoutedExceptions,
    routing::ClusterIpRules,
};
use overlay_nftables::{
    CtKey, Expression, Hook, MetaKey, Register, RuleBuilder,
    Side::{self, Destination, Source},
    TableContents,
};
use overlay_primitives::address::family::Family;

use super::{
    address_sets::AddressSets,
    conditions::{Conditions as _, DNAT, any_gateway, filter, rule, with_subnets},
    drops::Drops as _,
};

const LOCAL_ENDPOINTS: AddressSets = AddressSets([
    (Family::V4, "local_endpoints4"),
    (Family::V6, "local_endpoints6"),
]);
const PEERS: AddressSets = AddressSets([(Family::V4, "peers4"), (Family::V6, "peers6")]);
/// `RTN_UNICAST`.
const UNICAST: u32 = 1;
/// A priority after connection tracking and before DNAT.
const CHECK_PRIORITY: i32 = -190;

pub(super) struct RoutedRules<'a> {
    pub rules: &'a ClusterIpRules,
    pub exceptions: &'a RoutedExceptions,
    /// The network's subnets.
    pub subnets: BTreeSet<IpNet>,
}

impl RoutedRules<'_> {
    /// Returns the rules that leave packets for endpoints to the chain `check_routed`. The host's
    /// own addresses in the network stay closed.
    pub fn prerouting(&self) -> Vec<RuleBuilder> {
        let rules = self.addressed_to_network().map(|it| {
            let kind = it.address_type(Destination);
            kind.equals(UNICAST.to_ne_bytes()).accept()
        });
        rules.collect()
    }

    /// Adds the sets and the chain `check_routed`. That chain tests the addresses of the connection
    /// and not those of the packet, so that ICMP errors from any router on the path pass.
    pub fn add_to(&self, contents: &mut TableContents) {
        LOCAL_ENDPOINTS.add_to(contents, &self.exceptions.local_endpoints);
        PEERS.add_to(contents, &self.exceptions.peers);

        let ranges = &self.rules.routed;
        let mut accepted = vec![rule().input(&any_gateway())];
        accepted.extend(with_subnets(rule(), Source, &self.rules.former_subnets));
        for family in [Family::V4, Family::V6] {
            let (request, reply) = (rule().original(), rule().reply());
            accepted.extend(connection_in(request, family, Source, &ranges.clients));
            let servers = &ranges.unmasqueraded;
            accepted.extend(connection_in(reply, family, Destination, servers));
        }
        let others = self.addressed_to_network();
        let others = others.map(|it| {
            it.not_loopback(MetaKey::IIF)
                .unless_restored()
                .drop_and_record(RuleDrop::NotFromNetwork)
        });
        let rules = accepted.into_iter().map(RuleBuilder::accept).chain(others);
        let hook = filter(Hook::PREROUTING, CHECK_PRIORITY);
        contents.add_chain("check_routed", hook, rules);
    }

    /// Returns the rules that forward the packets of routed clients. An endpoint of another overlay
    /// network is never such a client, even if a range contains its address.
    pub fn forward(&self) -> Vec<RuleBuilder> {
        let rules = self.subnets.iter().filter_map(|subnet| {
            let family = Family::from_address(subnet.addr());
            let start = rule().address(family, Destination).in_subnets(&[*subnet]);
            let request = connection_in(start, family, Source, &self.rules.routed.clients)?;
            let from_outside = request.input(&any_gateway()).negated();
            Some(from_outside.output(&self.device()).accept())
        });
        rules.collect()
    }

    /// Returns the NAT rules, which must precede the rule that masquerades egress. They leave the
    /// connections to services and published ports as they are without routed ranges.
    pub fn postrouting(&self) -> Vec<RuleBuilder> {
        let (ranges, mut rules) = (&self.rules.routed, Vec::new());
        let outside_set = |start: RuleBuilder, family, set: &str| {
            let loaded = start.address(family, Destination);
            loaded.in_set(set).negated().without_status(DNAT)
        };
        for (family, set) in LOCAL_ENDPOINTS.0 {
            let start = rule().output(&self.device());
            let requests = with_subnets(start, Source, &of_family(&ranges.clients, family));
            let remote = requests.into_iter().map(|it| outside_set(it, family, set));
            rules.extend(remote.map(|it| it.then(Expression::Masquerade)));
        }
        if !ranges.unmasqueraded.is_empty() {
            // The former pod network has no route for replies to the network's addresses.
            let former = with_subnets(
                rule().input(&self.device()),
                Destination,
                &self.rules.former_subnets,
            );
            rules.extend(former.into_iter().map(|it| it.then(Expression::Masquerade)));
        }
        for (family, set) in PEERS.0 {
            let servers = of_family(&ranges.unmasqueraded, family);
            let egress = with_subnets(rule().input(&self.device()), Destination, &servers);
            let egress = egress.into_iter().map(|it| outside_set(it, family, set));
            rules.extend(egress.map(RuleBuilder::accept));
        }
        rules
    }

    fn addressed_to_network(&self) -> impl Iterator<Item = RuleBuilder> {
        with_subnets(rule(), Destination, &self.subnets).into_iter()
    }

    fn device(&self) -> String {
        gateway_name(self.rules.vni)
    }
}

pub(super) fn of_family(ranges: &BTreeSet<IpNet>, family: Family) -> BTreeSet<IpNet> {
    let ranges = ranges.iter().copied();
    ranges
        .filter(|it| Family::from_address(it.addr()) == family)
        .collect()
}

/// Returns `start`, followed by `ct original ip saddr { … }` or its like. Returns `None` if no range
/// is in `family`.
pub(super) fn connection_in(
    start: RuleBuilder,
    family: Family,
    side: Side,
    ranges: &BTreeSet<IpNet>,
) -> Option<RuleBuilder> {
    let ranges = Vec::from_iter(of_family(ranges, family));
    (!ranges.is_empty()).then(|| {
        start
            .then(original_address(family, side))
            .in_subnets(&ranges)
    })
}

/// Loads `ct original ip saddr` or its like.
pub(super) fn original_address(family: Family, side: Side) -> Expression {
    let key = match (family, side) {
        (Family::V4, Source) => CtKey::SOURCE_IPV4,
        (Family::V4, Destination) => CtKey::DESTINATION_IPV4,
        (Family::V6, Source) => CtKey::SOURCE_IPV6,
        (Family::V6, Destination) => CtKey::DESTINATION_IPV6,
    };
    Expression::Ct {
        key,
        direction: Some(0),
        to: Register::FIRST,
    }
}
