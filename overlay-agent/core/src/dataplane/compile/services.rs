//! Compiles services into entries of the `services`, `service_ranges` and `backends` BPF maps.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use overlay_ebpf::{
    abi::{self, BackendKey, NetworkFlags, PortRangeKey, SERVICE_MAC, Service, ServiceKey},
    packet::ip_protocol::{ICMP, TCP, UDP},
};

use super::backend_list::BackendList;
use crate::{
    address::port::Protocol,
    dataplane::{
        cluster_ips::PortProtocol,
        objects::MapEntries,
        problem::{Problem, ProblemSubject},
        routing::{DesiredService, KubernetesState, Routing},
        service_table::ServiceTable,
        step::{mapped_ip, to_mapped_bytes},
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

/// The entries of the maps `services`, `service_ranges` and `backends` while they are being built.
struct ServiceTables {
    entries: Vec<(ServiceKey, Service)>,
    ranges: BTreeMap<PortRangeKey, Service>,
    /// The backend lists by their hash. Services with the same backends share a list.
    lists: BTreeMap<u64, BackendList>,
    /// The number of backends that can still be added.
    room: usize,
    /// Whether the lists include the draining backends.
    keeps_draining: bool,
}

impl ServiceTables {
    const fn new(keeps_draining: bool) -> Self {
        Self {
            entries: Vec::new(),
            ranges: BTreeMap::new(),
            lists: BTreeMap::new(),
            room: MAX_BACKENDS,
            keeps_draining,
        }
    }

    fn backends(
        &self,
        service: &DesiredService,
        address: IpAddr,
        maps: &MapEntries,
    ) -> BackendList {
        let mut backends = BackendList::new(service, address, maps);
        if !self.keeps_draining {
            backends.draining.clear();
        }
        backends
    }

    fn has_room_for(&self, backends: &BackendList) -> bool {
        backends.entry_count() <= self.room || self.lists.contains_key(&backends.id())
    }

    /// Adds one address of a service. There must be [room](Self::has_room_for) for `backends`.
    fn insert(
        &mut self,
        service: &DesiredService,
        address: IpAddr,
        backends: BackendList,
        ports: impl Iterator<Item = (u8, u16, u16)>,
    ) {
        let (list, count) = (backends.id(), backends.active.len());
        let entry_count = backends.entry_count();
        if self.lists.insert(list, backends).is_none() {
            self.room -= entry_count;
        }
        let value = |target_port| Service {
            list,
            backends: count as u32,
            target_port,
            affinity: seconds_to_tick_pairs(service.affinity_seconds),
        };
        for range in service.ports.iter().filter(|it| !it.ports().is_single()) {
            let keys = range.range_keys(abi::AddressKey {
                vni: service.vni.get(),
                address: to_mapped_bytes(address),
            });
            let offset = range.target.get().wrapping_sub(range.port.get());
            self.ranges.extend(keys.map(|key| (key, value(offset))));
        }
        self.entries
            .extend(ports.map(|(protocol, port, target_port)| {
                let key = ServiceKey {
                    address: mapped_ip(address),
                    vni: service.vni.get(),
                    port,
                    protocol: protocol.into(),
                };
                (key, value(target_port))
            }));
    }

    /// Adds the overlay's own services. Returns the names of those whose backend lists were
    /// truncated to fit.
    fn add_overlay_services<'a>(
        &mut self,
        services: &'a ServiceTable,
        maps: &mut MapEntries,
    ) -> BTreeSet<&'a str> {
        let mut truncated = BTreeSet::new();
        for service in services.iter() {
            if !enable_services(service.vni, maps) {
                continue;
            }
            for &address in &service.addresses {
                let mut backends = self.backends(service, address, maps);
                if !self.has_room_for(&backends) {
                    backends.draining.clear();
                    backends.active.truncate(self.room);
                    truncated.insert(service.name.as_str());
                }
                self.insert(service, address, backends, port_entries(service));
            }
        }
        truncated
    }

    /// Adds ClusterIP services. Returns the names of the services that did not fit in the BPF maps.
    /// Their traffic is left to the host's own NAT rules.
    ///
    /// A ClusterIP in `local_addresses` gets no entries, so that its traffic reaches the process
    /// that listens on the host, such as NodeLocal DNSCache.
    fn add_cluster_ip_services<'a>(
        &mut self,
        state: &'a KubernetesState,
        local_addresses: &BTreeSet<IpAddr>,
        maps: &mut MapEntries,
    ) -> BTreeSet<&'a str> {
        let (mut skipped, mut hints) = (BTreeSet::new(), Vec::new());
        let services = state.services.by_service();
        for parts in services.flat_map(|it| it.chunk_by(|a, b| a.addresses == b.addresses)) {
            for service in parts {
                if !enable_services(service.vni, maps) {
                    continue;
                }
                let addresses = service.addresses.iter();
                for &address in addresses.filter(|it| !local_addresses.contains(it)) {
                    let backends = self.backends(service, address, maps);
                    if !self.has_room_for(&backends)
                        || self.entries.len() + service.ports.len() > MAX_CLUSTER_IP_ENTRIES
                    {
                        skipped.insert(service.name.as_str());
                        continue;
                    }
                    self.insert(service, address, backends, declared_ports(service));
                    if has_all_udp_ports(service, parts, state) {
                        hints.extend(self.entries.last().copied().map(to_fragment_hint));
                    }
                }
            }
        }
        // Ports take precedence over hints, because reordered fragments are rare.
        hints.truncate(MAX_CLUSTER_IP_ENTRIES.saturating_sub(self.entries.len()));
        self.entries.extend(hints);
        skipped
    }
}

