//! Detects other software that uses the overlay's VXLAN UDP port.
//!
//! Once detected, the port is treated as shared until this host leaves its cluster. Otherwise the
//! agent could claim the port exclusively when the other software happens to start later.

use std::collections::BTreeMap;

use overlay_dataplane::{
    objects::{GRO_DEVICE, SHARED_GRO_DEVICE},
    underlay::SharedPort,
};
use overlay_storage::shared_ports::SharedPorts;
use overlay_syscalls::udp_sockets;

use super::links::{self, LinkDevice, LinkKind};
use crate::{
    host::{Host, HostError},
    rtnl,
};

/// Returns the other VXLAN devices on `port` if the port is or was shared, and `None` otherwise.
pub(crate) async fn detect(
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
    if host.may_change_host {
        known.add(port)?;
    }
    Ok(Some(SharedPort { devices: others }))
}

/// Returns other software's VXLAN devices on `port`, each with its VNI, or with `None` in
/// `external` mode.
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

/// Returns whether a socket other than that of the overlay's VXLAN device is bound to `port`. The
/// socket may belong to a process, or to a VXLAN device in another network namespace.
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

/// Returns a human-readable description of each other user of `port` on this host.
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
