//! Defines the DNAT rules of published ports. A range of ports needs one rule.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use overlay_dataplane::objects::GatewayTable;
use overlay_nftables::{
    DataType, Element, Expression, Header, Register, RuleBuilder, Set, SetReference,
    Side::Destination, TableContents, Value, Verdict,
};
use overlay_primitives::address::{
    family::Family,
    host_socket::HostSocket,
    port::{Protocol, PublishedPort},
};

use super::conditions::{Conditions as _, rule};

/// The addresses of systemd-resolved. A port 53 that is published on all addresses never includes
/// them, so that the resolver can also start while the agent is down.
const STUB_RESOLVERS: [[u8; 4]; 2] = [[127, 0, 0, 53], [127, 0, 0, 54]];
const DNS_PORT: u16 = 53;

/// Adds one map for each range whose host ports differ from its endpoint ports. nftables cannot
/// add an offset to a port, and DNAT to a port range picks an arbitrary port of that range.
pub(super) fn add_maps(contents: &mut TableContents, table: &GatewayTable) {
    let ports = table.gateways.iter().flat_map(|gateway| &gateway.ports);
    for (port, _) in ports.filter(|(port, _)| is_shifted_range(port)) {
        let name = map_name(port);
        if contents.sets.contains_key(&name) {
            continue;
        }
        let elements = port.singles().map(|it| Element {
            value: Some(Value::Bytes(it.endpoint.get().to_be_bytes().into())),
            ..Element::new(it.host.get().to_be_bytes())
        });
        contents.add_set(Set {
            name,
            flags: Set::MAP,
            key: DataType::PORT,
            value: Some(DataType::PORT),
            elements: elements.collect(),
        });
    }
}

fn is_shifted_range(port: &PublishedPort) -> bool {
    !port.host_ports().is_single() && port.host != port.endpoint
}

/// Returns a name that both protocols and both IP families share.
fn map_name(port: &PublishedPort) -> String {
    let last = port.host_ports().last();
    format!("ports_{}_{last}_to_{}", port.host, port.endpoint)
}

pub(super) fn rules(table: &GatewayTable) -> Vec<RuleBuilder> {
    let gateways = || table.gateways.iter();
    let dnat_rules = |for_services: bool| {
        gateways().flat_map(move |gateway| {
            let services = &gateway.ingress.service_addresses;
            let ports = gateway.ports.iter();
            let ports = ports.filter(move |(_, to)| services.contains(to) == for_services);
            ports.map(|(port, to)| dnat_rule(port, *to))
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

/// Returns the rules that exempt `sockets` from the later rules, one per address and protocol.
fn socket_rules<'a>(sockets: impl Iterator<Item = &'a HostSocket>) -> Vec<RuleBuilder> {
    let mut groups: BTreeMap<_, BTreeSet<u16>> = BTreeMap::new();
    for socket in sockets {
        let ports = groups.entry((socket.address, socket.protocol()));
        ports.or_default().insert(socket.port);
    }
    let rules = groups.into_iter().map(|((address, protocol), ports)| {
        let at = match address {
            IpAddr::V4(any) if any.is_unspecified() => rule().family(Family::V4),
            IpAddr::V6(any) if any.is_unspecified() => rule(),
            address => rule().address_is(Destination, address),
        };
        let ports = ports.into_iter().map(u16::to_be_bytes);
        let to_port = at
            .port(protocol.number(), Destination)
            .one_of(DataType::PORT, ports);
        to_port.verdict(Verdict::Return)
    });
    rules.collect()
}

fn dnat_rule(port: &PublishedPort, to: IpAddr) -> RuleBuilder {
    let (family, ports) = (Family::from_address(to), port.host_ports());
    let at = match port.only_at() {
        Some(at) => rule().family(family).address_is(Destination, at),
        None if to.is_ipv4() && ports.contains(DNS_PORT) => {
            let address = rule().address(family, Destination);
            address
                .one_of(DataType::IPV4_ADDRESS, STUB_RESOLVERS)
                .negated()
        }
        None => rule().family(family),
    };
    let loaded = at.port(port.protocol.number(), Destination);
    let mut matched = loaded.between(ports.first().get(), ports.last().get());
    if ports.is_single() {
        return matched.dnat_to_port(to, port.endpoint.get());
    }
    if port.protocol == Protocol::Tcp {
        // A range can contain the source port of a connection that the host opened before conntrack
        // was active. The next reply would look like the first packet of an incoming connection.
        matched = matched.opens_tcp();
    }
    if !is_shifted_range(port) {
        return matched.dnat(to, Vec::new());
    }
    let register = Register::SECOND;
    let host_port = Expression::Payload {
        header: Header::TRANSPORT,
        offset: 2,
        len: 2,
        to: register,
    };
    let endpoint_port = Expression::Lookup {
        from: register,
        set: SetReference::Named(map_name(port)),
        is_inverted: false,
        to: Some(register),
    };
    matched.dnat(to, vec![host_port, endpoint_port])
}
