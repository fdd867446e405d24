//! Reads and installs an endpoint's [`SelectionRouting`] in its container's network namespace.
//!
//! The routes are added before the rules and removed after them.

use std::collections::BTreeSet;

use ipnet::IpNet;
use overlay_dataplane::{
    objects::{
        route_selection::{
            DefaultPath, SELECTION_PRIORITY, SelectionRoute, SelectionRouting, selection_table,
        },
        routing_rule::{MAIN_TABLE, RouteHop, RoutingRule},
    },
    workload::InterfaceConfig,
};
use overlay_primitives::{
    address::family::{Family, address_from_u128},
    ownership::{Owned, Ownership},
};
use rtnetlink::packet_route::{
    route::{RouteAttribute, RouteMessage, RouteType},
    rule::{RuleAction, RuleAttribute, RuleMessage},
};

use super::{EndpointLinkError, leak_guard, peer::HostSide};
use crate::{
    devices::addresses,
    routing::{
        device_routes,
        route_ownership::PERSISTENT_PROTOCOL,
        routes,
        routing_rules::{self, address_family},
    },
    rtnl::{Handle, RtnlError, Tolerate as _},
};

const FAMILIES: [Family; 2] = [Family::V4, Family::V6];
/// Without `NLM_F_EXCL`, the kernel adds a rule that equals an existing one.
const ADD_DUPLICATE: u16 = (libc::NLM_F_REQUEST | libc::NLM_F_ACK | libc::NLM_F_CREATE) as u16;

/// A listed rule. It belongs to an endpoint if it suppresses the device group with the ID of the
/// endpoint's table. No device is in that group.
struct ListedRule(RuleMessage);

impl Ownership for ListedRule {
    type Evidence<'a> = u32;

    fn is_ours(&self, table: u32) -> bool {
        (marker(table).iter()).all(|it| self.0.attributes.contains(it))
    }
}

fn marker(table: u32) -> [RuleAttribute; 2] {
    [
        RuleAttribute::Protocol(PERSISTENT_PROTOCOL),
        RuleAttribute::SuppressIfGroup(table),
    ]
}

/// A listed route.
struct ListedRoute(RouteMessage);

impl Ownership for ListedRoute {
    type Evidence<'a> = u32;

    fn is_ours(&self, table: u32) -> bool {
        routes::table(&self.0) == table && self.0.header.protocol == PERSISTENT_PROTOCOL
    }
}

/// An endpoint's rules and routes in one IP family, and the container's default routes.
struct Installed {
    family: Family,
    table: u32,
    own: SelectionRouting,
    /// Whether a leak guard follows one of the rules.
    is_misplaced: bool,
    /// The metric and the next hops of each default route. A route that rejects packets has none.
    defaults: Vec<(u32, Vec<RouteHop>)>,
}

impl Installed {
    /// Without rules, the routes are read only if `needs_routes`.
    async fn read(
        handle: &Handle,
        family: Family,
        table: u32,
        needs_routes: bool,
    ) -> Result<Self, RtnlError> {
        let (mut own, mut is_misplaced) = (SelectionRouting::default(), false);
        for message in routing_rules::list(handle, family).await? {
            let priority = RuleAttribute::Priority(SELECTION_PRIORITY);
            is_misplaced |= message.header.action == RuleAction::Unreachable
                && message.attributes.contains(&priority)
                && own.rules.iter().any(|it| it.priority == SELECTION_PRIORITY);
            let listed = Owned::check(ListedRule(message), table).ok();
            own.rules
                .extend(listed.and_then(|it| parse_rule(it, table)));
        }
        let mut defaults = Vec::new();
        if needs_routes || !own.rules.is_empty() {
            let is_relevant = |it: &RouteMessage| match routes::table(it) {
                MAIN_TABLE => it.header.destination_prefix_length == 0,
                other => other == table,
            };
            let select = |it: RouteMessage| {
                (it.header.address_family == address_family(family) && is_relevant(&it))
                    .then_some(it)
            };
            for message in handle.dump_routes(address_family(family), select).await? {
                if routes::table(&message) == MAIN_TABLE {
                    let mut hops = routes::hops(&message);
                    hops.retain(|_| message.header.kind == RouteType::Unicast);
                    defaults.push((routes::metric(&message), hops));
                } else if let Ok(listed) = Owned::check(ListedRoute(message), table) {
                    own.routes.extend(parse_route(&listed, family));
                }
            }
        }
        Ok(Self {
            family,
            table,
            own,
            is_misplaced,
            defaults,
        })
    }

    /// Returns the rules and routes that the container needs in its current state.
    async fn needed(
        &self,
        handle: &Handle,
        host_side: &HostSide,
        config: &InterfaceConfig,
        is_starting: bool,
    ) -> Result<SelectionRouting, EndpointLinkError> {
        if config.route_selection.is_empty() {
            return Ok(SelectionRouting::default());
        }
        let device = host_side.find_peer(handle).await?;
        let ifindex = device.filter(|it| it.up).map(|it| it.index);
        let present = addresses::on_devices(handle, |it| Some(it) == ifindex).await?;
        let mut own = config.addresses.iter();
        let has_address =
            own.any(|(it, _)| Family::from_address(*it) == self.family && present.contains(it));

        let gateways = &config.route_selection.gateways;
        let is_gateway = |hop: &RouteHop| {
            Some(hop.ifindex) == ifindex && hop.via.is_some_and(|it| gateways.contains(&it))
        };
        let leads_to_host = async |hops: &[RouteHop]| {
            let others = hops.iter().map(|it| it.ifindex);
            let others = BTreeSet::from_iter(others.filter(|it| Some(*it) != ifindex));
            leak_guard::leads_to(handle, &others, &host_side.netns).await
        };
        let all = Vec::from_iter(self.defaults.iter().flat_map(|it| &it.1).copied());
        let default = match self.defaults.iter().min_by_key(|it| it.0) {
            None if is_starting || !self.own.rules.is_empty() => DefaultPath::Pending,
            None => DefaultPath::Missing,
            Some((_, best)) if best.iter().any(is_gateway) => match leads_to_host(&all).await? {
                true => DefaultPath::OtherInterface,
                false => DefaultPath::Gateway,
            },
            Some((_, best)) => match leads_to_host(best).await? {
                true => DefaultPath::OtherInterface,
                false => DefaultPath::Workload,
            },
        };
        let ifindex = ifindex.filter(|_| has_address);
        Ok(SelectionRouting::new(
            config,
            self.family,
            self.table,
            ifindex,
            default,
        ))
    }

