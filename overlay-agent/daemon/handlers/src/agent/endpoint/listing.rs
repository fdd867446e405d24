//! Describes endpoints in the form that the API returns.

use std::collections::BTreeMap;

use overlay_api::endpoint::{Endpoint, Netns};
use overlay_dataplane::{desired::LocalEndpoint, endpoint_name::host_device_name};
use overlay_ebpf::abi::Vni;
use overlay_endpoint::{gateway, owned, row::EndpointAttributes};
use overlay_node_runtime::NodeRuntime;

use super::{host_ports, problems::disconnected_endpoints};
use crate::agent::cluster::lookup::network_name;

/// Lists this node's endpoints, optionally in one network only. With `all`, also lists the other
/// nodes' endpoints that this node has learned of.
pub(crate) fn list_endpoints(
    runtime: &NodeRuntime,
    network: Option<Vni>,
    all: bool,
) -> Vec<Endpoint> {
    let is_selected = |vni: Vni| network.is_none_or(|network| network == vni);
    let locals = runtime.endpoints();
    let mut endpoints: Vec<_> = locals
        .iter()
        .filter(|endpoint| is_selected(endpoint.vni))
        .map(|endpoint| to_api_endpoint(runtime, endpoint))
        .collect();
    if all {
        let view = runtime.view();
        let attributes = runtime.read(|machine| machine.lookup().endpoint_attributes(network));
        let mut owned: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (node, grant) in owned::grants(&view.rows) {
            owned
                .entry((node, grant.network, grant.mac))
                .or_default()
                .push(grant.subnet);
        }
        for (node, endpoint) in runtime.cluster_endpoints() {
            if node == view.node || !is_selected(endpoint.vni) {
                continue;
            }
            let peer = view.peers.get(&node);
            let attributes = attributes.get(&(node, endpoint.vni, endpoint.mac));
            endpoints.push(Endpoint {
                network: network_name(runtime, endpoint.vni),
                vni: endpoint.vni,
                name: endpoint.name.into(),
                node: peer.map_or_else(|| node.to_string(), |peer| peer.name.to_string()),
                local: false,
                mac: endpoint.mac,
                addresses: endpoint.ips.to_vec(),
                netns: None,
                interface: None,
                labels: attributes
                    .map(EndpointAttributes::labels)
                    .unwrap_or_default(),
                gateway: gateway::is_gateway_of(&view, &node, endpoint.mac),
                published: Vec::new(),
                kept_by_host: Vec::new(),
                owns: owned
                    .remove(&(node, endpoint.vni, endpoint.mac))
                    .unwrap_or_default(),
                problem: None,
            });
        }
    }
    endpoints
}

pub(crate) fn to_api_endpoint(runtime: &NodeRuntime, endpoint: &LocalEndpoint) -> Endpoint {
    let view = runtime.view();
    let device = host_device_name(endpoint.vni, endpoint.mac);
    Endpoint {
        network: network_name(runtime, endpoint.vni),
        vni: endpoint.vni,
        name: endpoint.name.clone(),
        node: view.own_name(),
        local: true,
        mac: endpoint.mac,
        addresses: endpoint.addresses.iter().map(|(ip, _)| *ip).collect(),
        netns: Netns::of(endpoint.netns.clone()),
        interface: Some(endpoint.interface.clone()),
        labels: endpoint.labels.clone(),
        gateway: endpoint.is_gateway(),
        published: endpoint.exposed.ports.clone(),
        kept_by_host: host_ports::kept_by_host(runtime, &endpoint.exposed.ports),
        owns: endpoint.exposed.owns.clone(),
        problem: runtime
            .endpoint_problem(endpoint.vni, &device)
            .or_else(|| Some(disconnected_endpoints::finding(&view, endpoint)?.message()))
            .map(|reason| reason.to_string()),
    }
}
