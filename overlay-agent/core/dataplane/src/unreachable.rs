//! Decides which `unreachable` routes a host needs, so that overlay traffic never falls through to
//! its default route.
//!
//! A host has such a route for each subnet of a network with gateways. If the administrator routes
//! an owned subnet through a gateway, the host also gets a lower-priority *fallback* route for that
//! destination, because the kernel deletes the administrator's route together with the gateway.
//!
//! A subnet that an encrypted network is about to gain has such a route too. Until a container has
//! its own route to that subnet, it sends the packets to the host as egress.
//!
//! Owning a subnet does not add a route by itself. Otherwise, an endpoint could cut every host off
//! from any address by claiming it. The exception is the LAN of another host, to which an attached host
//! has a route. Its `unreachable` route ends with the managers' grant.
//!
//! The routes are in the main table, which a routing rule of other software can bypass. A
//! [`SubnetFilter`] therefore covers the same subnets. It cannot replace the routes, because it
//! does not survive `nft flush ruleset`.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use overlay_ebpf::abi::Vni;
use overlay_primitives::address::family::nets_overlap;

use super::{
    desired::{DataPlane, LocalEndpoint},
    objects::{SubnetFilter, UnreachableRoute, UnreachableState},
    routing::{Gateway, Routing},
    underlay::{Fallbacks, UnderlayState},
};

/// Whether the host's routes through gateways can affect the fallback routes. If not, the caller
/// does not need to read the routing table.
pub fn fallbacks_depend_on_routes(desired: &DataPlane, stored: &Fallbacks) -> bool {
    let mut gateways = desired.routing.gateways.iter();
    gateways.any(|gateway| !gateway.granted.is_empty() || !stored.is_empty())
}

/// Adds fallback routes for `routes`, and the [`lan_fallbacks`] in `lans`, to the `stored` ones.
/// `routes` holds the destination and the device of each host route through a gateway.
///
/// A fallback outlives the route, the gateway and the subnet's owner. All three disappear when a
/// container stops, but processes on the host may keep sending.
pub fn update_fallbacks(
    desired: &DataPlane,
    mut stored: Fallbacks,
    routes: &[(IpNet, String)],
    lans: Fallbacks,
) -> Fallbacks {
    let network_of = |(to, device): &(IpNet, String)| {
        let mut endpoints = desired.local_endpoints.iter();
        let endpoint = endpoints.find(|it| it.is_gateway() && it.interface == *device)?;
        let granted = &desired.routing.gateway(endpoint.vni)?.granted;
        let is_needed = granted.iter().any(|owned| nets_overlap(owned, to))
            || stored.keys().any(|earlier| to.contains(earlier));
        is_needed.then_some((*to, endpoint.subnets().next()?))
    };
    let current: Fallbacks = routes.iter().filter_map(network_of).collect();
    stored.extend(&current);
    // A fallback with a longer prefix would take precedence over the administrator's current route.
    let hides_route = |subnet: &IpNet| current.keys().any(|to| to.contains(subnet));
    // Release 0.7 stored a fallback for each machine in a LAN whose path MTU the kernel had cached.
    // The LAN's own fallback keeps such an address off the default route.
    let hides_lan_machine = |subnet: &IpNet| {
        subnet.prefix_len() == subnet.max_prefix_len() && lans.keys().any(|it| it.contains(subnet))
    };
    stored.retain(|subnet, _| {
        current.contains_key(subnet) || !(hides_route(subnet) || hides_lan_machine(subnet))
    });
    stored.extend(lans);
    stored
}

/// Returns the fallbacks for the LANs that conflict with none of the host's routes.
pub fn lan_fallbacks(routing: &Routing, conflicts: &BTreeMap<IpNet, Option<IpNet>>) -> Fallbacks {
    let mut lans = routing.lan_subnets.clone();
    lans.retain(|lan, _| conflicts.get(lan) == Some(&None));
    lans
}

