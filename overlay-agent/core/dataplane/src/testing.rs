//! Test fixtures: sample data planes and a simulated in-memory kernel.

pub mod large;
#[cfg(test)]
pub mod policies;
pub mod policy_cluster;
mod policy_lookup;
#[cfg(test)]
pub mod policy_strategies;
mod safety;
#[cfg(test)]
mod strategies;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    pin::pin,
    task::{Context, Poll, Waker},
};

use overlay_ebpf::abi::{Epoch, Lane, MacAddr, PeerIndex, Slot, Vni};
use overlay_primitives::{secret::KeyMaterial, shared_map::SharedSet};

use super::{desired::*, key_id::KeyId, objects::*, reconcile::Kernel, step::Step, underlay::*};

pub use self::safety::{step_block_reason, violations};
#[cfg(test)]
pub use self::{
    policies::{identity, policy},
    strategies::any_data_plane,
};

pub fn index(index: u32) -> PeerIndex {
    PeerIndex::new(index).unwrap()
}

pub fn vni(vni: u32) -> Vni {
    Vni::new(vni).unwrap()
}

pub fn network(number: u32, encrypted: bool) -> DesiredNetwork {
    DesiredNetwork {
        name: format!("net{number}"),
        vni: vni(number),
        encrypted,
        replicate: false,
        mtu: None,
        mtu_at_most: None,
        mixed: false,
        proposed: None,
        subnets: Vec::new(),
    }
}

/// Returns a deterministic key that is unique to the given SA and `variant`.
pub fn key(direction: Direction, peer: u32, slot: u8, lane: u8, variant: u8) -> KeyMaterial {
    let mut bytes = [0; KeyMaterial::LEN];
    bytes[..8].copy_from_slice(&[
        u8::from(direction == Direction::Out),
        peer.to_be_bytes()[2],
        peer.to_be_bytes()[3],
        slot,
        lane,
        variant,
        0x5a,
        0xa5,
    ]);
    KeyMaterial::new(bytes)
}

pub fn sa(direction: Direction, peer: u32, slot: u8, lane: u8, variant: u8) -> SecurityAssociation {
    SecurityAssociation {
        direction,
        epoch: Epoch::new(u32::from(slot)),
        slot: Slot::new(slot),
        lane: Lane::new(lane).unwrap(),
        sender_generation: 1,
        receiver_generation: 1,
        keying: Keying::Keyed(key(direction, peer, slot, lane, variant)),
    }
}

/// Returns a peer with inbound and outbound SAs for each key slot in `slots`. This node sends to
/// the peer in key slot `transmit`.
pub fn peer(number: u32, slots: &[u8], lanes: u8, transmit: Option<u8>) -> Peer {
    let mut sas = Vec::new();
    for &slot in slots {
        for lane in 0..lanes {
            sas.push(sa(Direction::Out, number, slot, lane, 0));
            sas.push(sa(Direction::In, number, slot, lane, 0));
        }
    }
    Peer {
        index: index(number),
        name: format!("node{number}"),
        vtep: format!("192.0.2.{number}").parse().unwrap(),
        udp: None,
        networks: BTreeSet::new(),
        transmit: transmit.map(|slot| Transmit {
            epoch: Epoch::new(u32::from(slot)),
            slot: Slot::new(slot),
            lanes,
        }),
        sas,
    }
}

pub fn local(number: u32, host: u8) -> LocalEndpoint {
    LocalEndpoint {
        vni: vni(number),
        name: format!("local{number}-{host}"),
        netns: NetnsRef::Name(format!("ns{host}")),
        interface: format!("eth{}", number - 4096),
        mac: MacAddr::from_ipv4([10, 0, 0, host]),
        addresses: vec![(format!("10.0.0.{host}").parse().unwrap(), 24)],
        routes: Vec::new(),
        labels: Default::default(),
        exposed: Default::default(),
    }
}

/// Returns a route for an endpoint from [`local`]. Each network `number` has a different
/// destination.
pub fn route(number: u32, via: Option<u8>) -> Route {
    let to = format!("10.{}.0.0", number - 4000).parse().unwrap();
    Route::unicast((to, 16), via.map(|host| [10, 0, 0, host].into()))
}

pub fn remote(number: u32, peer: u32, host: u8) -> RemoteEndpoint {
    RemoteEndpoint {
        vni: vni(number),
        peer: index(peer),
        mac: MacAddr::from_ipv4([10, 0, 1, host]),
        addresses: [format!("10.0.1.{host}").parse().unwrap()].into(),
    }
}

/// Modifies the first remote endpoint of `desired`.
pub fn change_first_remote(desired: &mut DataPlane, change: impl FnOnce(&mut RemoteEndpoint)) {
    let mut endpoint = desired.remote_endpoints.iter().next().unwrap().clone();
    desired.remote_endpoints.remove(&endpoint);
    change(&mut endpoint);
    desired.remote_endpoints.insert(endpoint);
}

