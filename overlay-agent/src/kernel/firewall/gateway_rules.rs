//! Renders the gateways' firewall rules in nft's text syntax. Only numbers and addresses are
//! interpolated, so no escaping is needed.

use std::{collections::BTreeSet, net::IpAddr};

use ipnet::IpNet;
use overlay_core::{
    address::family::Family,
    dataplane::{
        endpoint_name::gateway_name,
        objects::GatewayTable,
        routing::{ClusterIpRules, Gateway},
    },
    firewall::accept::REPLY_MARK,
};

use super::{owned_rules, published_rules, uplink_rules};

const FROM_GATEWAY: &str = r#"iifname "ovlg*""#;
const TO_GATEWAY: &str = r#"oifname "ovlg*""#;

/// Renders the body of the table, without the enclosing braces.
pub(super) fn render_chains(table: &GatewayTable) -> String {
    let mut text = published_rules::render_maps(table);
    let mut chain = |name: &str, hook: &str, rules: Vec<String>| {
        text += &format!("chain {name} {{\n{hook}\n{}\n}}\n", rules.join("\n"));
    };
    chain("from_endpoints", "", endpoint_ingress_rules(table));
    chain(
        "prerouting",
        "type filter hook prerouting priority -310;",
        prerouting_rules(table),
    );
    chain(
        "forward",
        "type filter hook forward priority -10;",
        forward_rules(table),
    );
    let subnets = table.gateways.iter();
    let subnets = subnets.flat_map(|it| gateway_subnets(table, it)).collect();
    let to_endpoints: Vec<_> = match_subnets("daddr", &subnets).collect();
    for (name, hook, rules) in uplink_rules::chains(table, &to_endpoints) {
        chain(name, hook, rules);
    }
    for (name, hook, rules) in owned_rules::chains(table) {
        chain(name, hook, rules);
    }
    if table.marks_replies {
        // Do not overwrite a mark that other software has set. The overlay's accept rules then do
        // not match the reply, so a catch-all rule in the host's firewall may drop it.
        chain(
            "mark_replies",
            "type filter hook forward priority -400;",
            vec![format!(
                "{FROM_GATEWAY} ct direction reply meta mark 0 meta mark set {REPLY_MARK}"
            )],
        );
        chain(
            "unmark_replies",
            "type filter hook forward priority 10000;",
            vec![format!(
                "{FROM_GATEWAY} meta mark {REPLY_MARK} meta mark set 0"
            )],
        );
    }
    if (table.gateways.iter()).any(|it| it.forwards() || it.ingress.is_exclusive) {
        chain("published", "", published_rules::render_rules(table));
        let local = || "fib daddr type local jump published".to_owned();
        chain(
            "from_others",
            "type nat hook prerouting priority -101;",
            vec![local()],
        );
        chain(
            "from_host",
            "type nat hook output priority -101;",
            vec!["ip6 daddr ::1 return".into(), local()],
        );
        chain(
            "postrouting",
            "type nat hook postrouting priority 99;",
            postrouting_rules(table),
        );
    }
    text
}

fn prerouting_rules(table: &GatewayTable) -> Vec<String> {
    let mut rules = vec![format!("{FROM_GATEWAY} goto from_endpoints")];
    if table.has_portmap
        || table
            .gateways
            .iter()
            .any(|gateway| !gateway.ports.is_empty())
    {
        // Drop external packets to loopback addresses here, because after DNAT the kernel would not
        // recognize them as martians.
        rules.push("iif != lo ip daddr 127.0.0.0/8 drop".into());
    }
    // Drop cleartext packets from other interfaces that spoof an endpoint's address or are
    // addressed to a gateway's subnet. A host with an ingress-only gateway may use that subnet
    // elsewhere.
    let connected = table.gateways.iter().filter(|it| !it.ingress.is_exclusive);
    let own = connected
        .flat_map(|it| gateway_subnets(table, it))
        .collect();
    if let Some((cluster_ip, _)) = cluster_ip_rules(table) {
        rules.extend(
            match_subnets("saddr", &cluster_ip.former_subnets).map(|it| format!("{it} accept")),
        );
    }
    let either = match_subnets("saddr", &own).chain(match_subnets("daddr", &own));
    rules.extend(either.map(|own| format!("{own} iif != lo drop")));
    rules
}

