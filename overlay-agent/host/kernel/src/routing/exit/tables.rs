//! Lists and updates the routes of an [`ExitRouting`]. They have a high metric and need no device but `lo`,
//! so they outlive the next hops.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv6Addr},
};

use ipnet::IpNet;
use overlay_dataplane::objects::{
    ExitRouting, TableRoute,
    exit_routing::{EXIT_TABLES, ExitAction},
};
use overlay_primitives::address::family::{Family, address_from_u128};
use rtnetlink::packet_route::route::{RouteAttribute, RouteMessage, RouteScope, RouteType};

use crate::{
    routing::{
        route_ownership::{METRIC, is_own_route},
        route_writer::{self, RouteWriter},
        routes,
        routing_rules::address_family,
    },
    rtnl::{Handle, RtnlError},
};

/// The index of `lo` in every network namespace.
const LOOPBACK_INDEX: u32 = 1;

/// The installed and the desired routes of one IP family.
pub(super) struct Tables {
    /// Each action comes with whether the route has the form that [`Self::set`] gives it.
    installed: BTreeMap<TableRoute, (ExitAction, bool)>,
    desired: BTreeMap<TableRoute, ExitAction>,
}

impl Tables {
    pub(super) async fn read(
        handle: &Handle,
        family: Family,
        desired: &ExitRouting,
    ) -> Result<Self, RtnlError> {
        let can_discard = family == Family::V6 && has_localhost(handle).await;
        let select = |message| parse(&message, family, can_discard);
        let installed = handle.dump_routes(address_family(family), select).await?;
        Ok(Self {
            installed: installed.into_iter().collect(),
            desired: desired.routes(family).collect(),
        })
    }

    pub(super) fn are_current(&self) -> bool {
        self.installed.len() == self.desired.len() && self.missing().next().is_none()
    }

    fn missing(&self) -> impl Iterator<Item = (TableRoute, ExitAction)> {
        let desired = self.desired.iter().map(|(route, action)| (*route, *action));
        desired.filter(|(route, action)| self.installed.get(route) != Some(&(*action, true)))
    }

    /// Installs the desired routes that have `action`.
    pub(super) async fn set(&self, handle: &Handle, action: ExitAction) -> Result<(), RtnlError> {
        let mut writer = RouteWriter::new(handle);
        for (route, _) in Vec::from_iter(self.missing().filter(|it| it.1 == action)) {
            let describe = || format!("set {route}");
            if action == ExitAction::Reject && route.to.addr().is_ipv6() {
                let result = writer.set(discarding(route), describe).await;
                // These errors mean that IPv6 is turned off on `lo`.
                let errno = result.as_ref().err().and_then(RtnlError::errno);
                if !matches!(errno, Some(libc::EINVAL | libc::EACCES | libc::ENETDOWN)) {
                    result?;
                    continue;
                }
            }
            let kind = match action {
                ExitAction::Reject => RouteType::Unreachable,
                ExitAction::Throw => RouteType::Throw,
            };
            writer.set(message(route, kind), describe).await?;
        }
        Ok(())
    }

    /// Removes the routes that have `action` and are not desired.
    pub(super) async fn remove(
        &self,
        handle: &Handle,
        action: ExitAction,
    ) -> Result<(), RtnlError> {
        for (route, installed) in &self.installed {
            if installed.0 == action && !self.desired.contains_key(route) {
                // In a delete request, this type and this scope match any route.
                let mut request = message(*route, RouteType::Unspec);
                request.header.scope = RouteScope::Nowhere;
                route_writer::remove(handle, request, || format!("remove {route}")).await?;
            }
        }
        Ok(())
    }
}

fn message(TableRoute { table, to }: TableRoute, kind: RouteType) -> RouteMessage {
    let mut message = RouteMessage::default();
    message.header.address_family = routes::family(to.addr());
    message.header.destination_prefix_length = to.prefix_len();
    message.header.kind = kind;
    message.attributes = vec![
        RouteAttribute::Table(table),
        RouteAttribute::Destination(to.addr().into()),
        RouteAttribute::Priority(METRIC),
    ];
    message
}

/// Returns an IPv6 route whose lookup succeeds, and whose packets the kernel then rejects. After a failed
/// lookup, the kernel would try again with an uplink's address, which the rules do not select.
fn discarding(route: TableRoute) -> RouteMessage {
    let mut message = message(route, RouteType::Unicast);
    (message.attributes).extend([RouteAttribute::Oif(LOOPBACK_INDEX), localhost_source()]);
    message
}

fn localhost_source() -> RouteAttribute {
    RouteAttribute::PrefSource(IpAddr::from(Ipv6Addr::LOCALHOST).into())
}

/// Whether the host has the source address of a [`discarding`] route.
async fn has_localhost(handle: &Handle) -> bool {
    let route = routes::matching_route(handle, Ipv6Addr::LOCALHOST.into()).await;
    route.is_some_and(|it| it.header.kind == RouteType::Local)
}

/// If `can_discard`, an `unreachable` route is outdated.
fn parse(
    message: &RouteMessage,
    family: Family,
    can_discard: bool,
) -> Option<(TableRoute, (ExitAction, bool))> {
    let table = routes::table(message);
    if !EXIT_TABLES.contains(&table)
        || message.header.address_family != address_family(family)
        || routes::metric(message) != METRIC
        || !is_own_route(message)
    {
        return None;
    }
    let any = IpNet::new_assert(address_from_u128(family, 0), 0);
    let to = routes::prefix(message).unwrap_or(any);
    let state = match message.header.kind {
        RouteType::Throw => (ExitAction::Throw, true),
        RouteType::Unreachable => (ExitAction::Reject, !can_discard),
        _ => {
            let has_source = message.attributes.contains(&localhost_source());
            (ExitAction::Reject, has_source)
        }
    };
    Some((TableRoute { table, to }, state))
}
