//! Compiles services into entries of the `services` and `backends` BPF maps.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use overlay_ebpf::{
    abi::{self, BackendKey, Ip, NetworkFlags, SERVICE_MAC, Service, ServiceKey},
    packet::ip_protocol::{ICMP, TCP, UDP},
};
use sha2::{Digest as _, Sha256};

use crate::{
    address::port::Protocol,
    dataplane::{
        objects::MapEntries,
        problem::{Problem, ProblemSubject},
        routing::{DesiredService, Routing},
        step::mapped_ip,
    },
    diagnostic::ProblemCode,
};

/// Maximum number of desired entries in the `backends` map. It is half the capacity, because new
/// backend lists are written before the old ones are removed.
const MAX_BACKENDS: usize = BackendKey::MOST / 2;
/// ClusterIP services are added only while the `services` map has at most this many entries. No
/// earlier stage limits their number, and the map needs spare room because new entries are written
/// before the old ones are removed.
const MAX_CLUSTER_IP_ENTRIES: usize = ServiceKey::MOST / 4 * 3;

/// The entries of the maps `services` and `backends` while they are being built.
struct ServiceTables {
    entries: Vec<(ServiceKey, Service)>,
    /// The backend lists by their hash. Services with the same backends share a list.
    lists: BTreeMap<u64, Vec<Ip>>,
    /// The number of backends that can still be added.
    room: usize,
}

impl ServiceTables {
    const fn new() -> Self {
        Self {
            entries: Vec::new(),
            lists: BTreeMap::new(),
            room: MAX_BACKENDS,
        }
    }

    fn has_room_for(&self, backends: &[Ip]) -> bool {
        backends.len() <= self.room || self.lists.contains_key(&backend_list_id(backends))
    }

    /// Adds one address of a service. There must be [room](Self::has_room_for) for `backends`.
    fn insert(
        &mut self,
        service: &DesiredService,
        address: IpAddr,
        backends: Vec<Ip>,
        ports: impl Iterator<Item = (u8, u16, u16)>,
    ) {
        let (list, count) = (backend_list_id(&backends), backends.len());
        if self.lists.insert(list, backends).is_none() {
            self.room -= count;
        }
        self.entries
            .extend(ports.map(|(protocol, port, target_port)| {
                let key = ServiceKey {
                    address: mapped_ip(address),
                    vni: service.vni.get(),
                    port,
                    protocol: protocol.into(),
                };
                let value = Service {
                    list,
                    backends: count as u32,
                    target_port,
                    affinity: seconds_to_tick_pairs(service.affinity_seconds),
                };
                (key, value)
            }));
    }

    /// Adds the overlay's own services. Returns the names of those whose backend lists were
    /// truncated to fit.
    fn add_overlay_services<'a>(
        &mut self,
        services: &'a [DesiredService],
        maps: &mut MapEntries,
    ) -> BTreeSet<&'a str> {
        let mut truncated = BTreeSet::new();
        for service in services {
            if !enable_services(service.vni, maps) {
                continue;
            }
            for &address in &service.addresses {
                let mut backends = reachable_backends(service, address, maps);
                if !self.has_room_for(&backends) {
                    backends.truncate(self.room);
                    truncated.insert(service.name.as_str());
                }
                self.insert(service, address, backends, port_entries(service));
            }
        }
        truncated
    }

    /// Adds ClusterIP services. Returns the names of the services that did not fit in the BPF maps.
    /// Their traffic is left to the host's own NAT rules.
    fn add_cluster_ip_services<'a>(
        &mut self,
        services: &'a [DesiredService],
        maps: &mut MapEntries,
    ) -> BTreeSet<&'a str> {
        let mut skipped = BTreeSet::new();
        for service in services {
            if !enable_services(service.vni, maps) {
                continue;
            }
            for &address in &service.addresses {
                let backends = reachable_backends(service, address, maps);
                if self.has_room_for(&backends)
                    && self.entries.len() + service.ports.len() <= MAX_CLUSTER_IP_ENTRIES
                {
                    self.insert(service, address, backends, declared_ports(service));
                } else {
                    skipped.insert(service.name.as_str());
                }
            }
        }
        skipped
    }
}

/// Enables the service lookup in a network. Returns `false` if the network has no entry in `maps`.
fn enable_services(vni: abi::Vni, maps: &mut MapEntries) -> bool {
    let Some(network) = maps.networks.get_mut(&abi::NetworkKey { vni: vni.get() }) else {
        return false;
    };
    network.flags |= NetworkFlags::SERVICES;
    true
}