/// Returns the `unreachable` routes that the host should have, both for gateway networks and as
/// fallbacks.
pub fn desired_routes(
    desired: &DataPlane,
    underlay: &UnderlayState,
) -> BTreeMap<UnreachableRoute, UnreachableState> {
    let (gateway_subnets, lans) = (
        &desired.routing.gateway_subnets,
        &desired.routing.lan_subnets,
    );
    // A host that already routes a subnet elsewhere, and has no gateway in its network, keeps that
    // route.
    let is_routed_elsewhere = |subnet: &IpNet| {
        underlay
            .route_conflicts
            .iter()
            .any(|it| it.subnet == *subnet)
    };
    let gateways = desired.local_endpoints.iter().filter(|it| it.is_gateway());
    let services = desired.routing.gateways.iter();
    let services = services.flat_map(Gateway::routed_services).map(IpNet::from);
    let networks = gateway_subnets
        .iter()
        .copied()
        .filter(|subnet| !is_routed_elsewhere(subnet))
        .chain(gateways.flat_map(LocalEndpoint::subnets))
        .chain(services.filter(|it| !gateway_subnets.iter().any(|subnet| subnet.contains(it))))
        .map(|subnet| (subnet, None));
    // A fallback route is removed when its network is removed, or when the subnet of a newer
    // network contains the route's destination.
    let fallbacks = underlay.fallbacks.iter().filter(|(to, network)| {
        gateway_subnets.contains(network)
            && !gateway_subnets.iter().any(|subnet| subnet.contains(*to))
    });
    // A route that is stored without its network does not return as a stored fallback.
    let fallbacks =
        fallbacks.map(|(to, network)| (*to, (!lans.contains_key(to)).then_some(*network)));
    // A fallback for the same destination replaces this entry, and thus outlives a refused change.
    let pending = desired.routing.pending_subnets.iter().map(|it| it.1);
    pending
        .filter(|subnet| !is_routed_elsewhere(subnet))
        .map(|subnet| (subnet, None))
        .chain(fallbacks)
        .chain(networks)
        .filter(|(subnet, _)| subnet.addr().is_ipv4() || underlay.features.ipv6)
        .map(|(subnet, via_subnet)| {
            (
                UnreachableRoute(subnet),
                UnreachableState::installed_and_stored(via_subnet),
            )
        })
        .collect()
}

/// Iterates over the [`Routing::pending_subnets`] whose route is not among the `installed` ones.
pub fn unblocked_subnets(
    routing: &Routing,
    underlay: &UnderlayState,
    installed: &BTreeMap<UnreachableRoute, UnreachableState>,
) -> impl Iterator<Item = (Vni, IpNet)> {
    let pending = routing.pending_subnets.iter().copied();
    pending.filter(move |(_, subnet)| {
        let route = installed.get(&UnreachableRoute(*subnet));
        (subnet.addr().is_ipv4() || underlay.features.ipv6)
            && !route.is_some_and(|it| it.is_installed)
    })
}

/// Returns the filter for the subnets of `routes` and of the networks with gateways. It leaves out
/// the destinations that the main table forwards through another device, and has no bypass yet.
pub fn subnet_filter(
    routing: &Routing,
    underlay: &UnderlayState,
    routes: &BTreeMap<UnreachableRoute, UnreachableState>,
) -> Option<SubnetFilter> {
    let others = &underlay.overlapping_routes;
    let networks = routing.gateway_subnets.iter().copied();
    let networks = networks.filter(|subnet| !others.iter().any(|it| it.contains(subnet)));
    let mut subnets = BTreeSet::new();
    for subnet in networks.chain(routes.keys().map(|it| it.0)) {
        let holes: Vec<_> = others
            .iter()
            .copied()
            .filter(|it| subnet.contains(it))
            .collect();
        insert_without(subnet, &holes, &mut subnets);
    }
    let mut without_gateway = subnets.clone();
    without_gateway.retain(|subnet| {
        !routing
            .gateways
            .iter()
            .any(|it| leads_to(it, subnet, routing))
    });
    let uplinks = match without_gateway.is_empty() {
        true => BTreeSet::new(),
        false => underlay.uplink_devices(),
    };
    (!subnets.is_empty()).then_some(SubnetFilter {
        subnets,
        without_gateway,
        uplinks,
        bypass: Default::default(),
    })
}

/// Whether the agent routes `subnet` through `gateway`.
fn leads_to(gateway: &Gateway, subnet: &IpNet, routing: &Routing) -> bool {
    // An ingress-only gateway has routes only to its services.
    let own = gateway.subnets(&routing.cluster_subnets).into_iter();
    let own = own.filter(|_| !gateway.ingress.is_exclusive);
    let services = gateway.routed_services().map(IpNet::from);
    let lans = gateway.lans.remote.keys().copied();
    own.chain(services)
        .chain(lans)
        .any(|it| it.contains(subnet))
}

