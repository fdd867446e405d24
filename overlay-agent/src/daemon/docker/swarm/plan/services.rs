//! Plans one cluster service for each virtual IP address that a Swarm service has in a cluster
//! network.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use overlay_core::{
    address::{coalesce::coalesce, port::PublishedPort},
    network::{connectivity::ConnectivityOptions, networks::ClusterNetwork},
    service::admission::normalize_name,
};
use overlay_ebpf::abi::Vni;

use super::{Action, Snapshot, Step};
use crate::{
    api::{ApiError, Code},
    daemon::docker::client::swarm_queries::SwarmService,
};

struct DesiredService<'a> {
    service: &'a SwarmService,
    network: &'a ClusterNetwork,
    address: IpAddr,
    published: BTreeSet<PublishedPort>,
}

/// Returns the desired services by network and Swarm service ID.
fn desired(snapshot: &Snapshot) -> BTreeMap<(Vni, &str), DesiredService<'_>> {
    let networks = snapshot.known.networks.values();
    let networks: BTreeMap<_, _> = networks
        .filter_map(|network| Some((snapshot.own_id(network)?, network)))
        .collect();
    let mut desired = BTreeMap::new();
    for service in &snapshot.swarm_services {
        let addresses = service.endpoint.virtual_ips.iter();
        let mut addresses: Vec<_> = addresses
            .filter_map(|it| Some((*networks.get(it.network.as_str())?, it.address?.addr())))
            .collect();
        // The first network carries the published ports.
        addresses.sort_by_key(|(network, _)| {
            let is_internal = ConnectivityOptions::from_labels(&network.labels).internal;
            (!network.encrypted, is_internal, network.name.to_string())
        });
        let mut published = BTreeSet::from_iter(coalesce(service.ingress_ports()));
        for (network, address) in addresses {
            let entry = DesiredService {
                service,
                network,
                address,
                published: std::mem::take(&mut published),
            };
            desired.insert((network.vni, service.id.as_str()), entry);
        }
    }
    desired
}

/// Returns the steps that free names, addresses and ports, followed by those that take them.
pub fn changes(snapshot: &Snapshot) -> Vec<Step> {
    let mut missing = desired(snapshot);
    let (mut steps, mut additions, mut names) = (Vec::new(), Vec::new(), BTreeSet::new());
    for service in &snapshot.services {
        let network = snapshot.known.networks.get(&service.network);
        let Some(network) = network.filter(|it| snapshot.own_id(it).is_some()) else {
            continue;
        };
        let (name, attributes) = (&service.name, &service.attributes);
        let step = |verb, action| Step {
            goal: format!("{verb} Swarm service {name} in network {}", network.name),
            network: network.name.to_string(),
            action,
        };
        if let Some(id) = attributes.swarm_service() {
            let key = (service.network, id);
            let is_current =
                (missing.get(&key)).is_some_and(|it| attributes.addresses.contains(&it.address));
            let Some(wanted) = is_current.then(|| missing.remove(&key)).flatten() else {
                steps.push(step("remove", Action::RemoveService(name.clone())));
                continue;
            };
            let kept = &attributes.published & &wanted.published;
            if kept != wanted.published {
                let action = Action::SetPorts(name.clone(), wanted.published);
                additions.push(step("publish the ports of", action));
            }
            if kept != attributes.published {
                steps.push(step(
                    "unpublish ports of",
                    Action::SetPorts(name.clone(), kept),
                ));
            }
        }
        names.insert((service.network, name.clone()));
    }
    // A service is created without ports, so that a port conflict does not affect its address.
    for wanted in missing.into_values() {
        let (service, network) = (wanted.service, wanted.network);
        let name = normalize_name(&service.spec.name).ok();
        let name = name.filter(|name| !names.contains(&(network.vni, name.clone())));
        steps.push(Step {
            goal: format!(
                "create Swarm service {} in network {}",
                service.spec.name, network.name
            ),
            network: network.name.to_string(),
            action: match snapshot.serves_services {
                true => Action::CreateService {
                    vni: network.vni,
                    name: name.unwrap_or_else(|| format!("swarm-{}", service.id)),
                    swarm_service: service.id.clone(),
                    address: wanted.address,
                },
                false => Action::Wait(ApiError::new(
                    Code::Unsupported,
                    "a node runs a release before 0.6, so the service has no virtual IP address, \
                     and its published ports use Docker's unencrypted ingress network",
                    "upgrade all nodes",
                )),
            },
        });
    }
    steps.extend(additions);
    steps
}
