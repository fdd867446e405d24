//! The rules for gateways, in nft's own language. They are made of numbers and addresses alone.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    slice,
};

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

const FROM: &str = r#"iifname "ovlg*""#;
const TO: &str = r#"oifname "ovlg*""#;

/// What stands between the braces of the table.
pub(super) fn chains(table: &GatewayTable) -> String {
    let mut text = String::new();
    let mut chain = |name: &str, hook: &str, rules: Vec<String>| {
        text += &format!("chain {name} {{\n{hook}\n{}\n}}\n", rules.join("\n"));
    };
    chain("from_endpoints", "", from_endpoints(table));
    chain(
        "prerouting",
        "type filter hook prerouting priority -310;",
        prerouting(table),
    );
    chain(
        "forward",
        "type filter hook forward priority -10;",
        forward(table),
    );
    if table.marks_replies {
        // A mark of other software is kept. Such a reply then meets the catch-all rule.
        chain(
            "mark_replies",
            "type filter hook forward priority -400;",
            vec![format!(
                "{FROM} ct direction reply meta mark 0 meta mark set {REPLY_MARK}"
            )],
        );
        chain(
            "unmark_replies",
            "type filter hook forward priority 10000;",
            vec![format!("{FROM} meta mark {REPLY_MARK} meta mark set 0")],
        );
    }
    if table.gateways.iter().any(Gateway::forwards) {
        chain("published", "", published(table));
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
            postrouting(table),
        );
    }
    text
}

fn prerouting(table: &GatewayTable) -> Vec<String> {
    let mut rules = vec![format!("{FROM} goto from_endpoints")];
    if table
        .gateways
        .iter()
        .any(|gateway| !gateway.ports.is_empty())
    {
        // Translated, it would be no martian any more.
        rules.push("iif != lo ip daddr 127.0.0.0/8 drop".into());
    }
    // Nobody speaks for an endpoint in clear, or to the gateway.
    let own = subnets_of(table, &table.gateways);
    if let Some((passage, _)) = passage(table) {
        rules.extend(among("saddr", &passage.former_subnets).map(|it| format!("{it} accept")));
    }
    let either = among("saddr", &own).chain(among("daddr", &own));
    rules.extend(either.map(|own| format!("{own} iif != lo drop")));
    rules
}

/// Those of these gateways' networks.
fn subnets_of(table: &GatewayTable, gateways: &[Gateway]) -> BTreeSet<IpNet> {
    let has_gateway = |subnet: &IpNet| {
        let mut addresses = gateways.iter().flat_map(|gateway| &gateway.addresses);
        addresses.any(|address| subnet.contains(address))
    };
    table
        .cluster_subnets
        .iter()
        .copied()
        .filter(has_gateway)
        .collect()
}

fn passage(table: &GatewayTable) -> Option<(&ClusterIpRules, &Gateway)> {
    let passage = table.cluster_ip_rules.as_ref()?;
    let gateway = table.gateways.iter().find(|it| it.vni == passage.vni)?;
    Some((passage, gateway))
}

fn from_endpoints(table: &GatewayTable) -> Vec<String> {
    vec![
        // The mark of ESP from peers opens the host's firewall.
        "meta mark set 0".into(),
        "ip daddr 127.0.0.0/8 drop".into(),
        // The owner of a subnet does not speak for those whom the host reaches elsewhere.
        "fib saddr . iif oif missing drop".into(),
        // With the host's address it would be a frame of any network.
        format!("udp dport {} drop", table.port),
    ]
}

