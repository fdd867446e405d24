//! Compiles the BPF map entries that let external clients reach the backends of published services.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use ipnet::IpNet;
use overlay_ebpf::abi::{AddressKey, EndpointKey, MacAddr, NetworkFlags, NetworkKey, PortRangeKey};
use overlay_primitives::diagnostic::ProblemCode;

use super::routing::prefix_entry;
use crate::{
    desired::{DataPlane, LocalEndpoint},
    objects::{EndpointEntry, MapEntries},
    problem::{Problem, ProblemSubject},
    routing::DesiredService,
    step::to_mapped_bytes,
};

/// Maximum number of desired entries in `published_ports`. It is half the capacity, because new
/// entries are written before the old ones are removed.
const MAX_ENTRIES: usize = PortRangeKey::MOST / 2;

/// The link-local and loopback subnets, which never contain an external client.
const LOCAL_SCOPES: [IpNet; 2] = [
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0)), 10),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(127, 0, 0, 0)), 8),
];

/// Adds the entries for the published services to `maps`, which must already contain the networks,
/// endpoints, addresses and prefixes.
pub fn compile(desired: &DataPlane, maps: &mut MapEntries, problems: &mut Vec<Problem>) {
    let services = &desired.routing.services;
    let mut incomplete = BTreeSet::new();
    for endpoint in &desired.local_endpoints {
        if !services.publishes_in(endpoint.vni) {
            continue;
        }
        reserve_internal_sources(desired, endpoint, maps);
        for &(backend, _) in &endpoint.addresses {
            for service in services.published_with((endpoint.vni, backend)) {
                if !open_backend_ports(service, backend, maps) {
                    incomplete.insert(service.name.as_str());
                }
            }
        }
    }
    if let Some(first) = incomplete.first() {
        problems.push(Problem::warning(
            ProblemCode::PUBLISHED_PORTS_FULL,
            ProblemSubject::Node,
            format!(
                "the BPF map `published_ports` is full ({MAX_ENTRIES} entries), so this node's \
                 backends of {} services reject external clients, including those of {first}",
                incomplete.len()
            ),
        ));
    }
}

/// Opens the service's published ports on a local backend. Returns `false` if the entries do not
/// fit.
fn open_backend_ports(service: &DesiredService, backend: IpAddr, maps: &mut MapEntries) -> bool {
    let (vni, address) = (service.vni.get(), to_mapped_bytes(backend));
    let backend = AddressKey { vni, address };
    if !is_local(&backend, maps) {
        return true;
    }
    let mut keys: BTreeSet<_> = port_keys(service, backend).collect();
    keys.retain(|key| !maps.published_ports.contains_key(key));
    let fits = maps.published_ports.len() + keys.len() <= MAX_ENTRIES;
    if fits && let Some(network) = maps.networks.get_mut(&NetworkKey { vni }) {
        network.flags |= NetworkFlags::PUBLISHED;
        maps.published_ports
            .extend(keys.into_iter().map(|key| (key, 0)));
    }
    fits
}

fn is_local(address: &AddressKey, maps: &MapEntries) -> bool {
    let endpoint = maps.addresses.get(address).and_then(|owner| {
        maps.endpoints.get(&EndpointKey {
            vni: address.vni,
            mac: owner.mac,
            reserved: [0; 2],
        })
    });
    // A shaped endpoint has the same kind of entry as a gateway.
    matches!(
        endpoint,
        Some(EndpointEntry::Local { .. } | EndpointEntry::Gateway { .. })
    )
}

/// Returns the keys for a backend's target ports, and for port 0, which stands for fragments.
fn port_keys(service: &DesiredService, backend: AddressKey) -> impl Iterator<Item = PortRangeKey> {
    service.published.iter().flat_map(move |port| {
        let protocol = port.protocol.number();
        let (first, last) = (port.target.get(), port.targets().last().get());
        let fragments = PortRangeKey::covering(backend, protocol, 0, 0);
        PortRangeKey::covering(backend, protocol, first, last).chain(fragments)
    })
}

