//! Determines which networks a peer shares with this node, which routes reach the peer, and whether
//! it must stay closed.

use std::net::IpAddr;

use overlay_ebpf::abi::{PeerIndex, Vni};
use overlay_primitives::diagnostic::ProblemCode;

use super::inputs::Inputs;
use crate::{
    desired::{Peer, UdpRoute},
    objects::Neighbour,
    path::PathKind,
    problem::{Problem, ProblemSubject},
    underlay::UnderlayRoute,
};

/// A peer and how this node reaches it.
pub struct PeerPlan<'a> {
    pub peer: &'a Peer,
    /// The networks in which the peer hosts endpoints, plus those listed in [`Peer::networks`].
    pub networks: Vec<Vni>,
    /// The VTEP from which this node reaches the peer.
    pub local_vtep: IpAddr,
    /// The underlay route for unencrypted packets to the peer.
    pub plain_route: Option<&'a UnderlayRoute>,
    /// The underlay route for encrypted packets to the peer.
    pub encrypted_route: Option<&'a UnderlayRoute>,
    /// Whether the peer shares an encrypted network with this node.
    pub encrypted: bool,
    /// Whether the peer shares an unencrypted network with this node, and its route can carry that
    /// network's traffic.
    pub plain: bool,
    /// Whether the peer shares an unencrypted network whose traffic its route cannot carry.
    pub is_plain_blocked: bool,
    /// Whether this node may send encrypted traffic to the peer in the key slot given by
    /// [`Peer::transmit`]. Anything that prevents this is reported as a problem.
    pub may_transmit: bool,
    /// [`Peer::udp`], if the peer shares an encrypted network with this node.
    pub udp: Option<UdpRoute>,
}

impl<'a> PeerPlan<'a> {
    pub const fn route(&self, encrypted: bool) -> Option<&'a UnderlayRoute> {
        if encrypted {
            self.encrypted_route
        } else {
            self.plain_route
        }
    }

    /// Returns the route for encrypted or unencrypted traffic to the peer, or `None` if the peer
    /// shares no network of that kind.
    fn used_route(&self, encrypted: bool) -> Option<&'a UnderlayRoute> {
        let shares = if encrypted {
            self.encrypted
        } else {
            self.plain
        };
        self.route(encrypted).filter(|_| shares)
    }

    /// Whether this node sends traffic of this kind to the peer.
    pub fn uses(&self, kind: PathKind) -> bool {
        self.used_route(kind == PathKind::Encrypted).is_some()
    }

    /// Returns the next hops of unencrypted traffic to the peer, which need neighbour entries.
    pub fn plain_next_hops(&self) -> &'a [Neighbour] {
        self.used_route(false).map_or(&[], |it| &it.next_hops)
    }

    /// Returns the routes that this node uses to reach the peer. The route for encrypted packets
    /// comes first.
    pub fn routes(&self) -> impl Iterator<Item = &'a UnderlayRoute> {
        let kinds = [true, false].into_iter();
        kinds.filter_map(|encrypted| self.used_route(encrypted))
    }
}

fn is_translated(peer: &Peer) -> bool {
    peer.udp.is_some_and(|udp| udp.is_translated)
}

