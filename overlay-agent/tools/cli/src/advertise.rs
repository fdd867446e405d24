//! Warns when `--advertise` names an address of a tunnel device, such as WireGuard's.

use std::net::IpAddr;

use overlay_kernel::{
    devices::{
        addresses,
        links::{self, LinkLayer},
    },
    rtnl,
};

use super::{CliError, Context};

/// Prints a warning for each address that this host has on a device without Ethernet headers. A
/// failed lookup prints nothing, because the agent validates the addresses.
pub async fn warn_about_tunnels(
    context: &mut Context,
    advertise: &[IpAddr],
) -> Result<(), CliError> {
    if advertise.is_empty() {
        return Ok(());
    }
    for (address, device) in tunnel_addresses(advertise).await.unwrap_or_default() {
        context.terminal.eprint_line(format!(
            "overlay: warning: {address} belongs to {device}, a tunnel device without Ethernet \
             headers. Only encrypted networks work over this device, and they stop when the tunnel \
             stops. If the hosts can reach each other without the tunnel, advertise the address \
             of an Ethernet device."
        ))?;
    }
    Ok(())
}

async fn tunnel_addresses(advertise: &[IpAddr]) -> Option<Vec<(IpAddr, String)>> {
    let rtnl = rtnl::Handle::open().ok()?;
    let mut devices = links::list(&rtnl).await.ok()?;
    devices.retain(|_, device| device.link_layer == LinkLayer::None);
    let found = addresses::vtep_devices(&rtnl, &devices, advertise).await;
    let found = found.ok()?.into_iter();
    Some(found.map(|(address, it)| (address, it.device)).collect())
}
