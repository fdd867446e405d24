//! Plans the removal and creation of networks, and rejects what the managers would reject.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{anyhow, bail, ensure};
use ipnet::IpNet;
use overlay_api::network::{Allocations, Network, NetworkCreate, SubnetSpec};
use overlay_cluster::{
    log::settings::check_mtu,
    names::Labels,
    network::{
        connectivity::ConnectivityOptions,
        networks::{NetworkError, Networks},
    },
};
use overlay_primitives::address::{
    family::nets_overlap,
    subnet::{Subnet, SubnetRequest, check_route_conflicts, find_free_subnet},
};
use serde_json::{Value, json};

use super::{
    super::listing::join_with_commas,
    format::{ClusterFile, State},
    plan::{Change, Cluster, Request, Step},
};

/// The subnets of each network. A list is empty if the agent does not report its subnet pools.
pub type Subnets = BTreeMap<String, Vec<Subnet>>;

/// Appends the steps for networks, and returns the networks that exist afterwards.
pub fn plan(
    file: &ClusterFile,
    cluster: &Cluster,
    steps: &mut Vec<Step>,
) -> anyhow::Result<Subnets> {
    let mut kept: BTreeMap<_, _> = cluster.networks.iter().map(|it| (&it.name, it)).collect();
    let (mut allocations, mut created) = (cluster.allocations.clone(), Vec::new());
    for entry in &file.networks {
        let name = &entry.request.name;
        match (entry.state, kept.get(name).copied()) {
            (State::Present, Some(network)) => check_unchanged(&entry.request, network)?,
            (State::Present, None) => created.push(&entry.request),
            (State::Absent, Some(network)) => {
                release(network, &mut allocations)?;
                kept.remove(name);
                let change = Change::new("network", name, json!(network), Value::Null);
                steps.push(Step::new(Request::RemoveNetwork(name.to_string()), change));
            }
            (State::Absent, None) => {}
        }
    }
    if !created.is_empty() && kept.len() + created.len() > Networks::MAX {
        let limit = Networks::MAX;
        return Err(NetworkError::Full { limit }.into());
    }
    let (mut subnets, mut vnis) = (Subnets::new(), BTreeMap::new());
    for network in kept.values() {
        let requests = network.subnets.iter().map(|it| SubnetRequest {
            net: it.subnet,
            gateway: Some(it.gateway),
            range: Some(it.ip_range),
            block_prefix: Some(it.block_prefix),
        });
        let own: Result<Vec<_>, _> = requests.map(|it| Subnet::new(&it)).collect();
        subnets.insert(network.name.to_string(), own?);
        vnis.insert(network.vni, &network.name);
    }
    // An allocated subnet or VNI must not be one that a later network specifies.
    let order = |it: &NetworkCreate| (it.subnets.is_empty(), it.vni.is_none());
    created.sort_by_key(|it| order(it));
    let allocates_vni_early = created.iter().any(|it| order(it) == (false, true));
    let mut creations = Vec::new();
    for request in created {
        let name = &request.name;
        if let Some(vni) = request.vni {
            if let Some(holder) = vnis.insert(vni, name) {
                bail!(
                    "VNI {vni} of network {name} belongs to network {holder}: choose another VNI"
                );
            }
            ensure!(
                !allocations.closing_vnis.contains(&vni),
                "network {name} cannot reuse VNI {vni} yet, because nodes may still use it for \
                 the previous network: choose another VNI, or remove that network and run \
                 `overlay keys rotate --wait` first"
            );
        }
        let own = check_creation(request, &subnets, &allocations)
            .map_err(|error| anyhow!("cannot create network {name}: {error}"))?;
        let change = Change::new("network", name, Value::Null, json!(request));
        let mut request = request.clone();
        // If one network specifies only its subnet and another only its VNI, no order protects both.
        // The network with the VNI therefore requests the subnet that it would get, and is created
        // first.
        if allocates_vni_early && order(&request) == (true, false) {
            request.subnets.extend(own.iter().map(|it| SubnetSpec {
                subnet: it.net(),
                gateway: None,
                ip_range: None,
                block_prefix: None,
            }));
        }
        subnets.insert(name.to_string(), own);
        creations.push((request, change));
    }
    creations.sort_by_key(|(request, _)| order(request));
    for (request, change) in creations {
        steps.push(Step::new(Request::CreateNetwork(request), change));
    }
    Ok(subnets)
}

