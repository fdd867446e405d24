//! Records which addresses, routes and settings in a container belong to the agent.

use std::{collections::BTreeSet, net::IpAddr};

use ipnet::IpNet;
use overlay_ebpf::abi::MacAddr;
use overlay_primitives::ownership::{Owned, Ownership};
use serde::{Deserialize, Serialize};

use super::{FoundInterface, WorkloadChange};
use crate::{
    desired::Route,
    objects::{EndpointLink, reply_route::ReplyRoute, route_selection::RouteSelection},
};

/// The part of an [`EndpointLink`] that lies inside the container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InterfaceConfig {
    pub interface: String,
    pub mac: MacAddr,
    pub mtu: u32,
    /// Whether the CNI plugin `tuning` may lower the MTU.
    pub is_tuned: bool,
    pub addresses: BTreeSet<(IpAddr, u8)>,
    pub routes: BTreeSet<Route>,
    pub implied_routes: BTreeSet<Route>,
    pub reply_routes: BTreeSet<ReplyRoute>,
    #[serde(default, skip_serializing_if = "RouteSelection::is_empty")]
    pub route_selection: RouteSelection,
}

impl From<&EndpointLink> for InterfaceConfig {
    fn from(link: &EndpointLink) -> Self {
        Self {
            interface: link.interface.clone(),
            mac: link.mac,
            mtu: link.mtu,
            is_tuned: link.chained.tuning,
            addresses: link.addresses.clone(),
            routes: link.routes.clone(),
            implied_routes: link.implied_routes.clone(),
            reply_routes: link.reply_routes.clone(),
            route_selection: link.route_selection.clone(),
        }
    }
}

impl InterfaceConfig {
    /// Returns the subnets of the addresses.
    fn subnets(&self) -> impl Iterator<Item = IpNet> {
        let addresses = self.addresses.iter();
        let subnets = addresses.filter_map(|(address, length)| IpNet::new(*address, *length).ok());
        subnets
            .filter(|it| (1..it.max_prefix_len()).contains(&it.prefix_len()))
            .map(|it| it.trunc())
    }

    /// Returns the subnets behind other endpoints.
    fn routed_subnets(&self) -> impl Iterator<Item = IpNet> {
        let destinations = self.implied_routes.iter().map(|it| it.to);
        (destinations.filter(|(_, length)| *length > 0))
            .filter_map(|(address, length)| IpNet::new(address, length).ok())
    }
}

/// Distinguishes a pair from an earlier one with the same device name and namespace path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PairIdentity {
    /// The ifindex of the host side.
    pub host_index: u32,
    /// The `SO_NETNS_COOKIE` of the container's namespace. Unlike an inode number, it is never reused.
    pub netns_cookie: u64,
}

/// The agent's configuration of one endpoint's interface.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InterfaceRecord {
    pub pair: PairIdentity,
    /// The alias of the host side, which names the namespace after the pair is gone.
    pub alias: String,
    /// The desired configuration at the last update, including the parts that were left out.
    pub applied: InterfaceConfig,
    /// The subnets whose leak guards the agent restores.
    pub guards: BTreeSet<IpNet>,
    /// Whether an update has started and not finished. A missing object may then be the agent's work.
    pub is_updating: bool,
    deleted_addresses: BTreeSet<IpAddr>,
    /// The destinations of the routes that the workload has deleted. They stay here when the network
    /// drops the route, because a default route that returned later would bypass the workload's VPN.
    deleted_routes: BTreeSet<(IpAddr, u8)>,
    /// The destinations that the container runtime routes. A second default route would stay behind
    /// when the workload deletes the runtime's.
    runtime_routes: BTreeSet<(IpAddr, u8)>,
    has_changed_replies: bool,
}

/// The routes that a container must not get back when the agent recreates its interface, after the
/// whole data plane was removed. That happens when a Kubernetes Node rejoins, for example.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WithheldRoutes {
    netns_cookie: u64,
    interface: String,
    destinations: BTreeSet<(IpAddr, u8)>,
}

/// The MTU of a container's interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FoundMtu {
    mtu: u32,
    is_enslaved: bool,
}

impl Ownership for FoundMtu {
    type Evidence<'a> = &'a InterfaceRecord;

    /// The MTU of a bridge's port must keep matching the other ports, which the workload controls.
    fn is_ours(&self, record: &InterfaceRecord) -> bool {
        !self.is_enslaved && record.expects_mtu(self.mtu)
    }
}

