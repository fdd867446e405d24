//! Other software on the UDP port of the underlay.
//!
//! Once some has been seen, the port counts as shared until this host leaves its cluster: the other
//! software may start after the agent, and would find the port taken.

use std::{collections::BTreeMap, path::Path};

use overlay_core::dataplane::{
    objects::{GRO_DEVICE, SHARED_GRO_DEVICE},
    underlay::SharedPort,
};

use super::{
    host::{Host, HostError},
    links::{self, LinkDevice, LinkKind},
    rtnl, udp_sockets,
};
use crate::state::shared_ports::SharedPorts;

/// Who else has `port`, among all `devices` but ours.
pub(super) async fn detect(
    host: &Host,
    devices: &BTreeMap<String, LinkDevice>,
    port: u16,
) -> Result<Option<SharedPort>, HostError> {
    let others = foreign_vxlan_devices(devices, port);
    let known = SharedPorts::new(&host.directories.state);
    if known.contains(port)? {
        return Ok(Some(SharedPort { devices: others }));
    }
    if others.is_empty() && !has_foreign_socket(&host.rtnl, port).await? {
        return Ok(None);
    }
    if host.load_modules {
        known.add(port)?;
    }
    Ok(Some(SharedPort { devices: others }))
}

/// The other VXLAN devices on `port`, with their VNIs.
fn foreign_vxlan_devices(
    devices: &BTreeMap<String, LinkDevice>,
    port: u16,
) -> BTreeMap<String, Option<u32>> {
    let others = devices
        .values()
        .filter(|device| !links::OWN_DEVICES.contains(&device.name.as_str()));
    others
        .filter_map(|device| match &device.kind {
            LinkKind::Vxlan(vxlan) if vxlan.port == port => {
                let vni = (!vxlan.external).then_some(vxlan.vni);
                Some((device.name.clone(), vni))
            }
            _ => None,
        })
        .collect()
}

/// Whether a socket has the port that is not that of our own device: a process', or the kernel's for a
/// device in another network namespace.
async fn has_foreign_socket(rtnl: &rtnl::Handle, port: u16) -> Result<bool, HostError> {
    let sockets = udp_sockets::bound_to(port).map_err(|source| HostError::UdpSockets { source })?;
    if sockets.is_empty() {
        return Ok(false);
    }
    for name in [GRO_DEVICE, SHARED_GRO_DEVICE] {
        let device = links::find(rtnl, name).await?;
        if device.is_some_and(|device| device.up) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Who else has `port` on this host, in words.
pub async fn describe_other_users(port: u16) -> Result<Vec<String>, HostError> {
    let rtnl = rtnl::Handle::open()?;
    let devices = foreign_vxlan_devices(&links::list(&rtnl).await?, port);
    let mut others: Vec<String> = devices
        .into_iter()
        .map(|(name, vni)| match vni {
            Some(vni) => format!("device {name} (VNI {vni})"),
            None => format!("device {name}"),
        })
        .collect();
    if others.is_empty() && has_foreign_socket(&rtnl, port).await? {
        others.push("a socket (`ss -ulnp` may show its process)".to_owned());
    }
    Ok(others)
}

/// Forgets all shared ports.
pub(super) fn clear(state: &Path) -> Result<(), HostError> {
    Ok(SharedPorts::new(state).clear()?)
}