/// Checks that `network` can be removed, and records the effects of its removal.
fn release(network: &Network, allocations: &mut Allocations) -> Result<(), NetworkError> {
    let used = allocations.networks.remove(network.name.as_str());
    let used = used.unwrap_or_default();
    if used.endpoints > 0 {
        let (name, endpoints) = (network.name.clone(), used.endpoints);
        return Err(NetworkError::HasEndpoints { name, endpoints });
    }
    if used.vni_closes {
        allocations.closing_vnis.push(network.vni);
    }
    // The route through the host's gateway is removed with the network.
    let is_own = |route: &IpNet| network.subnets.iter().any(|it| it.subnet == *route);
    allocations.routes.retain(|(route, _)| !is_own(route));
    Ok(())
}

/// Checks the name and the subnets of a new network, and returns the subnets that it will have.
fn check_creation(
    request: &NetworkCreate,
    others: &Subnets,
    allocations: &Allocations,
) -> anyhow::Result<Vec<Subnet>> {
    let name = request.name.as_str();
    if let Some(other) = others.keys().find(|it| it.eq_ignore_ascii_case(name)) {
        bail!("network {other} differs only in letter case: choose another name");
    }
    let mut requests = Vec::from_iter(request.subnets.iter().cloned().map(SubnetRequest::from));
    if requests.is_empty() && !allocations.subnet_pools.is_empty() {
        requests.push(predict_subnet(others, allocations)?);
    }
    let mut subnets = Vec::new();
    for request in &requests {
        let subnet = request.net;
        for (holder, held) in others {
            let mut nets = held.iter().map(Subnet::net);
            if let Some(other) = nets.find(|other| nets_overlap(&subnet, other)) {
                bail!(
                    "subnet {subnet} overlaps {other} of network {holder}: choose another subnet"
                );
            }
        }
        let mut nodes = allocations.node_addresses.iter();
        if let Some((&address, holder)) = nodes.find(|(it, _)| subnet.contains(*it)) {
            let holder = holder.clone();
            let error = NetworkError::HidesNode {
                subnet,
                address,
                holder,
            };
            return Err(error.into());
        }
        check_route_conflicts(&subnet, &allocations.routes)?;
        subnets.push(Subnet::new(request)?);
    }
    if let Some(mtu) = request.mtu {
        for subnet in &subnets {
            check_mtu(mtu, subnet.family())?;
        }
    }
    Ok(subnets)
}

/// Returns the subnet that the manager will allocate.
fn predict_subnet(others: &Subnets, allocations: &Allocations) -> anyhow::Result<SubnetRequest> {
    let mut taken = Vec::from_iter(others.values().flatten().map(Subnet::net));
    taken.extend(allocations.routes.iter().map(|(route, _)| *route));
    taken.extend_from_slice(&allocations.swarm_subnets);
    let mut pools = allocations.subnet_pools.iter();
    let Some(net) = pools.find_map(|it| find_free_subnet(&it.net, it.prefix, &taken)) else {
        bail!("no free subnet is left in the subnet pools: specify one in `subnets`");
    };
    Ok(SubnetRequest {
        net,
        gateway: None,
        range: None,
        block_prefix: None,
    })
}

/// Fails if the network differs from the request, because a network cannot be changed.
fn check_unchanged(request: &NetworkCreate, network: &Network) -> anyhow::Result<()> {
    let mut requested = BTreeSet::new();
    for spec in &request.subnets {
        let subnet = Subnet::new(&SubnetRequest::from(spec.clone()))?;
        requested.insert((subnet.net(), subnet.gateway(), subnet.range()));
    }
    let existing = network.subnets.iter();
    let existing = BTreeSet::from_iter(existing.map(|it| (it.subnet, it.gateway, it.ip_range)));
    let options = ConnectivityOptions::from_labels;
    let differences = [
        ("encrypted", request.encrypted != network.encrypted),
        ("attachable", request.attachable != network.attachable),
        ("subnets", !requested.is_empty() && requested != existing),
        ("constraints", request.rules != network.rules),
        (
            "labels",
            user_labels(&request.labels) != user_labels(&network.labels),
        ),
        (
            "options",
            options(&request.labels) != options(&network.labels)
                || (request.replicate, request.mtu) != (network.replicate, network.mtu)
                || request.vni.is_some_and(|vni| vni != network.vni),
        ),
    ];
    let fields = differences.iter().filter(|(_, differs)| *differs);
    let fields = join_with_commas(fields.map(|(field, _)| field));
    ensure!(
        fields.is_empty(),
        "network {} exists with other settings ({fields}), and a network cannot be changed: use \
         the settings from `overlay network inspect`, or remove the network first",
        network.name
    );
    Ok(())
}

/// Omits the labels in which the overlay stores a network's options and origin.
fn user_labels(labels: &Labels) -> Vec<(&str, &str)> {
    let labels = labels.iter();
    Vec::from_iter(labels.filter(|(key, _)| !key.starts_with("overlay.")))
}