/// Inserts the largest prefixes within `subnet` that overlap none of `holes`.
fn insert_without(subnet: IpNet, holes: &[IpNet], prefixes: &mut BTreeSet<IpNet>) {
    let holes: Vec<_> = holes
        .iter()
        .copied()
        .filter(|it| nets_overlap(it, &subnet))
        .collect();
    if holes.is_empty() {
        prefixes.insert(subnet);
    } else if !holes.iter().any(|it| it.contains(&subnet)) {
        for half in subnet
            .subnets(subnet.prefix_len() + 1)
            .into_iter()
            .flatten()
        {
            insert_without(half, &holes, prefixes);
        }
    }
}

#[cfg(test)]
mod tests {
    use overlay_primitives::address::subnet::RouteConflict;

    use super::*;
    use crate::{
        desired::NetnsRef,
        routing::Gateway,
        testing::{example, underlay_state},
    };

    const NETWORK: &str = "10.0.9.0/24";

    fn net(text: &str) -> IpNet {
        text.parse().unwrap()
    }

    /// Returns the data plane of a host with the gateway `ovlg` in [`NETWORK`], in a cluster whose
    /// endpoints own the subnets in `owned`.
    fn host(owned: &[&str]) -> DataPlane {
        let mut host = example();
        host.local_endpoints.truncate(1);
        let endpoint = &mut host.local_endpoints[0];
        endpoint.netns = NetnsRef::Host;
        endpoint.interface = "ovlg".into();
        endpoint.addresses = vec![("10.0.9.254".parse().unwrap(), 24)];
        host.routing.gateways = vec![Gateway {
            lans: Default::default(),
            resolves_names: false,
            has_routes: false,
            vni: endpoint.vni,
            mac: endpoint.mac,
            addresses: Vec::new(),
            egress: false,
            ports: Vec::new(),
            kept_sockets: Default::default(),
            host_forwarding: Default::default(),
            granted: owned.iter().map(|it| net(it)).collect(),
            ingress: Default::default(),
        }];
        host.routing.gateway_subnets = [net(NETWORK)].into();
        host
    }

    /// The destinations of the desired routes, separated by spaces.
    fn unreachable_destinations(host: &DataPlane, stored: &[&str], routes: &[&str]) -> String {
        let stored = stored.iter().map(|it| (net(it), net(NETWORK))).collect();
        let routes = Vec::from_iter(routes.iter().map(|it| (net(it), "ovlg".to_owned())));
        let mut underlay = underlay_state(host);
        underlay.fallbacks =
            update_fallbacks(host, stored, &routes, host.routing.lan_subnets.clone());
        let all = desired_routes(host, &underlay).into_keys();
        Vec::from_iter(all.map(|it| it.0.to_string())).join(" ")
    }

    #[test]
    fn subnet_filter_leaves_out_what_the_main_table_forwards_elsewhere() {
        let filtered = |host: &DataPlane, route: &str| {
            let mut underlay = underlay_state(host);
            underlay.overlapping_routes.insert(net(route));
            underlay.route_conflicts.push(RouteConflict {
                subnet: net(NETWORK),
                route: net(route),
                what: "eth1".into(),
            });
            let filter = subnet_filter(&host.routing, &underlay, &desired_routes(host, &underlay));
            let subnets = filter.unwrap_or_default().subnets;
            Vec::from_iter(subnets.iter().map(ToString::to_string)).join(" ")
        };
        let mut host = host(&[]);
        assert_eq!(filtered(&host, "10.0.0.0/8"), NETWORK);
        assert_eq!(filtered(&host, NETWORK), "");
        assert_eq!(filtered(&host, "10.0.9.64/26"), "10.0.9.0/26 10.0.9.128/25");
        host.local_endpoints.clear();
        host.routing.gateways.clear();
        assert_eq!(filtered(&host, "10.0.0.0/8"), "");
        assert_eq!(filtered(&host, "10.0.9.0/25"), "10.0.9.128/25");
    }

