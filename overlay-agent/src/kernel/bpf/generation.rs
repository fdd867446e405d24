//! `generation`: the number of the state that the maps are in. What programs remember of a state is void
//! as soon as the number is another.

use std::sync::{Mutex, PoisonError};

use overlay_ebpf::abi::map;

use super::{error::BpfError, pin_root::PinRoot, single::SingleEntryMap};

/// For whoever may write to the maps.
#[derive(Debug)]
pub(super) struct GenerationMap(SingleEntryMap<u64>);

impl GenerationMap {
    pub(super) fn open(pins: &PinRoot) -> Result<Self, BpfError> {
        SingleEntryMap::open(pins, map::GENERATION).map(Self)
    }

    /// From here on programs ask the maps again.
    pub(super) fn advance(&mut self) -> Result<(), BpfError> {
        // Of two threads the slower would bring an old number back, and with it old answers.
        static ADVANCE_LOCK: Mutex<()> = Mutex::new(());
        let _guard = ADVANCE_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
        // Read each time: who changes an entry by hand advances it, too.
        let value = self.0.get()?;
        self.0.set(value + 1)
    }
}
