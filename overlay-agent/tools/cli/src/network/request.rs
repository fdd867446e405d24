//! Builds the parts of a request to create a network, for the command line and the cluster file.

use std::net::IpAddr;

use ipnet::IpNet;
use overlay_api::{
    network::{NetworkCreate, SubnetSpec},
    network_options::{NetworkOptions, label_link_mtu},
};
use overlay_cluster::{
    log::settings::check_mtu,
    names::{Labels, NameError},
    network::networks::ClusterNetwork,
};
use overlay_primitives::address::{
    family::nets_overlap,
    subnet::{Subnet, SubnetRequest},
};

/// Parses the `NAME[=VALUE]` arguments of `--opt`.
pub fn parse_options(given: &[String]) -> Result<NetworkOptions, String> {
    NetworkOptions::parse(given.iter().map(|text| match text.split_once('=') {
        Some((name, value)) => (name, Some(value)),
        None => (text.as_str(), None),
    }))
}

/// Adds the label for Docker's MTU option, if the `--opt` arguments `given` have that option.
pub fn label_mtu(given: &[String], labels: Labels) -> Result<Labels, NameError> {
    label_link_mtu(given.iter().filter_map(|it| it.split('=').next()), labels)
}

/// Assigns each gateway address and IP range to the subnet that contains it.
pub fn build_subnet_specs(
    nets: &[IpNet],
    gateways: &[IpAddr],
    ranges: &[IpNet],
) -> Result<Vec<SubnetSpec>, String> {
    let mut specs: Vec<SubnetSpec> = nets
        .iter()
        .map(|net| SubnetSpec {
            subnet: *net,
            gateway: None,
            ip_range: None,
            block_prefix: None,
        })
        .collect();
    for gateway in gateways {
        let spec = specs
            .iter_mut()
            .find(|spec| spec.subnet.contains(gateway) && spec.gateway.is_none())
            .ok_or_else(|| {
                format!(
                    "gateway {gateway} is not in any subnet, or its subnet already has a \
                     gateway: specify at most one gateway per subnet, inside that subnet"
                )
            })?;
        spec.gateway = Some(*gateway);
    }
    for range in ranges {
        let spec = specs
            .iter_mut()
            .find(|spec| spec.subnet.contains(range) && spec.ip_range.is_none())
            .ok_or_else(|| {
                format!(
                    "ip-range {range} is not in any subnet, or its subnet already has a range: \
                     specify at most one range per subnet, inside that subnet"
                )
            })?;
        spec.ip_range = Some(*range);
    }
    Ok(specs)
}

/// Checks the request locally for errors that the managers would reject regardless of the cluster
/// state.
pub fn validate_request(request: &NetworkCreate) -> Result<(), String> {
    let mut earlier: Vec<IpNet> = Vec::new();
    for spec in &request.subnets {
        let subnet =
            Subnet::new(&SubnetRequest::from(spec.clone())).map_err(|error| error.to_string())?;
        if let Some(mtu) = request.mtu {
            check_mtu(mtu, subnet.family()).map_err(|error| error.to_string())?;
        }
        if let Some(other) = earlier.iter().find(|it| nets_overlap(it, &spec.subnet)) {
            return Err(format!(
                "subnets {other} and {} of network {} overlap: remove the smaller one",
                spec.subnet, request.name
            ));
        }
        earlier.push(spec.subnet);
    }
    for rule in &request.rules {
        rule.check_new().map_err(|error| error.to_string())?;
    }
    if request.rules.len() > ClusterNetwork::MAX_RULES {
        return Err(format!(
            "too many constraints ({}, the maximum is {}): remove some of them",
            request.rules.len(),
            ClusterNetwork::MAX_RULES
        ));
    }
    Ok(())
}
