//! Finds the values in the filters of `overlay flows` that cannot match any flow, such as typos.

use std::net::IpAddr;

use ipnet::IpNet;
use overlay_api::{
    client::{ApiClient, ClientError},
    endpoint::EndpointQuery,
    flow::FlowFilters,
};
use overlay_primitives::text::name_list;

/// Maximum number of existing names that a message lists.
const MAX_LISTED_NAMES: usize = 8;

/// The names that exist in the cluster.
#[derive(Default)]
struct KnownNames {
    networks: Vec<String>,
    nodes: Vec<String>,
    services: Vec<String>,
    endpoints: Vec<String>,
}

/// Describes the first value in `filters` that names nothing in the cluster.
pub async fn find_unknown_value(
    client: &ApiClient,
    filters: &FlowFilters,
) -> Result<Option<String>, ClientError> {
    let mut known = KnownNames::default();
    if !filters.network.is_empty() {
        let networks = client.networks().await?.into_iter();
        known.networks = networks.map(|it| it.name.to_string()).collect();
    }
    if !filters.node.is_empty() {
        let nodes = client.nodes().await?.into_iter();
        known.nodes = nodes.map(|it| it.name.to_string()).collect();
    }
    let parties = [
        &filters.name,
        &filters.source,
        &filters.destination,
        &filters.service,
    ];
    if parties.into_iter().flatten().any(|it| !is_address(it)) {
        let all = EndpointQuery {
            network: None,
            all: true,
        };
        let endpoints = client.endpoints(&all).await?.into_iter();
        known.endpoints = endpoints.map(|it| it.name).collect();
        let services = client.services().await?.into_iter();
        known.services = services.map(|it| it.name).collect();
    }
    Ok(describe_unknown_value(filters, &known))
}

fn describe_unknown_value(filters: &FlowFilters, known: &KnownNames) -> Option<String> {
    for (key, values, names) in [
        ("network", &filters.network, &known.networks),
        ("node", &filters.node, &known.nodes),
    ] {
        if let Some(value) = values.iter().find(|it| !names.contains(it)) {
            let remedy = match names[..] {
                [] => format!("the cluster has no {key}"),
                _ => format!(
                    "use one of {}",
                    name_list::abbreviate(names, MAX_LISTED_NAMES)
                ),
            };
            return Some(format!(
                "the filter `{key}={value}` names no {key}: {remedy}"
            ));
        }
    }
    let has = |names: &[String], value: &str| names.iter().any(|it| it.eq_ignore_ascii_case(value));
    for (key, values) in [
        ("name", &filters.name),
        ("source", &filters.source),
        ("destination", &filters.destination),
        ("service", &filters.service),
    ] {
        let is_known = |value: &str| {
            is_address(value)
                || (key != "source" && has(&known.services, value))
                || (key != "service" && has(&known.endpoints, value))
        };
        if let Some(value) = values.iter().find(|it| !is_known(it)) {
            let (noun, command) = match key {
                "service" => ("service", "overlay service ls"),
                "source" => ("endpoint", "overlay endpoint ls --all"),
                _ => ("endpoint or service", "overlay endpoint ls --all"),
            };
            return Some(format!(
                "the filter `{key}={value}` names no {noun}: use an IP address, a subnet, or a \
                 name that `{command}` lists"
            ));
        }
    }
    let invalid = filters.protocol.iter().find(|it| !is_protocol(it))?;
    Some(format!(
        "the filter `protocol={invalid}` names no protocol: use tcp, udp, icmp, \"tcp PORT\", \
         \"udp PORT\" or \"ip NUMBER\""
    ))
}

fn is_address(value: &str) -> bool {
    value.parse::<IpAddr>().is_ok() || value.parse::<IpNet>().is_ok()
}

fn is_protocol(value: &str) -> bool {
    let value = value.to_ascii_lowercase();
    match value.split_once(' ') {
        Some(("tcp" | "udp", port)) => port.parse::<u16>().is_ok(),
        Some(("ip", number)) => number.parse::<u8>().is_ok(),
        Some(_) => false,
        None => ["tcp", "udp", "icmp"].contains(&value.as_str()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_values_that_cannot_match_are_reported() {
        let known = KnownNames {
            networks: vec!["backend".into()],
            nodes: vec!["n1".into()],
            services: vec!["sql".into()],
            endpoints: vec!["db".into()],
        };
        for (key, valid, invalid) in [
            ("network", "backend", "bakend"),
            ("node", "n1", "n2"),
            ("name", "DB", "dp"),
            ("source", "10.7.2.0/24", "10.7.2"),
            ("source", "db", "sql"),
            ("destination", "sql", "10.7.2.0/33"),
            ("service", "fd00::1", "db"),
            ("protocol", "TCP 80", "tpc"),
            ("protocol", "ip 47", "tcp http"),
        ] {
            let describe = |values: &[&str]| {
                let filters = serde_json::from_value(serde_json::json!({key: values})).unwrap();
                describe_unknown_value(&filters, &known)
            };
            assert_eq!(describe(&[valid]), None);
            let message = describe(&[valid, invalid]).unwrap();
            assert!(message.contains(&format!("`{key}={invalid}`")), "{message}");
        }
    }
}
