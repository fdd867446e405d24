//! The facts about all peers together on which this node's own objects depend.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use overlay_ebpf::abi::{PeerIndex, Vni};
use overlay_primitives::counts::Counts;

use super::peer_plan::PeerPlan;
use crate::{desired::DataPlane, objects::MapEntries, path::PathKind};

/// A summary of the peers. Most peers resemble each other, so it rarely changes with a peer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PeerSummary {
    /// For each network, the path to the first peer with each IP family and MTU, in peer order.
    pub paths: BTreeMap<Vni, Vec<PeerPath>>,
    /// The kinds of path that this node uses to reach at least one peer.
    pub path_kinds: BTreeSet<PathKind>,
    /// The devices on the routes to the peers.
    pub devices: BTreeSet<String>,
    /// The devices of the next hops for unencrypted traffic, each with `true` for an IPv4 next hop.
    pub next_hop_devices: BTreeSet<(String, bool)>,
    /// For each network that replicates broadcasts, the peers that have reachable endpoints in it.
    pub flood_peers: BTreeMap<Vni, Vec<PeerIndex>>,
}

/// The path that carries one network's traffic to a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerPath {
    pub name: String,
    pub vtep: IpAddr,
    pub outer_mtu: u32,
}

/// Counts the peers behind each fact of the [`PeerSummary`].
#[derive(Debug, Default)]
pub struct SummaryCounts {
    /// The peers by network, by whether their VTEP is an IPv4 address, and by outer MTU.
    paths: BTreeMap<(Vni, bool, u32), BTreeSet<PeerIndex>>,
    path_kinds: Counts<PathKind>,
    devices: Counts<String>,
    next_hop_devices: Counts<(String, bool)>,
}

impl SummaryCounts {
    /// Adds a peer of `desired`, or removes it if `is_added` is `false`.
    pub fn count(&mut self, desired: &DataPlane, plan: &PeerPlan<'_>, is_added: bool) {
        for vni in &plan.networks {
            let Some(route) = plan.route(desired.networks[vni].encrypted) else {
                continue;
            };
            let key = (*vni, plan.peer.vtep.is_ipv4(), route.mtu);
            let peers = self.paths.entry(key).or_default();
            match is_added {
                true => peers.insert(plan.peer.index),
                false => peers.remove(&plan.peer.index),
            };
            if peers.is_empty() {
                self.paths.remove(&key);
            }
        }
        for kind in PathKind::ALL.into_iter().filter(|it| plan.uses(*it)) {
            self.path_kinds.count(kind, is_added);
        }
        let routes = plan.plain_route.into_iter().chain(plan.encrypted_route);
        for device in routes.flat_map(|route| route.devices()) {
            self.devices.count(device.to_owned(), is_added);
        }
        for hop in plan.plain_next_hops() {
            let device = (hop.device.clone(), hop.address.is_ipv4());
            self.next_hop_devices.count(device, is_added);
        }
    }

    /// Summarizes the peers of `desired`. `maps` must contain their memberships.
    pub fn summary(&self, desired: &DataPlane, maps: &MapEntries) -> PeerSummary {
        let first_peers: BTreeSet<_> = (self.paths.iter())
            .filter_map(|(&(vni, _, mtu), peers)| Some((vni, *peers.first()?, mtu)))
            .collect();
        let mut paths: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (vni, index, outer_mtu) in first_peers {
            let peer = &desired.peers[&index];
            paths.entry(vni).or_default().push(PeerPath {
                name: peer.name.clone(),
                vtep: peer.vtep,
                outer_mtu,
            });
        }
        let members = |vni: Vni| {
            let members = maps.memberships.group(vni.get(), |key| key.vni);
            members.filter_map(|(key, _)| PeerIndex::new(key.peer).ok())
        };
        let replicating = desired.networks.values().filter(|it| it.replicate);
        PeerSummary {
            paths,
            path_kinds: self.path_kinds.values().copied().collect(),
            devices: self.devices.values().cloned().collect(),
            next_hop_devices: self.next_hop_devices.values().cloned().collect(),
            flood_peers: replicating
                .map(|it| (it.vni, members(it.vni).collect()))
                .collect(),
        }
    }
}
