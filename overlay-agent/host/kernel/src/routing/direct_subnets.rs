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
    let found = list_with_devices(&handle, &links::list(&handle).await?).await?;
    let mut subnets = Vec::from_iter(found.into_iter().map(|(subnet, _)| subnet));
    subnets.dedup();
    Ok(subnets)
}

/// Like [`list`], with the ifindex of each subnet's device.
pub(super) async fn list_with_devices(
    handle: &Handle,
    devices: &BTreeMap<String, LinkDevice>,
) -> Result<BTreeSet<(IpNet, u32)>, LinkError> {
    let devices = foreign_devices(devices);
    let mut subnets = BTreeSet::new();
    for (address, assigned) in addresses::host_addresses(handle).await? {
        let subnet = IpNet::new(address, assigned.prefix_length);
        subnets.extend(subnet.map(|it| (it.trunc(), assigned.device)));
    }
    for family in [AddressFamily::Inet, AddressFamily::Inet6] {
        let select = |route| routes::destination(&route).zip(on_link_device(&route));
        subnets.extend(handle.dump_routes(family, select).await?);
    }
    subnets.retain(|(subnet, device)| {
        subnet.prefix_len() >= MIN_SPECIFIC_LENGTH && devices.contains(device)
    });
    Ok(subnets)
}

/// Returns the ifindex of each device that is not one of the overlay's.
pub(super) fn foreign_devices(devices: &BTreeMap<String, LinkDevice>) -> BTreeSet<u32> {
    let is_own = |name: &str| is_gateway_name(name) || links::OWN_DEVICES.contains(&name);
    let foreign = devices.values().filter(|it| !is_own(&it.name));
    foreign.map(|it| it.index).collect()
}

fn on_link_device(route: &RouteMessage) -> Option<u32> {
    let attributes = || route.attributes.iter();
    let is_on_link = route.header.kind == RouteType::Unicast
        && !attributes()
            .any(|it| matches!(it, RouteAttribute::Gateway(_) | RouteAttribute::Via(_)));
    attributes().find_map(|it| match it {
        RouteAttribute::Oif(index) if is_on_link => Some(*index),
        _ => None,
    })
}
