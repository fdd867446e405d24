//! Test fixtures: the view of a small cluster.

use std::{collections::BTreeMap, net::IpAddr, sync::OnceLock};

use ed25519_dalek::SigningKey;
use ipnet::IpNet;
use overlay_ebpf::abi::{PeerIndex, Vni};
use overlay_primitives::{
    address::{
        family::Family,
        subnet::{Subnet, SubnetRequest},
    },
    time::Timestamp,
};
use rand::{SeedableRng as _, rngs::StdRng};

use crate::{
    id::{ClusterId, EpochName, NodeId},
    identity::{
        authority::{Authority, Validity},
        trust::TrustBundle,
    },
    key::epochs::{RotationPhase, RotationPolicy},
    log::settings::ClusterSettings,
    member::{Availability, MemberKey, Role},
    names::{Labels, NetworkName, NodeName},
    network::networks::ClusterNetwork,
    replicated::{
        fixtures,
        view::{ClusterView, EpochsView, ViewPeer, ViewVersion},
    },
};

pub const CLUSTER: ClusterId = ClusterId::from_bytes([7; 16]);
pub const BLUE: u32 = 4096;
pub const GREEN: u32 = 4097;
pub const TIME: Timestamp = Timestamp::from_secs(1_800_000_000);

pub fn vni(number: u32) -> Vni {
    Vni::new(number).unwrap()
}

pub fn key(n: u8) -> MemberKey {
    static KEYS: [OnceLock<MemberKey>; 256] = [const { OnceLock::new() }; 256];
    *KEYS[usize::from(n)]
        .get_or_init(|| MemberKey::new(signing_key(n).verifying_key().to_bytes()).unwrap())
}

/// Returns the private key of node `n`. It is cached, because property tests request the same keys
/// many thousands of times.
pub fn signing_key(n: u8) -> SigningKey {
    static KEYS: [OnceLock<SigningKey>; 256] = [const { OnceLock::new() }; 256];
    KEYS[usize::from(n)]
        .get_or_init(|| SigningKey::from_bytes(&[n; 32]))
        .clone()
}

pub fn id(n: u8) -> NodeId {
    key(n).id()
}

pub fn index(n: u8) -> PeerIndex {
    PeerIndex::new(n.into()).unwrap()
}

pub fn peer(n: u8) -> ViewPeer {
    ViewPeer {
        index: index(n),
        name: NodeName::new(format!("node-{n}")).unwrap(),
        key: key(n),
        role: Role::Worker,
        availability: Availability::Active,
        contact: fixtures::contact(n),
        joined: TIME,
    }
}

pub fn network(number: u32, encrypted: bool) -> ClusterNetwork {
    let subnet = SubnetRequest {
        net: format!("10.{}.0.0/16", number - 4096).parse().unwrap(),
        gateway: None,
        range: None,
        block_prefix: None,
    };
    ClusterNetwork {
        name: NetworkName::new(format!("net-{number}")).unwrap(),
        vni: vni(number),
        encrypted,
        attachable: true,
        replicate: false,
        mtu: None,
        subnets: BTreeMap::from([(Family::V4, Subnet::new(&subnet).unwrap())]),
        rules: Vec::new(),
        labels: Labels::default(),
        created: TIME,
    }
}

pub fn authority() -> Authority {
    let rng = &mut StdRng::seed_from_u64(1);
    Authority::generate(CLUSTER, &Validity::default(), TIME, rng).unwrap()
}

/// Returns the view of node 1 in a cluster with five nodes, one encrypted network and one plain
/// network.
pub fn view() -> ClusterView {
    let current = EpochName {
        incarnation: 0,
        number: 1,
        hash: [1; 8],
    };
    ClusterView {
        cluster: CLUSTER,
        version: ViewVersion {
            incarnation: 0,
            revision: 9,
        },
        time: TIME,
        trust: TrustBundle::new(authority().root().clone()),
        node: id(1),
        labels: Labels::default(),
        peers: (1..=5).map(|n| (id(n), peer(n))).collect(),
        networks: [network(BLUE, true), network(GREEN, false)]
            .into_iter()
            .map(|network| (network.vni, network))
            .collect(),
        leases: (1..=5).map(|n| (id(n), leases(n))).collect(),
        epochs: EpochsView {
            current,
            phase: RotationPhase::Stable,
            live: vec![current],
            rotated: TIME,
            policy: RotationPolicy::default(),
        },
        settings: ClusterSettings::default(),
        rows: Default::default(),
    }
}

/// Returns address `host` in the block 10.x.n.0/24 that node `n` holds in the network with VNI
/// `number`.
pub fn ip(number: u32, n: u8, host: u8) -> IpAddr {
    [10, u8::try_from(number - 4096).unwrap(), n, host].into()
}

/// Returns the leases of node `n`: the block 10.x.n.0/24 in each of the two networks.
pub fn leases(n: u8) -> BTreeMap<Vni, Vec<IpNet>> {
    [BLUE, GREEN]
        .map(|number| (vni(number), vec![IpNet::new_assert(ip(number, n, 0), 24)]))
        .into()
}