/// Returns the cluster subnets that contain an address of `gateway`.
fn gateway_subnets(table: &GatewayTable, gateway: &Gateway) -> BTreeSet<IpNet> {
    let has_gateway = |subnet: &IpNet| {
        let mut addresses = gateway.network_addresses();
        addresses.any(|address| subnet.contains(&address))
    };
    table
        .cluster_subnets
        .iter()
        .copied()
        .filter(has_gateway)
        .collect()
}

fn cluster_ip_rules(table: &GatewayTable) -> Option<(&ClusterIpRules, &Gateway)> {
    let cluster_ip = table.cluster_ip_rules.as_ref()?;
    let gateway = table.gateways.iter().find(|it| it.vni == cluster_ip.vni)?;
    Some((cluster_ip, gateway))
}

fn endpoint_ingress_rules(table: &GatewayTable) -> Vec<String> {
    let mut rules = vec![
        // Clear the packet mark. Otherwise a packet from an endpoint could carry the mark that
        // identifies ESP from peers, and bypass the host's firewall.
        "meta mark set 0".into(),
        "ip daddr 127.0.0.0/8 drop".into(),
        // Once masqueraded to the host's address, a packet to the VXLAN port could inject a frame
        // into any overlay network.
        format!("udp dport {} drop", table.port),
    ];
    for gateway in &table.gateways {
        // Only the BPF programs can give a packet a service's address as its source. Such a packet
        // is a reply to the host or its clients, so it needs no route lookup.
        let services = gateway.ingress.service_addresses.iter().copied();
        let (from, services) = (match_iif(gateway), services.map(IpNet::from).collect());
        rules.extend(match_subnets("saddr", &services).map(|it| format!("{from} {it} accept")));
        if gateway.ingress.is_exclusive {
            rules.push(format!("{from} drop"));
        }
    }
    rules.extend(owned_rules::reverse_path_exemptions(table));
    // Reverse-path check: an endpoint that is the router for a subnet must not spoof addresses that
    // the host routes through another interface.
    rules.push("fib saddr . iif oif missing drop".into());
    rules
}

fn forward_rules(table: &GatewayTable) -> Vec<String> {
    let mut rules = Vec::new();
    if table.gateways.iter().any(Gateway::forwards) {
        rules.extend([
            format!("{TO_GATEWAY} ct direction reply accept"),
            format!("{TO_GATEWAY} ct status dnat accept"),
        ]);
    }
    if let Some((cluster_ip, gateway)) = cluster_ip_rules(table) {
        let (from, to) = (match_iif(gateway), match_oif(gateway));
        let former = match_subnets("saddr", &cluster_ip.former_subnets);
        rules.extend(former.map(|former| format!("{to} {former} accept")));
        let services = match_subnets("daddr", &cluster_ip.service_subnets);
        rules.extend(services.map(|services| format!("{from} {services} drop")));
        // Exempt packets that were DNATed, because the estimated Service CIDRs may be too wide and
        // include the address of a kube-proxy backend.
        let estimated = match_subnets("daddr", &cluster_ip.estimated_service_subnets);
        rules.extend(estimated.map(|it| format!("{from} {it} ct status & dnat == 0 drop")));
    }
    rules.push(format!("{TO_GATEWAY} drop"));
    rules.extend(
        match_subnets("daddr", &table.cluster_subnets)
            .map(|inside| format!("{FROM_GATEWAY} {inside} drop")),
    );
    for gateway in table.gateways.iter().filter(|gateway| gateway.forwards()) {
        let from = match_iif(gateway);
        rules.extend(
            match_subnets("daddr", &gateway.granted).map(|owned| format!("{from} {owned} drop")),
        );
        rules.push(match gateway.egress {
            // Accept only tracked packets, because untracked packets would leave without being
            // masqueraded.
            true => format!("{from} ct state new,established,related accept"),
            false => format!("{from} ct direction reply accept"),
        });
    }
    rules.push(format!("{FROM_GATEWAY} drop"));
    for (family, index) in &table.forwarding_devices {
        let opened = format!("{} iif {index}", match_family(*family));
        // With `br_netfilter`, bridged packets also traverse the forward hook and must stay
        // allowed.
        rules.push(format!(
            r#"{opened} oif {index} meta iifkind "bridge" accept"#
        ));
        rules.push(format!("{opened} drop"));
    }
    rules
}