/// Whether the backends of `service` receive every UDP datagram for its address, whatever the port.
/// `parts` are all services with that address.
fn has_all_udp_ports(
    service: &DesiredService,
    parts: &[DesiredService],
    state: &KubernetesState,
) -> bool {
    let has_udp = |it: &DesiredService| it.ports.iter().any(|it| it.protocol == Protocol::Udp);
    let details = || state.details.get(&service.name).into_iter();
    has_udp(service)
        && parts.iter().filter(|it| has_udp(it)).count() == 1
        && (details().flat_map(|it| &it.delegated_ports)).all(|it| it.protocol != PortProtocol::Udp)
}

/// Converts the entry of a port to the entry for `ping`. The BPF programs also use that entry for a
/// fragment that overtakes the first fragment, because such a fragment has no ports.
fn to_fragment_hint((mut key, mut value): (ServiceKey, Service)) -> (ServiceKey, Service) {
    (key.protocol, key.port, value.target_port) = (ICMP.into(), 0, 0);
    (key, value)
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
pub fn compile(
    routing: &Routing,
    local_addresses: &BTreeSet<IpAddr>,
    maps: &mut MapEntries,
    problems: &mut Vec<Problem>,
) {
    let mut build = |keeps_draining| {
        let mut tables = ServiceTables::new(keeps_draining);
        let truncated = tables.add_overlay_services(&routing.services, maps);
        let skipped = match &routing.kubernetes {
            Some(state) => tables.add_cluster_ip_services(state, local_addresses, maps),
            None => BTreeSet::new(),
        };
        (tables, truncated, skipped)
    };
    let (mut tables, mut truncated, mut skipped) = build(true);
    if !truncated.is_empty() || !skipped.is_empty() {
        // Draining backends must not take the room of backends that receive new connections.
        (tables, truncated, skipped) = build(false);
    }
    maps.services = tables.entries.into_iter().collect();
    maps.service_ranges = tables.ranges;
    let backends = (tables.lists.into_iter()).flat_map(|(id, list)| list.into_entries(id));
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

/// Returns the addresses of all services' backends, whether or not they are ready.
pub fn backend_addresses(routing: &Routing) -> BTreeSet<(abi::Vni, IpAddr)> {
    let all = routing.services.iter().chain(routing.cluster_ip_services());
    all.flat_map(|service| service.all_backends().map(|it| (service.vni, it)))
        .collect()
}

fn seconds_to_tick_pairs(seconds: u32) -> u16 {
    let pairs = (u64::from(seconds) * 1_000_000_000).div_ceil(2 << 30);
    u16::try_from(pairs).unwrap_or(u16::MAX)
}

/// Returns the protocol, port and target port of each map entry of an overlay service. Port 0 is a
/// wildcard, used for ICMP and for services that declare no ports.
fn port_entries(service: &DesiredService) -> impl Iterator<Item = (u8, u16, u16)> {
    let all_ports = [TCP, UDP].into_iter().filter(|_| service.ports.is_empty());
    declared_ports(service).chain(all_ports.chain([ICMP]).map(|protocol| (protocol, 0, 0)))
}

/// Protocol, port and target port of each single port that the service declares.
fn declared_ports(service: &DesiredService) -> impl Iterator<Item = (u8, u16, u16)> {
    let singles = service.ports.iter().filter(|it| it.ports().is_single());
    singles.map(|port| (port.protocol.number(), port.port.get(), port.target.get()))
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::dataplane::{
        cluster_ips::{DelegatedPort, DelegationReason, ServiceDetails},
        compile::compile,
        diff::diff,
        objects::{Change, Objects},
        routing::{BackendReadiness, ClusterIpRules},
        step::{Step, to_mapped_bytes},
        testing::{example, underlay_state},
    };

    /// Compiles a data plane with one service. Its backends are the first `backends` remote
    /// endpoints of a network, plus one address that no endpoint has.
    fn objects(backends: usize) -> Objects {
        let mut desired = example();
        let vni = desired.remote_endpoints.iter().next().unwrap().vni;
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

    fn kubernetes_state(services: Vec<DesiredService>) -> KubernetesState {
        KubernetesState {
            cluster_ip_rules: ClusterIpRules {
                vni: services[0].vni,
                service_subnets: BTreeSet::new(),
                estimated_service_subnets: BTreeSet::new(),
                former_subnets: BTreeSet::new(),
            },
            services: services.into(),
            details: Default::default(),
        }
    }

    const CLUSTER_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 96, 0, 10));

    /// Compiles [`CLUSTER_IP`] with one group of backends per element of `ports`, and returns the
    /// protocol and port of each map entry.
    fn cluster_ip_entries(ports: &[&str], delegated: &[&str], local: &[IpAddr]) -> Vec<(u8, u16)> {
        let mut maps = objects(0).maps;
        let vni = maps.services.keys().next().unwrap().vni;
        let parts = ports.iter().map(|ports| DesiredService {
            vni: abi::Vni::new(vni).unwrap(),
            name: "kube-system/kube-dns".into(),
            addresses: vec![CLUSTER_IP],
            ports: ports.split(' ').map(|it| it.parse().unwrap()).collect(),
            affinity_seconds: 0,
            readiness: Default::default(),
            published: Vec::new(),
            backends: Vec::new(),
        });
        let mut state = kubernetes_state(parts.collect());
        let reason = DelegationReason::ExternalBackend;
        let delegated = delegated.iter();
        let details = ServiceDetails {
            delegated_ports: delegated
                .map(|it| DelegatedPort::new(CLUSTER_IP, it.parse().unwrap(), reason))
                .collect(),
            backends: Vec::new(),
        };
        state.details.insert("kube-system/kube-dns".into(), details);
        let routing = Routing {
            kubernetes: Some(state),
            ..Routing::default()
        };
        let local = local.iter().copied().collect();
        super::compile(&routing, &local, &mut maps, &mut Vec::new());
        // Established connections need the address entry.
        assert_eq!(address_entries(&routing).count(), 1);
        let keys = maps.services.keys();
        keys.map(|it| (it.protocol as u8, it.port)).collect()
    }

    #[test]
    fn cluster_ip_that_the_host_holds_is_not_load_balanced() {
        let entries = |local| cluster_ip_entries(&["53 53/udp"], &[], &[local]);
        assert_eq!(entries([169, 254, 20, 10].into()).len(), 3);
        assert_eq!(entries(CLUSTER_IP), []);
    }

    #[test]
    fn cluster_ip_has_a_fragment_hint_only_if_all_udp_ports_share_their_backends() {
        let has_hint = |ports: &[&str], delegated: &[&str]| {
            cluster_ip_entries(ports, delegated, &[]).contains(&(ICMP, 0))
        };
        assert!(has_hint(&["53/udp 54/udp", "80"], &["443"]));
        assert!(!has_hint(&["80"], &[]));
        assert!(!has_hint(&["53/udp", "54/udp"], &[]));
        assert!(!has_hint(&["53/udp"], &["54/udp"]));
    }

    #[test]
    fn service_port_range_compiles_to_aligned_blocks_with_an_offset() {
        let mut desired = example();
        let service = DesiredService {
            vni: desired.remote_endpoints.iter().next().unwrap().vni,
            name: "web".into(),
            addresses: vec![Ipv4Addr::new(10, 99, 0, 1).into()],
            ports: ["80", "200-209:100-109", "1-65535/udp"]
                .map(|it| it.parse().unwrap())
                .into(),
            affinity_seconds: 0,
            readiness: Default::default(),
            published: Vec::new(),
            backends: Vec::new(),
        };
        desired.routing.services = vec![service].into();
        let maps = compile(&desired, &underlay_state(&desired))
            .unwrap()
            .objects
            .maps;
        let ports: BTreeSet<_> = maps
            .services
            .keys()
            .map(|it| (it.protocol, it.port))
            .collect();
        assert_eq!(ports, [(ICMP.into(), 0), (TCP.into(), 80)].into());
        let tcp = maps
            .service_ranges
            .iter()
            .filter(|(key, _)| key.protocol == u16::from(TCP));
        let targets =
            tcp.map(|(key, it)| u16::from_be_bytes(key.port).wrapping_add(it.target_port));
        assert_eq!(targets.collect::<BTreeSet<_>>(), [100, 108].into());
        assert_eq!(maps.service_ranges.len(), 2 + 16);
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
    fn readiness_changes_the_list_id_and_every_backend_is_flagged() {
        let mut desired = example();
        let remote = desired.remote_endpoints.iter().next().unwrap().clone();
        let (vni, backend) = (remote.vni, remote.addresses[0]);
        let mut ids = BTreeSet::new();
        for state in ["ready", "last resort", "draining", "not ready"] {
            let only_if = |is: bool| Vec::from_iter(is.then_some(backend));
            let service = DesiredService {
                vni,
                name: "web".into(),
                addresses: vec![Ipv4Addr::new(10, 99, 0, 1).into()],
                ports: Vec::new(),
                affinity_seconds: 0,
                backends: only_if(matches!(state, "ready" | "last resort")),
                readiness: BackendReadiness {
                    draining: only_if(state == "draining"),
                    not_ready: only_if(state == "not ready"),
                    none_ready: state == "last resort",
                },
                published: Vec::new(),
            };
            desired.routing.services = vec![service].into();
            let compiled = compile(&desired, &underlay_state(&desired)).unwrap();
            let maps = compiled.objects.maps;
            let id = maps.services.values().next().unwrap().list;
            assert!(ids.insert(id), "{state}");
            assert_eq!(id & Service::DRAINING, 0);
            assert_eq!(id & Service::NONE_READY != 0, state == "last resort");
            let lists: Vec<_> = maps.backends.keys().map(|key| key.list).collect();
            match state {
                "draining" => assert_eq!(lists, [id | Service::DRAINING]),
                "not ready" => assert!(lists.is_empty()),
                _ => assert_eq!(lists, [id]),
            }
            let flagged = maps.addresses.iter();
            let flagged = flagged.filter(|(_, it)| it.reserved == abi::Address::BACKEND);
            let flagged: Vec<_> = flagged.map(|(key, _)| key.address).collect();
            assert_eq!(flagged, [to_mapped_bytes(backend)], "{state}");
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
        super::compile(&routing, &BTreeSet::new(), &mut maps, &mut problems);
        assert_eq!(maps.backends.len(), MAX_BACKENDS);
        assert!(problems[0].reason.contains("including s2"), "{problems:?}");

        // The draining backends of one service give way to the active backends of another.
        let mut draining = services[0].clone();
        draining.readiness.draining = draining.backends.split_off(1);
        routing.services = vec![draining, services[1].clone()].into();
        super::compile(&routing, &BTreeSet::new(), &mut maps, &mut problems);
        assert_eq!((maps.backends.len(), problems.len()), (20_001, 1));

        // A ClusterIP service whose backends do not fit in the map is not truncated. All its
        // traffic is left to the host's NAT rules.
        let cluster_ip = services.map(|service| DesiredService {
            ports: vec!["80".parse().unwrap()],
            ..service
        });
        routing.services = Default::default();
        routing.kubernetes = Some(kubernetes_state(cluster_ip.to_vec()));
        super::compile(&routing, &BTreeSet::new(), &mut maps, &mut problems);
        assert_eq!((maps.services.len(), maps.backends.len()), (1, 20_000));
        assert!(problems[1].reason.contains("including s2"), "{problems:?}");
    }
}
