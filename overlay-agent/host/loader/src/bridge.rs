//! Loads the programs for Docker's bridge on first use, because their verification is slow and most
//! hosts never need them. Every later load includes the programs if they are pinned.

use overlay_dataplane::desired::MapSizes;
use overlay_ebpf::abi::map;

use super::{
    Bpf,
    error::BpfError,
    hook::{BASE_PROGRAMS, BRIDGE_PROGRAMS, PROGRAMS},
    loader, map_spec,
    pin_root::PinRoot,
    pinned,
};

impl Bpf {
    /// Loads and pins the bridge's programs unless they are loaded. `sizes` must be those of the
    /// loaded maps.
    pub fn load_bridge_programs(&mut self, sizes: &MapSizes) -> Result<(), BpfError> {
        if BRIDGE_PROGRAMS
            .iter()
            .all(|it| self.program_id(it).is_some())
        {
            return Ok(());
        }
        let bytes = crate::bpf_object::BPF_OBJECT;
        let specs = map_spec::specs(&loader::parse(bytes)?, sizes)?;
        let pins = self.pinned.pins.clone();
        let ebpf = loader::load_with_pinned_maps(bytes, &specs, &pins, &map::ALL, BRIDGE_PROGRAMS)?;
        loader::pin_programs(&ebpf, &pins, BRIDGE_PROGRAMS)?;
        for &name in BRIDGE_PROGRAMS {
            let program = pinned::open_program(&pins, name)?;
            self.pinned.programs.insert(name, program);
        }
        Ok(())
    }
}

/// Returns the programs that a load must include.
pub(super) fn needed_programs(pins: &PinRoot) -> &'static [&'static str] {
    match BRIDGE_PROGRAMS
        .iter()
        .any(|it| pins.program_path(it).exists())
    {
        true => &PROGRAMS,
        false => BASE_PROGRAMS,
    }
}
