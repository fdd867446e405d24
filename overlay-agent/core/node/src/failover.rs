//! Detects that the host has failed over to a second uplink, and that it has returned. A public NIC
//! beside a private VTEP counts as such an uplink for as long as it has the default route.
//!
//! The node keeps its VTEP for the peers that it still reaches from there. The address of the second
//! uplink becomes an additional VTEP, which the peers see as the address of a NAT router.

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use overlay_cluster::identity::Role;
use overlay_primitives::{address::scope::is_public_uplink, time::Instant};

use super::relocation::HostAddresses;
use crate::reachability::Reachability;

/// How long a changed default route must be stable before the node follows it.
const FAILOVER_DELAY: Duration = Duration::from_secs(2);
/// The ifindex of `lo`.
const LOOPBACK: u32 = 1;
/// Maximum number of peers of each kind in [`FailoverEvidence`].
const MAX_SAMPLED_PEERS: usize = 32;

/// The host's default route in the IP family of a VTEP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DefaultRoute {
    /// The ifindex of the device through which packets from the VTEP leave.
    pub device: u32,
    pub gateway: Option<IpAddr>,
    /// The source address that the host itself chooses for the route.
    pub source: IpAddr,
}

/// Tracks the default route over time, and reports which uplink the node should use.
#[derive(Debug, Default)]
pub struct FailoverDetector {
    /// The last VTEP whose own device had the default route.
    routed_vtep: Option<IpAddr>,
    candidate: Option<(Option<IpAddr>, Instant)>,
}

impl FailoverDetector {
    /// Returns the address of the second uplink, or `None` if `vtep` is sufficient. `current` is the
    /// address in use. `crosses_nat` is whether the route to any peer crosses NAT. Some changes
    /// also need evidence: see [`needs_evidence`].
    pub fn poll(
        &mut self,
        vtep: IpAddr,
        current: Option<IpAddr>,
        host: &HostAddresses,
        route: Option<DefaultRoute>,
        crosses_nat: bool,
        now: Instant,
    ) -> Option<IpAddr> {
        let is_public = |it: &IpAddr| is_public_uplink(vtep, *it) && host.all.contains_key(it);
        let target = match host.all.get(&vtep).zip(route) {
            None => current.filter(|it| host.all.contains_key(it)),
            // The internet does not route a private VTEP, so a public address needs no failure.
            Some((_, route)) if is_public(&route.source) => {
                let current = current.filter(is_public);
                let kept = current.filter(|it| host.all[it].device == route.device);
                kept.or(Some(route.source))
            }
            Some((own, route)) if own.device == route.device => {
                self.routed_vtep = Some(vtep);
                None
            }
            Some((own, route)) => {
                // The network may route the VTEP through every uplink, as it does for an address on
                // `lo` or on a dummy device. A host that has booted on its backup looks alike.
                let is_single = own.prefix_length == if vtep.is_ipv4() { 32 } else { 128 };
                let may_be_on_backup = crosses_nat && !is_single && own.device != LOOPBACK;
                let has_moved = self.routed_vtep == Some(vtep) || current.is_some();
                let is_uplink =
                    |it: &IpAddr| host.all.get(it).is_some_and(|it| it.device == route.device);
                // On a multipath route (ECMP), each lookup can yield another source address, even
                // one of another device. That must neither restart the delay nor end a failover.
                let choices = match current.filter(is_uplink) {
                    Some(current) => [Some(route.source), Some(current)],
                    None => [self.candidate.and_then(|it| it.0), Some(route.source)],
                };
                let uplink = choices.into_iter().flatten().find(is_uplink);
                uplink.filter(|_| has_moved || may_be_on_backup)
            }
        };
        let unchanged = self.candidate.filter(|(next, _)| *next == target);
        let (_, since) = *self.candidate.insert(unchanged.unwrap_or((target, now)));
        match now.since(since) >= FAILOVER_DELAY {
            true => target,
            false => current,
        }
    }
}

/// Whether the node may change from the uplink `current` to `next` only on [`FailoverEvidence`]. A
/// new default route may belong to a VPN that the administrator has exempted the peers from.
pub fn needs_evidence(vtep: IpAddr, current: Option<IpAddr>, next: Option<IpAddr>) -> bool {
    let is_public = |it: IpAddr| is_public_uplink(vtep, it);
    current.is_none_or(is_public) && next.is_some_and(|it| !is_public(it))
}

