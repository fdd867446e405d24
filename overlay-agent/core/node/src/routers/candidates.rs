//! Builds the router groups from the grants, the routes and the known gateways.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnet::IpNet;
use overlay_cluster::id::NodeId;
use overlay_dataplane::{desired::DataPlane, routing::routers::Destinations};
use overlay_ebpf::abi::Vni;
use overlay_endpoint::{
    attach::LocalEndpoints,
    gateway::{RESERVATION_OWNER, gateway_mac, is_gateway_of},
    owned::SubnetGrant,
    route::Route,
};
use overlay_policy::PolicySet;

use super::{
    group::{GroupName, GroupRouter, GroupUsers, RouterGroup, RouterState},
    users::{self, Namespaces},
    withdrawal::RouterFaults,
};
use crate::{plan::subnets::RoutedSubnets, shared::SharedState};

/// Everything that the groups depend on, apart from the health checks and the earlier choices.
#[derive(Clone, Copy)]
pub(crate) struct GroupInputs<'a> {
    pub shared: &'a SharedState,
    pub subnets: &'a RoutedSubnets,
    pub local: &'a LocalEndpoints,
    pub policies: &'a PolicySet,
    pub pod_network: Option<Vni>,
}

/// A user that names a route which does not exist, or whose selector excludes the user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct MissingRoute {
    pub vni: Vni,
    /// `None` stands for the host.
    pub endpoint: Option<String>,
    pub route: String,
}

