//! Installs the [`ReplyMtuRouting`] of all endpoints in a container's network namespace.

use std::{collections::BTreeMap, sync::Arc};

use ipnet::IpNet;
use overlay_dataplane::{
    desired::NetnsRef,
    objects::{
        reply_mtu::{MTU_UPDATE_PRIORITY, MainRoute, ReplyMtuRouting, ReplyPath},
        reply_route::{FALLBACK_PRIORITY, ReplyRoute},
        routing_rule::{MAIN_TABLE, RouteHop, RoutingRule, TABLE_BASE, table_of},
    },
};
use overlay_primitives::{
    address::family::{self, Family},
    ownership::{Owned, Ownership},
};
use parking_lot::Mutex;
use rtnetlink::packet_route::{
    route::{RouteAttribute, RouteFlags, RouteMessage, RouteMetric, RouteMetricLock, RouteType},
    rule::{RuleAttribute, RuleMessage},
};

use super::EndpointLinkError;
use crate::{
    devices::links,
    namespaces::{netns::Netns, netns_worker::NetnsWorker},
    routing::{
        device_routes,
        route_ownership::{PROTOCOL, is_own_route},
        routes, routing_rules,
    },
    rtnl::{Handle, RtnlError, Tolerate as _},
};

/// A routing table and a destination.
type RouteKey = (u32, IpNet);

/// A route that the kernel has listed.
struct ListedRoute<'a> {
    message: &'a RouteMessage,
}

impl Ownership for ListedRoute<'_> {
    type Evidence<'a> = ();

    fn is_ours(&self, (): ()) -> bool {
        parse_own(self.message).is_some()
    }
}

/// Adapts the routes for replies in `netns` to the container's current routes.
pub async fn follow_container_routes(
    worker: &NetnsWorker,
    netns: &NetnsRef,
) -> Result<(), EndpointLinkError> {
    let runtime = tokio::runtime::Handle::current();
    let open = move || {
        let _entered = runtime.enter();
        Handle::open()
    };
    let opened = Arc::new(Netns::open(netns)?);
    let handle = worker.run(&opened, open).await??;
    update(&handle, netns).await
}

/// Like [`follow_container_routes`], with a `handle` in that namespace.
pub(super) async fn update(handle: &Handle, netns: &NetnsRef) -> Result<(), EndpointLinkError> {
    let _exclusive = namespace_lock(netns).lock_owned().await;
    update_family(handle, Family::V4).await?;
    update_family(handle, Family::V6).await
}

/// Returns the lock that keeps the reconciler and the polling task from updating `netns` at once.
fn namespace_lock(netns: &NetnsRef) -> Arc<tokio::sync::Mutex<()>> {
    static LOCKS: Mutex<BTreeMap<NetnsRef, Arc<tokio::sync::Mutex<()>>>> =
        Mutex::new(BTreeMap::new());
    let mut locks = LOCKS.lock();
    locks.retain(|_, lock| Arc::strong_count(lock) > 1);
    Arc::clone(locks.entry(netns.clone()).or_default())
}

