//! Turns the results of path MTU discovery into a limit for each peer.

use std::{collections::BTreeMap, net::IpAddr};

use overlay_ebpf::{
    abi::PeerIndex,
    packet::mtu::{Encapsulation, MIN_INNER_MTU_IPV6, outer_len},
};
use overlay_primitives::shared_map::SharedMap;
use serde::{Deserialize, Serialize};

use super::{
    desired::{DataPlane, DesiredNetwork, Peer},
    mtu,
    path::{PathId, PathKind},
    underlay::UnderlayRoute,
};

/// The largest inner packet on a path that is probably narrower than its route, until probes have
/// measured it. IPv6 and QUIC cannot work with much less.
pub const SAFE_MTU: u32 = MIN_INNER_MTU_IPV6;
/// A larger MTU shows that the route stays within a network whose routers are configured for it.
const INTERNET_MTU: u32 = 1500;
/// With more peers, native paths start at their full size, because a limit would last until the node
/// has measured them all.
pub const MAX_PEERS_FOR_SAFE_START: usize = 32;

/// Identifies the way that a path takes. A measurement is valid for one such route.
///
/// Ports are left out, because NAT changes them without changing the way.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathRoute {
    /// This node's VTEP.
    pub local: IpAddr,
    /// The destination address on the wire.
    pub remote: IpAddr,
    pub is_in_udp: bool,
}

impl PathRoute {
    /// `udp` is the destination of the peer's ESP in UDP, which only the encrypted path uses.
    pub fn new(kind: PathKind, local: IpAddr, vtep: IpAddr, udp: Option<IpAddr>) -> Self {
        let udp = udp.filter(|_| kind == PathKind::Encrypted);
        Self {
            local,
            remote: udp.unwrap_or(vtep),
            is_in_udp: udp.is_some(),
        }
    }
}

/// The result of path MTU discovery on one route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MeasuredMtu {
    pub route: PathRoute,
    /// The largest inner packet that passes, or `None` if the containers' MTU passes.
    pub limit: Option<u32>,
}

/// The latest measurement of each path.
pub type MeasuredMtus = SharedMap<PathId, MeasuredMtu>;

/// The result of path MTU discovery for all paths to a peer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PathMtu {
    /// The largest outer packet in bytes, without the UDP header of [`Peer::udp`].
    pub limit: Option<u32>,
    /// Whether the cluster spans sites, and the route to the peer has no measurement yet.
    pub is_unmeasured: bool,
}

impl PathMtu {
    pub const fn at_most(limit: u32) -> Self {
        Self {
            limit: Some(limit),
            is_unmeasured: false,
        }
    }

    /// Returns the largest outer packet that may be sent to `peer`, if there is a limit. `route` is
    /// the underlay route to the peer.
    pub fn outer_limit(self, peer: &Peer, route: Option<&UnderlayRoute>) -> Option<u32> {
        let may_be_narrow = route.is_some_and(|route| {
            let has_router = route.next_hops.iter().any(|it| it.address != peer.vtep);
            peer.udp.is_some_and(|it| it.is_translated) || (has_router && route.mtu <= INTERNET_MTU)
        });
        let safe = outer_len(SAFE_MTU, mtu::family(peer.vtep), Encapsulation::Esp);
        let safe = (self.is_unmeasured && may_be_narrow).then_some(safe);
        self.limit.into_iter().chain(safe).min()
    }
}

