//! Compares incremental passes with full compilations, and measures their work.

use std::net::IpAddr;

use overlay_cluster::id::NodeId;
use overlay_ebpf::abi::MacAddr;
use overlay_primitives::shared_map::VISITS;
use proptest::{collection::vec, prelude::*};

use super::*;
use crate::{
    chained::Shaping,
    desired::{Keying, NetnsRef, RemoteEndpoint},
    endpoint_name::host_device_name,
    objects::{AcceptedTraffic, ChainFamily, ForeignChain, Neighbour},
    path::PathKind,
    path_mtu::PathMtu,
    probes::InstalledPaths,
    routing::{DesiredService, FloatingClaim},
    testing::{
        large::{EVENTS, LargeCluster},
        *,
    },
    underlay::UnderlayRoute,
};

/// One change to the inputs of a pass. The numbers come from small ranges, so that changes often
/// concern the same peer or address.
#[derive(Debug, Clone, Copy)]
struct Edit {
    kind: u8,
    peer: u32,
    network: u32,
    host: u8,
    choice: u8,
}

fn any_edit() -> impl Strategy<Value = Edit> {
    let numbers = (0_u8..30, 2_u32..6, 4096_u32..4099, 1_u8..6, 0_u8..12);
    numbers.prop_map(|(kind, peer, network, host, choice)| Edit {
        kind,
        peer,
        network,
        host,
        choice,
    })
}

/// Returns an address that endpoints, services and floating claims compete for.
fn address(host: u8) -> IpAddr {
    [10, 0, 0, host].into()
}

fn mac(host: u8) -> MacAddr {
    MacAddr::from_ipv4([10, 0, 0, host])
}

fn vtep(number: u32) -> IpAddr {
    [192, 0, 2, u8::try_from(number).unwrap()].into()
}

impl Edit {
    fn change_desired(self, desired: &mut DataPlane) {
        let Self { host, choice, .. } = self;
        let (index, vni, other) = (index(self.peer), vni(self.network), choice % 5 + 1);
        let is_at = |it: &RemoteEndpoint| (it.vni, it.mac) == (vni, mac(host));
        let endpoint = |address| RemoteEndpoint {
            vni,
            peer: index,
            mac: mac(host),
            addresses: [address].into(),
        };
        match self.kind {
            0..=2 => {
                let slots = [choice % 3, choice % 3 + 1];
                let transmit = slots.get(usize::from(host / 2)).copied();
                let mut peer = peer(self.peer, &slots, 2, transmit);
                peer.networks.extend((choice < 6).then_some(vni));
                desired.peers.insert(index, peer);
            }
            3 => {
                desired.peers.remove(&index);
                (desired.remote_endpoints).retain(|it| it.peer != index || choice == 0);
            }
            4 => {
                // The peer takes another address. Its owner usually gets this peer's address.
                let Some(old) = desired.peers.get(&index).map(|it| it.vtep) else {
                    return;
                };
                let new = vtep(u32::from(other) + 1);
                for peer in desired.peers.values_mut() {
                    if peer.index == index {
                        peer.vtep = new;
                    } else if peer.vtep == new && host > 1 {
                        peer.vtep = old;
                    }
                }
            }
            5 | 6 => _ = desired.remote_endpoints.insert(endpoint(address(other))),
            7 | 8 => {
                (desired.local_endpoints).retain(|it| (it.vni, it.mac) != (vni, mac(host)));
                desired.remote_endpoints.retain(|it| !is_at(it));
                desired.remote_endpoints.insert(endpoint(address(host)));
            }
            9 => desired.remote_endpoints.retain(|it| !is_at(it)),
            10 => {
                (desired.remote_endpoints).retain(|it| !is_at(it) || choice < 4);
                desired.local_endpoints.push(local(self.network, host));
            }
            11 => (desired.local_endpoints).retain(|it| it.mac != mac(host)),
            12 | 13 => {
                let service = DesiredService {
                    vni,
                    name: format!("service{}", self.peer % 2),
                    addresses: vec![address(self.peer.try_into().unwrap())],
                    ports: Vec::new(),
                    affinity_seconds: 0,
                    backends: vec![address(host), address(other)],
                    readiness: Default::default(),
                    published: Vec::from_iter((choice < 5).then(|| "80".parse().unwrap())),
                };
                let id = service.id();
                let parts = Vec::from_iter((choice < 9).then_some(service));
                desired.routing.services.set(id, parts);
            }
            14 => {
                let claim = FloatingClaim {
                    vni,
                    address: address(other),
                    node: NodeId::from_bytes([1; 16]),
                    mac: mac(host),
                    term: 1,
                };
                desired.routing.floating = Vec::from_iter((choice < 9).then_some(claim));
            }
            15 => {
                let kinds = PathKind::ALL.into_iter().skip(usize::from(choice % 3));
                desired.probes = kinds.map(|it| (it, NetnsRef::Pid(1))).collect();
            }
            16 => desired.path_mtus = [(index, PathMtu::at_most(1400 + u32::from(choice)))].into(),
            17 => {
                let network = desired.networks.get_mut(&vni).unwrap();
                network.mtu = (choice < 2).then_some(1400);
                network.replicate = host % 2 == 0;
            }
            18 => {
                let sizes = &mut desired.settings.map_sizes;
                (sizes.sas, sizes.endpoints) = if choice < 4 {
                    (Some(16), Some(12))
                } else {
                    (Some(99), Some(99))
                };
            }
            26 | 27 => {
                let (id, policy) = policy(host % 3, choice);
                let policy = (choice < 10).then(|| policy.into());
                desired.policies.policies.set(id, policy);
            }
            28 | 29 => {
                let identity = (choice < 10).then(|| identity(choice).into());
                desired.policies.identities.set((vni, mac(host)), identity);
            }
            _ => {}
        }
    }

