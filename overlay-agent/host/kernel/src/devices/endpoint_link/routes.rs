//! Lists, adds and removes the agent's routes in a container's network namespace.

use std::{collections::BTreeSet, net::IpAddr, ops::Range};

use overlay_dataplane::{
    desired::{Route, RouteKind},
    objects::routing_rule::DeviceRoute,
};
use overlay_primitives::{
    address::family::address_from_u128,
    ownership::{Owned, Ownership},
};
use rtnetlink::packet_route::{
    AddressFamily,
    route::{RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType},
};

use super::EndpointLinkError;
use crate::{
    devices::links,
    routing::{
        device_routes,
        route_ownership::PROTOCOL,
        routes::{family, hops, to_ip_addr},
        routing_rules::ip_family,
    },
    rtnl::{self, Handle, Tolerate as _},
};

/// Base metric of implied routes, which are derived from the endpoint's network. It is higher than
/// the default metrics. The ifindex is added so that each interface's routes have a distinct
/// metric.
const IMPLIED_METRIC_BASE: u32 = 2000;

/// The kernel's type for each kind of route that rejects traffic. Such a route has no device. Its
/// metric is therefore the ifindex of the interface that it belongs to.
const REJECTING_TYPES: [(RouteKind, RouteType); 3] = [
    (RouteKind::Blackhole, RouteType::BlackHole),
    (RouteKind::Unreachable, RouteType::Unreachable),
    (RouteKind::Prohibit, RouteType::Prohibit),
];

/// The tables into which the CNI plugin `sbr` moves an interface's routes, including the agent's.
const SBR_TABLES: Range<u8> = 100..252;

/// The ifindex with which [`list`] returns only the routes that concern the whole namespace.
pub(super) const NO_DEVICE: u32 = 0;

/// The interface that a route uses, and the kind of the route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RouteTarget {
    pub(super) index: u32,
    /// Whether the route is derived from the endpoint's network rather than explicitly requested.
    pub(super) implied: bool,
}

/// A route that the kernel has listed.
#[derive(Debug)]
pub(super) struct ListedRoute {
    pub(super) route: Route,
    pub(super) target: RouteTarget,
    header: RouteHeader,
}

impl Ownership for ListedRoute {
    type Evidence<'a> = ();

    fn is_ours(&self, (): ()) -> bool {
        self.header.protocol == PROTOCOL && is_interface_table(&self.header)
    }
}

/// The routes of a network namespace, as far as they concern one device.
#[derive(Debug, Default)]
pub(super) struct FoundRoutes {
    /// The routes that the agent added for the device.
    pub(super) own: Vec<Owned<ListedRoute>>,
    /// The routes in the overlay's own tables, for all devices.
    pub(super) tables: Vec<DeviceRoute>,
    /// Whether the main table has a default route that the agent did not add.
    pub(super) has_foreign_default: bool,
    /// The ifindexes of the other devices that those default routes use.
    pub(super) other_default_devices: BTreeSet<u32>,
    /// The destinations of the routes that the kernel added for the device's addresses.
    pub(super) connected: BTreeSet<(IpAddr, u8)>,
}

impl FoundRoutes {
    pub(super) fn contains(&self, target: RouteTarget, route: &Route) -> bool {
        (self.own.iter()).any(|it| it.target == target && it.route == *route)
    }
}

pub(super) async fn list(handle: &Handle, index: u32) -> Result<FoundRoutes, rtnl::RtnlError> {
    let mut found = FoundRoutes::default();
    for family in [AddressFamily::Inet, AddressFamily::Inet6] {
        let route = |message: RouteMessage| {
            let header = &message.header;
            let is_own = header.protocol == PROTOCOL || device_routes::parse(&message).is_some();
            (is_own || is_main_default(header) || is_connected(header)).then_some(message)
        };
        for message in handle.dump_routes(family, route).await? {
            if let Some(route) = device_routes::parse(&message) {
                found.tables.push(route);
                continue;
            }
            if is_connected(&message.header) {
                found
                    .connected
                    .extend(parse_route(&message, index).map(|(route, _)| route.to));
                continue;
            }
            if message.header.protocol != PROTOCOL {
                found.has_foreign_default = true;
                let devices = hops(&message).into_iter().map(|it| it.ifindex);
                (found.other_default_devices).extend(devices.filter(|it| *it != index));
                continue;
            }
            found.own.extend(parse_owned_route(&message, index));
        }
    }
    Ok(found)
}