/// A sample of the peers' addresses. The VTEP is unusable on another uplink if the host routes a
/// silent peer through that uplink, and no responding peer.
#[derive(Debug, Default)]
pub struct FailoverEvidence {
    pub silent: Vec<IpAddr>,
    pub responding: Vec<IpAddr>,
}

impl Reachability<'_> {
    /// Samples the peers whose address has the IP family of `vtep`.
    pub fn failover_evidence(self, vtep: IpAddr) -> FailoverEvidence {
        let silent = BTreeSet::from_iter(self.silent_peers());
        let mut evidence = FailoverEvidence::default();
        for (node, member) in self.shared.view.peers.iter() {
            let routed = self.peer_route(node).and_then(|route| route.address);
            let address = routed.unwrap_or(member.contact.control).ip();
            if *node == self.shared.view.node || address.is_ipv4() != vtep.is_ipv4() {
                continue;
            }
            // A worker without a route of its own gets no probes, so it is never known as silent.
            let is_probed = member.role == Role::Manager
                || self.routes.traversal.table().routes().contains_key(node);
            let sample = if routed.is_none()
                || silent.contains(node)
                || !self.shared.up_nodes.contains(node)
            {
                &mut evidence.silent
            } else if is_probed {
                &mut evidence.responding
            } else {
                continue;
            };
            if sample.len() < MAX_SAMPLED_PEERS {
                sample.push(address);
            }
        }
        evidence
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use overlay_dataplane::underlay::AddressAssignment;

    use super::*;

    const VTEP: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 168, 1, 2));
    const UPLINK: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 168, 8, 2));
    /// Another address of the second uplink.
    const ALIAS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 168, 8, 3));
    const FIRST: Option<DefaultRoute> = route(2, VTEP);
    const SECOND: Option<DefaultRoute> = route(3, UPLINK);

    const fn route(device: u32, source: IpAddr) -> Option<DefaultRoute> {
        Some(DefaultRoute {
            device,
            gateway: None,
            source,
        })
    }

    /// Polls once per route, at intervals of two seconds. Returns whether each poll chose the uplink.
    fn follow<const N: usize>(
        (device, prefix_length): (u32, u8),
        crosses_nat: bool,
        routes: [Option<DefaultRoute>; N],
    ) -> [bool; N] {
        let assignment = |device, prefix_length| AddressAssignment {
            device,
            prefix_length,
        };
        let own = assignment(device, prefix_length);
        let host = HostAddresses {
            all: [
                (VTEP, own),
                (UPLINK, assignment(3, 24)),
                (ALIAS, assignment(3, 24)),
            ]
            .into(),
            ..HostAddresses::default()
        };
        let (mut detector, mut current) = (FailoverDetector::default(), None);
        let mut now = Instant::default();
        routes.map(|route| {
            now = now + Duration::from_secs(2);
            current = detector.poll(VTEP, current, &host, route, crosses_nat, now);
            current == Some(UPLINK)
        })
    }

    #[test]
    fn node_follows_a_stable_default_route_to_the_second_uplink_and_back() {
        for prefix_length in [24, 32] {
            let routes = [FIRST, SECOND, SECOND, None, None, FIRST, FIRST];
            let expected = [false, false, true, true, true, true, false];
            assert_eq!(follow((2, prefix_length), false, routes), expected);
        }
    }

    #[test]
    fn host_that_starts_on_the_second_uplink_fails_over_only_across_nat() {
        assert_eq!(follow((2, 24), true, [SECOND; 2]), [false, true]);
        assert_eq!(follow((2, 24), false, [SECOND; 2]), [false; 2]);
    }

    #[test]
    fn link_flap_causes_no_failover() {
        assert_eq!(
            follow((2, 24), true, [FIRST, SECOND, FIRST, SECOND]),
            [false; 4]
        );
    }

    #[test]
    fn vtep_on_a_loopback_or_dummy_device_never_fails_over() {
        for assignment in [(LOOPBACK, 24), (9, 32)] {
            assert_eq!(
                follow(assignment, true, [FIRST, SECOND, SECOND]),
                [false; 3]
            );
        }
    }

    #[test]
    fn varying_source_addresses_neither_delay_nor_end_a_failover() {
        let (alias, foreign) = (route(3, ALIAS), route(3, VTEP));
        for other in [alias, foreign] {
            let routes = [FIRST, SECOND, other, foreign, foreign];
            let expected = [false, false, true, true, true];
            assert_eq!(follow((2, 24), false, routes), expected);
        }
    }
}