/// Returns the data plane of node 1, with one encrypted and one plain network. Peer 2 shares both
/// networks, and peer 3 shares only the plain one.
pub fn example() -> DataPlane {
    DataPlane {
        node: LocalNode {
            index: index(1),
            name: "node1".into(),
            vteps: vec!["192.0.2.1".parse().unwrap()],
            udp_port: None,
        },
        settings: DataPlaneSettings::default(),
        networks: [network(4096, true), network(4097, false)]
            .map(|network| (network.vni, network))
            .into(),
        peers: [peer(2, &[0], 2, Some(0)), peer(3, &[], 0, None)]
            .map(|peer| (peer.index, peer))
            .into(),
        local_endpoints: vec![local(4096, 1), local(4097, 2)],
        remote_endpoints: [remote(4096, 2, 1), remote(4097, 2, 2), remote(4097, 3, 3)]
            .into_iter()
            .collect(),
        probes: BTreeMap::new(),
        path_mtus: BTreeMap::new(),
        spans_sites: false,
        relay_links: Default::default(),
        policies: Default::default(),
        routing: Default::default(),
    }
}

/// Returns the underlay state of a host that supports encrypted networks and has a route to every
/// peer of `desired`.
pub fn underlay_state(desired: &DataPlane) -> UnderlayState {
    let route = |vtep: IpAddr| {
        UnderlayRoute::new(
            vec![Neighbour {
                device: "eth0".into(),
                address: vtep,
            }],
            1500,
        )
    };
    UnderlayState {
        routes: desired
            .peers
            .values()
            .map(|peer| (peer.vtep, route(peer.vtep)))
            .collect(),
        devices: ["eth0".to_owned(), "eth1".to_owned()].into(),
        features: KernelFeatures {
            tcx: true,
            decap_l3: true,
            redirect_peer: true,
            netkit: false,
            ipsec: true,
            esp_gso: true,
            ipv6: true,
            force_forwarding: false,
            nft: true,
            nft_socket: true,
        },
        vteps: desired
            .node
            .vteps
            .iter()
            .map(|&vtep| {
                let device = VtepDevice {
                    device: "eth0".into(),
                    mtu: 1500,
                };
                (vtep, device)
            })
            .collect(),
        accept_ra: ["eth0".to_owned()].into(),
        ..UnderlayState::default()
    }
}

/// Polls a future once and returns its result. Panics if the future is pending, which the futures
/// of [`SimulatedKernel`] never are.
pub fn expect_ready<T>(future: impl Future<Output = T>) -> T {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result,
        Poll::Pending => panic!("the future is pending"),
    }
}

/// An in-memory kernel that applies steps to [`Objects`], checks the safety rules, and can inject
/// failures.
pub struct SimulatedKernel {
    pub objects: Objects,
    pub used_keys: SharedSet<KeyId>,
    pub underlay: Option<UnderlayState>,
    /// The zero-based numbers of the steps that fail, counted since the kernel was created.
    pub failing: BTreeSet<usize>,
    /// The number of the first step that is not executed because the agent has been killed. All
    /// later steps fail too.
    pub killed_at: usize,
    pub executed: usize,
    /// How many times each key has been installed.
    pub installed: BTreeMap<KeyId, usize>,
    /// The steps that succeeded, in order.
    pub log: Vec<Step>,
    /// The violated safety rules, each with the step that caused the violation.
    pub violations: Vec<String>,
}

#[derive(Debug, thiserror::Error)]
#[error("injected failure")]
pub struct InjectedFailure;

impl Default for SimulatedKernel {
    fn default() -> Self {
        Self {
            objects: Objects::default(),
            used_keys: SharedSet::default(),
            underlay: None,
            failing: BTreeSet::new(),
            killed_at: usize::MAX,
            executed: 0,
            installed: BTreeMap::new(),
            log: Vec::new(),
            violations: Vec::new(),
        }
    }
}

impl SimulatedKernel {
    /// Simulates a reboot: all kernel objects are lost, but the persisted list of used keys
    /// remains.
    pub fn reboot(&mut self) {
        self.objects = Objects::default();
    }
}

impl Kernel for SimulatedKernel {
    type Error = InjectedFailure;

    async fn underlay_state(
        &mut self,
        desired: &DataPlane,
    ) -> Result<UnderlayState, InjectedFailure> {
        Ok(self
            .underlay
            .clone()
            .unwrap_or_else(|| underlay_state(desired)))
    }

    async fn observe(&mut self) -> Result<Objects, InjectedFailure> {
        let mut observed = self.objects.clone();
        for state in observed.states.values_mut() {
            state.keying = Keying::Adopted;
        }
        Ok(observed)
    }

    fn used_keys(&mut self) -> Result<SharedSet<KeyId>, InjectedFailure> {
        Ok(self.used_keys.clone())
    }

    async fn execute(&mut self, step: &Step) -> Result<(), InjectedFailure> {
        let number = self.executed;
        self.executed += 1;
        if self.failing.contains(&number) || number >= self.killed_at {
            return Err(InjectedFailure);
        }
        if let Step::State(Change::Set(_, state)) = step
            && let Keying::Keyed(material) = &state.keying
        {
            self.used_keys.insert(KeyId::from_material(material));
            *self
                .installed
                .entry(KeyId::from_material(material))
                .or_default() += 1;
        }
        // Some rules apply to the step itself instead of the resulting state. For example, an open
        // network must never become unencrypted.
        if let Some(reason) = step_block_reason(&self.objects, step) {
            self.violations.push(format!("{step}: {reason}"));
        }
        let broken_before = violations(&self.objects);
        self.objects.apply(step);
        for broken in violations(&self.objects) {
            if !broken_before.contains(&broken) {
                self.violations.push(format!("after {step}: {broken}"));
            }
        }
        self.log.push(step.clone());
        Ok(())
    }
}
