//! Installs the host's `unreachable` routes, and stores them for the next boot.

use std::{collections::BTreeMap, net::IpAddr};

use ipnet::IpNet;
use overlay_dataplane::{
    desired::DataPlane,
    objects::{Change, UnreachableRoute, UnreachableState},
    underlay::Fallbacks,
    unreachable,
};
use overlay_primitives::diagnostic::Message;
use overlay_storage::gateways;
use rtnetlink::{
    RouteMessageBuilder,
    packet_route::{
        AddressFamily,
        route::{RouteAttribute, RouteMessage, RouteProtocol, RouteType},
    },
};

use super::{
    route_ownership::{METRIC, PERSISTENT_PROTOCOL, is_own_route},
    route_writer::{self, RouteWriter},
    routes::{self, destination, family},
};
use crate::{
    devices::links::LinkDevice,
    host::{Host, HostError},
    rtnl::{Handle, RtnlError, Tolerate as _},
};

/// Lists the overlay's installed `unreachable` routes, each with its route protocol.
async fn list_installed(handle: &Handle) -> Result<BTreeMap<IpNet, RouteProtocol>, RtnlError> {
    let mut found = BTreeMap::new();
    for family in [AddressFamily::Inet, AddressFamily::Inet6] {
        let own_route = |route: RouteMessage| {
            let to = destination(&route).filter(|_| is_own_route(&route))?;
            Some((to, route.header.protocol))
        };
        found.extend(handle.dump_routes(family, own_route).await?);
    }
    Ok(found)
}

async fn read_stored(host: &Host) -> BTreeMap<IpNet, Option<IpNet>> {
    host.route_file.read(&host.directories.state).await
}

/// Observes the routes that are installed, stored, or both.
pub(crate) async fn observe(
    host: &Host,
) -> Result<BTreeMap<UnreachableRoute, UnreachableState>, HostError> {
    let stored = read_stored(host).await;
    // Skip the route dump if the agent has neither stored `unreachable` routes nor installed any
    // since boot. The dump can be slow, because a host may have a million routes.
    if stored.is_empty() && !gateways::has_routes(&host.directories.run) {
        return Ok(BTreeMap::new());
    }
    let installed = list_installed(&host.rtnl).await?;
    let state = |subnet: &IpNet| UnreachableState {
        is_installed: installed.get(subnet) == Some(&PERSISTENT_PROTOCOL),
        is_stored: stored.contains_key(subnet),
        via_subnet: stored.get(subnet).copied().flatten(),
    };
    let all = installed.keys().chain(stored.keys());
    Ok(all.map(|it| (UnreachableRoute(*it), state(it))).collect())
}

/// Returns the subnets that need an `unreachable` fallback because the administrator routes, or
/// previously routed, them through a gateway, and the fallbacks in `lans`.
pub(crate) async fn fallbacks(
    host: &Host,
    devices: &BTreeMap<String, LinkDevice>,
    desired: &DataPlane,
    lans: Fallbacks,
) -> Result<Fallbacks, HostError> {
    let stored = host.route_file.read_for_plan(&host.directories.state).await;
    let stored: Fallbacks = stored
        .into_iter()
        .filter_map(|(to, through)| Some((to, through?)))
        .collect();
    let routes = match unreachable::fallbacks_depend_on_routes(desired, &stored) {
        true => routes::list_via_gateways(&host.rtnl, devices).await?,
        false => Vec::new(),
    };
    Ok(unreachable::update_fallbacks(
        desired, stored, &routes, lans,
    ))
}

fn route_message(subnet: IpNet) -> RouteMessage {
    let builder = RouteMessageBuilder::<IpAddr>::new_static().kind(RouteType::Unreachable);
    let mut route = builder
        .protocol(PERSISTENT_PROTOCOL)
        .priority(METRIC)
        .build();
    route.header.address_family = family(subnet.addr());
    route.header.destination_prefix_length = subnet.prefix_len();
    route
        .attributes
        .push(RouteAttribute::Destination(subnet.addr().into()));
    route
}

/// Adds the route for `subnet`, unless it exists.
pub async fn add(handle: &Handle, subnet: IpNet) -> Result<(), RtnlError> {
    let request = handle.inner().route().add(route_message(subnet));
    let action = || format!("add an unreachable route for {subnet}");
    request.execute().await.tolerate(action, &[libc::EEXIST])?;
    Ok(())
}

/// Applies changes with one read of the routing table and one write of the file. Returns one result
/// per change, in order.
///
/// The kernel is changed even if the file cannot be written, so that a full disk cannot cause a
/// packet leak.
pub(crate) async fn apply_changes(
    host: &Host,
    changes: &[&Change<UnreachableRoute, UnreachableState>],
) -> Vec<Result<(), HostError>> {
    let fail_all = |error: HostError| {
        let failed = || Err(HostError::UnreachableRoutes(Message::from_display(&error)));
        changes.iter().map(|_| failed()).collect()
    };
    let mut installed = match list_installed(&host.rtnl).await {
        Ok(installed) => installed,
        Err(error) => return fail_all(error.into()),
    };
    let (run, mut stored) = (&host.directories.run, read_stored(host).await);
    let marked = gateways::set_has_routes(run, true);
    let mut results = Vec::new();
    for change in changes {
        let UnreachableRoute(subnet) = *change.key();
        let result = apply_to_kernel(&host.rtnl, change, installed.get(&subnet).copied()).await;
        if let Some(state) = change.value() {
            installed.insert(subnet, PERSISTENT_PROTOCOL);
            stored.insert(subnet, state.via_subnet);
        } else if result.is_ok() {
            installed.remove(&subnet);
            stored.remove(&subnet);
        }
        results.push(result.map_err(HostError::from));
    }
    let written = host
        .route_file
        .write(&host.directories.state, stored)
        .and(marked);
    let written = written.and_then(|()| match installed.is_empty() {
        true => gateways::set_has_routes(run, false),
        false => Ok(()),
    });
    written.map_or_else(|error| fail_all(error.into()), |()| results)
}

/// Adds, replaces or deletes one route. `current` is the protocol of the installed route, if there
/// is one.
async fn apply_to_kernel(
    handle: &Handle,
    change: &Change<UnreachableRoute, UnreachableState>,
    current: Option<RouteProtocol>,
) -> Result<(), RtnlError> {
    let UnreachableRoute(subnet) = *change.key();
    let (route, action) = (route_message(subnet), || change.to_string());
    match (change.value(), current) {
        (Some(_), None) => add(handle, subnet).await,
        (Some(_), Some(PERSISTENT_PROTOCOL)) | (None, None) => Ok(()),
        (Some(_), Some(_)) => RouteWriter::new(handle).set(route, action).await,
        (None, Some(_)) => route_writer::remove(handle, route, action).await,
    }
}