    fn change_underlay(self, underlay: &mut UnderlayState) {
        let Self { host, choice, .. } = self;
        let device = host_device_name(vni(self.network), mac(host));
        let route = UnderlayRoute::new(
            vec![Neighbour {
                device: ["eth0", "eth1", "wg0"][usize::from(choice % 3)].into(),
                address: vtep([self.peer, 254][usize::from(host % 2)]),
            }],
            1500 - 100 * u32::from(choice % 2),
        );
        let route = (choice < 10).then_some(route);
        match self.kind {
            19..=21 => _ = underlay.routes.set(vtep(self.peer), route),
            22 => {
                let marked = (underlay.marked_routes).get_or_insert(underlay.routes.clone());
                marked.set(vtep(self.peer), route);
            }
            23 => {
                let shaping = Shaping {
                    to_container: choice < 6,
                    from_container: choice % 2 == 0,
                };
                underlay.shaping = [(device, shaping)].into();
            }
            24 => match choice {
                0..4 => underlay.missing_endpoints = [device].into(),
                4..6 => _ = underlay.devices.insert(format!("veth{host}")),
                6..8 => underlay.disable_xfrm = [format!("eth{}", host % 3)].into(),
                8 => underlay.foreign_chains.clear(),
                9 if host % 2 == 0 => underlay.features.netkit ^= true,
                9 => underlay.has_tunnel ^= true,
                _ => underlay.local_addresses = [address(host)].into(),
            },
            _ => {}
        }
    }

    /// Removes an object as other software would. Returns whether this edit is of that kind.
    fn tamper(self, objects: &mut Objects) -> bool {
        let remote = vtep(self.peer);
        match (self.kind, self.choice % 4) {
            (25, 0) => objects.states.retain(|key, _| key.destination != remote),
            (25, 1) => (objects.policies).retain(|key, _| key.destination != Some(remote)),
            (25, 2) => objects.maps.sas.retain(|_, sa| sa.peer != self.peer),
            (25, _) => objects.attachments.retain(|it| !it.program.is_audit()),
            _ => return false,
        }
        true
    }
}

fn initial_state() -> (DataPlane, KernelSnapshot) {
    let mut desired = example();
    desired.networks.insert(vni(4098), network(4098, false));
    for number in [4, 5] {
        let peer = peer(number, &[0], 1, Some(0));
        desired.peers.insert(peer.index, peer);
    }
    let mut underlay = underlay_state(&desired);
    underlay.devices.insert("wg0".into());
    underlay.layer3.insert("wg0".into());
    underlay.foreign_chains.insert(ForeignChain {
        family: ChainFamily::Ip,
        table: "filter".into(),
        chain: "INPUT".into(),
        traffic: AcceptedTraffic::Esp,
    });
    let objects = Objects::default();
    (desired, KernelSnapshot { objects, underlay })
}