/// Returns the entries of [`DataPlane::path_mtus`]. If both paths to a peer have a limit, the
/// smaller one applies.
pub fn path_mtus(desired: &DataPlane, measured: &MeasuredMtus) -> BTreeMap<PeerIndex, PathMtu> {
    let current = |peer: &Peer, kind: PathKind| {
        let known = measured.get(&PathId {
            peer: peer.index,
            kind,
        })?;
        let local = desired.node.vtep_for(peer)?;
        let udp = peer.udp.map(|it| it.address.ip());
        (known.route == PathRoute::new(kind, local, peer.vtep, udp)).then_some(*known)
    };
    let esp_in_udp_port = desired.settings.esp_in_udp_port.unwrap_or(0);
    // Within one site, the cost must not grow with the number of peers.
    let peers: Vec<&Peer> = match desired.spans_sites {
        true => desired.peers.values().collect(),
        false => {
            let limited = measured.iter().filter(|(_, it)| it.limit.is_some());
            let peers = limited.filter_map(|(path, _)| desired.peers.get(&path.peer));
            peers.collect()
        }
    };
    let entries = peers.into_iter().map(|peer| {
        // A path without a shared network is not probed, so its result would never be corrected.
        let kinds = PathKind::ALL.into_iter();
        let mut kinds = kinds.filter(|kind| shares_network(desired, peer, |it| it.uses(*kind)));
        let limits = kinds.clone().filter_map(|kind| {
            let inner = current(peer, kind)?.limit?;
            let carrier = Encapsulation::new(kind == PathKind::Encrypted, esp_in_udp_port);
            Some(outer_len(inner, mtu::family(peer.vtep), carrier))
        });
        let limit = limits.min();
        // Without UDP, both paths take the same route, and one of them may be blocked.
        let is_measured = match peer.udp {
            Some(_) if shares_network(desired, peer, |it| it.encrypted) => {
                current(peer, PathKind::Encrypted).is_some()
            }
            _ => kinds.any(|kind| current(peer, kind).is_some()),
        };
        let known = PathMtu {
            limit,
            is_unmeasured: desired.spans_sites
                && !is_measured
                && (peer.udp.is_some() || desired.peers.len() <= MAX_PEERS_FOR_SAFE_START),
        };
        (peer.index, known)
    });
    entries
        .filter(|(_, known)| *known != PathMtu::default())
        .collect()
}

fn shares_network(
    desired: &DataPlane,
    peer: &Peer,
    is_selected: impl Fn(&DesiredNetwork) -> bool,
) -> bool {
    desired.networks.values().any(|it| {
        is_selected(it)
            && (peer.networks.contains(&it.vni)
                || desired.endpoints_on(it.vni, peer.index).next().is_some())
    })
}

#[cfg(test)]
mod tests {
    use overlay_ebpf::abi::PeerKey;

    use super::*;
    use crate::{
        compile::compile,
        desired::{NetnsRef, UdpRoute},
        probes::InstalledPaths,
        testing::{example, index, underlay_state},
    };

    fn with_udp_peer(address: &str, is_translated: bool) -> DataPlane {
        let mut desired = example();
        desired.node.udp_port = Some(7790);
        desired.spans_sites = true;
        desired.probes = [(PathKind::Encrypted, NetnsRef::Name("probes".into()))].into();
        desired.peers.get_mut(&index(2)).unwrap().udp = Some(UdpRoute {
            address: address.parse().unwrap(),
            spreads_lanes: false,
            lane_ports: Default::default(),
            is_translated,
            avoids_uplink: false,
            relay: None,
        });
        desired
    }

    /// Returns the MTU that is installed for peer 2, and the route that the prober gets for it.
    fn install(mut desired: DataPlane, measured: Option<MeasuredMtu>) -> (u32, PathRoute) {
        let path = PathId {
            peer: index(2),
            kind: PathKind::Encrypted,
        };
        let measured: MeasuredMtus = measured.map(|it| (path, it)).into_iter().collect();
        desired.path_mtus = path_mtus(&desired, &measured);
        let compiled = compile(&desired, &underlay_state(&desired)).unwrap();
        let mut paths = InstalledPaths::default();
        paths.update(&compiled.objects, index(1));
        let entry = &compiled.objects.maps.peers[&PeerKey { peer: 2 }];
        (entry.underlay_mtu, paths.routes[&path])
    }