fn postrouting_rules(table: &GatewayTable) -> Vec<String> {
    let mut rules = Vec::new();
    // An ingress-only gateway accepts only connections to published ports, and only from outside
    // its network. A NAT chain sees only the first packet, so the other packets pay nothing.
    for gateway in table.gateways.iter().filter(|it| it.ingress.is_exclusive) {
        let (to, own) = (match_oif(gateway), gateway_subnets(table, gateway));
        rules.push(format!("{to} ct status & dnat == 0 drop"));
        rules.extend(match_subnets("saddr", &own).map(|own| format!("{to} {own} drop")));
    }
    // Masquerade packets from loopback and from endpoints, because their replies would otherwise
    // not return through the host.
    rules.extend([
        format!("{TO_GATEWAY} ip saddr 127.0.0.0/8 masquerade"),
        format!("{FROM_GATEWAY} {TO_GATEWAY} masquerade"),
    ]);
    if let Some((cluster_ip, gateway)) = cluster_ip_rules(table) {
        // Drop packets that the host or a `hostNetwork` pod sends to a ClusterIP that kube-proxy
        // has not translated.
        let services = match_subnets("daddr", &cluster_ip.service_subnets);
        rules.extend(services.map(|services| format!("oif != lo {services} drop")));
        // The host selects its source address before the service address is translated. Masquerade
        // such packets, because other nodes reject sources outside the network.
        let (to, own) = (match_oif(gateway), gateway_subnets(table, gateway));
        let others = match_subnets("saddr !=", &own);
        rules.extend(others.map(|other| format!("{to} {other} fib saddr type local masquerade")));
        let former = match_subnets("saddr", &cluster_ip.former_subnets);
        rules.extend(former.map(|former| format!("{to} {former} masquerade")));
    }
    let egress_gateways = table.gateways.iter().filter(|gateway| gateway.egress);
    rules.extend(egress_gateways.map(|gateway| format!("{} masquerade", match_iif(gateway))));
    rules
}

pub(super) fn match_iif(gateway: &Gateway) -> String {
    format!(r#"iifname "{}""#, gateway_name(gateway.vni))
}

fn match_oif(gateway: &Gateway) -> String {
    format!(r#"oifname "{}""#, gateway_name(gateway.vni))
}

/// Renders one match expression per address family that tests `field` against the subnets.
pub(super) fn match_subnets(
    field: &str,
    subnets: &BTreeSet<IpNet>,
) -> impl Iterator<Item = String> {
    ["ip", "ip6"].into_iter().filter_map(move |ip| {
        let subnets = subnets
            .iter()
            .filter(|subnet| ip_keyword(subnet.addr()) == ip);
        let subnets: Vec<_> = subnets.map(IpNet::to_string).collect();
        (!subnets.is_empty()).then(|| format!("{ip} {field} {{ {} }}", subnets.join(", ")))
    })
}

pub(super) const fn ip_keyword(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "ip" } else { "ip6" }
}

pub(super) const fn match_family(family: Family) -> &'static str {
    match family {
        Family::V4 => "meta nfproto ipv4",
        Family::V6 => "meta nfproto ipv6",
    }
}