fn forward(table: &GatewayTable) -> Vec<String> {
    let mut rules = Vec::new();
    if table.gateways.iter().any(Gateway::forwards) {
        rules.extend([
            format!("{TO} ct direction reply accept"),
            format!("{TO} ct status dnat accept"),
        ]);
    }
    if let Some((passage, gateway)) = passage(table) {
        let (from, to) = (from(gateway), to(gateway));
        let former = among("saddr", &passage.former_subnets);
        rules.extend(former.map(|former| format!("{to} {former} accept")));
        let services = among("daddr", &passage.service_subnets);
        rules.extend(services.map(|services| format!("{from} {services} drop")));
        // A backend of kube-proxy can lie in an estimate that is too wide.
        let estimated = among("daddr", &passage.estimated_service_subnets);
        rules.extend(estimated.map(|it| format!("{from} {it} ct status & dnat == 0 drop")));
    }
    rules.push(format!("{TO} drop"));
    rules.extend(
        among("daddr", &table.cluster_subnets).map(|inside| format!("{FROM} {inside} drop")),
    );
    for gateway in table.gateways.iter().filter(|gateway| gateway.forwards()) {
        let from = from(gateway);
        rules.extend(among("daddr", &gateway.granted).map(|owned| format!("{from} {owned} drop")));
        rules.push(match gateway.egress {
            // What is not tracked would keep its source.
            true => format!("{from} ct state new,established,related accept"),
            false => format!("{from} ct direction reply accept"),
        });
    }
    rules.push(format!("{FROM} drop"));
    for (family, index) in &table.forwarding_devices {
        let opened = format!("{} iif {index}", of_family(*family));
        // With `br_netfilter`, what a bridge passes on comes by here, too.
        rules.push(format!(
            r#"{opened} oif {index} meta iifkind "bridge" accept"#
        ));
        rules.push(format!("{opened} drop"));
    }
    rules
}

fn published(table: &GatewayTable) -> Vec<String> {
    let ports = table.gateways.iter().flat_map(|gateway| &gateway.ports);
    let rules = ports.map(|(port, to)| {
        let ip = header(*to);
        let at = port.only_at().map_or_else(
            || of_family(Family::from_address(*to)).into(),
            |at| format!("{ip} daddr {at}"),
        );
        let to = SocketAddr::new(*to, port.endpoint.get());
        format!(
            "{at} {} dport {} dnat {ip} to {to}",
            port.protocol, port.host
        )
    });
    rules.collect()
}

fn postrouting(table: &GatewayTable) -> Vec<String> {
    // Answers to loopback and to endpoints would not come back through the host.
    let mut rules = vec![
        format!("{TO} ip saddr 127.0.0.0/8 masquerade"),
        format!("{FROM} {TO} masquerade"),
    ];
    if let Some((passage, gateway)) = passage(table) {
        // The host itself, or a `hostNetwork` pod, sends to a ClusterIP that kube-proxy has not translated.
        let services = among("daddr", &passage.service_subnets);
        rules.extend(services.map(|services| format!("oif != lo {services} drop")));
        // Other nodes take no source from outside the network. The host has chosen its own before a service was translated.
        let (to, own) = (to(gateway), subnets_of(table, slice::from_ref(gateway)));
        let others = among("saddr !=", &own);
        rules.extend(others.map(|other| format!("{to} {other} fib saddr type local masquerade")));
        let former = among("saddr", &passage.former_subnets);
        rules.extend(former.map(|former| format!("{to} {former} masquerade")));
    }
    let ways_out = table.gateways.iter().filter(|gateway| gateway.egress);
    rules.extend(ways_out.map(|gateway| format!("{} masquerade", from(gateway))));
    rules
}

fn from(gateway: &Gateway) -> String {
    format!(r#"iifname "{}""#, gateway_name(gateway.vni))
}

fn to(gateway: &Gateway) -> String {
    format!(r#"oifname "{}""#, gateway_name(gateway.vni))
}

/// Conditions that an address is in one of the subnets, one for each family.
fn among(field: &str, subnets: &BTreeSet<IpNet>) -> impl Iterator<Item = String> {
    ["ip", "ip6"].into_iter().filter_map(move |ip| {
        let subnets = subnets.iter().filter(|subnet| header(subnet.addr()) == ip);
        let subnets: Vec<_> = subnets.map(IpNet::to_string).collect();
        (!subnets.is_empty()).then(|| format!("{ip} {field} {{ {} }}", subnets.join(", ")))
    })
}

const fn header(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "ip" } else { "ip6" }
}

const fn of_family(family: Family) -> &'static str {
    match family {
        Family::V4 => "meta nfproto ipv4",
        Family::V6 => "meta nfproto ipv6",
    }
}