    #[test]
    fn pending_subnet_is_blocked_unless_it_overlaps_a_route_of_the_host() {
        let (mut host, pending) = (host(&[]), net("10.0.12.0/22"));
        let before = desired_routes(&host, &underlay_state(&host));
        host.routing.pending_subnets = [(host.local_endpoints[0].vni, pending)].into();
        let mut underlay = underlay_state(&host);
        let routes = desired_routes(&host, &underlay);
        let filter = subnet_filter(&host.routing, &underlay, &routes).unwrap();
        assert!(filter.subnets.contains(&pending));
        let unblocked = |routes| unblocked_subnets(&host.routing, &underlay, routes).count();
        assert_eq!([unblocked(&before), unblocked(&routes)], [1, 0]);

        underlay.route_conflicts.push(RouteConflict {
            subnet: pending,
            route: net("10.0.0.0/8"),
            what: "eth1".into(),
        });
        assert_eq!(desired_routes(&host, &underlay), before);
    }

    #[test]
    fn unreachable_routes_are_counted_only_for_subnets_without_a_gateway() {
        let (mut host, other) = (host(&[]), net("10.0.8.0/24"));
        host.routing.gateways[0].addresses = vec!["10.0.9.254".parse().unwrap()];
        let counted = |host: &mut DataPlane| {
            host.routing.cluster_subnets = host.routing.gateway_subnets.clone();
            let underlay = underlay_state(host);
            let filter = subnet_filter(&host.routing, &underlay, &desired_routes(host, &underlay));
            filter.map(|it| (it.without_gateway, it.uplinks.is_empty()))
        };
        assert_eq!(counted(&mut host), Some(([].into(), true)));
        host.routing.gateway_subnets.insert(other);
        assert_eq!(counted(&mut host), Some(([other].into(), false)));
    }

    #[test]
    fn only_a_route_to_an_endpoint_owned_subnet_gets_an_unreachable_fallback() {
        let host = host(&["10.20.0.0/24", "8.8.8.0/24"]);
        assert_eq!(unreachable_destinations(&host, &[], &[]), NETWORK);
        assert_eq!(
            unreachable_destinations(&host, &[], &[NETWORK, "10.30.0.0/24"]),
            NETWORK
        );
        for route in ["10.20.0.0/24", "10.20.0.7/32", "10.20.0.0/16"] {
            assert_eq!(
                unreachable_destinations(&host, &[], &[route]),
                format!("{NETWORK} {route}")
            );
        }
    }

    #[test]
    fn unreachable_fallback_route_outlives_gateway_and_subnet_owner_but_not_network() {
        let mut host = host(&[]);
        host.local_endpoints.clear();
        host.routing.gateways.clear();
        let stored = ["10.20.0.0/24"];
        assert_eq!(
            unreachable_destinations(&host, &stored, &[]),
            "10.0.9.0/24 10.20.0.0/24"
        );
        host.routing.gateway_subnets.clear();
        assert_eq!(unreachable_destinations(&host, &stored, &[]), "");
    }

    #[test]
    fn stored_fallback_for_a_machine_in_a_routed_lan_needs_a_route_of_the_administrator() {
        let mut host = host(&["192.168.1.0/24", "10.20.0.0/24"]);
        let stored = ["10.20.0.7/32", "192.168.1.9/32", "192.168.1.128/25"];
        let all = format!("{NETWORK} {}", stored.join(" "));
        assert_eq!(unreachable_destinations(&host, &stored, &[]), all);

        host.routing.lan_subnets = [(net("192.168.1.0/24"), net(NETWORK))].into();
        assert_eq!(
            unreachable_destinations(&host, &stored, &[]),
            "10.0.9.0/24 10.20.0.7/32 192.168.1.0/24 192.168.1.128/25"
        );
        assert_eq!(
            unreachable_destinations(&host, &stored, &["192.168.1.9/32"]),
            "10.0.9.0/24 10.20.0.7/32 192.168.1.0/24 192.168.1.9/32 192.168.1.128/25"
        );
    }

    #[test]
    fn unreachable_fallback_route_never_shadows_a_wider_route_or_newer_network() {
        let mut host = host(&["10.20.0.0/24"]);
        let (stored, wider) = (["10.20.0.0/24"], "10.20.0.0/16");
        let expected = format!("{NETWORK} {wider}");
        assert_eq!(unreachable_destinations(&host, &stored, &[wider]), expected);
        host.routing.gateway_subnets.insert(net(wider));
        assert_eq!(unreachable_destinations(&host, &stored, &[]), expected);
    }
}
