//! Defines the contents of the table `inet overlay_gateway`.

use std::{
    collections::BTreeSet,
    net::{Ipv4Addr, Ipv6Addr},
};

use ipnet::{IpNet, Ipv4Net};
use overlay_dataplane::{
    endpoint_name::gateway_name,
    firewall::{accept::REPLY_MARK, rule_drop::RuleDrop},
    objects::GatewayTable,
    routing::{ClusterIpRules, Gateway, HOST_RESOLVER},
};
use overlay_nftables::{
    CtKey, Expression, Hook, MetaKey, RuleBuilder,
    Side::{self, Destination, Source},
    TCP, TableContents, UDP, Verdict,
};
use overlay_primitives::address::family::Family;

use super::{
    conditions::{Conditions as _, DNAT, any_gateway, filter, nat, rule, with_subnets},
    drops::{self, Drops as _},
    host_rules, ingress_rules, lan_rules, owned_rules, published_rules, route_rules,
    routed_rules::{RoutedRules, of_family},
    transit_errors, unforwarded_rules, uplink_rules,
};

pub(super) const FROM_ENDPOINTS: &str = "from_endpoints";
const PUBLISHED: &str = "published";
/// The bits of `ct state established,related,new`.
pub(super) const TRACKED_STATES: u32 = 0b1110;
/// The priority of the DNAT chains of Docker, and of kube-proxy with iptables and with nftables.
const DNAT_PRIORITY: i32 = -100;
const DNS_PORT: u16 = 53;

pub(super) fn contents(table: &GatewayTable) -> TableContents {
    let mut contents = TableContents::default();
    drops::add_to_gateway_table(&mut contents, &table.uplinks);
    contents.add_chain(FROM_ENDPOINTS, None, endpoint_ingress_rules(table));
    add_prerouting_chains(&mut contents, table);
    contents.add_chain("forward", filter(Hook::FORWARD, -10), forward_rules(table));
    let subnets = table.gateways.iter();
    let subnets = subnets
        .flat_map(|it| it.subnets(&table.cluster_subnets))
        .collect();
    uplink_rules::add_chains(&mut contents, table, &subnets);
    owned_rules::add_chains(&mut contents, table);
    route_rules::add_chains(&mut contents, table);
    lan_rules::add_chains(&mut contents, table);
    transit_errors::add_chain(&mut contents, table);
    host_rules::add_isolation_chain(&mut contents, table);
    host_rules::add_nat_chain(&mut contents, table);
    unforwarded_rules::add_chains(&mut contents, table);
    if let Some(routed) = routed_rules(table) {
        routed.add_to(&mut contents);
    }
    if table.marks_replies {
        // Do not overwrite a mark that other software has set. The overlay's accept rules then do
        // not match the reply, so a catch-all rule in the host's firewall may drop it.
        let mark = from_gateways().reply().mark(0).set_mark(REPLY_MARK);
        contents.add_chain("mark_replies", filter(Hook::FORWARD, -400), [mark]);
        let unmark = from_gateways().mark(REPLY_MARK).set_mark(0);
        contents.add_chain("unmark_replies", filter(Hook::FORWARD, 10000), [unmark]);
    }
    let redirects = host_queries(table).map(|query| {
        let address = (*HOST_RESOLVER.ip()).into();
        (query.unless_restored()).dnat_to_port(address, HOST_RESOLVER.port())
    });
    let redirects = Vec::from_iter(redirects);
    if !redirects.is_empty() {
        // If the host is itself a Docker container, Docker's DNS server keeps this address.
        contents.add_chain("host_dns", nat(Hook::OUTPUT, DNAT_PRIORITY + 2), redirects);
    }
    ingress_rules::add_chain(&mut contents, table);
    published_rules::add_maps(&mut contents, table);
    if (table.gateways.iter()).any(|it| it.forwards() || it.ingress.is_exclusive) {
        contents.add_chain(PUBLISHED, None, published_rules::rules(table));
        let local = || {
            rule()
                .local(Destination)
                .unless_restored()
                .verdict(Verdict::Jump(PUBLISHED.into()))
        };
        // The first chain that translates a connection decides its destination.
        let priority = match table.publishes_last {
            true => DNAT_PRIORITY + 1,
            false => DNAT_PRIORITY - 1,
        };
        contents.add_chain("from_others", nat(Hook::PREROUTING, priority), [local()]);
        let localhost = rule().address_is(Destination, Ipv6Addr::LOCALHOST.into());
        let exempt = host_queries(table).chain([localhost]);
        let rules = exempt
            .map(|it| it.verdict(Verdict::Return))
            .chain([local()]);
        contents.add_chain("from_host", nat(Hook::OUTPUT, priority), rules);
        contents.add_chain(
            "postrouting",
            nat(Hook::POSTROUTING, 99),
            postrouting_rules(table),
        );
    }
    contents
}