/// Assigns the subnets of `endpoint` and the [`LOCAL_SCOPES`] to the all-zero MAC, which no
/// endpoint has. The BPF programs would otherwise accept an unassigned address of these subnets as
/// an external client's, and the backend would take that client for a neighbour.
fn reserve_internal_sources(desired: &DataPlane, endpoint: &LocalEndpoint, maps: &mut MapEntries) {
    for subnet in desired.routing.link_subnets(endpoint).chain(LOCAL_SCOPES) {
        let (key, unowned) = prefix_entry(endpoint.vni, subnet, MacAddr([0; 6]));
        maps.prefixes.entry(key).or_insert(unowned);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        compile::{Compiled, compile},
        diff::diff,
        objects::Objects,
        step::Step,
        testing::{example, underlay_state},
    };

    /// Compiles the example with a service that publishes `ports`. The service has one backend,
    /// which is either local and draining, or remote.
    fn publish(ports: impl Iterator<Item = u16>, is_local: bool) -> Compiled {
        let mut desired = example();
        let remote = desired.remote_endpoints.iter().next().unwrap().clone();
        let mut local = desired.local_endpoints.iter();
        let local = local.find(|it| it.vni == remote.vni).unwrap().addresses[0].0;
        let mut service = DesiredService {
            vni: remote.vni,
            name: "web".into(),
            addresses: vec![Ipv4Addr::new(10, 99, 0, 1).into()],
            ports: Vec::new(),
            affinity_seconds: 0,
            backends: remote.addresses.to_vec(),
            readiness: Default::default(),
            published: ports.map(|it| it.to_string().parse().unwrap()).collect(),
        };
        service.readiness.draining.extend(is_local.then_some(local));
        desired.routing.services = vec![service].into();
        compile(&desired, &underlay_state(&desired)).unwrap()
    }

    fn has_published_network(maps: &MapEntries) -> bool {
        let mut networks = maps.networks.values();
        networks.any(|it| it.flags & NetworkFlags::PUBLISHED != 0)
    }

    #[test]
    fn shaped_backend_is_local() {
        let mut maps = publish(80..81, true).objects.maps;
        let backend = maps.published_ports.keys().next().unwrap().address;
        let key = EndpointKey {
            vni: backend.vni,
            mac: maps.addresses.get(&backend).unwrap().mac,
            reserved: [0; 2],
        };
        let Some(EndpointEntry::Local { device }) = maps.endpoints.get(&key).cloned() else {
            panic!("the backend is not a local endpoint");
        };
        maps.endpoints = [(key, EndpointEntry::Gateway { device })]
            .into_iter()
            .collect();
        assert!(is_local(&backend, &maps));
    }

    #[test]
    fn only_local_backends_open_their_published_ports() {
        let unpublished = publish(0..0, true).objects.maps;
        assert!(unpublished.prefixes.is_empty() && !has_published_network(&unpublished));

        let remote = publish(80..81, false).objects.maps;
        assert!(remote.published_ports.is_empty() && !has_published_network(&remote));
        assert!(remote.prefixes.len() > LOCAL_SCOPES.len());
        assert!(remote.prefixes.values().all(|it| it.mac == [0; 6]));

        let local = publish(80..81, true).objects;
        let ports = local.maps.published_ports.keys();
        let ports: Vec<_> = ports.map(|it| u16::from_be_bytes(it.port)).collect();
        assert_eq!(ports, [0, 80]);
        assert!(has_published_network(&local.maps));
        let steps = diff(&local, &Objects::default());
        let last_port = steps
            .iter()
            .rposition(|it| matches!(it, Step::PublishedPort(_)));
        let first_service = steps.iter().position(|it| matches!(it, Step::Service(_)));
        assert!(last_port.unwrap() < first_service.unwrap());
    }

    #[test]
    fn published_ports_beyond_the_map_capacity_stay_closed_and_are_reported() {
        let compiled = publish(1..40_000, true);
        assert!(compiled.objects.maps.published_ports.is_empty());
        let mut codes = compiled.problems.iter().map(|it| &it.code);
        assert!(codes.any(|it| *it == ProblemCode::PUBLISHED_PORTS_FULL));
    }
}
