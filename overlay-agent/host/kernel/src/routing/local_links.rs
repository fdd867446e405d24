//! Finds the host's links that matter to the senders and the routers of a route.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::LazyLock,
};

use ipnet::IpNet;
use overlay_dataplane::{
    routing::{Gateway, Routing, routers::MIN_SPECIFIC_LENGTH},
    underlay::{LocalLinks, UnderlayState},
};
use overlay_primitives::address::subnet::special_use;
use rtnetlink::packet_route::{
    AddressFamily,
    route::{RouteFlags, RouteMessage, RouteType},
};

use super::{direct_subnets, host_routes::MAX_DESTINATIONS, routes};
use crate::{
    devices::{
        addresses::AddressList,
        links::{self, LinkDevice, LinkError},
    },
    rtnl::Handle,
};

/// Maximum number of uplinks, because each one needs a routing rule.
const MAX_UPLINKS: usize = 16;

/// Sets [`UnderlayState::local_links`] and [`UnderlayState::external_bridges`]. `underlay` must have
/// its VTEPs.
pub(crate) async fn gather(
    handle: &Handle,
    devices: &BTreeMap<String, LinkDevice>,
    assigned: &AddressList,
    routing: &Routing,
    underlay: &mut UnderlayState,
) -> Result<(), LinkError> {
    let (routers, mut found) = (&routing.routers, LocalLinks::default());
    let external = LazyLock::new(|| external_masters(devices));
    if routers.steers_host() {
        let defaults = default_routes(handle, devices, AddressFamily::Inet).await?;
        let uplinks = BTreeSet::from_iter(defaults.into_iter().filter_map(|it| it.device));
        let named = devices.values().filter(|it| uplinks.contains(&it.index));
        found.uplinks = named.map(|it| it.name.clone()).take(MAX_UPLINKS).collect();
        // A bridge that carries the host's own traffic to other machines gets no exception.
        let has_vtep = |name: &String| underlay.vteps.values().any(|it| it.device == *name);
        let bridges = devices.values().filter(|it| {
            it.has_kind("bridge")
                && !external.contains(&it.index)
                && !uplinks.contains(&it.index)
                && !has_vtep(&it.name)
        });
        let bridges = BTreeSet::from_iter(bridges.map(|it| it.index));
        // Another machine could choose a subnet that comes from DHCP or a router advertisement.
        let guests = assigned.permanent().filter(|it| bridges.contains(&it.1));
        found.guest_subnets = limited(guests.map(|it| it.0.trunc()));
    }
    if routing.gateways.iter().any(Gateway::forwards_bridges) {
        let bridges = devices.values().filter(|it| external.contains(&it.index));
        underlay.external_bridges = bridges.map(|it| it.name.clone()).collect();
    }
    if routers.serves_internet() {
        let direct = direct_subnets::list_in(handle, devices, &[AddressFamily::Inet6]).await?;
        let is_public = |it: &IpNet| matches!(it, IpNet::V6(it) if !it.addr().is_unique_local());
        found.ipv6_lans = limited(direct.into_iter().filter(is_public));
    }
    underlay.local_links = found;
    Ok(())
}

fn limited(subnets: impl Iterator<Item = IpNet>) -> BTreeSet<IpNet> {
    let ordinary = subnets.filter(|it| special_use(it).is_none());
    ordinary.take(MAX_DESTINATIONS).collect()
}

/// Returns the ifindex of each bridge or bond that has a port which leads to other machines.
fn external_masters(devices: &BTreeMap<String, LinkDevice>) -> BTreeSet<u32> {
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
        if found.iter().any(|it| it.has_carrier) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// A next hop of a default route.
struct DefaultHop {
    /// The ifindex. With `nexthop_compat_mode=0`, the kernel omits the devices of a nexthop object.
    device: Option<u32>,
    has_carrier: bool,
}

/// Lists the default routes in all tables, except those through the overlay's devices.
async fn default_routes(
    handle: &Handle,
    devices: &BTreeMap<String, LinkDevice>,
    family: AddressFamily,
) -> Result<Vec<DefaultHop>, LinkError> {
    let select = |route: RouteMessage| {
        let header = &route.header;
        let is_default = header.address_family == family
            && header.kind == RouteType::Unicast
            && header.destination_prefix_length < MIN_SPECIFIC_LENGTH;
        let has_carrier = !header.flags.contains(RouteFlags::LinkDown);
        is_default.then(|| (routes::hops(&route), has_carrier))
    };
    let (foreign, mut found) = (direct_subnets::foreign_devices(devices), Vec::new());
    for (hops, has_carrier) in handle.dump_routes(family, select).await? {
        let known = hops
            .iter()
            .map(|it| it.ifindex)
            .filter(|it| foreign.contains(it));
        let devices = known.map(Some).chain(hops.is_empty().then_some(None));
        found.extend(devices.map(|device| DefaultHop {
            device,
            has_carrier,
        }));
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