fn without_keys(mut objects: Objects) -> Objects {
    for state in objects.states.values_mut() {
        state.keying = Keying::Adopted;
    }
    objects
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 100, ..ProptestConfig::default() })]

    /// Each pass has some edits, perhaps a failing step, and is perhaps followed by key erasure.
    #[test]
    fn incremental_passes_equal_full_compilations(
        passes in vec((vec(any_edit(), 1..4), 0_usize..40, any::<bool>()), 1..30),
    ) {
        let (mut desired, mut known) = initial_state();
        let (mut kernel, mut planner) = (SimulatedKernel::default(), Planner::default());
        let (mut paths, mut is_tampered) = (InstalledPaths::default(), false);
        for (edits, failing, erases_keys) in passes {
            let previous = desired.clone();
            for edit in edits {
                edit.change_desired(&mut desired);
                edit.change_underlay(&mut known.underlay);
                is_tampered |= edit.tamper(&mut known.objects) && edit.tamper(&mut kernel.objects);
            }
            let full = plan(&desired, &known.underlay, &known.objects, &kernel.used_keys);
            let incremental = match (planner.plan(&mut kernel, &desired, &known), full) {
                (Ok(incremental), Ok(mut full)) => {
                    full.desired = without_keys(full.desired);
                    prop_assert_eq!(&incremental, &full);
                    incremental
                }
                (Err(ReconcileError::Invalid(incremental)), Err(full)) => {
                    prop_assert_eq!(incremental, full);
                    desired = previous;
                    let Ok(valid) = planner.plan(&mut kernel, &desired, &known) else {
                        continue;
                    };
                    valid
                }
                different => return Err(TestCaseError::fail(format!("{different:?}"))),
            };
            kernel.failing = [kernel.executed + failing].into();
            let (current, report) = (&mut known.objects, &mut ReconcileReport::default());
            expect_ready(planner.execute(&mut kernel, current, incremental, report, &mut || false));
            if erases_keys {
                planner.compiler.erase_keys(&mut desired.peers);
                prop_assert!(!desired.peers.values().any(|peer| peer.has_keys()));
            }
            prop_assert_eq!(&known.objects, &without_keys(kernel.objects.clone()));
            prop_assert!(kernel.installed.values().all(|&times| times == 1));
            prop_assert!(is_tampered || kernel.violations.is_empty(), "{:?}", kernel.violations);

            let mut all = InstalledPaths::default();
            all.update(&known.objects, desired.node.index);
            paths.update(&known.objects, desired.node.index);
            prop_assert_eq!(&paths.mtus, &all.mtus);
            prop_assert_eq!(&paths.keyless_peers, &all.keyless_peers);
        }
    }
}

/// Returns the number of table accesses in the pass for each of the [`EVENTS`].
fn work_per_event(peers: u32, local_endpoints: u8) -> Vec<usize> {
    overlay_primitives::shared_map::USES_TINY_CHUNKS.set(true);
    let mut cluster = LargeCluster::new(peers, local_endpoints);
    let measure = |event: &large::Event| {
        (event.change)(&mut cluster.desired);
        let before = VISITS.get();
        assert!(cluster.apply() > 0, "{}", event.name);
        VISITS.get() - before
    };
    let work = EVENTS.iter().map(measure).collect();
    println!("{peers} peers, {local_endpoints} local endpoints: {work:?}");
    work
}

#[test]
fn work_of_a_pass_does_not_grow_with_the_cluster() {
    let (small, large) = (work_per_event(20, 2), work_per_event(1020, 2));
    for ((event, small), large) in EVENTS.iter().zip(small).zip(large) {
        // Before a policy is removed, the guard reads the entry of every peer once.
        let removes_policies = ["peer retires its old SAs", "peer leaves"].contains(&event.name);
        let scan = if removes_policies { 1000 } else { 0 };
        // Chunk sizes vary. Another scan of the peers would add 4,000 accesses.
        assert!(
            large < small + scan + 500,
            "{}: {small}, {large}",
            event.name
        );
    }
}

#[test]
fn work_of_a_remote_change_does_not_grow_with_the_local_endpoints() {
    let (few, many) = (work_per_event(20, 2), work_per_event(20, 250));
    for ((event, few), many) in EVENTS.iter().zip(few).zip(many) {
        let is_local = event.name.starts_with("local");
        assert!(
            is_local || many < few + 200,
            "{}: {few}, {many}",
            event.name
        );
    }
}
