//! Enlarges maps without interrupting traffic.
//!
//! The kernel cannot resize a map, and a program is bound to its maps when it is loaded. The agent
//! therefore loads the programs again with larger copies of the maps, and switches each attachment
//! atomically, as it does during an upgrade. Both versions share all other maps, including the
//! connection tables. Nothing changes the copied entries in the meantime, except that a backend's
//! counter can miss the connections that open during the switch.

use aya::maps::Map;
use overlay_dataplane::desired::MapSizes;
use overlay_ebpf::abi::map;

use super::{
    Bpf, bridge,
    error::BpfError,
    loader,
    map_spec::{self, MapSpec},
    maps::Maps,
    pin_root::{self, PinRoot},
    pinned::PinnedBpf,
    table::CopyEntries,
};

impl Bpf {
    /// Replaces the maps that are smaller than `sizes` specifies. The sizes of the maps that cannot
    /// grow must be those of the loaded maps.
    ///
    /// If the agent exits midway, [`loader::Loader::load`] completes the switch.
    pub fn enlarge_maps(&mut self, sizes: &MapSizes) -> Result<(), BpfError> {
        let bytes = crate::bpf_object::BPF_OBJECT;
        let specs = map_spec::specs(&loader::parse(bytes)?, sizes)?;
        let size_of = |name: &str| {
            specs
                .iter()
                .find(|it| it.name == name)
                .map(|it| it.max_entries)
        };
        let mut replaced = growable(&self.pinned.maps);
        replaced.retain(|(name, table)| Some(table.capacity()) < size_of(name));
        if replaced.is_empty() {
            return Ok(());
        }
        let pins = self.pinned.pins.clone();
        let is_kept = |spec: &&MapSpec| replaced.iter().all(|(name, _)| *name != spec.name);
        let kept: Vec<_> = specs.iter().filter(is_kept).map(|it| it.name).collect();
        let programs = bridge::needed_programs(&pins);
        let mut ebpf = loader::load_with_pinned_maps(bytes, &specs, &pins, &kept, programs)?;
        for (name, table) in &replaced {
            table.copy_entries(ebpf.map_mut(name).ok_or(BpfError::missing_map(name))?)?;
        }

        // Without this record, the next agent loads the programs again with the pinned maps.
        pins.set_object(None)?;
        for (name, _) in &replaced {
            let map = ebpf.map(name).ok_or(BpfError::missing_map(name))?;
            replace_pin(map, &pins, name)?;
        }
        loader::pin_programs(&ebpf, &pins, programs)?;
        pins.set_object(Some(&loader::object_digest(bytes)))?;
        self.pinned = PinnedBpf::from_pins(pins)?;
        // If this fails, the next observation finds the outdated attachments and replaces them.
        let switched = self.update_attachments();
        self.may_run_old_programs = switched.is_err();
        // An earlier switch may have failed, after which old programs cached outdated entries.
        let advanced = self.generation.advance();
        let revised = self.policy_maps_mut()?.advance_revision();
        switched.and(advanced).and(revised)
    }
}

fn growable(maps: &Maps) -> Vec<(&'static str, &dyn CopyEntries)> {
    let mut tables: Vec<(_, &dyn CopyEntries)> = vec![
        (map::ENDPOINTS, &maps.endpoints),
        (map::ADDRESSES, &maps.addresses),
        (map::MEMBERSHIPS, &maps.memberships),
        (map::FLOOD_LISTS, &maps.flood_lists),
        (map::SAS, &maps.sas),
    ];
    if let Some(maps) = &maps.policy {
        tables.push((map::POLICY_PEERS, &maps.peers));
        tables.push((map::POLICY_CLASSES, &maps.classes));
    }
    if let Some(maps) = &maps.service_maps {
        tables.push((map::SERVICES, &maps.services));
        tables.push((map::BACKENDS, &maps.backends));
        // The counters are copied last, because the BPF programs keep incrementing them.
        tables.push((map::BACKEND_STATS, &maps.stats));
    }
    tables
}

/// Pins `map` in place of the pinned map `name`, atomically.
fn replace_pin(map: &Map, pins: &PinRoot, name: &str) -> Result<(), BpfError> {
    let (path, new) = (pins.map_path(name), pins.map_path(&format!("{name}_new")));
    // An interrupted attempt may have left this temporary pin behind.
    pin_root::unpin(&new)?;
    let pinned = map
        .pin(&new)
        .map_err(|error| std::io::Error::other(error.to_string()));
    pinned
        .and_then(|()| std::fs::rename(&new, &path))
        .map_err(BpfError::pin("pin a BPF map at", &path))
}
