//! Lists and updates the default routes in the devices' routing tables for replies.

use std::{collections::BTreeSet, net::IpAddr};

use overlay_dataplane::objects::routing_rule::{DeviceRoute, table_of};
use overlay_primitives::address::family::Family;
use rtnetlink::packet_route::route::{
    RouteAttribute, RouteFlags, RouteMessage, RouteType, RouteVia,
};

use super::{
    route_ownership::is_own_route,
    route_writer::{self, RouteWriter},
    routes,
    routing_rules::{address_family, ip_family},
};
use crate::rtnl::{Handle, RtnlError};

/// Returns the routes of one IP family, for all devices.
pub(crate) async fn list(
    handle: &Handle,
    family: Family,
) -> Result<BTreeSet<DeviceRoute>, RtnlError> {
    let route = |message| parse(&message).filter(|it| it.family == family);
    let found = handle.dump_routes(address_family(family), route).await?;
    Ok(BTreeSet::from_iter(found))
}

/// Returns `None` for any route that [`set`] did not add.
pub(crate) fn parse(message: &RouteMessage) -> Option<DeviceRoute> {
    let header = &message.header;
    if !is_own_route(message) || header.destination_prefix_length != 0 {
        return None;
    }
    let family = ip_family(header.address_family)?;
    let hop = routes::hops(message).pop()?;
    (routes::table(message) == table_of(hop.ifindex)).then_some(DeviceRoute { family, hop })
}

/// Adds the route, or replaces the overlay's route in its device's table.
pub(crate) async fn set(handle: &Handle, route: &DeviceRoute) -> Result<(), RtnlError> {
    let mut message = message(route);
    if let Some(via) = route.hop.via {
        set_router(&mut message, via);
    }
    let action = || format!("add a route to table {}", table_of(route.hop.ifindex));
    RouteWriter::new(handle).set(message, action).await
}

pub(crate) async fn remove(handle: &Handle, route: &DeviceRoute) -> Result<(), RtnlError> {
    let action = || format!("remove the route of table {}", table_of(route.hop.ifindex));
    route_writer::remove(handle, message(route), action).await
}

fn message(&DeviceRoute { family, hop }: &DeviceRoute) -> RouteMessage {
    let mut message = RouteMessage::default();
    message.header.address_family = address_family(family);
    message.header.kind = RouteType::Unicast;
    message.attributes = vec![
        RouteAttribute::Table(table_of(hop.ifindex)),
        RouteAttribute::Oif(hop.ifindex),
    ];
    message
}

pub(crate) fn set_router(message: &mut RouteMessage, via: IpAddr) {
    // The router of an uplink is not always in one of the device's subnets.
    message.header.flags = RouteFlags::OnLink;
    message.attributes.push(match via {
        IpAddr::V6(via) if message.header.address_family == address_family(Family::V4) => {
            RouteAttribute::Via(RouteVia::Inet6(via))
        }
        via => RouteAttribute::Gateway(via.into()),
    });
}