async fn update_family(handle: &Handle, family: Family) -> Result<(), EndpointLinkError> {
    let all = list_routes(handle, family).await?;
    let main = Vec::from_iter(all.iter().filter_map(|it| parse_main(it, family)));
    let installed = BTreeMap::from_iter(all.iter().filter_map(parse_own));
    let mut desired = BTreeMap::new();
    for route in all.iter().filter_map(device_routes::parse) {
        let RouteHop { ifindex, via } = route.hop;
        let table = table_of(ifindex);
        let listed = routing_rules::list(handle, family).await?;
        let rules = routing_rules::parse_own(&listed);
        let Some(reply) = via.and_then(|via| ReplyRoute::from_rules(via, table, &rules)) else {
            continue;
        };
        let routing = ReplyMtuRouting::new(&reply, ifindex, &main);
        desired.extend(
            routing
                .routes
                .into_iter()
                .map(|(to, path)| ((table, to), path)),
        );
        set_rules(handle, &listed, table, routing.rules).await?;
    }
    // The workload's own route to a destination takes precedence.
    let foreign = all
        .iter()
        .filter(|it| it.header.protocol != PROTOCOL && !is_own_route(it));
    for key in foreign.filter_map(|it| Some((routes::table(it), routes::prefix(it)?))) {
        desired.remove(&key);
    }
    limit_to_device_mtus(handle, &mut desired).await?;
    if desired == installed {
        return Ok(());
    }
    let own = all
        .iter()
        .filter_map(|message| Owned::check(ListedRoute { message }, ()).ok());
    let own = BTreeMap::from_iter(own.filter_map(|it| Some((parse_own(it.message)?.0, it))));
    // A prefix sorts after those that contain it, so exceptions are added first and removed last.
    for (key, path) in desired.iter().rev() {
        if installed.get(key) != Some(path) {
            set(handle, message(*key, *path), own.get(key)).await?;
        }
    }
    for (key, route) in own {
        if !desired.contains_key(&key) {
            remove(handle, route).await?;
        }
    }
    if family == Family::V6 && !installed.is_empty() {
        for key in desired.keys().chain(installed.keys()) {
            if desired.get(key) != installed.get(key) {
                invalidate_cached_route(handle, key.1).await?;
            }
        }
    }
    Ok(())
}

/// Installs the `desired` rules of `table`. They jump to the main table, and must not skip a rule of
/// the container or of [`leak_guard`](super::leak_guard).
async fn set_rules(
    handle: &Handle,
    listed: &[RuleMessage],
    table: u32,
    mut desired: Vec<RoutingRule>,
) -> Result<(), RtnlError> {
    let last_other_rule = |priority| {
        let priority = RuleAttribute::Priority(priority);
        listed.iter().rposition(|it| {
            !crate::routing::route_ownership::is_own_rule(it) && it.attributes.contains(&priority)
        })
    };
    let own = |listed: &[RuleMessage]| {
        let mut rules = routing_rules::parse_own(listed);
        rules.retain(|it| (it.priority, it.table) == (MTU_UPDATE_PRIORITY, table));
        rules
    };
    if last_other_rule(FALLBACK_PRIORITY).is_some() {
        desired.clear();
    }
    let (too_early, rest) = listed.split_at(last_other_rule(MTU_UPDATE_PRIORITY).unwrap_or(0));
    routing_rules::update(handle, own(too_early), &[]).await?;
    routing_rules::update(handle, own(rest), &[desired]).await
}

/// Lowers each locked MTU to that of its device, because the kernel does not.
async fn limit_to_device_mtus(
    handle: &Handle,
    paths: &mut BTreeMap<RouteKey, ReplyPath>,
) -> Result<(), EndpointLinkError> {
    if !paths
        .values()
        .any(|it| matches!(it, ReplyPath::LockedMtu(..)))
    {
        return Ok(());
    }
    let devices = links::list(handle).await?;
    for path in paths.values_mut() {
        if let ReplyPath::LockedMtu(hop, mtu) = path
            && let Some(device) = devices.values().find(|it| it.index == hop.ifindex)
        {
            *mtu = device.mtu.min(*mtu);
        }
    }
    Ok(())
}

/// Makes the IPv6 sockets that use the main table's route to `prefix` look up their route again.
/// They notice only a change within that prefix and table (`fib6_update_sernum_upto_root`,
/// net/ipv6/ip6_fib.c).
async fn invalidate_cached_route(handle: &Handle, prefix: IpNet) -> Result<(), RtnlError> {
    let mut unused = message((MAIN_TABLE, prefix.addr().into()), ReplyPath::MainTable);
    unused.attributes.push(RouteAttribute::Priority(u32::MAX));
    // The main table is the workload's. The addition replaces nothing, and the kernel deletes only a
    // route with the agent's protocol.
    let action = || "refresh the routes for the replies from published ports".to_owned();
    let added = handle.inner().route().add(unused.clone()).execute().await;
    added.tolerate(action, &[libc::EEXIST])?;
    let removed = handle.inner().route().del(unused).execute().await;
    removed.tolerate(action, &[libc::ESRCH]).map(drop)
}

