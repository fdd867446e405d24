//! Plans one cluster service for each virtual IP address that a Swarm service has in a cluster
//! network.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use overlay_api::{ApiError, Code};
use overlay_cluster::network::{connectivity::ConnectivityOptions, networks::ClusterNetwork};
use overlay_ebpf::abi::Vni;
use overlay_primitives::address::{coalesce::coalesce, port::PublishedPort};
use overlay_service::{admission::normalize_name, row::initial_services};

use super::{Action, Snapshot, Step};
use crate::client::swarm_queries::SwarmService;

/// Maximum size of a service's aliases in its row, in bytes.
const MAX_ALIASES_LEN: usize = 1024;

struct DesiredService<'a> {
    service: &'a SwarmService,
    network: &'a ClusterNetwork,
    address: IpAddr,
    /// The published ports, without ranges.
    published: BTreeSet<PublishedPort>,
    aliases: BTreeSet<String>,
}

/// Returns the aliases that only Docker's DNS server can resolve correctly, because one of their
/// services lacks a virtual IP address in the cluster or has too many aliases.
fn aliases_left_to_docker(
    services: &[SwarmService],
    is_served: impl Fn(&str) -> bool,
) -> BTreeSet<String> {
    let mut left = BTreeSet::new();
    for service in services {
        let len: usize = service.aliases().map(|(_, alias)| alias.len() + 3).sum();
        for (network, alias) in service.aliases() {
            let mut addresses = service.endpoint.virtual_ips.iter();
            let has_address = addresses.any(|it| it.network == network && it.address.is_some());
            if len > MAX_ALIASES_LEN || !has_address || !is_served(network) {
                left.insert(alias);
            }
        }
    }
    left
}

/// Returns the desired services by network and Swarm service ID.
fn desired(snapshot: &Snapshot) -> BTreeMap<(Vni, &str), DesiredService<'_>> {
    let networks = snapshot.known.networks.values();
    let networks: BTreeMap<_, _> = networks
        .filter_map(|network| Some((snapshot.own_id(network)?, network)))
        .collect();
    let left = aliases_left_to_docker(&snapshot.swarm_services, |id| networks.contains_key(id));
    let publishing = snapshot.services.iter();
    let publishing: BTreeSet<_> = publishing
        .filter(|it| !it.attributes.published.is_empty())
        .filter_map(|it| Some((it.network, it.attributes.orchestrator_service()?)))
        .collect();
    let mut desired = BTreeMap::new();
    for service in &snapshot.swarm_services {
        let addresses = service.endpoint.virtual_ips.iter();
        let addresses: Vec<_> = addresses
            .filter_map(|it| Some((*networks.get(it.network.as_str())?, it.address?.addr())))
            .collect();
        // A service keeps its address in a network for a while after a rollback has removed it.
        let has_tasks = |network: &ClusterNetwork| {
            let id = snapshot.own_id(network).unwrap_or_default();
            let key = (service.id.clone(), id.to_owned());
            service.spec.has_network(id) && !snapshot.awaited_networks.contains(&key)
        };
        // Moving the ports terminates their connections, so only encryption justifies a move.
        let candidates = addresses.iter().map(|(network, _)| *network);
        let carrier = candidates.filter(|it| has_tasks(it)).min_by_key(|network| {
            let has_ports = publishing.contains(&(network.vni, service.id.as_str()));
            let is_internal = ConnectivityOptions::from_labels(&network.labels).internal;
            (
                !network.encrypted,
                !has_ports,
                is_internal,
                network.name.as_str(),
            )
        });
        for (network, address) in addresses {
            let aliases = service.aliases().filter(|(id, alias)| {
                networks.get(id).is_some_and(|it| it.vni == network.vni) && !left.contains(alias)
            });
            let entry = DesiredService {
                service,
                network,
                address,
                published: match carrier.is_some_and(|it| it.vni == network.vni) {
                    true => service.ingress_ports().into_iter().collect(),
                    false => BTreeSet::new(),
                },
                aliases: aliases.map(|(_, alias)| alias).collect(),
            };
            desired.insert((network.vni, service.id.as_str()), entry);
        }
    }
    desired
}

/// Returns the steps that free names, addresses and ports, followed by those that take them.
pub fn changes(snapshot: &Snapshot) -> Vec<Step> {
    let mut missing = desired(snapshot);
    let virtual_ips: BTreeSet<_> = missing.values().map(|it| it.address).collect();
    let (mut steps, mut additions, mut names) = (Vec::new(), Vec::new(), BTreeSet::new());
    // The virtual IP addresses that a user's service has, with the name of that service.
    let mut taken = BTreeMap::new();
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
        if let Some(id) = attributes.orchestrator_service() {
            let key = (service.network, id);
            let is_current =
                (missing.get(&key)).is_some_and(|it| attributes.addresses.contains(&it.address));
            let Some(wanted) = is_current.then(|| missing.remove(&key)).flatten() else {
                steps.push(step("remove", Action::RemoveService(name.clone())));
                continue;
            };
            let current =
                BTreeSet::from_iter(attributes.published.iter().flat_map(|it| it.singles()));
            let kept = &current & &wanted.published;
            let set_ports = |ports: &BTreeSet<PublishedPort>| {
                let ranges = coalesce(ports.iter().copied().collect());
                Action::SetPorts(name.clone(), ranges.into_iter().collect())
            };
            if kept != wanted.published {
                additions.push(step("publish the ports of", set_ports(&wanted.published)));
            }
            if kept != current {
                steps.push(step("unpublish ports of", set_ports(&kept)));
            }
            if attributes.aliases != wanted.aliases {
                let action = Action::SetAliases(name.clone(), wanted.aliases);
                steps.push(step("set the aliases of", action));
            }
        } else if let Some(address) =
            (attributes.addresses.iter()).find(|it| virtual_ips.contains(it))
        {
            // The address of a declared service is not the user's choice.
            if initial_services(&network.labels).contains(&name.as_str()) {
                let action = Action::MoveService(name.clone(), virtual_ips.clone());
                steps.push(step("change the address of", action));
            } else {
                taken.insert(*address, name);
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
            action: match (snapshot.serves_services, taken.get(&wanted.address)) {
                (_, Some(holder)) => Action::Refuse(ApiError::new(
                    Code::Conflict,
                    format!(
                        "Docker Swarm has given it the address {} of overlay service {holder}",
                        wanted.address
                    ),
                    "remove either service and create it again; a network with `--ip-range` \
                     prevents such conflicts",
                )),
                (true, None) => Action::CreateService {
                    vni: network.vni,
                    name: name.unwrap_or_else(|| format!("swarm-{}", service.id)),
                    orchestrator_service: service.id.clone(),
                    address: wanted.address,
                },
                (false, None) => Action::Wait(ApiError::new(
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