fn is_connected(header: &RouteHeader) -> bool {
    header.protocol == RouteProtocol::Kernel
        && is_interface_table(header)
        && header.destination_prefix_length > 0
}

fn is_interface_table(header: &RouteHeader) -> bool {
    header.table == RouteHeader::RT_TABLE_MAIN || SBR_TABLES.contains(&header.table)
}

fn is_main_default(header: &RouteHeader) -> bool {
    header.destination_prefix_length == 0
        && header.table == RouteHeader::RT_TABLE_MAIN
        && header.kind == RouteType::Unicast
}

/// Adds a route. Fails if the kernel has an equal route. `device` and `netns` are names for errors.
pub(super) async fn add(
    handle: &Handle,
    target: RouteTarget,
    device: &str,
    netns: &str,
    route: &Route,
) -> Result<(), EndpointLinkError> {
    let add = |message| handle.inner().route().add(message).execute();
    let mut message = route_message(target, route);
    let mut added = add(message.clone()).await;
    // The main table rejects the next hop if `sbr` has moved the route to the interface's subnet.
    if added.is_err()
        && let Some(table) = find_sbr_table(handle, target, route).await?
    {
        message.header.table = table;
        added = add(message).await;
    }
    let added = added.tolerate(|| format!("add route {route} on {device}"), &[libc::EEXIST])?;
    added.ok_or_else(|| EndpointLinkError::RouteExists {
        route: *route,
        netns: netns.to_owned(),
    })
}

/// Removes a route that the agent added. Succeeds if the route does not exist.
pub(super) async fn remove(
    handle: &Handle,
    device: &str,
    listed: &Owned<ListedRoute>,
) -> Result<(), rtnl::RtnlError> {
    let mut message = route_message(listed.target, &listed.route);
    message.header.table = listed.header.table;
    let removed = handle.inner().route().del(message).execute().await;
    removed.tolerate(
        || format!("remove route {} from {device}", listed.route),
        &[libc::ESRCH],
    )?;
    Ok(())
}

/// Removes the agent's rejecting routes of the interfaces that no longer exist. Such a route has no
/// device, so the kernel keeps it.
pub(super) async fn remove_orphaned(handle: &Handle) -> Result<(), EndpointLinkError> {
    let parse = |message: RouteMessage| {
        let index = message.attributes.iter().find_map(|it| match it {
            RouteAttribute::Priority(index) => Some(*index),
            _ => None,
        })?;
        parse_owned_route(&message, index).filter(|it| !it.route.kind.is_unicast())
    };
    for family in [AddressFamily::Inet, AddressFamily::Inet6] {
        for route in handle.dump_routes(family, parse).await? {
            let device = links::name_by_index(handle, route.target.index).await?;
            if device.is_none() {
                remove(handle, "the container", &route).await?;
            }
        }
    }
    Ok(())
}

/// Returns the table in which `sbr` keeps the interface's routes of the same IP family as `route`.
async fn find_sbr_table(
    handle: &Handle,
    target: RouteTarget,
    route: &Route,
) -> Result<Option<u8>, rtnl::RtnlError> {
    let device = RouteAttribute::Oif(target.index);
    let table = |RouteMessage {
                     header, attributes, ..
                 }| {
        let is_connected = header.protocol == RouteProtocol::Kernel && attributes.contains(&device);
        (is_connected && SBR_TABLES.contains(&header.table)).then_some(header.table)
    };
    let tables = handle.dump_routes(family(route.to.0), table).await?;
    // The plugin also copies the IPv6 subnet's route into the table of the IPv4 address, which has
    // the lower number.
    Ok(tables.into_iter().max())
}