    #[test]
    fn path_through_nat_has_the_safe_mtu_until_its_current_address_is_measured() {
        let at = |address: &str| with_udp_peer(address, true);
        let (safe, route) = install(at("203.0.113.2:20000"), None);
        assert_eq!(safe, SAFE_MTU + 84);
        for (limit, expected) in [(None, 1492), (Some(1400), 1484), (Some(1200), 1284)] {
            let measured = Some(MeasuredMtu { route, limit });
            assert_eq!(install(at("203.0.113.2:30000"), measured).0, expected);
            assert_eq!(install(at("203.0.113.9:20000"), measured).0, safe);
        }
    }

    #[test]
    fn measurement_applies_to_a_peer_on_the_second_uplink() {
        let mut desired = with_udp_peer("203.0.113.2:20000", true);
        desired.node.vteps.push("198.51.100.1".parse().unwrap());
        let (_, route) = install(desired.clone(), None);
        assert_eq!(route.local, desired.node.vteps[1]);
        let limit = Some(1400);
        assert_eq!(install(desired, Some(MeasuredMtu { route, limit })).0, 1484);
    }

    #[test]
    fn udp_without_nat_starts_at_the_safe_mtu_only_behind_an_ordinary_router() {
        let desired = with_udp_peer("192.0.2.2:7790", false);
        let (peer, underlay) = (&desired.peers[&index(2)], underlay_state(&desired));
        let unmeasured = path_mtus(&desired, &MeasuredMtus::new())[&index(2)];
        let mut route = underlay.routes[&peer.vtep].clone();
        assert_eq!(unmeasured.outer_limit(peer, Some(&route)), None);
        route.next_hops[0].address = "192.0.2.254".parse().unwrap();
        assert_eq!(unmeasured.outer_limit(peer, Some(&route)), Some(1364));
        route.mtu = 9000;
        assert_eq!(unmeasured.outer_limit(peer, Some(&route)), None);
        assert!(path_mtus(&example(), &MeasuredMtus::new()).is_empty());
    }

    /// Returns a measurement of the direct path to peer 3, which shares only a plain network.
    fn measured_to_peer_3(kind: PathKind, limit: Option<u32>) -> MeasuredMtus {
        let (peer, local, vtep) = (index(3), [192, 0, 2, 1].into(), [192, 0, 2, 3].into());
        let route = PathRoute::new(kind, local, vtep, None);
        MeasuredMtus::from([(PathId { peer, kind }, MeasuredMtu { route, limit })])
    }

    #[test]
    fn native_path_through_a_router_starts_at_the_safe_mtu_only_if_the_cluster_spans_sites() {
        let installed = |spans_sites: bool, next_hop: u8, measured: &MeasuredMtus| {
            let mut desired = example();
            desired.spans_sites = spans_sites;
            desired.path_mtus = path_mtus(&desired, measured);
            let mut underlay = underlay_state(&desired);
            let route = underlay.routes.get_mut(&desired.peers[&index(3)].vtep);
            route.unwrap().next_hops[0].address = [192, 0, 2, next_hop].into();
            let compiled = compile(&desired, &underlay).unwrap();
            compiled.objects.maps.peers[&PeerKey { peer: 3 }].underlay_mtu
        };
        let none = MeasuredMtus::new();
        let wide = measured_to_peer_3(PathKind::Plain, None);
        assert_eq!(installed(true, 254, &none), 1364);
        assert_eq!(installed(true, 254, &wide), 1500);
        assert_eq!(installed(true, 3, &none), 1500);
        assert_eq!(installed(false, 254, &none), 1500);
    }

    #[test]
    fn limit_of_a_path_without_a_shared_network_is_ignored() {
        let limited = |kind| path_mtus(&example(), &measured_to_peer_3(kind, Some(1300)));
        assert_eq!(limited(PathKind::Plain)[&index(3)], PathMtu::at_most(1350));
        assert!(limited(PathKind::Encrypted).is_empty());
    }
}
