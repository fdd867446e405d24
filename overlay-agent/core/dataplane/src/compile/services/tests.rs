use std::{net::Ipv4Addr, num::NonZeroU16};

use overlay_ebpf::{
    abi::Service,
    packet::ip_protocol::{ICMP, TCP},
};
use proptest::prelude::*;

use super::*;
use crate::{
    cluster_ips::{DelegatedPort, DelegationReason, ServiceDetails},
    compile::compile,
    diff::diff,
    objects::{Change, Objects},
    routing::{BackendReadiness, ClusterIpRules, DesiredService, OrchestratorServices},
    step::{Step, to_mapped_bytes},
    testing::{example, underlay_state},
};

/// Compiles the services from scratch.
fn compile_services(
    routing: &Routing,
    local_addresses: &BTreeSet<IpAddr>,
    maps: &mut MapEntries,
    problems: &mut Vec<Problem>,
) -> ServiceState {
    let mut state = ServiceState::default();
    state.update(routing, local_addresses, maps, problems);
    state
}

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

fn orchestrator_services(services: Vec<DesiredService>) -> OrchestratorServices {
    OrchestratorServices {
        cluster_ip_rules: ClusterIpRules {
            vni: services[0].vni,
            service_subnets: BTreeSet::new(),
            estimated_service_subnets: BTreeSet::new(),
            former_subnets: BTreeSet::new(),
            routed: Default::default(),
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
    let mut state = orchestrator_services(parts.collect());
    let reason = DelegationReason::ExternalBackend;
    let delegated = delegated.iter();
    let details = ServiceDetails {
        delegated_ports: delegated
            .map(|it| DelegatedPort::new(CLUSTER_IP, it.parse().unwrap(), reason))
            .collect(),
        ..ServiceDetails::default()
    };
    state.details.insert("kube-system/kube-dns".into(), details);
    let routing = Routing {
        orchestrated: Some(state),
        ..Routing::default()
    };
    let local = local.iter().copied().collect();
    compile_services(&routing, &local, &mut maps, &mut Vec::new());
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
fn external_address_that_the_host_holds_has_entries_only_for_its_ports() {
    let (mut maps, address) = (objects(0).maps, IpAddr::from([192, 0, 2, 1]));
    let vni = abi::Vni::new(maps.services.keys().next().unwrap().vni).unwrap();
    let mut state = orchestrator_services(vec![DesiredService {
        vni,
        name: "shop/dns".into(),
        addresses: vec![address],
        ports: vec!["53/udp".parse().unwrap()],
        affinity_seconds: 0,
        readiness: Default::default(),
        published: Vec::new(),
        backends: Vec::new(),
    }]);
    let details = ServiceDetails {
        external_addresses: [address].into(),
        ..ServiceDetails::default()
    };
    state.details.insert("shop/dns".into(), details);
    let udp = crate::cluster_ips::PortProtocol::Udp.number();
    assert_eq!(state.external_service(address, udp, 53), Some("shop/dns"));
    assert_eq!(state.external_service(address, TCP, 53), None);
    let routing = Routing {
        orchestrated: Some(state),
        ..Routing::default()
    };
    compile_services(&routing, &[address].into(), &mut maps, &mut Vec::new());
    let keys = maps.services.keys().map(|it| (it.protocol as u8, it.port));
    assert_eq!(Vec::from_iter(keys), [(udp, 53)]);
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
    let targets = tcp.map(|(key, it)| u16::from_be_bytes(key.port).wrapping_add(it.target_port));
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
                ..BackendReadiness::default()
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
    let (mut maps, limits) = (
        objects(0).maps,
        Limits {
            backends: 32,
            ..LIMITS
        },
    );
    let vni = maps.services.keys().next().unwrap().vni;
    let service = |number: u32| {
        let backends = (0..20).map(|n| Ipv4Addr::from_bits(number << 24 | n).into());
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
    compile_within(limits, &routing, &mut maps, &mut problems);
    assert_eq!(maps.backends.len(), 32);
    assert!(problems[0].reason.contains("including s2"), "{problems:?}");

    // The draining backends of one service give way to the active backends of another.
    let mut draining = services[0].clone();
    draining.readiness.draining = draining.backends.split_off(1);
    routing.services = vec![draining, services[1].clone()].into();
    compile_within(limits, &routing, &mut maps, &mut problems);
    assert_eq!((maps.backends.len(), problems.len()), (21, 1));

    // A ClusterIP service whose backends do not fit in the map is not truncated. All its
    // traffic is left to the host's NAT rules.
    let cluster_ip = services.map(|service| DesiredService {
        ports: vec!["80".parse().unwrap()],
        ..service
    });
    routing.services = Default::default();
    routing.orchestrated = Some(orchestrator_services(cluster_ip.to_vec()));
    compile_within(limits, &routing, &mut maps, &mut problems);
    assert_eq!((maps.services.len(), maps.backends.len()), (1, 20));
    assert!(problems[1].reason.contains("including s2"), "{problems:?}");
}

fn compile_within(
    limits: Limits,
    routing: &Routing,
    maps: &mut MapEntries,
    problems: &mut Vec<Problem>,
) {
    ServiceState::default().update_within(limits, routing, &BTreeSet::new(), maps, problems);
}

/// The address, ports, active backends and draining backends of one part of a service.
type PartSpec = (u8, usize, BTreeSet<u8>, BTreeSet<u8>);

#[derive(Debug, Clone)]
enum Event {
    Service {
        is_cluster_ip: bool,
        name: u8,
        parts: Vec<PartSpec>,
    },
    ToggleEndpoint(u8),
    ToggleLocalAddress(u8),
    ToggleDelegatedPort(u8),
    /// Gives one backend of a ClusterIP its own port, and the others port 80.
    TargetPort {
        name: u8,
        backend: u8,
    },
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let backends = |max| prop::collection::btree_set(0..5_u8, 0..max);
    let parts = prop::collection::vec((0..5_u8, 0..5_usize, backends(4_usize), backends(2)), 0..3);
    let service =
        (any::<bool>(), 0..3_u8, parts).prop_map(|(is_cluster_ip, name, parts)| Event::Service {
            is_cluster_ip,
            name,
            parts,
        });
    let event = prop_oneof![
        4 => service,
        3 => (0..5_u8).prop_map(Event::ToggleEndpoint),
        1 => (0..5_u8).prop_map(Event::ToggleLocalAddress),
        1 => (0..3_u8).prop_map(Event::ToggleDelegatedPort),
        2 => (0..3_u8, 0..5_u8).prop_map(|(name, backend)| Event::TargetPort { name, backend }),
    ];
    prop::collection::vec(event, 1..40)
}

fn service_ip(number: u8) -> IpAddr {
    [10, 96, 0, number].into()
}

fn backend_ip(number: u8) -> IpAddr {
    [10, 77, 0, number].into()
}

fn target(backend: u8, port: u16) -> (IpAddr, NonZeroU16) {
    (backend_ip(backend), NonZeroU16::new(port).unwrap())
}

fn part(vni: Vni, name: u8, (address, ports, active, draining): PartSpec) -> DesiredService {
    let ports = ["", "80", "53/udp", "80:81 54/udp", "200-209"][ports].split_whitespace();
    DesiredService {
        vni,
        name: name.to_string(),
        addresses: vec![service_ip(address)],
        ports: ports.map(|it| it.parse().unwrap()).collect(),
        affinity_seconds: 0,
        backends: active.into_iter().map(backend_ip).collect(),
        readiness: BackendReadiness {
            draining: draining.into_iter().map(backend_ip).collect(),
            ..BackendReadiness::default()
        },
        published: Vec::new(),
    }
}

fn apply(event: Event, routing: &mut Routing, local: &mut BTreeSet<IpAddr>, maps: &mut MapEntries) {
    let orchestrated = routing.orchestrated.as_mut().unwrap();
    let vni = orchestrated.cluster_ip_rules.vni;
    match event {
        Event::Service {
            is_cluster_ip,
            name,
            parts,
        } => {
            let table = match is_cluster_ip {
                true => &mut orchestrated.services,
                false => &mut routing.services,
            };
            let parts = parts.into_iter().map(|it| part(vni, name, it));
            table.set((vni, name.to_string().into()), parts.collect());
        }
        Event::TargetPort { name, backend } => {
            let id = (vni, name.to_string().into());
            let mut parts = orchestrated.services.get(&id).to_vec();
            for part in &mut parts {
                let ports = (0..5).map(|it| target(it, 80 + u16::from(it == backend)));
                part.readiness.target_ports = ports.collect();
            }
            orchestrated.services.set(id, parts);
        }
        Event::ToggleEndpoint(number) => {
            let key = abi::AddressKey {
                vni: vni.get(),
                address: to_mapped_bytes(backend_ip(number)),
            };
            if maps.addresses.remove(&key).is_none() {
                maps.addresses.insert(
                    key,
                    abi::Address {
                        mac: [2; 6],
                        reserved: [0; 2],
                    },
                );
            }
        }
        Event::ToggleLocalAddress(number) => {
            if !local.remove(&service_ip(number)) {
                local.insert(service_ip(number));
            }
        }
        Event::ToggleDelegatedPort(name) => {
            let port = DelegatedPort::new(
                CLUSTER_IP,
                "9/udp".parse().unwrap(),
                DelegationReason::SeveralTargets,
            );
            if orchestrated.details.remove(&name.to_string()).is_none() {
                let details = ServiceDetails {
                    delegated_ports: vec![port],
                    ..ServiceDetails::default()
                };
                orchestrated.details.insert(name.to_string(), details);
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn incremental_service_compilation_equals_a_full_one(events in events(), is_tight: bool) {
        let limits = if is_tight { Limits { ports: 8, backends: 5 } } else { LIMITS };
        let mut maps = objects(0).maps;
        let vni = Vni::new(maps.services.keys().next().unwrap().vni).unwrap();
        let first = part(vni, 0, (0, 1, [0].into(), [1].into()));
        let mut routing = Routing { orchestrated: Some(orchestrator_services(vec![first])), ..Routing::default() };
        let (mut state, mut local) = (ServiceState::default(), BTreeSet::new());
        for event in events {
            let before = routing.clone();
            apply(event, &mut routing, &mut local, &mut maps);
            let (mut problems, mut expected_problems) = (Vec::new(), Vec::new());
            state.update_within(limits, &routing, &local, &mut maps, &mut problems);

            // A stored copy has indexes that are built from scratch.
            let stored: Routing = serde_json::from_str(&serde_json::to_string(&routing).unwrap()).unwrap();
            let mut expected = MapEntries {
                networks: maps.networks.clone(),
                addresses: maps.addresses.clone(),
                ..MapEntries::default()
            };
            let mut full = ServiceState::default();
            full.update_within(limits, &stored, &local, &mut expected, &mut expected_problems);
            prop_assert_eq!(&maps.services, &expected.services);
            prop_assert_eq!(&maps.service_ranges, &expected.service_ranges);
            prop_assert_eq!(&maps.backends, &expected.backends);
            prop_assert_eq!((&state, problems), (&full, expected_problems));

            let changed = before.changed_service_addresses(&routing);
            for address in (0..5).flat_map(|it| [(vni, service_ip(it)), (vni, backend_ip(it))]) {
                let roles = |it: &Routing| (it.is_service_address(address), it.is_backend(address));
                prop_assert_eq!(roles(&routing), roles(&stored));
                prop_assert!(roles(&routing) == roles(&before) || changed.contains(&address));
            }
        }
    }
}

/// Compiles a ClusterIP with the active backends 0 to 2 and the draining backend 3, within
/// `capacity` entries of `backends`. Backend 1 is unreachable.
fn compile_with_target_ports(ports: &[u16], capacity: usize) -> MapEntries {
    let mut maps = objects(0).maps;
    let vni = Vni::new(maps.services.keys().next().unwrap().vni).unwrap();
    let mut service = part(vni, 0, (0, 1, [0, 1, 2].into(), [3].into()));
    let targets = (0..).zip(ports).map(|(it, port)| target(it, *port));
    service.readiness.target_ports = targets.collect();
    let mut routing = Routing {
        orchestrated: Some(orchestrator_services(vec![service])),
        ..Routing::default()
    };
    for event in [0, 2, 3].map(Event::ToggleEndpoint) {
        apply(event, &mut routing, &mut BTreeSet::new(), &mut maps);
    }
    let limits = Limits {
        backends: capacity,
        ..LIMITS
    };
    compile_within(limits, &routing, &mut maps, &mut Vec::new());
    maps
}

#[test]
fn target_ports_are_stored_at_the_positions_of_their_backends() {
    let maps = compile_with_target_ports(&[8000, 8001, 8002, 8003], 6);
    let service = *maps.services.values().next().unwrap();
    assert_eq!((service.target_port, service.backends), (0, 2));
    let (active, draining) = (service.list, service.list | Service::DRAINING);
    for (list, position, backend) in [(active, 0, 0), (active, 1, 2), (draining, 0, 3)] {
        let key = abi::BackendKey { list, position };
        let (address, port) = (&maps.backends[&key], &maps.backends[&key.target_port_key()]);
        assert_eq!(address.bytes, to_mapped_bytes(backend_ip(backend)));
        assert_eq!(port.words()[0], 8000 + u64::from(backend));
    }
}

#[test]
fn changed_target_port_changes_the_list_id() {
    let variants: [&[u16]; 4] = [&[], &[1, 1, 1, 2], &[1, 1, 2, 2], &[1, 1, 1, 3]];
    let ids = variants.map(|ports| {
        let maps = compile_with_target_ports(ports, 6);
        let service = *maps.services.values().next().unwrap();
        service.list
    });
    assert_eq!(BTreeSet::from(ids).len(), 4);
}

#[test]
fn target_ports_count_toward_the_capacity_of_the_backends_map() {
    let entries = |capacity| {
        compile_with_target_ports(&[1, 1, 2, 2], capacity)
            .backends
            .len()
    };
    assert_eq!([6, 5, 3].map(entries), [6, 4, 0]);
}

#[test]
fn backend_without_a_target_port_is_not_used() {
    let maps = compile_with_target_ports(&[8000], 6);
    assert_eq!(maps.services.values().next().unwrap().backends, 1);
    assert_eq!(maps.backends.len(), 2);
}

#[test]
fn one_changed_endpoint_or_service_affects_only_its_service_addresses() {
    let mut maps = objects(0).maps;
    let vni = Vni::new(maps.services.keys().next().unwrap().vni).unwrap();
    let parts = (0..200).map(|it| part(vni, it, (it, 1, [it / 2].into(), BTreeSet::new())));
    let mut routing = Routing {
        orchestrated: Some(orchestrator_services(parts.collect())),
        ..Routing::default()
    };
    let mut local = BTreeSet::new();
    let before = Inputs::new(&routing, &local, &maps);
    let removal = Event::Service {
        is_cluster_ip: true,
        name: 99,
        parts: Vec::new(),
    };
    for event in [Event::ToggleEndpoint(7), removal] {
        apply(event, &mut routing, &mut local, &mut maps);
    }
    let after = Inputs::new(&routing, &local, &maps);
    let affected = before.affected(&after, &before.toggled_addresses(&after));
    assert_eq!(
        affected,
        Some([14, 15, 99].map(|it| (vni, service_ip(it))).into())
    );
}

#[test]
fn unchanged_backends_are_not_looked_up_again() {
    let work = |backends: u8| {
        let mut maps = objects(0).maps;
        let vni = Vni::new(maps.services.keys().next().unwrap().vni).unwrap();
        let service = part(vni, 0, (0, 1, (0..backends).collect(), BTreeSet::new()));
        let mut routing = Routing {
            orchestrated: Some(orchestrator_services(vec![service])),
            ..Routing::default()
        };
        let mut local = BTreeSet::new();
        for number in 0..backends {
            apply(
                Event::ToggleEndpoint(number),
                &mut routing,
                &mut local,
                &mut maps,
            );
        }
        let mut state = compile_services(&routing, &local, &mut maps, &mut Vec::new());
        let listed = maps.backends.len();
        apply(
            Event::ToggleEndpoint(0),
            &mut routing,
            &mut local,
            &mut maps,
        );
        let before = overlay_primitives::shared_map::VISITS.get();
        state.update(&routing, &local, &mut maps, &mut Vec::new());
        assert_eq!(maps.backends.len(), listed - 1);
        overlay_primitives::shared_map::VISITS.get() - before
    };
    // Each backend is read from the old list, removed from it, and added to the new list.
    let (few, many) = (work(20), work(220));
    assert!(many < few + 200 * 3 + 100, "{few}, {many}");
}
