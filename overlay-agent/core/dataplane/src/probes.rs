//! The hidden endpoints that nodes use to probe the data path.
//!
//! Each node has one probe endpoint in a reserved plain network ([`Vni::PLAIN_PROBES`]) and one in
//! a reserved encrypted network. Probes take the same path as container traffic, and the peer's
//! kernel replies to them as ICMP echo requests. The IP and MAC addresses are derived from the node
//! index, so nodes do not need to announce them.
//!
//! All probes are sent to a single next hop whose MAC address belongs to no endpoint. `endpoint_tx`
//! then forwards each probe by its destination IP address. The kernel therefore needs one neighbour
//! entry instead of one per peer, which matters because the host shares its neighbour table limit
//! with all its containers.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
};

use overlay_ebpf::{
    abi::{self, PeerIndex, Vni},
    packet::udp,
};
use overlay_primitives::shared_map::{SharedMap, SharedSet};

use super::{
    desired::{NetnsRef, Route},
    objects::{EndpointEntry, EndpointLink, Objects, PeerEntry},
    path::{NODE_INDEX_BITS, PathId, PathKind},
    path_mtu::{PathMtu, PathRoute},
    step::from_mapped_bytes,
};

impl PathKind {
    /// Returns the device pair, address and routes of node `own`'s probe endpoint.
    pub(super) fn link(self, own: PeerIndex, netns: &NetnsRef, mtu: u32) -> EndpointLink {
        let (_, next_hop) = self.next_hop();
        let routes = [
            Route::unicast((next_hop.into(), 32), None),
            Route::unicast(
                (
                    Ipv4Addr::from_bits(self.subnet()).into(),
                    32 - NODE_INDEX_BITS as u8,
                ),
                Some(next_hop.into()),
            ),
        ];
        EndpointLink {
            netns: netns.clone(),
            interface: match self {
                Self::Plain => "plain",
                Self::Encrypted => "encrypted",
            }
            .to_owned(),
            mac: self.mac(own),
            addresses: BTreeSet::from([(self.address(own).into(), 32)]),
            routes: routes.into(),
            mtu,
            chained: Default::default(),
            has_upper_device: false,
            has_overwritten_sysctls: false,
            altered: None,
            workload_changes: Vec::new(),
            implied_routes: Default::default(),
            reply_routes: Default::default(),
            route_selection: Default::default(),
        }
    }
}

/// The paths that the installed objects allow this node to probe.
#[derive(Debug, Default)]
pub struct InstalledPaths {
    /// The paths that can be probed, each with the largest probe size in bytes.
    pub mtus: SharedMap<PathId, u32>,
    /// The route of each path in `mtus`.
    pub routes: SharedMap<PathId, PathRoute>,
    /// The peers to which this node cannot send encrypted traffic.
    pub keyless_peers: SharedSet<PeerIndex>,
    /// The objects from which the paths were derived. The MTUs are in the order of
    /// [`PathKind::ALL`].
    endpoint_mtus: [Option<u32>; 2],
    endpoints: SharedMap<abi::EndpointKey, EndpointEntry>,
    peers: SharedMap<abi::PeerKey, PeerEntry>,
    udp_paths: SharedMap<abi::VtepKey, abi::UdpPath>,
}

impl InstalledPaths {
    /// Derives the paths of node `own` from `objects`. Only the changed peers are examined.
    pub fn update(&mut self, objects: &Objects, own: PeerIndex) {
        let link_mtu = |kind: PathKind| Some(objects.endpoints.get(&kind.device(own))?.mtu);
        let endpoint_mtus = PathKind::ALL.map(link_mtu);
        let maps = &objects.maps;
        let mut changed = Vec::from_iter(self.peers.diff(&maps.peers).map(|it| it.key.peer));
        let endpoints = self.endpoints.diff(&maps.endpoints);
        for entry in endpoints.take_while(|it| it.key.vni < Vni::MIN) {
            for entry in entry.old.into_iter().chain(entry.new) {
                if let EndpointEntry::Remote { peer } = entry {
                    changed.push(*peer);
                }
            }
        }
        let moved = self.udp_paths.diff(&maps.udp_paths);
        changed.extend(moved.filter_map(|it| Some(maps.vteps.get(it.key)?.peer)));
        if endpoint_mtus != self.endpoint_mtus {
            changed.extend(maps.peers.keys().map(|key| key.peer));
        }
        for peer in changed.into_iter().filter_map(|it| PeerIndex::new(it).ok()) {
            let entry = maps.peers.get(&abi::PeerKey { peer: peer.get() });
            let has_keys = entry.map(|entry| entry.tx.lanes > 0);
            self.keyless_peers.set(peer, has_keys == Some(false));
            for (kind, mtu) in PathKind::ALL.into_iter().zip(endpoint_mtus) {
                let key = abi::EndpointKey {
                    vni: kind.vni().get(),
                    mac: kind.mac(peer).0,
                    reserved: [0; 2],
                };
                // An encrypted path can be probed only while the peer has a usable outbound SA.
                let is_open = has_keys.is_some_and(|has_keys| has_keys || kind == PathKind::Plain)
                    && maps.endpoints.get(&key)
                        == Some(&EndpointEntry::Remote { peer: peer.get() });
                let udp =
                    entry.and_then(|it| maps.udp_paths.get(&abi::VtepKey { address: it.vtep }));
                let is_in_udp =
                    kind == PathKind::Encrypted && entry.is_some_and(|entry| entry.tx.is_in_udp());
                let overhead = udp.map_or(udp::HEADER_LEN as u32, abi::UdpPath::overhead);
                let mtu = mtu.map(|mtu| mtu - u32::from(is_in_udp) * overhead);
                let mtu = mtu.filter(|_| is_open);
                self.mtus.set(PathId { peer, kind }, mtu);
                let route = mtu.and(entry).map(|entry| {
                    let udp = udp.map(|it| from_mapped_bytes(&it.address));
                    let local = from_mapped_bytes(&entry.local_vtep);
                    PathRoute::new(kind, local, from_mapped_bytes(&entry.vtep), udp)
                });
                self.routes.set(PathId { peer, kind }, route);
            }
        }
        self.endpoint_mtus = endpoint_mtus;
        self.endpoints = maps.endpoints.clone();
        self.peers = maps.peers.clone();
        self.udp_paths = maps.udp_paths.clone();
    }
}

