//! Renders the DNAT rules of published ports. A range of ports needs one rule.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use overlay_core::{
    address::{
        family::Family,
        host_socket::HostSocket,
        port::{Protocol, PublishedPort},
    },
    dataplane::objects::GatewayTable,
};

use super::gateway_rules::{ip_keyword, match_family};

/// The addresses of systemd-resolved. A port 53 that is published on all addresses never includes
/// them, so that the resolver can also start while the agent is down.
const STUB_RESOLVERS: &str = "{ 127.0.0.53, 127.0.0.54 }";
const DNS_PORT: u16 = 53;

/// Renders one map for each range whose host ports differ from its endpoint ports. nftables cannot
/// add an offset to a port, and DNAT to a port range picks an arbitrary port of that range.
pub(super) fn render_maps(table: &GatewayTable) -> String {
    let ports = table.gateways.iter().flat_map(|gateway| &gateway.ports);
    let mut names = BTreeSet::new();
    let mut text = String::new();
    for (port, _) in ports.filter(|(port, _)| is_shifted_range(port)) {
        let name = map_name(port);
        if names.insert(name.clone()) {
            let elements = port.singles();
            let elements: Vec<_> = elements
                .map(|it| format!("{} : {}", it.host, it.endpoint))
                .collect();
            text += &format!(
                "map {name} {{\ntype inet_service : inet_service\nelements = {{ {} }}\n}}\n",
                elements.join(", ")
            );
        }
    }
    text
}

fn is_shifted_range(port: &PublishedPort) -> bool {
    !port.host_ports().is_single() && port.host != port.endpoint
}

/// Returns a name that both protocols and both IP families share.
fn map_name(port: &PublishedPort) -> String {
    let last = port.host_ports().last();
    format!("ports_{}_{last}_to_{}", port.host, port.endpoint)
}

pub(super) fn render_rules(table: &GatewayTable) -> Vec<String> {
    let gateways = || table.gateways.iter();
    let dnat_rules = |for_services: bool| {
        gateways().flat_map(move |gateway| {
            let services = &gateway.ingress.service_addresses;
            let ports = gateway.ports.iter();
            let ports = ports.filter(move |(_, to)| services.contains(to) == for_services);
            ports.map(|(port, to)| render_rule(port, *to))
        })
    };
    // The first match wins, so a service never takes a port from an endpoint or a process.
    let mut rules = socket_rules(gateways().flat_map(|it| &it.kept_sockets));
    rules.extend(dnat_rules(false));
    rules.extend(socket_rules(
        gateways().flat_map(|it| &it.ingress.host_sockets),
    ));
    rules.extend(dnat_rules(true));
    rules
}

/// Renders the rules that exempt `sockets` from the later rules, one per address and protocol.
fn socket_rules<'a>(sockets: impl Iterator<Item = &'a HostSocket>) -> Vec<String> {
    let mut groups: BTreeMap<_, BTreeSet<u16>> = BTreeMap::new();
    for socket in sockets {
        let ports = groups.entry((socket.address, socket.protocol()));
        ports.or_default().insert(socket.port);
    }
    let rules = groups.into_iter().map(|((address, protocol), ports)| {
        let at = match address {
            IpAddr::V4(any) if any.is_unspecified() => match_family(Family::V4).into(),
            IpAddr::V6(any) if any.is_unspecified() => String::new(),
            address => format!("{} daddr {address}", ip_keyword(address)),
        };
        let ports: Vec<_> = ports.iter().map(u16::to_string).collect();
        format!("{at} {protocol} dport {{ {} }} return", ports.join(", "))
    });
    rules.collect()
}

fn render_rule(port: &PublishedPort, to: IpAddr) -> String {
    let (ip, protocol, ports) = (ip_keyword(to), port.protocol, port.host_ports());
    let at = match port.only_at() {
        Some(at) => format!("{ip} daddr {at}"),
        None if to.is_ipv4() && ports.contains(DNS_PORT) => format!("ip daddr != {STUB_RESOLVERS}"),
        None => match_family(Family::from_address(to)).into(),
    };
    let mut rule = format!("{at} {protocol} dport {ports}");
    if protocol == Protocol::Tcp && !ports.is_single() {
        // A range can contain the source port of a connection that the host opened before conntrack
        // was active. The next reply would look like the first packet of an incoming connection.
        rule += " tcp flags & (syn | ack) == syn";
    }
    let destination = if ports.is_single() {
        SocketAddr::new(to, port.endpoint.get()).to_string()
    } else if is_shifted_range(port) {
        format!("{to} : {protocol} dport map @{}", map_name(port))
    } else {
        to.to_string()
    };
    format!("{rule} dnat {ip} to {destination}")
}
