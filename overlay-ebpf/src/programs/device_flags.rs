//! The [`DeviceFlags`] of local endpoints, which let most packets skip the connection tables.

use overlay_ebpf::abi::{DeviceFlags, LocalPortKey};

use super::{
    atomic::{compare_and_swap, load},
    maps,
    subprog::Status,
};

/// Returns the flags of the endpoint behind `device`. They may include the flags of other devices,
/// which costs only unnecessary lookups.
#[inline(always)]
pub fn get(device: u32) -> u64 {
    maps::device_flags(DeviceFlags::slot(device)).map_or(0, |entry| load(entry))
}

/// Global function that adds `flags` to the endpoint behind `device`. Fails if other CPUs keep
/// changing the entry.
#[unsafe(export_name = "add_device_flags")]
#[inline(never)]
pub extern "C" fn add(device: u32, flags: u64) -> Status {
    let Some(entry) = maps::device_flags(DeviceFlags::slot(device)) else {
        return Status::Failed;
    };
    for _ in 0..3 {
        let old = load(entry);
        let ifindex = (old >> 32) as u32;
        let new = if ifindex == device || old & DeviceFlags::SHARED != 0 {
            old | flags
        } else if maps::local_port(&LocalPortKey { ifindex }).is_some() {
            old | flags | DeviceFlags::SHARED
        } else {
            DeviceFlags::entry(device, flags)
        };
        if new == old || compare_and_swap(entry, old, new) {
            return Status::Ok;
        }
    }
    Status::Failed
}
