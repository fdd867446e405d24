//! The host's uplinks, and the administrator's routing rules that choose between them.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnet::IpNet;
use overlay_primitives::address::family::nets_overlap;

use super::objects::routing_rule::{MAIN_PRIORITY, RouteHop, RoutingRule};

/// Maximum number of source rules per IP family that the agent takes into account. The same limit
/// applies to [`Uplinks::table_rules`].
pub const MAX_SOURCE_RULES: usize = 64;

/// How the host routes to external clients in one IP family.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Uplinks {
    /// The next hops of the main table's default routes, each with the route's metric.
    pub default_routes: BTreeSet<(u32, RouteHop)>,
    /// The rules that select a table by source address (`from ADDRESS lookup TABLE`), in the order
    /// in which the kernel evaluates them.
    pub source_rules: Vec<RoutingRule>,
    /// The other rules that select a table before the main table is consulted, as those of a VPN.
    pub table_rules: Vec<TableRule>,
    /// The rules of that kind that get only the packets for which the main table has no specific route,
    /// as those of wg-quick.
    pub default_rules: Vec<TableRule>,
    /// The next hops in the tables of `source_rules`, other than the main table.
    pub table_hops: BTreeMap<u32, BTreeSet<RouteHop>>,
    /// The routes in the tables of all these rules that overlap the subnet of an overlay network.
    pub subnet_routes: BTreeSet<SubnetRoute>,
    /// The selectors of the `prohibit`, `unreachable` and `blackhole` rules of other software.
    pub reject_rules: Vec<RoutingRule>,
    /// The value and the mask of each packet mark that a rule of other software tests.
    pub tested_marks: BTreeSet<(u32, u32)>,
    /// The names of the devices of [`Self::hops`] and [`Self::lan_routes`], keyed by ifindex.
    pub device_names: BTreeMap<u32, String>,
    /// The IPv4 addresses of the devices in `device_names`, keyed by ifindex. Empty unless the host
    /// routes the LAN of another host.
    pub addresses: BTreeMap<u32, BTreeSet<IpAddr>>,
    /// The routes of other software in the main table that overlap the LAN of another host.
    pub lan_routes: BTreeSet<LanRoute>,
    /// The rules of other software that select the main table before the kernel's own rule does, and test
    /// no mark. The field `goto` of each has the priority of the next rule.
    pub main_rules: Vec<RoutingRule>,
    /// The ifindexes of the uplinks on which `rp_filter` is in effect.
    pub filtering_devices: BTreeSet<u32>,
    /// The connected subnets whose packets the routing rules keep from the gateway.
    pub diversions: BTreeMap<IpNet, Diversion>,
}

/// A rule of other software that selects a routing table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TableRule {
    pub rule: RoutingRule,
    /// Whether `rule` has all selectors of the real rule. Otherwise, it has none.
    pub is_exact: bool,
}

/// The result of a route lookup that should have selected a gateway.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Diversion {
    /// The device that the lookup selected, or `None` if the host rejects the packets.
    pub device: Option<String>,
    /// The agent's rules for the subnet that were installed at the time.
    pub own_rules: BTreeSet<RoutingRule>,
}

/// A route that may lead to the LAN of another host without the overlay.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct LanRoute {
    pub to: IpNet,
    pub metric: u32,
    /// Empty if the route rejects packets or leads to a gateway.
    pub hops: Vec<RouteHop>,
}

/// A route in the table of a routing rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SubnetRoute {
    pub table: u32,
    pub to: IpNet,
    pub metric: u32,
    pub action: RouteAction,
}

/// The effect of a route on a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RouteAction {
    Reject,
    /// Evaluation continues with the next rule.
    Throw,
    Forward,
}

impl Uplinks {
    /// Returns the source rules and the table rules, each with [`TableRule::is_exact`].
    pub fn lookups(&self) -> impl Iterator<Item = (&RoutingRule, bool)> {
        let others = self.table_rules.iter().map(|it| (&it.rule, it.is_exact));
        self.source_rules.iter().map(|it| (it, true)).chain(others)
    }

