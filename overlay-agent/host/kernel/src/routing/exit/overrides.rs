//! Finds the destinations of the host's routes that other software sends elsewhere.

use std::{collections::BTreeMap, path::Path};

use ipnet::IpNet;
use overlay_dataplane::{
    endpoint_name::is_gateway_name,
    objects::exit_routing::{DEFAULT_TABLE, EXIT_TABLES, ExitOverride},
    routing::routers::MIN_SPECIFIC_LENGTH,
};
use overlay_storage::exit_routing as file;
use rtnetlink::packet_route::route::RouteType;

use super::FAMILIES;
use crate::{devices::links::LinkDevice, routing::routes, rtnl::Handle};

/// Maximum number of lookups for each IP family.
const MAX_LOOKUPS: usize = 64;

/// Computes [`UnderlayState::exit_overrides`](overlay_dataplane::underlay::UnderlayState::exit_overrides).
/// It checks the stored destinations, because the kernel does not have the desired ones yet.
pub(crate) async fn find(
    handle: &Handle,
    devices: &BTreeMap<String, LinkDevice>,
    state_dir: &Path,
) -> BTreeMap<IpNet, ExitOverride> {
    let mut found = BTreeMap::new();
    let Ok(Some(exit)) = file::read(state_dir) else {
        return found;
    };
    for family in FAMILIES {
        for (steered, address) in Vec::from_iter(exit.samples(family).take(MAX_LOOKUPS)) {
            let Some(route) = routes::matching_route(handle, address).await else {
                continue;
            };
            let (table, header) = (routes::table(&route), &route.header);
            let is_left_alone = steered.table == DEFAULT_TABLE
                && header.destination_prefix_length >= MIN_SPECIFIC_LENGTH;
            if EXIT_TABLES.contains(&table) || header.kind != RouteType::Unicast || is_left_alone {
                continue;
            }
            let index = routes::hops(&route).first().map(|hop| hop.ifindex);
            let device = devices.values().find(|it| Some(it.index) == index);
            let device = device.map_or(routes::NO_DEVICE, |it| it.name.as_str());
            if !is_gateway_name(device) {
                let device = device.to_owned();
                found.insert(steered.to, ExitOverride { table, device });
            }
        }
    }
    found
}
