//! Replaces and deletes the overlay's routes, without touching a route of other software that has the
//! same table and destination.

use std::collections::{BTreeMap, btree_map::Entry};

use ipnet::IpNet;
use overlay_primitives::ownership::Owned;
use rtnetlink::packet_route::route::{RouteAttribute, RouteMessage};

use super::{
    route_ownership::{PERSISTENT_PROTOCOL, PROTOCOL, Route, default_metric},
    routes,
};
use crate::rtnl::{Handle, RtnlError, Tolerate as _};

/// The routes that share an address family, a table and a metric, by destination.
type Listing = BTreeMap<Option<IpNet>, RouteMessage>;

/// Installs routes with different destinations. It lists a table at most once, and only if one of
/// the destinations already has a route.
pub(crate) struct RouteWriter<'a> {
    handle: &'a Handle,
    listings: BTreeMap<(u8, u32, u32), Listing>,
}

impl<'a> RouteWriter<'a> {
    pub(crate) fn new(handle: &'a Handle) -> Self {
        let listings = BTreeMap::new();
        Self { handle, listings }
    }

    /// Adds `route`, or atomically replaces the overlay's route with the same destination and metric.
    /// Fails with [`RtnlError::ForeignRoute`] if other software has such a route.
    pub(crate) async fn set(
        &mut self,
        mut route: RouteMessage,
        action: impl Fn() -> String,
    ) -> Result<(), RtnlError> {
        route.header.protocol = PERSISTENT_PROTOCOL;
        let added = self.handle.inner().route().add(route.clone()).execute();
        if added.await.tolerate(&action, &[libc::EEXIST])?.is_some() {
            return Ok(());
        }
        let existing = self.listing(&route).await?.remove(&destination(&route));
        match existing.map(|it| Owned::check(Route(it), ())) {
            Some(Ok(existing)) => replace(self.handle, &existing, route, action).await,
            Some(Err(_foreign)) => Err(RtnlError::ForeignRoute {
                action: action(),
                table: routes::table(&route),
            }),
            // The route has been deleted since the first attempt.
            None => {
                let added = self.handle.inner().route().add(route).execute().await;
                added.tolerate(action, &[]).map(drop)
            }
        }
    }

    async fn listing(&mut self, like: &RouteMessage) -> Result<&mut Listing, RtnlError> {
        let wanted = listing_key(like);
        let entry = match self.listings.entry(wanted) {
            Entry::Occupied(entry) => return Ok(entry.into_mut()),
            Entry::Vacant(entry) => entry,
        };
        let select = |route: RouteMessage| {
            let is_plain = route.header.tos == 0 && route.header.source_prefix_length == 0;
            (is_plain && listing_key(&route) == wanted).then(|| (destination(&route), route))
        };
        let listed = self.handle.dump_routes(like.header.address_family, select);
        // Among equal routes, the kernel replaces the first.
        Ok(entry.insert(listed.await?.into_iter().rev().collect()))
    }
}

/// A request can name the destination of a default route, but a listed route never does.
fn destination(route: &RouteMessage) -> Option<IpNet> {
    routes::prefix(route).filter(|it| it.prefix_len() > 0)
}

fn listing_key(route: &RouteMessage) -> (u8, u32, u32) {
    let family = route.header.address_family.into();
    let metric = match routes::metric(route) {
        0 => default_metric(route),
        metric => metric,
    };
    (family, routes::table(route), metric)
}

/// Overwrites `_existing` with `route`, which has the same table, destination and metric.
pub(crate) async fn replace(
    handle: &Handle,
    _existing: &Owned<Route>,
    route: RouteMessage,
    action: impl FnOnce() -> String,
) -> Result<(), RtnlError> {
    let replaced = handle.inner().route().replace(route).execute().await;
    replaced.tolerate(action, &[]).map(drop)
}

/// Deletes the overlay's route that matches `route`, whichever release has added it. Succeeds if
/// there is none.
pub(crate) async fn remove(
    handle: &Handle,
    mut route: RouteMessage,
    action: impl Fn() -> String,
) -> Result<(), RtnlError> {
    if routes::metric(&route) == 0 {
        let metric = RouteAttribute::Priority(default_metric(&route));
        route.attributes.push(metric);
    }
    for protocol in [PERSISTENT_PROTOCOL, PROTOCOL] {
        route.header.protocol = protocol;
        if let Ok(request) = Owned::check(Route(route.clone()), ())
            && delete(handle, request, &action).await?
        {
            break;
        }
    }
    Ok(())
}

/// Returns whether the route existed.
async fn delete(
    handle: &Handle,
    route: Owned<Route>,
    action: impl FnOnce() -> String,
) -> Result<bool, RtnlError> {
    let deleted = handle.inner().route().del(route.into_inner().0).execute();
    let absent = [libc::ESRCH, libc::ENOENT, libc::ENODEV];
    Ok(deleted.await.tolerate(action, &absent)?.is_some())
}