impl InterfaceRecord {
    /// Starts the record of an interface that the agent has just created.
    pub fn new(pair: PairIdentity, desired: &InterfaceConfig, found: &FoundInterface) -> Self {
        Self {
            pair,
            alias: String::new(),
            applied: InterfaceConfig {
                mtu: found.mtu,
                addresses: BTreeSet::new(),
                routes: BTreeSet::new(),
                implied_routes: BTreeSet::new(),
                reply_routes: BTreeSet::new(),
                ..desired.clone()
            },
            guards: BTreeSet::new(),
            is_updating: true,
            deleted_addresses: BTreeSet::new(),
            deleted_routes: BTreeSet::new(),
            runtime_routes: BTreeSet::new(),
            has_changed_replies: false,
        }
    }

    /// Starts the record of an interface that a container runtime has moved into the container. The
    /// runtime sets the default route for each IP family in which it has assigned the address.
    pub fn from_runtime(
        pair: PairIdentity,
        desired: &InterfaceConfig,
        found: &FoundInterface,
    ) -> Self {
        let is_assigned = |via: &IpAddr| {
            let mut addresses = desired.addresses.iter();
            addresses.any(|(it, _)| it.is_ipv4() == via.is_ipv4() && found.addresses.contains(it))
        };
        let destinations = desired.implied_routes.iter().map(|it| it.to);
        Self {
            runtime_routes: destinations
                .filter(|(address, length)| *length == 0 && is_assigned(address))
                .collect(),
            ..Self::new(pair, desired, found)
        }
    }

    /// Starts the record of an interface that release 0.7 or earlier has configured, with the MTU
    /// `host_mtu` on both sides. Anything that it lacks counts as deleted by the workload, except
    /// for the routes to other endpoints' subnets, which may have appeared during the upgrade.
    pub fn from_earlier_release(
        pair: PairIdentity,
        desired: &InterfaceConfig,
        found: &FoundInterface,
        host_mtu: u32,
    ) -> Self {
        let mut applied = desired.clone();
        applied.mtu = host_mtu;
        (applied.implied_routes).retain(|it| it.to.1 == 0 || found.routes.contains(it));
        if let Some(reply_routes) = &found.reply_routes {
            applied.reply_routes.clone_from(reply_routes);
        }
        Self {
            applied,
            is_updating: false,
            ..Self::new(pair, desired, found)
        }
    }

    /// Notes what the workload has deleted, and returns the part of `desired` that the agent may
    /// still add. Store the record before the update starts.
    pub fn start_update(
        &mut self,
        desired: &InterfaceConfig,
        found: &FoundInterface,
    ) -> InterfaceConfig {
        if !self.is_updating {
            let addresses = Vec::from_iter(self.missing_addresses(found));
            self.deleted_addresses.extend(addresses);
            let routes = Vec::from_iter(self.missing_routes(found));
            self.deleted_routes.extend(routes.iter().map(|it| it.to));
            self.has_changed_replies =
                found.reply_routes.as_ref() != Some(&self.applied.reply_routes);
        }
        (self.deleted_addresses).retain(|it| !found.addresses.contains(it));
        self.is_updating = true;
        let mut allowed = desired.clone();
        (allowed.addresses).retain(|(it, _)| !self.deleted_addresses.contains(it));
        let is_allowed = |route: &Route| {
            !self.deleted_routes.contains(&route.to) && !self.runtime_routes.contains(&route.to)
        };
        allowed.routes.retain(is_allowed);
        allowed.implied_routes.retain(is_allowed);
        allowed
    }

    /// Returns the routes that the workload has deleted, if any. `changes` is `None` if the pair is gone.
    pub fn withheld_routes(&self, changes: Option<&[WorkloadChange]>) -> Option<WithheldRoutes> {
        let is_deleted = |route: &&Route| {
            changes.is_none_or(|changes| {
                changes.iter().any(|it| match it {
                    WorkloadChange::Moved | WorkloadChange::Enslaved => true,
                    WorkloadChange::RouteDeleted(deleted) => deleted == *route,
                    _ => false,
                })
            })
        };
        let routes = self.applied.routes.union(&self.applied.implied_routes);
        let mut destinations = self.deleted_routes.clone();
        destinations.extend(routes.filter(is_deleted).map(|it| it.to));
        (!destinations.is_empty()).then(|| WithheldRoutes {
            netns_cookie: self.pair.netns_cookie,
            interface: self.applied.interface.clone(),
            destinations,
        })
    }

