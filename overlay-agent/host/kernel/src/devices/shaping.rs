//! Observes the qdiscs that other software has added to the host-side devices of endpoints.

use std::collections::BTreeMap;

use overlay_dataplane::{
    chained::Shaping,
    compile::shaping::needs_upper_device,
    desired::DataPlane,
    endpoint_name::{ENDPOINT_PREFIX, upper_device_name},
    underlay::UnderlayState,
};

use super::{
    endpoint_link,
    links::{LinkDevice, LinkKind},
};
use crate::bpf::ConfiguredQdiscs;

/// Sets [`UnderlayState::shaping`] and [`UnderlayState::lacks_macvlan`]. The latter is probed only
/// if `may_load_modules` is set.
pub(crate) async fn gather(
    devices: &BTreeMap<String, LinkDevice>,
    qdiscs: &ConfiguredQdiscs,
    desired: &DataPlane,
    may_load_modules: bool,
    underlay: &mut UnderlayState,
) {
    let pairs = devices.values();
    for device in pairs.filter(|it| it.name.starts_with(ENDPOINT_PREFIX) && it.kind.is_pair()) {
        // On a netkit device, `endpoint_tx` runs before the frame reaches the host side.
        let is_veth = matches!(device.kind, LinkKind::Veth { .. });
        let upper = devices.get(&upper_device_name(&device.name));
        let shaping = Shaping {
            to_container: qdiscs.root.contains(&device.index),
            from_container: (is_veth && qdiscs.ingress.contains(&device.index))
                || upper.is_some_and(LinkDevice::is_upper_device),
        };
        if shaping != Shaping::default() {
            underlay.shaping.insert(device.name.clone(), shaping);
        }
    }
    let mut endpoints = desired.local_endpoints.iter();
    if may_load_modules && endpoints.any(|it| needs_upper_device(desired, underlay, it)) {
        underlay.lacks_macvlan = !endpoint_link::has_macvlan().await;
    }
}
