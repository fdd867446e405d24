//! Detects the changes of the host's routes that end the node's control connections.

use std::{collections::BTreeSet, net::IpAddr};

use super::{failover::DefaultRoute, relocation::HostAddresses};

/// The device and the gateway of a route.
type Hop = (u32, Option<IpAddr>);

/// Compares the host's routes with those of earlier polls.
///
/// On a multipath route (ECMP), the kernel can choose another source address for each lookup. A
/// source address therefore counts as a change only when it first appears, and when the host loses it.
#[derive(Debug, Default)]
pub struct RouteChangeDetector {
    /// The default route, and the number of IP families with a route to a peer, at the last poll.
    routes: Option<(Option<Hop>, usize)>,
    /// The source addresses that the host has chosen since `routes` last changed.
    sources: BTreeSet<IpAddr>,
}

impl RouteChangeDetector {
    /// Returns whether the routes have changed. The first call returns `false`.
    pub fn poll(&mut self, host: &HostAddresses, route: Option<DefaultRoute>) -> bool {
        let hop = route.map(|it| (it.device, it.gateway));
        let routes = (hop, host.source_addresses.iter().count());
        let before = self.routes.replace(routes);
        let mut has_changed =
            before != Some(routes) || self.sources.iter().any(|it| !host.all.contains_key(it));
        if has_changed {
            self.sources.clear();
        }
        let sources = host.source_addresses.iter();
        for source in sources.chain(route.map(|it| it.source)) {
            has_changed |= host.all.contains_key(&source) && self.sources.insert(source);
        }
        has_changed && before.is_some()
    }
}

#[cfg(test)]
mod tests {
    use overlay_dataplane::underlay::AddressAssignment;

    use super::*;

    /// Each poll has the default route's device, the source address, and the host's addresses.
    fn changes<const N: usize>(polls: [(u32, u8, [u8; 2]); N]) -> [bool; N] {
        let address = |host: u8| IpAddr::from([192, 0, 2, host]);
        let mut detector = RouteChangeDetector::default();
        polls.map(|(device, source, assigned)| {
            let assignment = AddressAssignment {
                device,
                prefix_length: 24,
            };
            let host = HostAddresses {
                all: assigned.map(|it| (address(it), assignment)).into(),
                source_addresses: [address(source)].into_iter().collect(),
            };
            let route = DefaultRoute {
                device,
                gateway: None,
                source: address(source),
            };
            detector.poll(&host, Some(route))
        })
    }

    #[test]
    fn alternating_source_addresses_of_a_multipath_route_count_once() {
        let polls = [1, 2, 1, 2, 1].map(|source| (2, source, [1, 2]));
        assert_eq!(changes(polls), [false, true, false, false, false]);
    }

    #[test]
    fn every_change_of_the_default_route_counts() {
        let (first, second) = ((2, 1, [1, 2]), (3, 2, [1, 2]));
        let polls = [first, second, second, first];
        assert_eq!(changes(polls), [false, true, false, true]);
    }

    #[test]
    fn loss_of_a_source_address_counts() {
        let lost = (2, 1, [1, 3]);
        let polls = [(2, 1, [1, 2]), (2, 2, [1, 2]), lost, lost];
        assert_eq!(changes(polls), [false, true, true, false]);
    }
}
