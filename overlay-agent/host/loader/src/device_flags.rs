//! Prepares the `device_flags` map when the agent takes over the connections of release 0.4.

use aya::{
    Ebpf,
    maps::{Array, MapInfo},
    programs::ProgramInfo,
};
use overlay_ebpf::abi::{DeviceFlags, LocalPort, LocalPortKey, map, program};

use super::{
    error::BpfError,
    pin_root::PinRoot,
    pinned_table::{open_table, table},
};

/// Marks every local endpoint as a client of services, if the pinned programs track connections
/// without maintaining `device_flags`. The new programs in `ebpf` would otherwise not translate the
/// replies of the existing connections.
pub(super) fn mark_inherited_clients(ebpf: &mut Ebpf, pins: &PinRoot) -> Result<(), BpfError> {
    if !pins.has_map(map::CONNECTIONS) || !pins.has_map(map::LOCAL_PORTS) || is_maintained(pins) {
        return Ok(());
    }
    let name = map::DEVICE_FLAGS;
    let flags = ebpf.map_mut(name).ok_or(BpfError::missing_map(name))?;
    let mut flags = Array::<_, u64>::try_from(flags).map_err(BpfError::map("open", name))?;
    let ports: table!(LocalPortKey => LocalPort) = open_table(pins, map::LOCAL_PORTS)?;
    for LocalPortKey { ifindex } in ports.read()?.into_keys() {
        let slot = DeviceFlags::slot(ifindex);
        let current = flags.get(&slot, 0).map_err(BpfError::map("read", name))?;
        let current = current & u64::from(u32::MAX);
        let entry =
            DeviceFlags::entry(ifindex, current | DeviceFlags::CLIENT | DeviceFlags::SHARED);
        flags
            .set(slot, &entry, 0)
            .map_err(BpfError::map("write to", name))?;
    }
    Ok(())
}

/// Returns whether the pinned `endpoint_tx` uses the pinned `device_flags`. The map's existence
/// alone does not show this, because the map stays pinned after a rollback to release 0.4.
fn is_maintained(pins: &PinRoot) -> bool {
    let flags = MapInfo::from_pin(pins.map_path(map::DEVICE_FLAGS)).ok();
    let program = ProgramInfo::from_pin(pins.program_path(program::ENDPOINT_TX)).ok();
    let used = program.and_then(|program| program.map_ids().ok().flatten());
    flags
        .zip(used)
        .is_some_and(|(flags, used)| used.contains(&flags.id()))
}
