//! A cluster of any size and its common changes, for measuring the work of a pass.

use std::{convert::Infallible, net::Ipv4Addr};

use overlay_ebpf::abi::MacAddr;
use overlay_primitives::shared_map::SharedSet;

use super::{example, expect_ready, index, local, peer, sa, underlay_state, vni};
use crate::{
    desired::{DataPlane, Direction, NetnsRef, Peer, RemoteEndpoint},
    key_id::KeyId,
    objects::Objects,
    path::PathKind,
    reconcile::{Kernel, KernelSnapshot, Planner, apply_incremental},
    routing::DesiredService,
    step::Step,
    underlay::UnderlayState,
};

/// The encrypted network of [`example`], which has all endpoints.
const NETWORK: u32 = 4096;
const ENDPOINTS_PER_PEER: u32 = 30;
/// The number of the peer that joins and leaves.
const NEWCOMER: u32 = 20_000;

/// A change to a [`LargeCluster`].
pub struct Event {
    pub name: &'static str,
    pub change: fn(&mut DataPlane),
}

/// The common changes. Applying all events in order restores the initial data plane.
pub const EVENTS: [Event; 13] = [
    Event {
        name: "peer joins",
        change: |it| set_peer(it, &[0], 0),
    },
    Event {
        name: "remote endpoint appears",
        change: |it| _ = it.remote_endpoints.insert(endpoint(NEWCOMER, 0)),
    },
    Event {
        name: "service gains a backend",
        change: |it| set_service(it, 2, &[2, NEWCOMER]),
    },
    Event {
        name: "service loses a backend",
        change: |it| set_service(it, 2, &[2]),
    },
    Event {
        name: "remote endpoint disappears",
        change: |it| _ = it.remote_endpoints.remove(&endpoint(NEWCOMER, 0)),
    },
    Event {
        name: "backend's endpoint disappears",
        change: |it| _ = it.remote_endpoints.remove(&endpoint(2, 0)),
    },
    Event {
        name: "backend's endpoint returns",
        change: |it| _ = it.remote_endpoints.insert(endpoint(2, 0)),
    },
    Event {
        name: "local endpoint is attached",
        change: |it| it.local_endpoints.push(local(NETWORK, 254)),
    },
    Event {
        name: "local endpoint is detached",
        change: |it| _ = it.local_endpoints.pop(),
    },
    Event {
        name: "peer gets new SAs",
        change: |it| set_peer(it, &[0, 1], 0),
    },
    Event {
        name: "peer switches its slot",
        change: |it| set_peer(it, &[0, 1], 1),
    },
    Event {
        name: "peer retires its old SAs",
        change: |it| set_peer(it, &[1], 1),
    },
    Event {
        name: "peer leaves",
        change: |it| _ = it.peers.remove(&index(NEWCOMER)),
    },
];

fn numbered_peer(number: u32, slots: &[u8], transmit: u8) -> Peer {
    let mut peer = peer(2, &[], 4, Some(transmit));
    for &slot in slots {
        for (lane, direction) in (0..4).flat_map(|it| [(it, Direction::Out), (it, Direction::In)]) {
            peer.sas.push(sa(direction, number, slot, lane, 0));
        }
    }
    Peer {
        index: index(number),
        name: format!("node{number}"),
        vtep: Ipv4Addr::from_bits(0xac10_0000 + number).into(),
        udp: None,
        networks: [vni(NETWORK)].into(),
        ..peer
    }
}

fn set_peer(desired: &mut DataPlane, slots: &[u8], transmit: u8) {
    let peer = numbered_peer(NEWCOMER, slots, transmit);
    desired.peers.insert(peer.index, peer);
}

fn endpoint(peer: u32, number: u32) -> RemoteEndpoint {
    let address = Ipv4Addr::from_bits(0x0b00_0000 + (peer << 8) + number);
    RemoteEndpoint {
        vni: vni(NETWORK),
        peer: index(peer),
        mac: MacAddr::from_ipv4(address.octets()),
        addresses: [address.into()].into(),
    }
}

/// Sets a service whose backends are the first endpoints of `peers`.
fn set_service(desired: &mut DataPlane, number: u32, peers: &[u32]) {
    let backends = peers.iter().map(|it| endpoint(*it, 0).addresses[0]);
    let service = DesiredService {
        vni: vni(NETWORK),
        name: format!("service{number}"),
        addresses: vec![Ipv4Addr::from_bits(0x0c00_0000 + number).into()],
        ports: Vec::new(),
        affinity_seconds: 0,
        backends: backends.collect(),
        readiness: Default::default(),
        published: Vec::new(),
    };
    desired.routing.services.set(service.id(), vec![service]);
}

/// One node's reconciler in a cluster in which each peer has 8 SAs, 30 endpoints and 2 services.
pub struct LargeCluster {
    pub desired: DataPlane,
    known: KernelSnapshot,
    planner: Planner,
}

impl LargeCluster {
    pub fn new(peers: u32, local_endpoints: u8) -> Self {
        let numbers = 2..peers + 2;
        let endpoints = |peer| (0..ENDPOINTS_PER_PEER).map(move |number| endpoint(peer, number));
        let peers = numbers.clone().map(|it| numbered_peer(it, &[0], 0));
        let mut desired = DataPlane {
            peers: peers.map(|peer| (peer.index, peer)).collect(),
            local_endpoints: (1..=local_endpoints).map(|it| local(NETWORK, it)).collect(),
            remote_endpoints: numbers.clone().flat_map(endpoints).collect(),
            probes: [(PathKind::Encrypted, NetnsRef::Name("probes".into()))].into(),
            ..example()
        };
        desired.settings.map_sizes.endpoints = Some(1 << 18);
        for number in numbers {
            set_service(&mut desired, number, &[number]);
            set_service(&mut desired, NEWCOMER + number, &[number]);
        }
        let mut with_newcomer = desired.clone();
        set_peer(&mut with_newcomer, &[0], 0);
        let known = KernelSnapshot {
            objects: Objects::default(),
            underlay: underlay_state(&with_newcomer),
        };
        let mut cluster = Self {
            desired,
            known,
            planner: Planner::default(),
        };
        // The second pass follows the erasure of the keys.
        cluster.apply();
        cluster.apply();
        cluster
    }

    /// Makes the next pass compile everything.
    pub fn forget(&mut self) {
        self.planner = Planner::default();
    }

    /// Runs one pass, and returns the number of its steps.
    pub fn apply(&mut self) -> usize {
        let (known, planner, kernel) = (&mut self.known, &mut self.planner, &mut AcceptingKernel);
        let pass = apply_incremental(kernel, &self.desired, known, planner, || false);
        let report = expect_ready(pass).unwrap();
        assert!(
            report.is_complete(),
            "{:?} {:?}",
            report.failed,
            report.problems
        );
        planner.compiler.erase_keys(&mut self.desired.peers);
        report.done.len()
    }
}

/// A kernel that accepts every step and does no work.
pub(crate) struct AcceptingKernel;

impl Kernel for AcceptingKernel {
    type Error = Infallible;

    async fn underlay_state(&mut self, _: &DataPlane) -> Result<UnderlayState, Infallible> {
        unreachable!("an incremental pass observes nothing")
    }

    async fn observe(&mut self) -> Result<Objects, Infallible> {
        unreachable!("an incremental pass observes nothing")
    }

    fn used_keys(&mut self) -> Result<SharedSet<KeyId>, Infallible> {
        Ok(SharedSet::default())
    }

    async fn execute(&mut self, _: &Step) -> Result<(), Infallible> {
        Ok(())
    }
}