impl<'a> Inputs<'a> {
    /// Returns `None` if the data plane has no peer with this index.
    pub fn plan_peer(self, index: PeerIndex, problems: &mut Vec<Problem>) -> Option<PeerPlan<'a>> {
        let peer = self.desired.peers.get(&index)?;
        let subject = || ProblemSubject::Peer(peer.index, peer.name.clone());
        // Validation guarantees a local VTEP of the peer's family. If there were none, the peer
        // would get no map entry and stay closed.
        let local_vtep = self.desired.node.vtep_for(peer)?;
        let is_shared = |vni: &Vni| {
            peer.networks.contains(vni) || self.desired.endpoints_on(*vni, index).next().is_some()
        };
        let networks = self.desired.networks.keys().copied();
        let networks: Vec<_> = networks.filter(is_shared).collect();
        let shares = |encrypted: bool| {
            let (mut shared, kind) = (networks.iter(), PathKind::from_encrypted(encrypted));
            shared.any(|vni| self.desired.networks[vni].uses(kind))
        };
        let (encrypted, mut plain) = (shares(true), shares(false));
        let has_local_vtep = self.underlay.vteps.contains_key(&local_vtep);
        let route = |encrypted| {
            let route = self.underlay.route(peer.vtep, encrypted);
            route.filter(|_| has_local_vtep)
        };
        let (plain_route, encrypted_route) = (route(false), route(true));
        if has_local_vtep && plain && plain_route.is_none() {
            problems.push(
                Problem::closing(
                    ProblemCode::PEER_ROUTE_MISSING,
                    subject(),
                    format!("no route to the peer's VTEP {}", peer.vtep),
                )
                .with_remedy(format!(
                    "add a route (check the result with `ip route get {}`)",
                    peer.vtep
                )),
            );
        } else if has_local_vtep && encrypted && encrypted_route.is_none() {
            let mark = self.desired.settings.mark.value;
            let (qualifier, mark) = match self.underlay.marked_routes {
                Some(_) => (" for encrypted packets", format!(" mark {mark:#x}")),
                None => ("", String::new()),
            };
            problems.push(
                Problem::closing(
                    ProblemCode::PEER_ROUTE_MISSING,
                    subject(),
                    format!("no route to the peer's VTEP {}{qualifier}", peer.vtep),
                )
                .with_remedy(format!(
                    "add a route (check the result with `ip route get {}{mark}`)",
                    peer.vtep
                )),
            );
        }
        if plain && is_translated(peer) {
            let crossed = peer
                .udp
                .and_then(|it| it.relay)
                .map_or("NAT", |_| "a relay");
            plain = false;
            problems.push(Problem::closing(
                ProblemCode::PLAIN_NETWORK_ACROSS_NAT,
                subject(),
                format!(
                    "the path to the peer crosses {crossed}, so the peer's endpoints in \
                     unencrypted networks are unreachable"
                ),
            ));
        }
        if plain
            && let Some(route) = plain_route
            && let Some(device) = route
                .devices()
                .find(|device| self.underlay.lacks_ethernet(device))
        {
            plain = false;
            let reason = format!(
                "the route to the peer uses {device}, which does not carry Ethernet frames, so the \
                 peer's endpoints in unencrypted networks are unreachable"
            );
            let remedy = "encrypt each unencrypted network with `overlay network update \
                          --encrypted NAME`, or route to the peer through an Ethernet device";
            let problem = Problem::closing(ProblemCode::PEER_DEVICE_UNSUPPORTED, subject(), reason);
            problems.push(problem.with_remedy(remedy));
        }
        let mut may_transmit =
            encrypted && self.underlay.features.ipsec && encrypted_route.is_some();
        if encrypted && self.underlay.features.ipsec {
            for problem in self.encryption_obstacles(peer, encrypted_route) {
                may_transmit = false;
                problems.push(problem);
            }
        }
        Some(PeerPlan {
            peer,
            udp: peer.udp.filter(|_| encrypted),
            is_plain_blocked: !plain && shares(false),
            networks,
            local_vtep,
            plain_route,
            encrypted_route,
            encrypted,
            plain,
            may_transmit,
        })
    }

    /// Returns a problem for each host setting or input that prevents sending encrypted traffic to
    /// the peer.
    fn encryption_obstacles(self, peer: &Peer, route: Option<&UnderlayRoute>) -> Vec<Problem> {
        let subject = || ProblemSubject::Peer(peer.index, peer.name.clone());
        let mut obstacles = Vec::new();
        if peer.transmit.is_none() {
            obstacles.push(Problem::closing(
                ProblemCode::TRANSMIT_SLOT_MISSING,
                subject(),
                "the peer has no transmit slot",
            ));
        }
        let mut devices = route.into_iter().flat_map(UnderlayRoute::devices);
        if let Some(device) = devices
            .clone()
            .find(|device| self.underlay.disable_xfrm.contains(*device))
        {
            obstacles.push(
                Problem::closing(
                    ProblemCode::XFRM_DISABLED,
                    subject(),
                    format!(
                        "disable_xfrm is set for {device}, so packets sent through that device \
                         bypass all IPsec policies"
                    ),
                )
                .with_remedy(format!(
                    "run `sysctl -w net.ipv4.conf.{device}.disable_xfrm=0 \
                     net.ipv4.conf.all.disable_xfrm=0`"
                )),
            );
        }
        if let Some((device, kind)) = devices
            .find_map(|device| Some((device, self.underlay.unsupported_link_layers.get(device)?)))
        {
            obstacles.push(Problem::closing(
                ProblemCode::PEER_DEVICE_UNSUPPORTED,
                subject(),
                format!(
                    "the route to the peer uses {device}, whose {kind} header the BPF program \
                     underlay_audit cannot parse, so overlay traffic cannot leave through that \
                     device"
                ),
            ));
        }
        if peer.vtep.is_ipv6() && !self.underlay.features.ipv6 {
            obstacles.push(Problem::closing(
                ProblemCode::IPV6_UNAVAILABLE,
                subject(),
                "IPv6 is unavailable in this kernel",
            ));
        }
        obstacles
    }
}