impl GroupInputs<'_> {
    /// Returns the groups of the networks that this node uses, sorted by network and name. Each
    /// router with a gateway is still [`RouterState::Unprobed`], unless it is this node or has withdrawn.
    pub(super) fn groups(self, plane: &DataPlane) -> (Vec<RouterGroup>, Vec<MissingRoute>) {
        // A host's traffic must also be dropped while its gateway or its network is missing.
        let reserved = self.local.reservations();
        let routed =
            reserved.filter(|it| it.owner == RESERVATION_OWNER && !it.host.routes.is_empty());
        let networks = plane.networks.keys().copied();
        let (mut groups, mut missing) = (Vec::new(), Vec::new());
        for vni in BTreeSet::from_iter(networks.chain(routed.map(|it| it.vni))) {
            self.add_lans(plane, vni, &mut groups);
            self.add_routes(plane, vni, &mut groups, &mut missing);
        }
        (groups, missing)
    }

    fn add_lans(self, plane: &DataPlane, vni: Vni, groups: &mut Vec<RouterGroup>) {
        let view = &self.shared.view;
        let mut lans: BTreeMap<IpNet, Vec<&(NodeId, SubnetGrant)>> = BTreeMap::new();
        for held @ (holder, grant) in &self.subnets.grants {
            if grant.network == vni && is_gateway_of(view, holder, grant.mac) {
                lans.entry(grant.subnet).or_default().push(held);
            }
        }
        let mut endpoints = plane.local_endpoints.iter();
        let has_containers =
            !lans.is_empty() && endpoints.any(|it| it.vni == vni && !it.is_gateway());
        for (lan, mut grants) in lans {
            grants.sort_by_key(|(holder, grant)| (grant.rank, *holder));
            let is_own = grants.iter().any(|(holder, _)| *holder == view.node);
            let routers = grants.into_iter();
            let routers = routers
                .filter_map(|(holder, grant)| self.lan_router(plane, *holder, grant, is_own));
            let routers = Vec::from_iter(routers);
            let is_accepted = routers.iter().any(|it| it.state != RouterState::Refused);
            groups.push(RouterGroup {
                vni,
                name: GroupName::Lan(lan),
                destinations: Destinations {
                    included: [lan].into(),
                    ..Destinations::default()
                },
                routers,
                users: GroupUsers {
                    includes_all_containers: has_containers && is_accepted,
                    includes_host: plane.routing.lan_subnets.contains_key(&lan),
                    ..GroupUsers::default()
                },
                next_hop: None,
            });
        }
    }

    /// `is_own` is whether this node has a grant for the same LAN.
    fn lan_router(
        self,
        plane: &DataPlane,
        holder: NodeId,
        grant: &SubnetGrant,
        is_own: bool,
    ) -> Option<GroupRouter> {
        let (view, filter, lan) = (&self.shared.view, &self.subnets.filter, grant.subnet);
        let mut router = self.router(plane, grant.network, holder, |it| it.lans.contains(&lan))?;
        (router.gateway_addresses).retain(|it| it.is_ipv4() == lan.addr().is_ipv4());
        let is_released = holder == view.node
            && (self.local.gateway(grant.network))
                .is_none_or(|it| !it.exposed.owns.iter().any(|own| own.contains(&lan)));
        if filter.check(view, holder, lan).is_err()
            && !(is_own && filter.shares_lan(view, holder, grant))
        {
            router.state = RouterState::Refused;
        } else if router.gateway_addresses.is_empty() || is_released {
            router.state = RouterState::NoGateway;
        }
        Some(router)
    }

    fn add_routes(
        self,
        plane: &DataPlane,
        vni: Vni,
        groups: &mut Vec<RouterGroup>,
        missing: &mut Vec<MissingRoute>,
    ) {
        let routes = self.subnets.routes(vni);
        let containers = plane.local_endpoints.iter();
        let containers = containers.filter(|it| it.vni == vni && !it.is_gateway());
        let options = self.local.host_options(vni);
        let host_routes = options.map_or(&[][..], |it| it.routes.as_slice());
        let namespaces = Namespaces {
            policies: self.policies,
            are_orchestrated: self.pod_network == Some(vni),
        };
        let found = users::find(
            routes,
            containers,
            &plane.routing.floating,
            host_routes,
            namespaces,
        );
        if !found.missing.is_empty() {
            groups.push(RouterGroup {
                vni,
                name: GroupName::UnknownRoute,
                destinations: users::all_destinations(),
                routers: Vec::new(),
                users: found.stranded,
                next_hop: None,
            });
        }
        let stranded = found.missing.into_iter();
        missing.extend(stranded.map(|(endpoint, route)| MissingRoute {
            vni,
            endpoint,
            route,
        }));
        groups.extend(
            routes
                .iter()
                .zip(found.by_route)
                .map(|(route, users)| RouterGroup {
                    vni,
                    name: GroupName::Route(route.name.clone()),
                    destinations: route.destinations.clone(),
                    routers: self.route_routers(plane, vni, route),
                    users,
                    next_hop: None,
                }),
        );
    }

    fn route_routers(self, plane: &DataPlane, vni: Vni, route: &Route) -> Vec<GroupRouter> {
        let routers = route.routers.iter().filter_map(|listed| {
            let is_affected = |it: &RouterFaults| {
                (listed.addresses.iter()).any(|own| it.addresses.contains(own))
                    || it.lacks_default_route && route.destinations.include_internet()
            };
            Some(GroupRouter {
                fixed_addresses: listed.addresses.clone(),
                ..self.router(plane, vni, listed.node, is_affected)?
            })
        });
        routers.collect()
    }

    /// Returns `None` if `node` is not a member.
    fn router(
        self,
        plane: &DataPlane,
        vni: Vni,
        node: NodeId,
        is_affected: impl Fn(&RouterFaults) -> bool,
    ) -> Option<GroupRouter> {
        let view = &self.shared.view;
        let peer = view.peers.get(&node)?.index;
        let mac = gateway_mac(peer);
        let mut addresses: Vec<IpAddr> = if node == view.node {
            let own = plane.local_endpoints.iter();
            let own = own.filter(|it| it.vni == vni && it.is_gateway());
            own.flat_map(|it| &it.addresses).map(|it| it.0).collect()
        } else {
            let remote = &plane.remote_endpoints;
            let remote = remote.group((vni, peer, mac), |it| (it.vni, it.peer, it.mac));
            remote.flat_map(|it| it.addresses.iter().copied()).collect()
        };
        // The record of an ingress-only gateway has only a link-local address.
        let network = view.networks.get(&vni);
        addresses.retain(|address| network.is_some_and(|it| it.subnet_of(*address).is_some()));
        let state = if addresses.is_empty() {
            RouterState::NoGateway
        } else if (self.shared.node_row::<RouterFaults>(node)).is_some_and(|it| is_affected(&it)) {
            RouterState::Withdrawn
        } else if node == view.node {
            RouterState::Responding
        } else {
            RouterState::Unprobed
        };
        Some(GroupRouter {
            node,
            state,
            fixed_addresses: Vec::new(),
            mac,
            gateway_addresses: addresses,
        })
    }
}
