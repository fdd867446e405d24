//! Implements version 1.0.0 of the plugin interface of netavark, Podman's network backend.

use std::{collections::BTreeMap, net::IpAddr};

use ipnet::IpNet;
use overlay_dataplane::desired::{Route, RouteKind};
use overlay_ebpf::abi::MacAddr;
use overlay_primitives::{address::port::PublishedPort, diagnostic::Message};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    AddRequest, AddResult, Attachment, CniOperation, Invocation, PluginProtocol, UnknownKeys,
    WARNINGS_KEY,
    dns::{DnsSettings, parse_servers},
    invalid_request, parse_input, parse_published_port, strings,
};

#[derive(Deserialize)]
struct NetworkPluginExec {
    container_id: String,
    container_name: String,
    port_mappings: Option<Vec<NetavarkPortMapping>>,
    network: NetavarkNetwork,
    network_options: PerNetworkOptions,
}

#[derive(Deserialize)]
struct NetavarkNetwork {
    name: String,
    options: Option<BTreeMap<String, String>>,
}

#[derive(Deserialize)]
struct PerNetworkOptions {
    interface_name: String,
    aliases: Option<Vec<String>>,
    static_ips: Option<Vec<IpAddr>>,
    static_mac: Option<MacAddr>,
}

#[derive(Deserialize)]
struct NetavarkPortMapping {
    host_ip: String,
    host_port: u16,
    container_port: u16,
    /// One or more protocol names, separated by commas.
    protocol: String,
    /// Number of consecutive ports that this mapping covers.
    range: u16,
}

pub(super) fn parse_operation(call: &Invocation<'_>) -> Result<CniOperation, Message> {
    let NetworkPluginExec {
        container_id,
        container_name,
        port_mappings,
        network,
        network_options: options,
    } = parse_input(call)?;
    let attachment = Attachment {
        // Prefix the name, because a CNI configuration may have the same name. That configuration's
        // `GC` call would otherwise remove the endpoints of Podman's containers as unknown.
        configuration: format!("netavark {}", network.name),
        container: container_id,
        interface: options.interface_name,
    };
    let input: Value = parse_input(call)?;
    let no_options = serde_json::Map::new();
    let network_options = input["network"]["options"]
        .as_object()
        .unwrap_or(&no_options);
    let configured = input["network"]["options"]["dns"]
        .as_str()
        .unwrap_or_default();
    let servers = strings(&input["network"]["network_dns_servers"]).chain(configured.split(','));
    let (routes, mut warnings) = parse_routes(&input["network"]["routes"]);
    let per_container = input["network_options"]["options"].as_object();
    if let Some(key) = per_container.and_then(|all| all.keys().next()) {
        warnings.push(format!(
            "the option {key:?} of `--network` is not supported, and is ignored"
        ));
    }
    match call.arguments {
        [verb, netns] if verb == "setup" => Ok(CniOperation::Add(Box::new(AddRequest {
            attachment,
            unknown_keys: UnknownKeys::in_podman_options(&network.name, network_options),
            network: network
                .options
                .and_then(|mut all| all.remove("network"))
                .unwrap_or(network.name),
            netns: netns.clone(),
            name: container_name,
            aliases: options.aliases.unwrap_or_default(),
            addresses: options.static_ips.unwrap_or_default(),
            mac: options.static_mac,
            ports: parse_port_mappings(&port_mappings.unwrap_or_default())?,
            namespace: None,
            pod_uid: None,
            identity: Default::default(),
            holds_ports: true,
            labels: Vec::new(),
            routes,
            dns: DnsSettings {
                servers: parse_servers(servers),
                ..DnsSettings::default()
            },
            awaits_dns_servers: input["ovl/dnsPending"] == true,
            chained: Default::default(),
            warnings,
            protocol: PluginProtocol::Netavark,
        }))),
        [verb, ..] if verb == "teardown" => Ok(CniOperation::Delete(attachment)),
        [verb, ..] if verb == "report-dns" => {
            let servers = match strings(&input[WARNINGS_KEY]).next() {
                Some(reason) => Err(reason.escape_debug().to_string()),
                None => Ok(parse_servers(strings(&input["ovl/dnsServers"]))),
            };
            Ok(CniOperation::SetDnsServers(attachment, servers))
        }
        _ => Err(invalid_request(
            "expected the arguments `setup NETNS` or `teardown NETNS`",
        )),
    }
}

fn parse_port_mappings(mappings: &[NetavarkPortMapping]) -> Result<Vec<PublishedPort>, Message> {
    let ports = mappings.iter().flat_map(|it| {
        let range = move |first: u16| {
            let last = u32::from(first) + u32::from(it.range.saturating_sub(1));
            format!("{first}-{last}")
        };
        it.protocol.split(',').map(move |protocol| {
            parse_published_port(
                &it.host_ip,
                range(it.host_port),
                range(it.container_port),
                protocol,
            )
        })
    });
    ports.collect()
}

/// Parses the routes of `podman network create --route`. Also returns a warning if it omits any.
fn parse_routes(routes: &Value) -> (Vec<Route>, Vec<String>) {
    const MAX_ROUTES: usize = 64;
    let parse = |route: &Value| {
        let to = route["destination"]
            .as_str()?
            .parse::<IpNet>()
            .ok()?
            .trunc();
        let kind = match &route["route_type"] {
            kind if kind.is_null() || kind == "" => RouteKind::Unicast,
            kind => RouteKind::deserialize(kind).ok()?,
        };
        let via = match kind {
            RouteKind::Unicast => Some(route["gateway"].as_str()?.parse::<IpAddr>().ok()?),
            _ => None,
        };
        let to = (to.addr(), to.prefix_len());
        let is_usable = via.is_none_or(|via| via.is_ipv4() == to.0.is_ipv4());
        is_usable.then_some(Route { to, via, kind })
    };
    let all = routes.as_array().map_or(&[][..], Vec::as_slice);
    let parsed: Vec<_> = all.iter().filter_map(parse).take(MAX_ROUTES).collect();
    let warning = (parsed.len() < all.len()).then(|| {
        format!(
            "some routes of the Podman network are ignored: a route needs a next hop of its own \
             IP family, or the type blackhole, unreachable or prohibit, and the limit is {MAX_ROUTES} routes"
        )
    });
    (parsed, Vec::from_iter(warning))
}

pub(super) fn build_status_block(add: &AddRequest, added: &AddResult) -> Value {
    let subnets = added.addresses.iter();
    let subnets: Vec<_> = subnets
        .map(|(address, gateway)| json!({"ipnet": address, "gateway": gateway}))
        .collect();
    json!({
        "dns_search_domains": [],
        "dns_server_ips": add.nameservers(added),
        "interfaces": {&add.attachment.interface: {"mac_address": added.mac, "subnets": subnets}},
    })
}
