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
    TableContents, Verdict,
};
use overlay_primitives::address::family::Family;

use super::{
    conditions::{CONFIRMED, Conditions as _, DNAT, any_gateway, nat, rule, with_subnets},
    drops::Drops as _,
    gateway_rules::TRACKED_STATES,
};

const BETWEEN_NETWORKS: &str = "between_networks";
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

/// Keeps the host's NAT rules from connecting a network without egress to another network. The rules must
/// precede all that accept translated packets.
pub(super) fn isolation(table: &GatewayTable) -> Vec<RuleBuilder> {
    // The endpoints behind any gateway can connect to the services that the host publishes.
    let has_services = (table.gateways.iter()).any(|it| !it.ingress.service_addresses.is_empty());
    // The ports that `portmap` publishes are unknown.
    let has_other_nat = table.has_foreign_nat && !table.has_portmap;
    let mut rules = Vec::new();
    for gateway in table.gateways.iter().filter(|it| !it.egress) {
        let device = gateway_name(gateway.vni);
        let is_open = gateway.host_forwarding != HostForwarding::Closed;
        let to_other = |start: RuleBuilder| {
            let leaving = start.input(&device).output(&any_gateway());
            leaving.output(&device).negated()
        };
        let check = |start| to_other(start).verdict(Verdict::Goto(BETWEEN_NETWORKS.into()));
        if is_open && !gateway.forwards() {
            if !has_services {
                // The kernel forwards these packets only because of the host's NAT rules.
                let ipv4 = to_other(rule().family(Family::V4));
                rules.push(ipv4.drop_and_record(RuleDrop::OtherNetwork));
            }
            rules.push(check(rule()));
        } else if has_other_nat && !gateway.ingress.is_exclusive && (is_open || has_services) {
            rules.push(check(rule().original().with_status(DNAT)));
        }
    }
    rules
}

/// Adds the chain in which [`isolation`] admits only the connections to published ports.
pub(super) fn add_isolation_chain(contents: &mut TableContents, table: &GatewayTable) {
    if isolation(table).is_empty() {
        return;
    }
    // The first packet has passed this chain.
    let mut admitted = vec![rule().original().with_status(DNAT).with_status(CONFIRMED)];
    for (port, to) in table.gateways.iter().flat_map(|it| &it.ports) {
        let (ports, protocol) = (port.endpoint_ports(), port.protocol.number());
        let target = rule().with_status(DNAT).address_is(Destination, *to);
        let loaded = target.port(protocol, Destination);
        admitted.push(loaded.between(ports.first().get(), ports.last().get()));
    }
    let others = rule().input(&any_gateway());
    let rules = admitted.into_iter().map(RuleBuilder::accept);
    let rules = rules.chain([others.drop_and_record(RuleDrop::OtherNetwork)]);
    contents.add_chain(BETWEEN_NETWORKS, None, rules);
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

/// Continues `start` for the packets from the host's own LANs that take a route. A route's router
/// replies only to gateways.
fn from_own_lans_to_routes(
    start: &RuleBuilder,
    gateway: &Gateway,
    table: &GatewayTable,
) -> Vec<RuleBuilder> {
    let mut inside = gateway.subnets(&table.cluster_subnets);
    inside.extend(&gateway.granted);
    let families = [Family::V4, Family::V6].into_iter();
    let rules = families
        .filter(|_| gateway.has_routes)
        .filter_map(|family| {
            let [own, inside] = [&gateway.lans.own, &inside].map(|subnets| {
                let subnets = subnets.iter().copied();
                Vec::from_iter(subnets.filter(|it| Family::from_address(it.addr()) == family))
            });
            (!own.is_empty() && !inside.is_empty()).then(|| {
                let from_lan = start.clone().address(family, Source).in_subnets(&own);
                let to = from_lan.address(family, Destination);
                to.in_subnets(&inside).negated()
            })
        });
    rules.collect()
}

pub(super) fn add_nat_chain(contents: &mut TableContents, table: &GatewayTable) {
    let mut rules = Vec::new();
    for (gateway, device) in open_gateways(table) {
        // The reply to a connection between two members would otherwise bypass this host.
        let returning = rule().input(&device).output(&device);
        rules.push(returning.then(Expression::Masquerade));
        if gateway.forwards_bridges() {
            let direct = from_guests(rule(), table)
                .output(&device)
                .without_status(DNAT);
            let routed = from_own_lans_to_routes(&direct, gateway, table);
            rules.extend(routed.into_iter().map(|it| it.then(Expression::Masquerade)));
            // Otherwise the machines in the host's own LANs and the clients of published ports keep their
            // addresses.
            let from_lans = with_subnets(rule().output(&device), Source, &gateway.lans.own);
            rules.extend(from_lans.into_iter().map(RuleBuilder::accept));
            rules.push(direct.then(Expression::Masquerade));
        }
    }
    if !rules.is_empty() {
        // The chain follows the SNAT rules of the host, which have priority 100.
        contents.add_chain("masquerade_for_host", nat(Hook::POSTROUTING, 101), rules);
    }
}