/// Matches the queries for the host's resolver, if the host has opted in to a network's names.
fn host_queries(table: &GatewayTable) -> impl Iterator<Item = RuleBuilder> {
    let is_enabled = table.gateways.iter().any(|it| it.resolves_names);
    let protocols = [UDP, TCP].into_iter().filter(move |_| is_enabled);
    protocols.map(|protocol| {
        let to_resolver = rule().address_is(Destination, (*HOST_RESOLVER.ip()).into());
        let port = to_resolver.port(protocol, Destination);
        port.equals(DNS_PORT.to_be_bytes())
    })
}

fn add_prerouting_chains(contents: &mut TableContents, table: &GatewayTable) {
    let mut rules = vec![from_gateways().verdict(Verdict::Goto(FROM_ENDPOINTS.into()))];
    if table.has_portmap || table.gateways.iter().any(|it| !it.ports.is_empty()) {
        // Drop external packets to loopback addresses here, because after DNAT the kernel would not
        // recognize them as martians.
        let external = loopback_address(rule(), Destination).not_loopback(MetaKey::IIF);
        rules.push(
            external
                .unless_restored()
                .drop_and_record(RuleDrop::LoopbackDestination),
        );
    }
    // Drop cleartext packets from other interfaces that spoof an endpoint's address or are
    // addressed to a gateway's subnet. A host with an ingress-only gateway may use that subnet
    // elsewhere.
    let connected = table.gateways.iter().filter(|it| !it.ingress.is_exclusive);
    let own = connected
        .flat_map(|it| it.subnets(&table.cluster_subnets))
        .collect();
    let former = cluster_ip_rules(table).map(|it| &it.0.former_subnets);
    let former = former.map_or_else(Vec::new, |it| accept_subnets(rule(), Source, it));
    rules.extend(former.iter().cloned());
    let drop_own = |side, reason| {
        let own = with_subnets(rule(), side, &own).into_iter();
        own.map(move |own| {
            own.not_loopback(MetaKey::IIF)
                .unless_restored()
                .drop_and_record(reason)
        })
    };
    rules.extend(drop_own(Source, RuleDrop::ForeignSource));
    let (mut name, mut priority) = ("prerouting", -310);
    if host_rules::are_needed(table) || table.gateways.iter().any(|it| !it.lans.own.is_empty()) {
        // Only connection tracking can identify the replies to a translated connection, and ICMP errors.
        contents.add_chain(name, filter(Hook::PREROUTING, priority), rules);
        (name, priority) = ("check_destination", host_rules::AFTER_CONNTRACK);
        rules = vec![from_gateways().accept()];
        rules.extend(former);
        rules.extend(host_rules::admissions(table));
        rules.extend(table.gateways.iter().flat_map(transit_errors::admissions));
    }
    rules.extend(routed_rules(table).iter().flat_map(RoutedRules::prerouting));
    rules.extend(
        table
            .gateways
            .iter()
            .flat_map(|it| lan_prerouting_rules(table, it)),
    );
    rules.extend(drop_own(Destination, RuleDrop::NotFromNetwork));
    contents.add_chain(name, filter(Hook::PREROUTING, priority), rules);
}

