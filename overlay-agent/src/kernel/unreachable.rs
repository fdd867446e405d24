//! Routes of the host that lead nowhere.

use std::{collections::BTreeSet, net::IpAddr};

use overlay_core::dataplane::objects::{Change, Unreachable};
use rtnetlink::{
    RouteMessageBuilder,
    packet_route::{
        AddressFamily, RouteNetlinkMessage,
        route::{RouteAttribute, RouteMessage, RouteType},
    },
};

use super::{
    host::{Host, HostError},
    routes::{PROTOCOL, destination, family},
    rtnl::Tolerate as _,
};
use crate::state::gateways;

/// Any other route to the same subnet comes first.
const METRIC: u32 = 1 << 30;

pub(super) async fn observe(host: &Host) -> Result<BTreeSet<Unreachable>, HostError> {
    let mut found = BTreeSet::new();
    // A host may have a million routes.
    if !gateways::has_routes(&host.directories.run) {
        return Ok(found);
    }
    for family in [AddressFamily::Inet, AddressFamily::Inet6] {
        let mut question = RouteMessage::default();
        question.header.address_family = family;
        let ours = |object| match object {
            RouteNetlinkMessage::NewRoute(route) if is_ours(&route) => {
                destination(&route).map(Unreachable)
            }
            _ => None,
        };
        found.extend(
            host.rtnl
                .dump("routes", RouteNetlinkMessage::GetRoute(question), ours)
                .await?,
        );
    }
    Ok(found)
}

pub(super) fn is_ours(route: &RouteMessage) -> bool {
    route.header.protocol == PROTOCOL && route.header.kind == RouteType::Unreachable
}

pub(super) async fn change(host: &Host, change: &Change<Unreachable>) -> Result<(), HostError> {
    let Unreachable(subnet) = change.key();
    let builder = RouteMessageBuilder::<IpAddr>::new().kind(RouteType::Unreachable);
    let mut route = builder.protocol(PROTOCOL).priority(METRIC).build();
    route.header.address_family = family(subnet.addr());
    route.header.destination_prefix_length = subnet.prefix_len();
    route
        .attributes
        .push(RouteAttribute::Destination(subnet.addr().into()));
    let (routes, run) = (host.rtnl.inner().route(), &host.directories.run);
    let action = || change.to_string();
    if change.value().is_some() {
        gateways::keep_has_routes(run, true)?;
        routes
            .add(route)
            .execute()
            .await
            .tolerate(action, &[libc::EEXIST])?;
    } else {
        routes
            .del(route)
            .execute()
            .await
            .tolerate(action, &[libc::ESRCH])?;
        gateways::keep_has_routes(run, !observe(host).await?.is_empty())?;
    }
    Ok(())
}
