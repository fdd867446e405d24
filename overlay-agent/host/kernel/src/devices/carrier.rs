//! Finds out whether a route's device has lost its carrier, and whether the host has another default
//! route.
//!
//! Linux marks the routes of such a device as `linkdown`, but keeps using them unless the sysctl
//! `ignore_routes_with_linkdown` is set.

use std::collections::BTreeMap;

use futures_util::TryStreamExt as _;
use ipnet::IpNet;
use overlay_dataplane::objects::routing_rule::MAIN_TABLE;
use overlay_primitives::address::{family::Family, subnet::special_use};
use rtnetlink::packet_route::{
    link::LinkFlags,
    route::{RouteMessage, RouteType},
};

use super::{
    addresses,
    links::{LinkDevice, LinkError},
};
use crate::{
    routing::{routes, routing_rules},
    rtnl::Handle,
};

/// A device without a carrier.
#[derive(Debug)]
pub struct LostCarrier {
    pub device: String,
    /// A device that has a carrier and a default route in the main table, if there is one.
    pub alternative: Option<String>,
}

/// Returns `None` if the device with the ifindex `device` has a carrier, or if a query fails.
pub async fn find_loss(handle: &Handle, device: u32, family: Family) -> Option<LostCarrier> {
    let (device, has_carrier) = read_device(handle, device).await?;
    if has_carrier {
        return None;
    }
    let family = routing_rules::address_family(family);
    let default_hops = |route: RouteMessage| {
        let is_default = route.header.address_family == family
            && route.header.destination_prefix_length == 0
            && route.header.kind == RouteType::Unicast
            && routes::table(&route) == MAIN_TABLE;
        is_default.then(|| routes::hops(&route))
    };
    let hops = handle.dump_routes(family, default_hops).await.ok()?;
    let mut alternative = None;
    for hop in hops.concat() {
        if let Some((name, true)) = read_device(handle, hop.ifindex).await {
            alternative = Some(name);
            break;
        }
    }
    Some(LostCarrier {
        device,
        alternative,
    })
}

/// Returns each address of the host with its prefix length, and whether its device has a carrier.
/// Link-local and other special-use addresses are omitted.
pub async fn list_addresses() -> Result<Vec<(IpNet, bool)>, LinkError> {
    let handle = Handle::open()?;
    let (mut carriers, mut found) = (BTreeMap::new(), Vec::new());
    for (address, assigned) in addresses::host_addresses(&handle).await? {
        if special_use(&address.into()).is_some() {
            continue;
        }
        let has_carrier = match carriers.get(&assigned.device) {
            Some(known) => *known,
            None => (read_device(&handle, assigned.device).await).is_none_or(|it| it.1),
        };
        carriers.insert(assigned.device, has_carrier);
        found.extend(IpNet::new(address, assigned.prefix_length).map(|it| (it, has_carrier)));
    }
    Ok(found)
}

/// Returns the name of a device, and whether the device has a carrier.
async fn read_device(handle: &Handle, index: u32) -> Option<(String, bool)> {
    let mut found = handle.inner().link().dump().match_ifindex(index).execute();
    let message = found.try_next().await.ok()??;
    let has_carrier = message.header.flags.contains(LinkFlags::LowerUp);
    Some((LinkDevice::from_message(&message).name, has_carrier))
}
