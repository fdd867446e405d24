//! The API handler that reports what new networks and services must avoid.

use std::collections::BTreeMap;

use ipnet::IpNet;
use overlay_api::{
    ApiError,
    network::{Allocations, NetworkAllocations},
};
use overlay_cluster::{network::floating::floating_addresses, replicated::state::ClusterState};
use overlay_ebpf::abi::Vni;
use overlay_runtime::NodeRuntime;

use super::{
    docker_range::DOCKER_IPAM_LABEL, manager_access::require_manager, route_conflicts::host_routes,
};

pub(super) async fn collect(
    runtime: &NodeRuntime,
    swarm_subnets: Vec<IpNet>,
) -> Result<Allocations, ApiError> {
    let manager = require_manager(runtime)?;
    let (routes, endpoints) = (host_routes().await?, runtime.endpoint_counts());
    let stored = manager.with_log(|log| log.map(|log| from_state(log, &endpoints)));
    let stored = stored.ok_or_else(|| {
        ApiError::unavailable("this manager has not received the cluster state yet")
    })?;
    Ok(Allocations {
        routes,
        swarm_subnets,
        ..stored
    })
}

fn from_state(log: &ClusterState, endpoints: &BTreeMap<Vni, u32>) -> Allocations {
    let mut blocks = BTreeMap::<Vni, Vec<IpNet>>::new();
    for (vni, _, block) in log.blocks().held() {
        blocks.entry(vni).or_default().push(block);
    }
    let networks = log.networks().iter().map(|network| {
        let vni = network.vni;
        let floating = floating_addresses(log.rows(), vni);
        let allocations = NetworkAllocations {
            endpoints: endpoints.get(&vni).copied().unwrap_or(0),
            blocks: blocks.remove(&vni).unwrap_or_default(),
            vni_closes: log.blocks().count(vni) > 0,
            floating_addresses: floating.map(|(address, _)| address).collect(),
            docker_allocates: network.labels.get(DOCKER_IPAM_LABEL).is_some(),
        };
        (network.name.to_string(), allocations)
    });
    let settings = log.settings();
    let tunnel_ports = [Some(settings.port), settings.esp_in_udp_port];
    let mut allocations = Allocations {
        subnet_pools: settings.subnet_pools.clone(),
        closing_vnis: log.networks().closing().collect(),
        tunnel_ports: tunnel_ports.into_iter().flatten().collect(),
        networks: networks.collect(),
        ..Allocations::default()
    };
    for (_, member) in log.member_list().iter().filter(|(_, it)| it.is_present()) {
        let contact = &member.contact;
        let addresses = contact.addresses().map(|it| (it, member.name.clone()));
        allocations.node_addresses.extend(addresses);
        allocations.control_ports.insert(contact.control.port());
    }
    allocations
}