/// Lists the routes of all tables, without the cached path MTUs.
async fn list_routes(handle: &Handle, family: Family) -> Result<Vec<RouteMessage>, RtnlError> {
    let family = routing_rules::address_family(family);
    let route = |it: RouteMessage| (it.header.address_family == family).then_some(it);
    handle.dump_routes(family, route).await
}

fn single_hop(message: &RouteMessage) -> Option<RouteHop> {
    match routes::hops(message)[..] {
        [hop] if message.header.kind == RouteType::Unicast => Some(hop),
        _ => None,
    }
}

fn parse_main(message: &RouteMessage, family: Family) -> Option<MainRoute> {
    let default = IpNet::new_assert(family::address_from_u128(family, 0), 0);
    (routes::table(message) == MAIN_TABLE).then(|| MainRoute {
        to: routes::prefix(message).unwrap_or(default),
        metric: routes::metric(message),
        hop: single_hop(message),
    })
}

/// Returns `None` for any route that this module did not add.
fn parse_own(message: &RouteMessage) -> Option<(RouteKey, ReplyPath)> {
    let table = routes::table(message);
    if message.header.protocol != PROTOCOL || table < TABLE_BASE {
        return None;
    }
    let mut metrics = message.attributes.iter().flat_map(|it| match it {
        RouteAttribute::Metrics(all) => all.as_slice(),
        _ => &[],
    });
    let mtu = metrics.find_map(|it| match it {
        RouteMetric::Mtu(mtu) => Some(*mtu),
        _ => None,
    });
    let path = match (single_hop(message), mtu) {
        (None, _) => ReplyPath::MainTable,
        (Some(hop), Some(mtu)) => ReplyPath::LockedMtu(hop, mtu),
        (Some(hop), None) => ReplyPath::Separate(hop),
    };
    Some(((table, routes::prefix(message)?), path))
}

fn message((table, to): RouteKey, path: ReplyPath) -> RouteMessage {
    let mut message = RouteMessage::default();
    let (header, attributes) = (&mut message.header, &mut message.attributes);
    header.address_family = routes::family(to.addr());
    header.destination_prefix_length = to.prefix_len();
    header.protocol = PROTOCOL;
    header.kind = RouteType::Throw;
    attributes.push(RouteAttribute::Table(table));
    attributes.push(RouteAttribute::Destination(to.addr().into()));
    if let ReplyPath::Separate(hop) | ReplyPath::LockedMtu(hop, _) = path {
        header.kind = RouteType::Unicast;
        header.flags = RouteFlags::OnLink;
        attributes.push(RouteAttribute::Oif(hop.ifindex));
        attributes.extend(hop.via.map(|via| RouteAttribute::Gateway(via.into())));
    }
    if let ReplyPath::LockedMtu(_, mtu) = path {
        let metrics = vec![
            RouteMetric::Lock(RouteMetricLock::Mtu),
            RouteMetric::Mtu(mtu),
        ];
        attributes.push(RouteAttribute::Metrics(metrics));
    }
    message
}

/// Replaces `existing`, or adds `route` unless the workload has a route with that destination.
async fn set(
    handle: &Handle,
    route: RouteMessage,
    existing: Option<&Owned<ListedRoute<'_>>>,
) -> Result<(), RtnlError> {
    let request = match existing {
        Some(_) => handle.inner().route().replace(route),
        None => handle.inner().route().add(route),
    };
    let action = || "add a route for the replies from published ports".to_owned();
    request.execute().await.tolerate(action, &[libc::EEXIST])?;
    Ok(())
}

async fn remove(handle: &Handle, route: Owned<ListedRoute<'_>>) -> Result<(), RtnlError> {
    let Some((key, path)) = parse_own(route.message) else {
        return Ok(());
    };
    let request = handle.inner().route().del(message(key, path));
    let action = || "remove a route for the replies from published ports".to_owned();
    let absent = [libc::ESRCH, libc::ENODEV];
    request.execute().await.tolerate(action, &absent)?;
    Ok(())
}