fn route_message(RouteTarget { index, implied }: RouteTarget, route: &Route) -> RouteMessage {
    let (address, length) = route.to;
    let mut message = RouteMessage::default();
    message.header.address_family = family(address);
    message.header.destination_prefix_length = length;
    message.header.table = RouteHeader::RT_TABLE_MAIN;
    message.header.protocol = PROTOCOL;
    message.attributes = vec![RouteAttribute::Destination(address.into())];
    if let Some((_, kind)) = REJECTING_TYPES.iter().find(|it| it.0 == route.kind) {
        message.header.kind = *kind;
        message.attributes.push(RouteAttribute::Priority(index));
        return message;
    }
    message.header.kind = RouteType::Unicast;
    // IPv6 routes do not use scopes.
    message.header.scope = if address.is_ipv4() && route.via.is_none() {
        RouteScope::Link
    } else {
        RouteScope::Universe
    };
    message.attributes.push(RouteAttribute::Oif(index));
    if implied {
        message
            .attributes
            .push(RouteAttribute::Priority(IMPLIED_METRIC_BASE + index));
    }
    if let Some(via) = route.via {
        message.attributes.push(RouteAttribute::Gateway(via.into()));
    }
    message
}

/// Parses a route that the agent added on the device `index`. Returns `None` for any other route.
fn parse_owned_route(message: &RouteMessage, index: u32) -> Option<Owned<ListedRoute>> {
    let (route, implied) = parse_route(message, index)?;
    let listed = ListedRoute {
        route,
        target: RouteTarget { index, implied },
        header: message.header.clone(),
    };
    Owned::check(listed, ()).ok()
}

/// Parses a route of the device `index`, and returns it with a flag for implied routes.
fn parse_route(message: &RouteMessage, index: u32) -> Option<(Route, bool)> {
    let header = &message.header;
    let mut address = address_from_u128(ip_family(header.address_family)?, 0);
    let (mut via, mut device) = (None, None);
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Destination(to) => address = to_ip_addr(to)?,
            RouteAttribute::Gateway(gateway) => via = Some(to_ip_addr(gateway)?),
            RouteAttribute::Oif(index) => device = Some(*index),
            _ => {}
        }
    }
    let to = (address, header.destination_prefix_length);
    if header.kind != RouteType::Unicast {
        let &(kind, _) = REJECTING_TYPES.iter().find(|it| it.1 == header.kind)?;
        let is_own = message
            .attributes
            .contains(&RouteAttribute::Priority(index));
        return is_own.then_some((Route { to, via, kind }, false));
    }
    let implied = message
        .attributes
        .contains(&RouteAttribute::Priority(IMPLIED_METRIC_BASE + index));
    (device == Some(index)).then_some((Route::unicast(to, via), implied))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route(to: &str, length: u8, via: Option<&str>) -> Route {
        Route::unicast(
            (to.parse().unwrap(), length),
            via.map(|via| via.parse().unwrap()),
        )
    }

    #[test]
    fn route_message_round_trips() {
        for route in [
            route("10.9.0.0", 16, Some("10.1.0.254")),
            route("0.0.0.0", 0, None),
            route("::", 0, Some("fd00:1::fe")),
            route("fd00:9::", 32, None),
        ] {
            for implied in [false, true] {
                let message = route_message(RouteTarget { index: 7, implied }, &route);
                assert_eq!(
                    parse_owned_route(&message, 7).map(|it| (it.route, it.target.implied)),
                    Some((route, implied)),
                    "{route}"
                );
                assert!(parse_owned_route(&message, 8).is_none(), "{route}");
            }
        }
    }

    #[test]
    fn foreign_routes_are_ignored() {
        let mutations: [fn(&mut RouteHeader); 2] = [
            |header| header.protocol = RouteProtocol::Static,
            |header| header.table = 7,
        ];
        for mutate in mutations {
            let target = RouteTarget {
                index: 7,
                implied: false,
            };
            let mut message = route_message(target, &route("10.9.0.0", 16, Some("10.1.0.254")));
            mutate(&mut message.header);
            assert!(parse_owned_route(&message, 7).is_none());
        }
    }
}
