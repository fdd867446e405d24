//! How full the BPF maps are, by what the reconciler left in them: nobody has to walk through the maps.

use overlay_core::dataplane::objects::Objects;
use overlay_ebpf::abi::{BackendKey, ServiceKey, map};

/// A map, its entries, and how many it can have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MapUsage {
    pub map: &'static str,
    pub entries: usize,
    pub capacity: u32,
}

/// Every map that fills with the cluster; none before they are loaded.
pub fn map_usage(objects: &Objects) -> Vec<MapUsage> {
    let Some(sizes) = objects.programs else {
        return Vec::new();
    };
    let maps = &objects.maps;
    [
        (map::NETWORKS, maps.networks.len(), sizes.networks),
        (map::LOCAL_PORTS, maps.local_ports.len(), sizes.local_ports),
        (map::ENDPOINTS, maps.endpoints.len(), sizes.endpoints),
        (map::ADDRESSES, maps.addresses.len(), sizes.addresses),
        (map::PEERS, maps.peers.len(), sizes.peers),
        (map::VTEPS, maps.vteps.len(), sizes.peers),
        (map::MEMBERSHIPS, maps.memberships.len(), sizes.memberships),
        (map::FLOOD_LISTS, maps.flood_lists.len(), sizes.flood_lists),
        (map::SAS, maps.sas.len(), sizes.sas),
        (map::SERVICES, maps.services.len(), ServiceKey::MOST as u32),
        (
            map::BACKENDS,
            maps.backends.len(),
            BackendKey::MOST as u32 / 2,
        ),
    ]
    .map(|(map, entries, capacity)| MapUsage {
        map,
        entries,
        capacity,
    })
    .into()
}
