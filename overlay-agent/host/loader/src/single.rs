//! Typed access to BPF array maps that hold a single entry.

use std::fmt;

use aya::{
    Pod,
    maps::{Array, Map, MapData},
};

use super::{error::BpfError, pin_root::PinRoot};

/// A pinned array map whose only entry is at index 0.
pub(super) struct SingleEntryMap<V: Pod> {
    name: &'static str,
    map: Array<MapData, V>,
}

impl<V: Pod> fmt::Debug for SingleEntryMap<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SingleEntryMap").field(&self.name).finish()
    }
}

impl<V: Pod> SingleEntryMap<V> {
    pub(super) fn open(pins: &PinRoot, name: &'static str) -> Result<Self, BpfError> {
        let map = Map::from_map_data(pins.open_map(name)?)
            .and_then(Array::try_from)
            .map_err(BpfError::map("open", name))?;
        Ok(Self { name, map })
    }

    /// Returns `None` if the map is not pinned, because an earlier release loaded the programs.
    pub(super) fn open_optional(
        pins: &PinRoot,
        name: &'static str,
    ) -> Result<Option<Self>, BpfError> {
        pins.has_map(name)
            .then(|| Self::open(pins, name))
            .transpose()
    }

    pub(super) fn get(&self) -> Result<V, BpfError> {
        self.map
            .get(&0, 0)
            .map_err(BpfError::map("read", self.name))
    }

    pub(super) fn set(&mut self, value: V) -> Result<(), BpfError> {
        let set = self.map.set(0, &value, 0);
        set.map_err(BpfError::map("write to", self.name))
    }
}