/// Admits the packets from the host's LANs into the network, unless they arrive on another interface
/// than the route to their source uses.
fn lan_prerouting_rules(table: &GatewayTable, gateway: &Gateway) -> Vec<RuleBuilder> {
    let (mut overlay, mut rules) = (gateway.subnets(&table.cluster_subnets), Vec::new());
    overlay.extend(gateway.lans.remote.keys());
    for family in [Family::V4, Family::V6] {
        let [lans, overlay] = [&gateway.lans.own, &overlay].map(|all| of_family(all, family));
        for from_lan in with_subnets(rule().not_loopback(MetaKey::IIF), Source, &lans) {
            let inbound = with_subnets(from_lan, Destination, &overlay);
            let spoofed = inbound.iter().cloned().map(|it| it.without_reverse_path());
            rules.extend(spoofed.map(|it| {
                it.unless_restored()
                    .drop_and_record(RuleDrop::ForeignSource)
            }));
            rules.extend(inbound.into_iter().map(RuleBuilder::accept));
        }
    }
    rules
}

fn cluster_ip_rules(table: &GatewayTable) -> Option<(&ClusterIpRules, &Gateway)> {
    let cluster_ip = table.cluster_ip_rules.as_ref()?;
    let gateway = table.gateways.iter().find(|it| it.vni == cluster_ip.vni)?;
    Some((cluster_ip, gateway))
}

fn routed_rules(table: &GatewayTable) -> Option<RoutedRules<'_>> {
    let (rules, gateway) = cluster_ip_rules(table)?;
    (!rules.routed.is_empty()).then(|| RoutedRules {
        rules,
        exceptions: &table.routed_exceptions,
        subnets: gateway.subnets(&table.cluster_subnets),
    })
}

fn endpoint_ingress_rules(table: &GatewayTable) -> Vec<RuleBuilder> {
    let mut rules = vec![
        // Clear the packet mark. Otherwise a packet from an endpoint could carry the mark that
        // identifies ESP from peers, and bypass the host's firewall.
        rule().set_mark(0),
        loopback_address(rule(), Destination).drop_and_record(RuleDrop::LoopbackDestination),
        // Once masqueraded to the host's address, a packet to the VXLAN port could inject a frame
        // into any overlay network.
        rule()
            .port(UDP, Destination)
            .equals(table.port.to_be_bytes())
            .drop_and_record(RuleDrop::TunnelPort),
    ];
    for gateway in &table.gateways {
        // Only the BPF programs can give a packet a service's address as its source. Such a packet
        // is a reply to the host or its clients, so it needs no route lookup.
        let services = gateway.ingress.service_addresses.iter().copied();
        let services = services.map(IpNet::from).collect();
        rules.extend(accept_subnets(from(gateway), Source, &services));
        if gateway.ingress.is_exclusive {
            rules.push(from(gateway).drop_and_record(RuleDrop::IngressOnly));
        }
    }
    rules.extend(owned_rules::reverse_path_exemptions(table));
    rules.extend(route_rules::reverse_path_exemptions(table));
    // Reverse-path check: an endpoint that is the router for a subnet must not spoof addresses that
    // the host routes through another interface.
    rules.push(
        rule()
            .without_reverse_path()
            .drop_and_record(RuleDrop::ReversePath),
    );
    rules
}

