//! The `generation` map, a counter that is incremented when the other maps change. The BPF programs
//! use a flow cache entry only if it was created under the current generation.

use overlay_ebpf::abi::map;
use parking_lot::Mutex;

use super::{error::BpfError, pin_root::PinRoot, single::SingleEntryMap};

/// Write access to the generation counter, for code that modifies the other maps.
#[derive(Debug)]
pub(super) struct GenerationMap(SingleEntryMap<u64>);

impl GenerationMap {
    pub(super) fn open(pins: &PinRoot) -> Result<Self, BpfError> {
        SingleEntryMap::open(pins, map::GENERATION).map(Self)
    }

    /// Increments the generation, which invalidates the BPF programs' flow caches.
    pub(super) fn advance(&mut self) -> Result<(), BpfError> {
        // Without the lock, a slow thread could write back an old generation and make stale cache
        // entries valid again.
        static ADVANCE_LOCK: Mutex<()> = Mutex::new(());
        let _guard = ADVANCE_LOCK.lock();
        // Always read the current value, because an operator who edits a map by hand also
        // increments the generation.
        let value = self.0.get()?;
        self.0.set(value + 1)
    }
}