/// Adds the service and backend entries to `maps`, which must already contain the networks and
/// endpoint addresses.
pub fn compile(routing: &Routing, maps: &mut MapEntries, problems: &mut Vec<Problem>) {
    let mut tables = ServiceTables::new();
    let truncated = tables.add_overlay_services(&routing.services, maps);
    let skipped = tables.add_cluster_ip_services(routing.cluster_ip_services(), maps);
    maps.services = tables.entries.into_iter().collect();
    let backends = tables.lists.into_iter().flat_map(|(list, backends)| {
        let keys = (0..).map(move |position| BackendKey { list, position });
        keys.zip(backends)
    });
    maps.backends = backends.collect();
    if let Some(first) = truncated.first() {
        problems.push(Problem::warning(
            ProblemCode::SERVICE_BACKENDS_FULL,
            ProblemSubject::Node,
            format!(
                "the BPF map `backends` is full ({MAX_BACKENDS} addresses), so {} services are \
                 missing backends on this node, including {first}",
                truncated.len()
            ),
            "remove services, or attach this node to fewer networks",
        ));
    }
    if let Some(first) = skipped.first() {
        problems.push(Problem::warning(
            ProblemCode::SERVICE_PORTS_FULL,
            ProblemSubject::Node,
            format!(
                "the eBPF data plane is limited to {MAX_CLUSTER_IP_ENTRIES} service ports and \
                 {MAX_BACKENDS} backends, so the host's own rules handle {} more services, \
                 including {first}, and their backends do not see the client addresses",
                skipped.len()
            ),
            "remove services if the backends need to see the client addresses",
        ));
    }
}

/// Returns the entries of the `addresses` BPF map that resolve each service address to
/// [`SERVICE_MAC`].
pub fn address_entries(
    routing: &Routing,
) -> impl Iterator<Item = (abi::Vni, abi::MacAddr, IpAddr)> {
    let all = routing.services.iter().chain(routing.cluster_ip_services());
    let all = all.flat_map(|service| service.addresses.iter().map(|it| (service.vni, *it)));
    // An address can occur several times, because ports with different backends are separate
    // services.
    let distinct: BTreeSet<_> = all.collect();
    let entry = |(vni, address)| (vni, abi::MacAddr(SERVICE_MAC), address);
    distinct.into_iter().map(entry)
}

fn seconds_to_tick_pairs(seconds: u32) -> u16 {
    let pairs = (u64::from(seconds) * 1_000_000_000).div_ceil(2 << 30);
    u16::try_from(pairs).unwrap_or(u16::MAX)
}

/// Returns the service's backends that are in the IP family of `address` and that this node can
/// reach. They are sorted in the order that the BPF programs' search requires.
fn reachable_backends(service: &DesiredService, address: IpAddr, maps: &MapEntries) -> Vec<Ip> {
    let backends = service.backends.iter().copied();
    let of_family = backends.filter(|backend| backend.is_ipv4() == address.is_ipv4());
    let mut backends: Vec<_> = of_family.map(mapped_ip).collect();
    backends.retain(|backend| {
        let (vni, address) = (service.vni.get(), backend.bytes);
        maps.addresses
            .contains_key(&abi::AddressKey { vni, address })
    });
    backends.sort_unstable_by_key(|backend| *backend.words());
    backends.dedup();
    backends
}

/// Hashes a backend list into the ID under which it is stored. See [`BackendKey`].
fn backend_list_id(list: &[Ip]) -> u64 {
    let hash = list.iter().fold(Sha256::new(), |hash, backend| {
        hash.chain_update(backend.bytes)
    });
    let mut first = [0; 8];
    first.copy_from_slice(&hash.finalize()[..8]);
    u64::from_be_bytes(first)
}

/// Returns the protocol, port and target port of each map entry of an overlay service. Port 0 is a
/// wildcard, used for ICMP and for services that declare no ports.
fn port_entries(service: &DesiredService) -> impl Iterator<Item = (u8, u16, u16)> {
    let all_ports = [TCP, UDP].into_iter().filter(|_| service.ports.is_empty());
    declared_ports(service).chain(all_ports.chain([ICMP]).map(|protocol| (protocol, 0, 0)))
}

