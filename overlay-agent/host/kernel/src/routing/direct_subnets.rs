//! Lists the subnets that this host reaches without a router.

use std::collections::BTreeSet;

use ipnet::IpNet;
use overlay_dataplane::endpoint_name::is_gateway_name;
use rtnetlink::packet_route::{
    AddressFamily,
    route::{RouteAttribute, RouteMessage, RouteType},
};

use super::routes;
use crate::{
    devices::{
        addresses,
        links::{self, LinkError},
    },
    rtnl::Handle,
};

/// Returns the subnets of the host's addresses and of the on-link routes in its main table, except
/// those on the overlay's own devices.
pub async fn list() -> Result<Vec<IpNet>, LinkError> {
    let handle = Handle::open()?;
    let mut devices = links::list(&handle).await?;
    devices
        .retain(|name, _| !is_gateway_name(name) && !links::OWN_DEVICES.contains(&name.as_str()));
    let devices: BTreeSet<u32> = devices.values().map(|it| it.index).collect();
    let mut subnets = BTreeSet::new();
    for (address, assigned) in addresses::host_addresses(&handle).await? {
        if devices.contains(&assigned.device) {
            subnets.extend(IpNet::new(address, assigned.prefix_length).map(|it| it.trunc()));
        }
    }
    for family in [AddressFamily::Inet, AddressFamily::Inet6] {
        let select = |route| routes::destination(&route).filter(|_| is_on_link(&route, &devices));
        subnets.extend(handle.dump_routes(family, select).await?);
    }
    // VPN clients replace the default route with a few very short prefixes, such as 2000::/3.
    Ok(subnets
        .into_iter()
        .filter(|it| it.prefix_len() >= 8)
        .collect())
}

fn is_on_link(route: &RouteMessage, devices: &BTreeSet<u32>) -> bool {
    let attributes = || route.attributes.iter();
    route.header.kind == RouteType::Unicast
        && attributes()
            .any(|it| matches!(it, RouteAttribute::Oif(index) if devices.contains(index)))
        && !attributes().any(|it| matches!(it, RouteAttribute::Gateway(_) | RouteAttribute::Via(_)))
}
