//! Finds the host's links that matter to the senders and the routers of a route.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use overlay_dataplane::{
    routing::{Routing, routers::MIN_SPECIFIC_LENGTH},
    underlay::LocalLinks,
};
use overlay_primitives::address::subnet::special_use;
use rtnetlink::packet_route::{
    AddressFamily,
    route::{RouteFlags, RouteMessage, RouteType},
};

use super::{direct_subnets, host_routes::MAX_DESTINATIONS, routes};
use crate::{
    devices::links::{self, LinkDevice, LinkError},
    rtnl::Handle,
};

/// Maximum number of uplinks, because each one needs a routing rule.
const MAX_UPLINKS: usize = 16;

/// Computes [`UnderlayState::local_links`](overlay_dataplane::underlay::UnderlayState::local_links).
pub(crate) async fn find(
    handle: &Handle,
    devices: &BTreeMap<String, LinkDevice>,
    routing: &Routing,
) -> Result<LocalLinks, LinkError> {
    if !routing.routers.has_any_route() {
        return Ok(LocalLinks::default());
    }
    let defaults = default_routes(handle, devices, AddressFamily::Inet).await?;
    let uplinks = devices
        .values()
        .filter(|it| defaults.contains_key(&it.index));
    let mut bridges = BTreeSet::from_iter(
        (devices.values().filter(|it| it.has_kind("bridge"))).map(|it| it.index),
    );
    let external = external_masters(devices);
    bridges.retain(|it| !external.contains(it) && !defaults.contains_key(it));

    let direct = direct_subnets::list_with_devices(handle, devices).await?;
    let select = |filter: &dyn Fn(&IpNet, &u32) -> bool| {
        let found = (direct.iter()).filter(|it| special_use(&it.0).is_none());
        let found = found.filter(|(subnet, device)| filter(subnet, device));
        found.map(|it| it.0).take(MAX_DESTINATIONS).collect()
    };
    Ok(LocalLinks {
        guest_subnets: select(&|_, device| bridges.contains(device)),
        ipv6_lans: select(&|subnet, _| subnet.addr().is_ipv6()),
        uplinks: uplinks
            .map(|it| it.name.clone())
            .take(MAX_UPLINKS)
            .collect(),
    })
}

/// Returns the ifindex of each bridge or bond that has a port which leads to other machines.
pub(crate) fn external_masters(devices: &BTreeMap<String, LinkDevice>) -> BTreeSet<u32> {
    // Incus and LXD add a dummy port to hold a bridge's MTU.
    let ports = (devices.values()).filter(|it| !it.leads_to_guest() && !it.has_kind("dummy"));
    ports.filter_map(|it| it.master).collect()
}

/// Whether any routing table has a default route, of either IP family, on a device with a carrier.
pub async fn has_default_route() -> Result<bool, LinkError> {
    let handle = Handle::open()?;
    let devices = links::list(&handle).await?;
    for family in [AddressFamily::Inet, AddressFamily::Inet6] {
        let found = default_routes(&handle, &devices, family).await?;
        if found.into_values().any(|has_carrier| has_carrier) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the ifindex of each device with a default route in any table, and whether it has a carrier.
async fn default_routes(
    handle: &Handle,
    devices: &BTreeMap<String, LinkDevice>,
    family: AddressFamily,
) -> Result<BTreeMap<u32, bool>, LinkError> {
    let select = |route: RouteMessage| {
        let header = &route.header;
        let is_default = header.address_family == family
            && header.kind == RouteType::Unicast
            && header.destination_prefix_length < MIN_SPECIFIC_LENGTH;
        let has_carrier = !header.flags.contains(RouteFlags::LinkDown);
        is_default.then(|| (routes::hops(&route), has_carrier))
    };
    let (foreign, mut found) = (direct_subnets::foreign_devices(devices), BTreeMap::new());
    for (hops, has_carrier) in handle.dump_routes(family, select).await? {
        let hops = hops.into_iter().filter(|it| foreign.contains(&it.ifindex));
        found.extend(hops.map(|it| (it.ifindex, has_carrier)));
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use rtnetlink::packet_route::link::LinkMessage;

    use super::*;
    use crate::devices::links::LinkKind;

    #[test]
    fn only_a_port_to_other_machines_makes_a_bridge_external() {
        let kinds = ["tun", "dummy", "vlan", "vxlan"].map(|it| LinkKind::Other(it.into()));
        let kinds = kinds
            .into_iter()
            .chain([LinkKind::Veth { peer: None }, LinkKind::Plain]);
        let ports = kinds.zip(1..).map(|(kind, bridge)| {
            let mut port = LinkDevice::from_message(&LinkMessage::default());
            (port.kind, port.master) = (kind, Some(bridge));
            (format!("port{bridge}"), port)
        });
        assert_eq!(external_masters(&ports.collect()), [3, 4, 6].into());
    }
}
