//! Computes the occupancy of the BPF maps from the reconciler's cached state, without reading the
//! maps.

use overlay_dataplane::objects::Objects;
use overlay_ebpf::abi::{MAX_POLICY_BLOCKS, PolicyRuleKey, map};

/// The number of entries in a BPF map, and the map's capacity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
pub struct MapUsage {
    pub map: &'static str,
    pub entries: usize,
    pub capacity: u32,
}

/// Returns the usage of each map that grows with the cluster. The list is empty until the maps are
/// loaded.
pub fn map_usage(objects: &Objects) -> Vec<MapUsage> {
    let Some(sizes) = objects.programs else {
        return Vec::new();
    };
    let (maps, policy) = (&objects.maps, &objects.maps.policy);
    let (blocks, rules) = (MAX_POLICY_BLOCKS as u32, PolicyRuleKey::CAPACITY as u32);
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
        (map::SERVICES, maps.services.len(), sizes.services),
        (map::BACKENDS, maps.backends.len(), sizes.backends / 2),
        (map::POLICY_TARGETS, policy.targets.len(), sizes.local_ports),
        (map::POLICY_PEERS, policy.peers.len(), sizes.policy_peers),
        (map::POLICY_BLOCKS, policy.blocks.len(), blocks),
        (
            map::POLICY_CLASSES,
            policy.classes.len(),
            sizes.policy_classes,
        ),
        (map::POLICY_RULES, policy.rules.len(), rules),
    ]
    .map(|(map, entries, capacity)| MapUsage {
        map,
        entries,
        capacity,
    })
    .into()
}