/// Comparing a device name costs more than the other conditions, so the rules that most packets pass
/// without a match compare the name last.
fn forward_rules(table: &GatewayTable) -> Vec<RuleBuilder> {
    let mut rules = host_rules::isolation(table);
    if table.gateways.iter().any(Gateway::forwards) {
        rules.push(rule().reply().output(&any_gateway()).accept());
        rules.push(rule().with_status(DNAT).output(&any_gateway()).accept());
    }
    if let Some((cluster_ip, gateway)) = cluster_ip_rules(table) {
        rules.extend(accept_subnets(
            to(gateway),
            Source,
            &cluster_ip.former_subnets,
        ));
        let untranslated = with_subnets(from(gateway), Destination, &cluster_ip.service_subnets);
        rules.extend(
            untranslated
                .into_iter()
                .map(|it| it.drop_and_record(RuleDrop::UnknownClusterIp)),
        );
        // Exempt packets that were DNATed, because the estimated Service CIDRs may be too wide and
        // include the address of a kube-proxy backend.
        let estimated = &cluster_ip.estimated_service_subnets;
        let estimated = with_subnets(from(gateway), Destination, estimated).into_iter();
        rules.extend(estimated.map(|it| {
            it.without_status(DNAT)
                .drop_and_record(RuleDrop::UnknownClusterIp)
        }));
    }
    rules.extend(route_rules::forward(table));
    rules.extend(routed_rules(table).iter().flat_map(RoutedRules::forward));
    for gateway in &table.gateways {
        rules.extend(accept_subnets(to(gateway), Source, &gateway.lans.own));
        rules.extend(transit_errors::forward(gateway));
    }
    rules.extend(host_rules::inbound(table));
    // These packets arrive only if the host forwards on all devices. The prerouting hook counts them.
    rules.extend(unforwarded_rules::from_closed_gateways(table).map(RuleBuilder::discard));
    rules.push(to_gateways().drop_and_record(RuleDrop::NotFromNetwork));
    let to_cluster = with_subnets(rule(), Destination, &table.cluster_subnets).into_iter();
    rules.extend(to_cluster.map(|it| {
        it.input(&any_gateway())
            .drop_and_record(RuleDrop::OtherNetwork)
    }));
    rules.extend(host_rules::outbound(table));
    for gateway in table.gateways.iter().filter(|gateway| gateway.forwards()) {
        rules.extend(accept_subnets(
            from(gateway),
            Destination,
            &gateway.lans.own,
        ));
        let granted = with_subnets(from(gateway), Destination, &gateway.granted);
        // A client in such a subnet can also reach a published port through an uplink.
        let replies = granted.iter().cloned();
        rules.extend(replies.map(|it| it.reply().with_status(DNAT).accept()));
        rules.extend(
            granted
                .into_iter()
                .map(|it| it.drop_and_record(RuleDrop::OtherNetwork)),
        );
        rules.extend(route_rules::refuse_unserved(table, gateway));
        rules.push(match gateway.egress {
            // Accept only tracked packets, because untracked packets would leave without being
            // masqueraded.
            true => {
                let state = from(gateway)
                    .ct(CtKey::STATE)
                    .and(TRACKED_STATES.to_ne_bytes());
                state.differs_from([0; 4]).accept()
            }
            false => from(gateway).reply().accept(),
        });
        rules.extend(
            gateway
                .egress
                .then(|| from(gateway).drop_as(RuleDrop::Untracked)),
        );
    }
    if table.has_foreign_nat {
        let translated = rule().with_status(DNAT).input(&any_gateway());
        rules.push(translated.drop_and_record(RuleDrop::Translated));
    }
    rules.push(from_gateways().drop_and_record(RuleDrop::NoEgress));
    for (family, device) in &table.forwarding_devices {
        let opened = rule().family(*family).input(device);
        // With `br_netfilter`, bridged packets also traverse the forward hook and must stay
        // allowed.
        let kind = opened.clone().output(device).meta(MetaKey::IIFKIND);
        rules.push(kind.equals(RuleBuilder::name("bridge")).accept());
        rules.push(
            opened
                .unless_restored()
                .drop_and_record(RuleDrop::ForwardingOff),
        );
    }
    rules
}

