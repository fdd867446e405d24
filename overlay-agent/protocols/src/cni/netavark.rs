//! Implements version 1.0.0 of the plugin interface of netavark, Podman's network backend.

use std::{collections::BTreeMap, net::IpAddr};

use overlay_core::{
    address::port::{MAX_PORTS, PublishedPort},
    endpoint::attach::exposed::ExposureError,
};
use overlay_ebpf::abi::MacAddr;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    AddRequest, AddResult, Attachment, CniOperation, PluginCall, PluginProtocol, invalid_request,
    parse_published_port,
};
use crate::api::ApiError;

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

pub(super) fn parse_operation(call: &PluginCall) -> Result<CniOperation, ApiError> {
    let NetworkPluginExec {
        container_id,
        container_name,
        port_mappings,
        network,
        network_options: options,
    } = call.parse_input()?;
    let attachment = Attachment {
        // Prefix the name, because a CNI configuration may have the same name. That configuration's
        // `GC` call would otherwise remove the endpoints of Podman's containers as unknown.
        configuration: format!("netavark {}", network.name),
        container: container_id,
        interface: options.interface_name,
    };
    match &call.arguments[..] {
        [verb, netns] if verb == "setup" => Ok(CniOperation::Add(Box::new(AddRequest {
            attachment,
            network: network
                .options
                .and_then(|mut all| all.remove("network"))
                .unwrap_or(network.name),
            netns: netns.clone(),
            name: container_name,
            aliases: options.aliases.unwrap_or_default(),
            addresses: options.static_ips.unwrap_or_default(),
            mac: options.static_mac,
            ports: expand_port_mappings(&port_mappings.unwrap_or_default())?,
            namespace: None,
            holds_ports: true,
            protocol: PluginProtocol::Netavark,
        }))),
        [verb, ..] if verb == "teardown" => Ok(CniOperation::Delete(attachment)),
        _ => Err(invalid_request(
            "expected the arguments `setup NETNS` or `teardown NETNS`",
        )),
    }
}

fn expand_port_mappings(mappings: &[NetavarkPortMapping]) -> Result<Vec<PublishedPort>, ApiError> {
    let ranges = mappings.iter().flat_map(|it| {
        it.protocol
            .split(',')
            .map(move |protocol| (it, protocol, 0..u32::from(it.range.max(1))))
    });
    let count = ranges.clone().map(|(.., range)| range.len()).sum();
    if count > MAX_PORTS {
        return Err(ApiError::bad_request(&ExposureError::TooManyPorts(count)));
    }
    let each = ranges.flat_map(|(it, protocol, range)| {
        let (host, container) = (u32::from(it.host_port), u32::from(it.container_port));
        range.map(move |offset| {
            parse_published_port(&it.host_ip, host + offset, container + offset, protocol)
        })
    });
    each.collect()
}

pub(super) fn build_status_block(add: &AddRequest, added: &AddResult) -> Value {
    let subnets = added.addresses.iter();
    let subnets: Vec<_> = subnets
        .map(|(address, gateway)| json!({"ipnet": address, "gateway": gateway}))
        .collect();
    json!({
        "dns_search_domains": [],
        "dns_server_ips": added.resolver.as_slice(),
        "interfaces": {&add.attachment.interface: {"mac_address": added.mac, "subnets": subnets}},
    })
}