    /// Whether `rule` forwards the packets for `subnet` along a route of its table, and a rule placed
    /// just before it would not override a rejection.
    pub fn diverts(&self, rule: &RoutingRule, is_exact: bool, subnet: IpNet) -> bool {
        let rejects = |it: &&RoutingRule| self.action(it, subnet) == RouteAction::Reject;
        let exact = self.lookups().filter(|it| it.1).map(|it| it.0);
        let rejecting = exact.filter(rejects);
        // Without the real rule's selectors, the copy also takes packets from all later rules.
        let last = if is_exact {
            rule.priority
        } else {
            MAIN_PRIORITY
        };
        let is_overridden = rejecting.chain(&self.reject_rules).any(|other| {
            let sources = other.source.zip(rule.source);
            (rule.priority.saturating_sub(1)..=last).contains(&other.priority)
                && sources.is_none_or(|(first, second)| nets_overlap(&first, &second))
                && (other.destination).is_none_or(|it| nets_overlap(&it, &subnet))
        });
        self.action(rule, subnet) == RouteAction::Forward && !is_overridden
    }

    /// Returns the action of the longest match for all of `subnet` in the table of `rule`.
    fn action(&self, rule: &RoutingRule, subnet: IpNet) -> RouteAction {
        let routes = self.subnet_routes.iter();
        let best = routes
            .filter(|it| it.table == rule.table && it.to.contains(&subnet))
            .min_by_key(|it| (Reverse(it.to.prefix_len()), it.metric, it.action));
        let applies = |it: &&SubnetRoute| {
            it.action == RouteAction::Reject
                || Some(u32::from(it.to.prefix_len())) > rule.suppress_prefix_length
        };
        best.filter(applies)
            .map_or(RouteAction::Throw, |it| it.action)
    }

    /// Returns the next hops that the main table would select for `lan` without the overlay's routes.
    pub fn hops_to(&self, lan: IpNet) -> Vec<RouteHop> {
        let best = self.best_routes(lan).filter(|_| !self.overrides(lan));
        best.flat_map(|it| it.hops.iter().copied()).collect()
    }

    /// Whether the administrator rejects a part of `lan`, or routes it through a gateway.
    pub fn overrides(&self, lan: IpNet) -> bool {
        let inside = self.lan_routes.iter().filter(|it| lan.contains(&it.to));
        let parts = inside.filter(|it| it.to != lan);
        (parts.chain(self.best_routes(lan))).any(|it| it.hops.is_empty())
    }

    fn best_routes(&self, lan: IpNet) -> impl Iterator<Item = &LanRoute> {
        let rank = |it: &LanRoute| (Reverse(it.to.prefix_len()), it.metric);
        let covering = (self.lan_routes.iter()).filter(move |it| it.to.contains(&lan));
        let best = covering.clone().map(rank).min();
        covering.filter(move |it| Some(rank(it)) == best)
    }

    pub fn hops(&self) -> impl Iterator<Item = &RouteHop> {
        let defaults = self.default_routes.iter().map(|(_, hop)| hop);
        defaults.chain(self.table_hops.values().flatten())
    }

    /// Whether replies could leave through more than one device or router.
    pub fn has_several(&self) -> bool {
        let devices: BTreeSet<_> = self.hops().map(|hop| hop.ifindex).collect();
        let routers: BTreeSet<_> = self.hops().filter_map(|hop| hop.via).collect();
        devices.len() > 1 || routers.len() > 1
    }

    /// Returns the best default route of each device, except for a device that the kernel prefers
    /// to all others anyway.
    pub fn secondary_hops(&self) -> Vec<RouteHop> {
        let mut seen = BTreeSet::new();
        let best = self.default_routes.iter();
        let best: Vec<_> = best.filter(|(_, hop)| seen.insert(hop.ifindex)).collect();
        let is_tied = matches!(best[..], [(first, _), (second, _), ..] if first == second);
        let secondary = best.iter().skip(usize::from(!is_tied));
        secondary.map(|(_, hop)| *hop).collect()
    }

    /// Whether `mark` leaves the outcome of every other rule as it is for an unmarked packet.
    pub fn ignores_mark(&self, mark: u32) -> bool {
        let mut tested = self.tested_marks.iter();
        tested.all(|(value, mask)| ((mark ^ value) & mask == 0) == (value & mask == 0))
    }
}