fn postrouting_rules(table: &GatewayTable) -> Vec<RuleBuilder> {
    let masquerade = |start: RuleBuilder| start.then(Expression::Masquerade);
    let mut rules = Vec::new();
    // An ingress-only gateway accepts only connections to published ports, and only from outside
    // its network. A NAT chain sees only the first packet, so the other packets pay nothing.
    for gateway in table.gateways.iter().filter(|it| it.ingress.is_exclusive) {
        rules.push(
            to(gateway)
                .without_status(DNAT)
                .drop_as(RuleDrop::IngressOnly),
        );
        let inside = with_subnets(
            to(gateway),
            Source,
            &gateway.subnets(&table.cluster_subnets),
        );
        rules.extend(
            inside
                .into_iter()
                .map(|it| it.drop_as(RuleDrop::IngressOnly)),
        );
    }
    // Masquerade packets from loopback and from endpoints, because their replies would otherwise
    // not return through the host.
    rules.push(masquerade(loopback_address(to_gateways(), Source)));
    rules.push(masquerade(from_gateways().output(&any_gateway())));
    // An endpoint would send its replies to the owner of the client's subnet.
    for gateway in &table.gateways {
        let clients = with_subnets(to(gateway), Source, &(&gateway.granted - &gateway.lans.own));
        rules.extend(
            clients
                .into_iter()
                .map(|it| masquerade(it.with_status(DNAT))),
        );
    }
    if let Some((cluster_ip, gateway)) = cluster_ip_rules(table) {
        // Drop packets that the host or a `hostNetwork` pod sends to a ClusterIP that kube-proxy
        // has not translated.
        let leaving = rule().not_loopback(MetaKey::OIF);
        let leaving = with_subnets(leaving, Destination, &cluster_ip.service_subnets).into_iter();
        rules.extend(leaving.map(|it| it.unless_restored().drop_as(RuleDrop::UnknownClusterIp)));
        // The host selects its source address before the service address is translated. Masquerade
        // such packets, because other nodes reject sources outside the network.
        let own = with_subnets(
            to(gateway),
            Source,
            &gateway.subnets(&table.cluster_subnets),
        );
        rules.extend(
            own.into_iter()
                .map(|own| masquerade(own.negated().local(Source))),
        );
        let former = with_subnets(to(gateway), Source, &cluster_ip.former_subnets);
        rules.extend(former.into_iter().map(masquerade));
    }
    rules.extend(
        routed_rules(table)
            .iter()
            .flat_map(RoutedRules::postrouting),
    );
    for gateway in &table.gateways {
        // The rule for egress would otherwise translate these connections.
        let unchanged = &gateway.lans.own & &table.lans_without_snat;
        rules.extend(accept_subnets(from(gateway), Destination, &unchanged));
        // The machines in a LAN then need no route to the network.
        let to_lans = with_subnets(
            from(gateway),
            Destination,
            &(&gateway.lans.own - &unchanged),
        );
        rules.extend(to_lans.into_iter().map(masquerade));
    }
    let egress_gateways = table.gateways.iter().filter(|gateway| gateway.egress);
    rules.extend(egress_gateways.map(|gateway| masquerade(from(gateway))));
    rules
}

fn from_gateways() -> RuleBuilder {
    rule().input(&any_gateway())
}

fn to_gateways() -> RuleBuilder {
    rule().output(&any_gateway())
}

fn from(gateway: &Gateway) -> RuleBuilder {
    rule().input(&gateway_name(gateway.vni))
}

fn to(gateway: &Gateway) -> RuleBuilder {
    rule().output(&gateway_name(gateway.vni))
}

fn loopback_address(start: RuleBuilder, side: Side) -> RuleBuilder {
    let loopback = Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8);
    start
        .address(Family::V4, side)
        .in_subnets(&[loopback.into()])
}

fn accept_subnets(start: RuleBuilder, side: Side, subnets: &BTreeSet<IpNet>) -> Vec<RuleBuilder> {
    let rules = with_subnets(start, side, subnets).into_iter();
    rules.map(RuleBuilder::accept).collect()
}
