//! Decides when the BPF maps that follow the size of the cluster are enlarged.
//!
//! A hash map allocates 16 bytes for each entry that it could hold, so the maps start small. A map
//! whose size the administrator has set keeps that size.

use serde::{Deserialize, Serialize};

use super::{desired::MapSizes, objects::MapEntries};

/// The size beyond which no map grows.
const MAX_SIZE: u32 = 1 << 22;

/// The configured sizes of the BPF maps. A map whose size is `None` grows as needed. See [`MapSizes`]
/// for the fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct MapSettings {
    pub networks: u32,
    pub local_ports: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub endpoints: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub addresses: Option<u32>,
    pub peers: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memberships: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub flood_lists: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sas: Option<u32>,
    // The three connection tables are serialized only if they differ from their defaults. The files
    // then keep the format of releases 0.3 and 0.4, which reject unknown fields.
    #[serde(skip_serializing_if = "is_default_connections")]
    pub connections: u32,
    #[serde(skip_serializing_if = "is_default_external_connections")]
    pub external_connections: u32,
    #[serde(skip_serializing_if = "is_default_policy_connections")]
    pub policy_connections: u32,
    pub events: u32,
}

fn is_default_connections(connections: &u32) -> bool {
    *connections == MapSizes::default().connections
}

fn is_default_external_connections(connections: &u32) -> bool {
    *connections == MapSizes::default().external_connections
}

fn is_default_policy_connections(connections: &u32) -> bool {
    *connections == MapSizes::default().policy_connections
}

impl Default for MapSettings {
    fn default() -> Self {
        let mut settings = Self::from(MapSizes::default());
        // These maps grow as needed.
        settings.endpoints = None;
        settings.addresses = None;
        settings.memberships = None;
        settings.flood_lists = None;
        settings.sas = None;
        settings
    }
}

/// Returns the settings that fix the maps at these sizes.
impl From<MapSizes> for MapSettings {
    fn from(sizes: MapSizes) -> Self {
        Self {
            networks: sizes.networks,
            local_ports: sizes.local_ports,
            endpoints: Some(sizes.endpoints),
            addresses: Some(sizes.addresses),
            peers: sizes.peers,
            memberships: Some(sizes.memberships),
            flood_lists: Some(sizes.flood_lists),
            sas: Some(sizes.sas),
            connections: sizes.connections,
            external_connections: sizes.external_connections,
            policy_connections: sizes.policy_connections,
            events: sizes.events,
        }
    }
}

impl MapSizes {
    /// Returns the sizes of the maps that can grow.
    const fn growable(&mut self) -> [&mut u32; 9] {
        [
            &mut self.endpoints,
            &mut self.addresses,
            &mut self.memberships,
            &mut self.flood_lists,
            &mut self.sas,
            &mut self.services,
            &mut self.backends,
            &mut self.policy_peers,
            &mut self.policy_classes,
        ]
    }
}

impl MapSettings {
    /// Returns the configured size of each map in [`MapSizes::growable`].
    const fn fixed_sizes(&self) -> [Option<u32>; 9] {
        let Self {
            endpoints,
            addresses,
            memberships,
            flood_lists,
            sas,
            ..
        } = *self;
        [
            endpoints,
            addresses,
            memberships,
            flood_lists,
            sas,
            None,
            None,
            None,
            None,
        ]
    }

    /// Returns the sizes of the maps before any has grown.
    pub fn initial(&self) -> MapSizes {
        self.sizes(None)
    }

    /// Returns the largest sizes that these settings allow.
    pub fn limits(&self) -> MapSizes {
        self.sizes(Some(MAX_SIZE))
    }

    /// Returns the configured sizes. A map that grows gets the size `grown`, or else its default.
    fn sizes(&self, grown: Option<u32>) -> MapSizes {
        let mut sizes = MapSizes {
            networks: self.networks,
            local_ports: self.local_ports,
            peers: self.peers,
            connections: self.connections,
            external_connections: self.external_connections,
            policy_connections: self.policy_connections,
            events: self.events,
            ..MapSizes::default()
        };
        for (size, fixed) in sizes.growable().into_iter().zip(self.fixed_sizes()) {
            *size = fixed.or(grown).unwrap_or(*size);
        }
        sizes
    }