/// Returns the underlay MTU that is installed for each peer in the `peers` BPF map.
pub fn installed_path_mtus(observed: &Objects) -> BTreeMap<PeerIndex, PathMtu> {
    let peers = observed.maps.peers.iter();
    peers
        .filter_map(|(key, entry)| {
            let installed = PathMtu::at_most(entry.underlay_mtu);
            Some((PeerIndex::new(key.peer).ok()?, installed))
        })
        .collect()
}

/// Removes the probe endpoints of node `own` and their map entries from `objects`, so that users
/// see only the objects that they have configured.
pub fn remove_probe_objects(objects: &mut Objects, own: PeerIndex) {
    let is_shown = |vni: u32| vni >= Vni::MIN;
    let devices = PathKind::ALL.map(|path| path.device(own));
    objects.endpoints.retain(|name, _| !devices.contains(name));
    let attachments = &mut objects.attachments;
    attachments.retain(|attachment| !devices.contains(&attachment.device));
    let maps = &mut objects.maps;
    maps.networks.retain(|key, _| is_shown(key.vni));
    maps.local_ports.retain(|_, port| is_shown(port.vni));
    maps.endpoints.retain(|key, _| is_shown(key.vni));
    maps.addresses.retain(|key, _| is_shown(key.vni));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        compile::compile,
        desired::DataPlane,
        testing::{example, index, underlay_state},
    };

    fn example_with_probes() -> DataPlane {
        let netns = NetnsRef::Name("probes".into());
        DataPlane {
            probes: PathKind::ALL.map(|path| (path, netns.clone())).into(),
            ..example()
        }
    }

    #[test]
    fn probe_address_identifies_node_and_path_kind() {
        for path in PathKind::ALL {
            for node in [1, 2, 4095, PeerIndex::MAX] {
                let path = PathId {
                    kind: path,
                    peer: index(node),
                };
                assert_eq!(PathId::from_address(path.address()), Some(path));
            }
            let (_, next_hop) = path.next_hop();
            assert_eq!(PathId::from_address(next_hop), None);
            let link = path.link(index(1), &NetnsRef::Pid(1), 1450);
            let first = link.routes.first().unwrap();
            assert_eq!(first.via, None, "the route to the next hop must come first");
        }
        let address = |path: PathKind| path.address(index(PeerIndex::MAX)).to_string();
        assert_eq!(address(PathKind::Plain), "100.95.255.255");
        assert_eq!(address(PathKind::Encrypted), "100.111.255.255");
        assert_eq!(PathId::from_address([100, 80, 0, 0].into()), None);
        assert_eq!(PathId::from_address([10, 0, 0, 1].into()), None);
    }

    #[test]
    fn peers_are_probed_over_the_networks_that_they_share() {
        let desired = example_with_probes();
        let objects = compile(&desired, &underlay_state(&desired))
            .unwrap()
            .objects;
        let without = compile(&example(), &underlay_state(&desired))
            .unwrap()
            .objects;
        let mtu = |path: PathKind| objects.endpoints[&path.device(index(1))].mtu;
        // The probe endpoints have the same MTU as the containers.
        assert_eq!(
            (mtu(PathKind::Plain), mtu(PathKind::Encrypted)),
            (1450, 1416)
        );
        let endpoints = |path: PathKind| {
            let all = objects.maps.endpoints.keys();
            all.filter(|key| key.vni == path.vni().get()).count()
        };
        // Peer 3 shares only the plain network.
        assert_eq!(
            (endpoints(PathKind::Plain), endpoints(PathKind::Encrypted)),
            (3, 2)
        );
        let mut paths = InstalledPaths::default();
        paths.update(&objects, index(1));
        let found: Vec<_> = (paths.mtus.iter())
            .map(|(path, mtu)| (path.peer.get(), path.kind, *mtu))
            .collect();
        assert_eq!(
            found,
            [
                (2, PathKind::Plain, 1450),
                (2, PathKind::Encrypted, 1416),
                (3, PathKind::Plain, 1450)
            ]
        );
        let mut shown = objects.clone();
        remove_probe_objects(&mut shown, index(1));
        assert_eq!(shown, without);
        assert_ne!(shown, objects);
    }

    #[test]
    fn a_node_without_peers_has_no_endpoint_for_probes() {
        let alone = |desired| DataPlane {
            peers: Default::default(),
            remote_endpoints: Default::default(),
            ..desired
        };
        let compiled = |desired: DataPlane| compile(&desired, &underlay_state(&desired)).unwrap();
        assert_eq!(
            compiled(alone(example_with_probes())),
            compiled(alone(example()))
        );
    }
}
