//! Lists the subnets that this host reaches without a router.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use overlay_dataplane::{endpoint_name::is_gateway_name, routing::routers::MIN_SPECIFIC_LENGTH};
use rtnetlink::packet_route::{
    AddressFamily,
    route::{RouteAttribute, RouteMessage, RouteType},
};

use super::routes;
use crate::{
    devices::{
        addresses,
        links::{self, LinkDevice, LinkError},
    },
    rtnl::Handle,
};

/// Returns the subnets of the host's addresses and of the on-link routes in its main table, except
/// those on the overlay's own devices.
pub async fn list() -> Result<Vec<IpNet>, LinkError> {
    let handle = Handle::open()?;
    let devices = links::list(&handle).await?;
    list_in(
        &handle,
        &devices,
        &[AddressFamily::Inet, AddressFamily::Inet6],
    )
    .await
}

/// Like [`list`], but reads only the routes of `families`.
pub(super) async fn list_in(
    handle: &Handle,
    devices: &BTreeMap<String, LinkDevice>,
    families: &[AddressFamily],
) -> Result<Vec<IpNet>, LinkError> {
    let devices = foreign_devices(devices);
    let mut subnets = BTreeSet::new();
    for (address, assigned) in addresses::host_addresses(handle).await? {
        if devices.contains(&assigned.device) {
            subnets.extend(IpNet::new(address, assigned.prefix_length).map(|it| it.trunc()));
        }
    }
    for &family in families {
        let select = |route| routes::destination(&route).filter(|_| is_on_link(&route, &devices));
        subnets.extend(handle.dump_routes(family, select).await?);
    }
    subnets.retain(|it| it.prefix_len() >= MIN_SPECIFIC_LENGTH);
    Ok(subnets.into_iter().collect())
}

/// Returns the ifindex of each device that is not one of the overlay's.
pub(super) fn foreign_devices(devices: &BTreeMap<String, LinkDevice>) -> BTreeSet<u32> {
    let is_own = |name: &str| is_gateway_name(name) || links::OWN_DEVICES.contains(&name);
    let foreign = devices.values().filter(|it| !is_own(&it.name));
    foreign.map(|it| it.index).collect()
}

fn is_on_link(route: &RouteMessage, devices: &BTreeSet<u32>) -> bool {
    let attributes = || route.attributes.iter();
    route.header.kind == RouteType::Unicast
        && attributes()
            .any(|it| matches!(it, RouteAttribute::Oif(index) if devices.contains(index)))
        && !attributes().any(|it| matches!(it, RouteAttribute::Gateway(_) | RouteAttribute::Via(_)))
}