    /// Returns the sizes that these settings require for `maps`, and the sizes that the maps can get
    /// without interrupting traffic. Maps never shrink.
    pub fn plan(&self, maps: &MapEntries, loaded: Option<MapSizes>) -> PlannedSizes {
        let needed = [
            maps.endpoints.len(),
            maps.addresses.len(),
            maps.memberships.len(),
            maps.flood_lists.len(),
            maps.sas.len(),
            maps.services.len(),
            // A change can write every backend list again before it removes the old lists.
            maps.backends.len() * 2,
            // A new policy can replace all entries, so these maps stay at most half full.
            maps.policy.peers.len() * 3 / 2,
            maps.policy.classes.len() * 3 / 2,
        ];
        let mut required = self.initial();
        let mut possible = loaded.unwrap_or(required);
        let sizes = required.growable().into_iter().zip(possible.growable());
        for (((required, possible), needed), fixed) in sizes.zip(needed).zip(self.fixed_sizes()) {
            if fixed.is_none() {
                *required = size_for(needed, (*required).max(*possible));
                *possible = *required;
            }
        }
        PlannedSizes { required, possible }
    }
}

/// The result of [`MapSettings::plan`]. The sizes differ if a setting has changed since the maps were
/// loaded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PlannedSizes {
    pub required: MapSizes,
    pub possible: MapSizes,
}

/// Doubles `size` until a quarter of the map stays free, because new entries are written before old
/// ones are removed.
fn size_for(entries: usize, mut size: u32) -> u32 {
    while size < MAX_SIZE && entries > size as usize / 4 * 3 {
        size = MAX_SIZE.min(size * 2);
    }
    size
}

#[cfg(test)]
mod tests {
    use overlay_ebpf::abi::{AddressKey, BackendKey, Ip, PolicyClassKey, PolicyPeer};

    use super::*;

    fn with_backends(count: u64) -> MapEntries {
        let entry = |position| (BackendKey { list: 0, position }, Ip { bytes: [0; 16] });
        MapEntries {
            backends: (0..count).map(entry).collect(),
            ..MapEntries::default()
        }
    }

    #[test]
    fn default_sized_map_grows_before_it_is_full_and_never_shrinks() {
        let default = MapSizes::default();
        let plan = |count, loaded| MapSettings::default().plan(&with_backends(count), loaded);
        assert_eq!(plan(24_576, Some(default)).possible, default);
        let grown = MapSizes {
            backends: 1 << 17,
            ..default
        };
        for planned in [
            plan(24_577, Some(default)),
            plan(24_577, None),
            plan(0, Some(grown)),
        ] {
            assert_eq!((planned.required, planned.possible), (grown, grown));
        }
        assert_eq!(size_for(usize::MAX, 100_000), MAX_SIZE);
    }

    #[test]
    fn policy_maps_grow_when_they_are_more_than_half_full() {
        let default = MapSizes::default();
        let plan = |peers: u32, selectors: u64| {
            let mut maps = MapEntries::default();
            let (address, peer) = ([0; 16], PolicyPeer { class: 1, flags: 0 });
            let peers = (0..peers).map(|vni| (AddressKey { vni, address }, peer));
            maps.policy.peers = peers.collect();
            let classes = (0..selectors).map(|class| (PolicyClassKey { class, position: 0 }, 1));
            maps.policy.classes = classes.collect();
            let sizes = MapSettings::default().plan(&maps, Some(default)).possible;
            (sizes.policy_peers, sizes.policy_classes)
        };
        assert_eq!(plan(16_384, 16_385), (32_768, 65_536));
        assert_eq!(plan(16_385, 16_384), (65_536, 32_768));
    }

    #[test]
    fn map_that_is_explicitly_set_to_its_default_size_does_not_grow() {
        let default = MapSizes::default();
        let configured = MapSettings {
            endpoints: Some(default.endpoints),
            memberships: Some(64),
            ..MapSettings::default()
        };
        let limits = configured.limits();
        assert_eq!(
            (limits.endpoints, limits.addresses, limits.memberships),
            (default.endpoints, MAX_SIZE, 64)
        );
        let loaded = MapSizes {
            memberships: 64,
            ..default
        };
        let planned = configured.plan(&MapEntries::default(), Some(loaded));
        assert_eq!((planned.required, planned.possible), (loaded, loaded));
    }

    #[test]
    fn configured_map_size_is_kept_while_other_maps_grow() {
        let default = MapSizes::default();
        let configured = MapSettings {
            sas: Some(64),
            peers: 16,
            ..MapSettings::default()
        };
        assert_eq!(configured.limits().sas, 64);
        assert_eq!(configured.limits().endpoints, MAX_SIZE);
        let backends = 1 << 17;
        let planned = configured.plan(&with_backends(30_000), Some(default));
        assert_eq!(
            planned.required,
            MapSizes {
                backends,
                ..configured.initial()
            }
        );
        assert_eq!(
            planned.possible,
            MapSizes {
                backends,
                ..default
            }
        );
    }
}