    /// Moves the entries for this interface from `withheld` into the record. Returns whether there
    /// were any.
    pub fn take_withheld_routes(&mut self, withheld: &mut Vec<WithheldRoutes>) -> bool {
        let (cookie, interface) = (self.pair.netns_cookie, &self.applied.interface);
        let count = withheld.len();
        let is_own =
            |it: &mut WithheldRoutes| it.netns_cookie == cookie && it.interface == *interface;
        (self.deleted_routes).extend(
            withheld
                .extract_if(.., is_own)
                .flat_map(|it| it.destinations),
        );
        withheld.len() < count
    }

    pub fn finish_update(&mut self, desired: InterfaceConfig) {
        (self.applied, self.is_updating) = (desired, false);
    }

    /// Whether an update may replace the reply routes with those of `desired`. Rules that no
    /// published port needs are always removed.
    pub fn may_set_replies(&self, desired: &InterfaceConfig) -> bool {
        !self.has_changed_replies || desired.reply_routes.is_empty()
    }

    /// Returns the MTU that the interface must get, unless it has that MTU or the workload's own.
    pub fn next_mtu(
        &self,
        desired: &InterfaceConfig,
        found: &FoundInterface,
    ) -> Option<(Owned<FoundMtu>, u32)> {
        let (mtu, is_enslaved) = (found.mtu, found.is_enslaved);
        let owned = Owned::check(FoundMtu { mtu, is_enslaved }, self).ok()?;
        let next = match mtu == self.applied.mtu {
            true => desired.mtu,
            false => desired.mtu.min(mtu),
        };
        (next != mtu).then_some((owned, next))
    }

    /// Returns the overlay subnets to which the interface has no route any more. Their traffic would
    /// follow the container's default route. `found` is `None` if the interface is gone.
    pub fn unrouted_subnets(&self, found: Option<&FoundInterface>) -> BTreeSet<IpNet> {
        let is_routed = |subnet: &IpNet| {
            let mut routes = found.into_iter().flat_map(|it| &it.routes);
            routes.any(|it| it.to == (subnet.addr(), subnet.prefix_len()))
        };
        let routed = self.applied.routed_subnets().filter(|it| !is_routed(it));
        self.unconnected_subnets(found).chain(routed).collect()
    }

    /// Returns the subnets that need a leak guard before `desired` is applied. The route to a subnet
    /// behind another endpoint is removed together with that endpoint. Unless the overlay has the only
    /// default route, the subnet's traffic would then leave through another interface.
    pub fn subnets_to_guard(
        &self,
        desired: &InterfaceConfig,
        has_foreign_default: bool,
    ) -> BTreeSet<IpNet> {
        let has_own_default = desired.implied_routes.iter().any(|it| it.to.1 == 0);
        let subnets = desired
            .routed_subnets()
            .chain(self.applied.routed_subnets());
        subnets
            .filter(|_| !has_own_default || has_foreign_default)
            .collect()
    }

    /// Adds those of the `installed` leak guards that cover a subnet of `desired`. An endpoint of Docker
    /// or of an earlier release gets its guards before its record.
    pub fn adopt_guards(&mut self, desired: &InterfaceConfig, installed: &BTreeSet<IpNet>) {
        let subnets = desired.subnets().chain(desired.routed_subnets());
        (self.guards).extend(subnets.filter(|it| installed.contains(it)));
    }

    pub(super) fn expects_mtu(&self, mtu: u32) -> bool {
        mtu == self.applied.mtu || (self.applied.is_tuned && mtu < self.applied.mtu)
    }

    pub(super) fn missing_addresses(&self, found: &FoundInterface) -> impl Iterator<Item = IpAddr> {
        let addresses = self.applied.addresses.iter().map(|(it, _)| *it);
        addresses.filter(|it| !found.addresses.contains(it))
    }

    pub(super) fn missing_routes(&self, found: &FoundInterface) -> impl Iterator<Item = Route> {
        let routes = self.applied.routes.union(&self.applied.implied_routes);
        (routes.copied())
            .filter(|it| !found.routes.contains(it) && !self.runtime_routes.contains(&it.to))
    }

    pub(super) fn unconnected_subnets(
        &self,
        found: Option<&FoundInterface>,
    ) -> impl Iterator<Item = IpNet> {
        self.applied.subnets().filter(move |subnet| {
            let destination = (subnet.addr(), subnet.prefix_len());
            !found.is_some_and(|it| it.connected.contains(&destination))
        })
    }
}
