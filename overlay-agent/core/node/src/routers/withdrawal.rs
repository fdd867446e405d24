//! Lets a router that responds to probes report that it cannot forward.

use std::{collections::BTreeSet, net::IpAddr};

use ipnet::IpNet;
use overlay_cluster::{
    id::NodeId,
    rows::{NodeRowValue, RowKey, RowSubject, RowValue},
};
use overlay_gossip::record::RecordKey;
use overlay_primitives::time::Instant;
use rand::CryptoRng;
use serde::{Deserialize, Serialize};

use super::{GroupName, RouterGroups};
use crate::NodeMachine;

/// Maximum number of entries in each list of [`RouterFaults`]. Both then fit into a gossip record.
const MAX_PUBLISHED: usize = 8;

/// The gossip row with a router's missing addresses, links and routes. The senders then prefer another router.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct RouterFaults {
    /// The fixed addresses that are on no interface with a carrier.
    pub addresses: BTreeSet<IpAddr>,
    /// The LANs to which the host has lost its link.
    pub lans: BTreeSet<IpNet>,
    /// Whether the host is an exit node without a default route.
    pub lacks_default_route: bool,
}

impl RowValue for RouterFaults {
    const KIND: &'static str = "router faults";
}

impl NodeRowValue for RouterFaults {}

impl RouterFaults {
    pub fn record_key(node: NodeId) -> RecordKey {
        RecordKey::Row(RowKey::new::<Self>(RowSubject::Node(node), "").hash())
    }
}

impl RouterGroups {
    fn fixed_addresses(&self, own: NodeId) -> impl Iterator<Item = IpAddr> {
        let routers = self.groups.iter().filter_map(move |it| it.router(own));
        routers.flat_map(|it| it.fixed_addresses.iter().copied())
    }

    fn is_exit_node(&self, own: NodeId) -> bool {
        let mut served = self.groups.iter().filter(|it| it.router(own).is_some());
        served.any(|it| it.destinations.include_internet())
    }

    /// Iterates over the LANs of `own` that have another router.
    fn shared_lans(&self, own: NodeId) -> impl Iterator<Item = IpNet> {
        let groups = self.groups.iter();
        groups.filter_map(move |group| match group.name {
            GroupName::Lan(lan) if group.routers.len() > 1 => group.router(own).map(|_| lan),
            _ => None,
        })
    }
}

/// The arguments of [`NodeMachine::set_host_links`] that can have an effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkNeeds {
    Addresses,
    AddressesAndDefaultRoute,
}

impl NodeMachine {
    /// Returns `None` if [`Self::set_host_links`] has no effect.
    pub fn host_link_needs(&self) -> Option<LinkNeeds> {
        let own = self.shared.view.node;
        if self.routers.is_exit_node(own) {
            return Some(LinkNeeds::AddressesAndDefaultRoute);
        }
        let is_needed = self.routers.fixed_addresses(own).next().is_some()
            || self.routers.shared_lans(own).next().is_some()
            || self.routers.has_withdrawn;
        is_needed.then_some(LinkNeeds::Addresses)
    }

    /// Publishes what this host lacks as a router. `links` has each address of the host with its prefix
    /// length, and whether its device has a carrier.
    ///
    /// A LAN can also be behind another router, so only a LAN that has been on a link can be lost.
    pub fn set_host_links(
        &mut self,
        links: &[(IpNet, bool)],
        has_default_route: bool,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) {
        let (own, routers) = (self.shared.view.node, &mut self.routers);
        let on_link = |lan: IpNet| links.iter().filter(move |(it, _)| it.contains(&lan));
        let mut linked = BTreeSet::from_iter(routers.shared_lans(own));
        linked.retain(|lan| routers.linked_lans.contains(lan) || on_link(*lan).next().is_some());
        let lost = linked.iter().copied();
        let lost = lost.filter(|lan| !on_link(*lan).any(|(_, has_carrier)| *has_carrier));
        let mut missing = BTreeSet::from_iter(routers.fixed_addresses(own));
        let working = links.iter().filter(|(_, has_carrier)| *has_carrier);
        missing.retain(|address| !working.clone().any(|(it, _)| it.addr() == *address));
        let assigned = links.iter().map(|(it, _)| it.addr());
        routers.unplugged = assigned.filter(|it| missing.contains(it)).collect();
        let faults = RouterFaults {
            addresses: missing.into_iter().take(MAX_PUBLISHED).collect(),
            lans: lost.take(MAX_PUBLISHED).collect(),
            lacks_default_route: !has_default_route && routers.is_exit_node(own),
        };
        routers.linked_lans = linked;
        let published = self.shared.node_row::<RouterFaults>(own);
        // After a failure, the next call repeats the attempt.
        if published.unwrap_or_default() != faults
            && self.shared.publish_node_row(&faults, now).is_ok()
        {
            routers.has_withdrawn = faults != RouterFaults::default();
            self.outdated.plan = true;
            self.recompute(now, rng);
        }
    }
}