    async fn update(self, handle: &Handle, desired: &SelectionRouting) -> Result<(), RtnlError> {
        let (table, requests) = (self.table, handle.inner());
        let action = || "update the container's policy routing for the overlay's routes".to_owned();
        for route in desired.routes.difference(&self.own.routes) {
            let added = requests.route().add(route_message(table, route)).execute();
            added.await.tolerate(action, &[libc::EEXIST])?;
        }
        if self.is_misplaced || self.own.rules != desired.rules {
            // The new rules follow the old ones, and a deletion removes the first match.
            for rule in &desired.rules {
                let request = requests.rule().add(rule_message(table, rule));
                let added = request.set_flags(ADD_DUPLICATE).execute();
                added.await.tolerate(action, &[])?;
            }
            for rule in &self.own.rules {
                let removed = requests.rule().del(rule_message(table, rule)).execute();
                removed.await.tolerate(action, &[libc::ENOENT])?;
            }
        }
        for route in self.own.routes.difference(&desired.routes) {
            let removed = requests.route().del(route_message(table, route)).execute();
            (removed.await).tolerate(action, &[libc::ESRCH, libc::ENODEV])?;
        }
        Ok(())
    }
}

/// Returns whether the container has exactly the rules and routes that `config` needs.
pub(super) async fn is_current(
    handle: &Handle,
    host_side: &HostSide,
    config: &InterfaceConfig,
) -> Result<bool, EndpointLinkError> {
    if config.route_selection.is_empty() {
        return Ok(true);
    }
    let table = selection_table(&host_side.device.name);
    for family in FAMILIES {
        let found = Installed::read(handle, family, table, true).await?;
        if found.is_misplaced || found.own != found.needed(handle, host_side, config, false).await?
        {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Installs the rules and routes that `config` needs, and removes the endpoint's others. `is_starting`
/// means that a container runtime has just added the interface.
pub(super) async fn set(
    handle: &Handle,
    host_side: &HostSide,
    config: &InterfaceConfig,
    is_starting: bool,
) -> Result<(), EndpointLinkError> {
    let table = selection_table(&host_side.device.name);
    let is_selected = !config.route_selection.is_empty();
    for family in FAMILIES {
        let found = Installed::read(handle, family, table, is_selected).await?;
        let needed = found.needed(handle, host_side, config, is_starting).await?;
        found.update(handle, &needed).await?;
    }
    Ok(())
}

/// Removes the rules and routes of the endpoint with the host-side `device`.
pub(super) async fn remove(handle: &Handle, device: &str) -> Result<(), RtnlError> {
    for family in FAMILIES {
        let found = Installed::read(handle, family, selection_table(device), false).await?;
        found.update(handle, &SelectionRouting::default()).await?;
    }
    Ok(())
}

fn rule_message(table: u32, rule: &RoutingRule) -> RuleMessage {
    let mut message = routing_rules::message(rule);
    message.attributes.extend(marker(table));
    message
}

fn parse_rule(listed: Owned<ListedRule>, table: u32) -> Option<RoutingRule> {
    let ListedRule(mut message) = listed.into_inner();
    message.attributes.retain(|it| !marker(table).contains(it));
    routing_rules::parse(&message)
}

/// Each kind of route has its own metric, so a new route can be added before the old route is removed.
fn route_message(table: u32, &(to, route): &(IpNet, SelectionRoute)) -> RouteMessage {
    let (kind, metric) = match route {
        SelectionRoute::Via(_) => (RouteType::Unicast, 1),
        SelectionRoute::Throw => (RouteType::Throw, 2),
        SelectionRoute::Unreachable => (RouteType::Unreachable, 3),
    };
    let mut message = RouteMessage::default();
    message.header.address_family = routes::family(to.addr());
    message.header.destination_prefix_length = to.prefix_len();
    (message.header.kind, message.header.protocol) = (kind, PERSISTENT_PROTOCOL);
    message.attributes = vec![
        RouteAttribute::Table(table),
        RouteAttribute::Destination(to.addr().into()),
        RouteAttribute::Priority(metric),
    ];
    if let SelectionRoute::Via(RouteHop { ifindex, via }) = route {
        message.attributes.push(RouteAttribute::Oif(ifindex));
        if let Some(via) = via {
            device_routes::set_router(&mut message, via);
        }
    }
    message
}

fn parse_route(listed: &Owned<ListedRoute>, family: Family) -> Option<(IpNet, SelectionRoute)> {
    let ListedRoute(message) = &**listed;
    let everything = IpNet::new_assert(address_from_u128(family, 0), 0);
    let route = match message.header.kind {
        RouteType::Unicast => SelectionRoute::Via(routes::hops(message).pop()?),
        RouteType::Throw => SelectionRoute::Throw,
        RouteType::Unreachable => SelectionRoute::Unreachable,
        _ => return None,
    };
    Some((routes::prefix(message).unwrap_or(everything), route))
}
