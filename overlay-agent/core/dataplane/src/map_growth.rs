//! Decides when the BPF maps that follow the size of the cluster are enlarged.
//!
//! A hash map allocates 16 bytes for each entry that it could hold, so the maps start small. A map
//! whose size the administrator has set keeps that size.

use super::{desired::MapSizes, objects::MapEntries};

/// The size beyond which no map grows.
const MAX_SIZE: u32 = 1 << 22;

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

    /// Returns whether each map in [`Self::growable`] has no configured size.
    fn may_grow(mut self) -> [bool; 9] {
        let (mut defaults, explicit) = (Self::default(), self.explicit_defaults);
        let (own, defaults) = (self.growable(), defaults.growable());
        std::array::from_fn(|position| {
            own[position] == defaults[position] && explicit.get(position) != Some(&true)
        })
    }

    /// Returns the settings for the maps in [`Self::explicit_defaults`]. A map that may grow has
    /// none.
    pub(super) fn optional_settings(mut self) -> [Option<u32>; 5] {
        let may_grow = self.may_grow();
        let sizes = self.growable();
        std::array::from_fn(|position| (!may_grow[position]).then_some(*sizes[position]))
    }

    /// Returns the default sizes with `settings` applied. See [`Self::optional_settings`].
    pub(super) fn from_optional_settings(settings: [Option<u32>; 5]) -> Self {
        let mut sizes = Self::default();
        let mut explicit = [false; 5];
        let all = sizes.growable().into_iter().zip(&mut explicit);
        for ((size, is_explicit_default), setting) in all.zip(settings) {
            *is_explicit_default = setting == Some(*size);
            *size = setting.unwrap_or(*size);
        }
        sizes.explicit_defaults = explicit;
        sizes
    }

    /// Returns the largest sizes that these settings allow.
    pub fn limits(mut self) -> Self {
        let may_grow = self.may_grow();
        for (size, may_grow) in self.growable().into_iter().zip(may_grow) {
            if may_grow {
                *size = MAX_SIZE;
            }
        }
        self
    }

    /// Returns the sizes that these settings require for `maps`, and the sizes that the maps can get
    /// without interrupting traffic. Maps never shrink.
    pub fn plan(self, maps: &MapEntries, loaded: Option<Self>) -> PlannedSizes {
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
        let (mut required, mut possible) = (self, loaded.unwrap_or(self));
        // Only a difference in size requires new maps.
        required.explicit_defaults = possible.explicit_defaults;
        let sizes = required.growable().into_iter().zip(possible.growable());
        for (((required, possible), needed), may_grow) in sizes.zip(needed).zip(self.may_grow()) {
            if may_grow {
                *required = size_for(needed, (*required).max(*possible));
                *possible = *required;
            }
        }
        PlannedSizes { required, possible }
    }
}

/// The result of [`MapSizes::plan`]. The sizes differ if a setting has changed since the maps were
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
        let plan = |count, loaded| default.plan(&with_backends(count), loaded);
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
            let sizes = default.plan(&maps, Some(default)).possible;
            (sizes.policy_peers, sizes.policy_classes)
        };
        assert_eq!(plan(16_384, 16_385), (32_768, 65_536));
        assert_eq!(plan(16_385, 16_384), (65_536, 32_768));
    }

    #[test]
    fn map_that_is_explicitly_set_to_its_default_size_does_not_grow() {
        let default = MapSizes::default();
        let settings = [Some(default.endpoints), None, Some(64), None, None];
        let configured = MapSizes::from_optional_settings(settings);
        assert_eq!(configured.optional_settings(), settings);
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
        let configured = MapSizes {
            sas: 64,
            peers: 16,
            ..default
        };
        assert_eq!(configured.limits().sas, 64);
        assert_eq!(configured.limits().endpoints, MAX_SIZE);
        let backends = 1 << 17;
        let planned = configured.plan(&with_backends(30_000), Some(default));
        assert_eq!(
            planned.required,
            MapSizes {
                backends,
                ..configured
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
