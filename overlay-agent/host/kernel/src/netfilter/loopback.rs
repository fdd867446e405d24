//! Samples the load that decides whether the flowtable is on the loopback device.

use std::collections::BTreeMap;

use overlay_dataplane::{
    desired::DataPlane,
    loopback::{LoopbackCounters, LoopbackState, LoopbackSwitch},
    underlay::UnderlayState,
};
use overlay_ebpf::abi::ConfigFlags;

use crate::{
    bpf,
    devices::links::{self, LinkDevice},
    host::Host,
};

/// The switch, its latest counters, and the property of the host that only a full check reads.
#[derive(Debug, Default)]
pub(crate) struct LoopbackSampler {
    switch: Option<LoopbackSwitch>,
    counters: LoopbackCounters,
    is_device_usable: bool,
}

impl LoopbackSampler {
    pub(crate) fn set_devices(&mut self, devices: &BTreeMap<String, LinkDevice>) {
        self.is_device_usable = links::is_loopback_usable(devices);
    }
}

/// Takes a sample, and returns the new value of [`UnderlayState::loopback`].
pub(crate) fn update(
    host: &mut Host,
    desired: &DataPlane,
    underlay: &UnderlayState,
) -> LoopbackState {
    let is_possible = desired.needs_ipsec()
        && host.flow_lease.may_use_loopback()
        && host.loopback.is_device_usable
        && underlay.owned_tables.is_empty();
    if !is_possible {
        return LoopbackState::Unused;
    }
    // The counters are missing until the programs of this release are loaded.
    let (counters, is_in_use) = read(host).unwrap_or((host.loopback.counters, false));
    host.loopback.counters = counters;
    let now = bpf::monotonic_now();
    let new = || LoopbackSwitch::new(now, counters, is_in_use);
    let switch = host.loopback.switch.get_or_insert_with(new);
    let mut gateways = desired.routing.gateways.iter();
    let has_nat = underlay.has_foreign_nat
        || !desired.routing.forwarded_families().is_empty()
        || gateways.any(|it| it.forwards_bridges() || it.ingress.is_exclusive);
    switch.update(
        now,
        counters,
        desired.settings.loopback_flowtable.for_host(has_nat),
    )
}

/// Returns the counters, and whether the BPF programs use the loopback device.
fn read(host: &Host) -> Option<(LoopbackCounters, bool)> {
    let pinned = host.programs.pinned()?;
    let cpus = bpf::loopback_stats(pinned.root()).ok()?;
    let counters = LoopbackCounters {
        small_packets: cpus.iter().map(|it| it.small_packets).sum(),
        failures: cpus.iter().map(|it| it.failures).sum(),
    };
    let config = pinned.maps().config.get().ok()??;
    Some((counters, config.flags & ConfigFlags::VIA_LOOPBACK != 0))
}