/// Protocol, port and target port of each port that the service declares.
fn declared_ports(service: &DesiredService) -> impl Iterator<Item = (u8, u16, u16)> {
    service.ports.iter().map(|port| {
        let protocol = match port.protocol {
            Protocol::Tcp => TCP,
            Protocol::Udp => UDP,
        };
        (protocol, port.port.get(), port.target.get())
    })
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::dataplane::{
        compile::compile,
        diff::diff,
        objects::{Change, Objects},
        routing::{ClusterIpRules, KubernetesState},
        step::{Step, to_mapped_bytes},
        testing::{example, underlay_state},
    };

    /// Compiles a data plane with one service. Its backends are the first `backends` remote
    /// endpoints of a network, plus one address that no endpoint has.
    fn objects(backends: usize) -> Objects {
        let mut desired = example();
        let vni = desired.remote_endpoints[0].vni;
        let remote = desired.remote_endpoints.iter().filter(|it| it.vni == vni);
        let addresses = remote.take(backends).map(|it| it.addresses[0]);
        let service = DesiredService {
            vni,
            name: "web".into(),
            addresses: vec![Ipv4Addr::new(10, 99, 0, 1).into()],
            ports: vec!["80:8080".parse().unwrap()],
            affinity_seconds: 0,
            readiness: Default::default(),
            published: Vec::new(),
            backends: addresses.chain([[10, 99, 0, 2].into()]).collect(),
        };
        desired.routing.services = vec![service].into();
        compile(&desired, &underlay_state(&desired))
            .unwrap()
            .objects
    }

    #[test]
    fn service_backend_lists_are_complete_after_every_reconcile_step() {
        let mut current = Objects::default();
        for count in [1, 0, 1] {
            let desired = objects(count);
            assert_eq!(desired.maps.backends.len(), count);
            for step in diff(&desired, &current) {
                if let Step::Backend(Change::Set(key, _)) = &step {
                    assert!(
                        !current.maps.backends.contains_key(key),
                        "an existing backend list was modified"
                    );
                }
                current.apply(&step);
                for (key, service) in &current.maps.services {
                    let network = current.maps.networks[&abi::NetworkKey { vni: key.vni }];
                    assert_ne!(network.flags & NetworkFlags::SERVICES, 0, "{step}");
                    let listed = current
                        .maps
                        .backends
                        .keys()
                        .filter(|it| it.list == service.list);
                    assert_eq!(listed.count(), service.backends as usize, "{step}");
                }
            }
            assert_eq!(current.maps, desired.maps);
        }
    }

    #[test]
    fn backends_exceeding_map_capacity_are_dropped_and_reported() {
        let mut maps = objects(0).maps;
        let vni = maps.services.keys().next().unwrap().vni;
        let service = |number: u32| {
            let backends = (0..20_000).map(|n| Ipv4Addr::from_bits(number << 24 | n).into());
            DesiredService {
                vni: abi::Vni::new(vni).unwrap(),
                name: format!("s{number}"),
                addresses: vec![Ipv4Addr::from_bits(number).into()],
                ports: Vec::new(),
                affinity_seconds: 0,
                readiness: Default::default(),
                published: Vec::new(),
                backends: backends.collect(),
            }
        };
        let (services, mut problems) = ([service(1), service(2)], Vec::new());
        let any = *maps.addresses.values().next().unwrap();
        for address in services.iter().flat_map(|it| &it.backends) {
            let address = to_mapped_bytes(*address);
            maps.addresses.insert(abi::AddressKey { vni, address }, any);
        }
        let mut routing = Routing {
            services: services.to_vec().into(),
            ..Routing::default()
        };
        super::compile(&routing, &mut maps, &mut problems);
        assert_eq!(maps.backends.len(), MAX_BACKENDS);
        assert!(problems[0].reason.contains("including s2"), "{problems:?}");

        // A ClusterIP service whose backends do not fit in the map is not truncated. All its
        // traffic is left to the host's NAT rules.
        let cluster_ip = services.map(|service| DesiredService {
            ports: vec!["80".parse().unwrap()],
            ..service
        });
        routing.services = Default::default();
        routing.kubernetes = Some(KubernetesState {
            cluster_ip_rules: ClusterIpRules {
                vni: cluster_ip[0].vni,
                service_subnets: BTreeSet::new(),
                estimated_service_subnets: BTreeSet::new(),
                former_subnets: BTreeSet::new(),
            },
            services: cluster_ip.to_vec().into(),
        });
        super::compile(&routing, &mut maps, &mut problems);
        assert_eq!((maps.services.len(), maps.backends.len()), (1, 20_000));
        assert!(problems[1].reason.contains("including s2"), "{problems:?}");
    }
}
