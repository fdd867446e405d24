//! Creates and inspects the upper device of a shaped endpoint: a macvlan in passthru mode on the
//! host-side device. [`overlay_dataplane::compile::shaping`] explains its purpose.
//!
//! The kernel deletes the upper device together with the pair.

use overlay_dataplane::{endpoint_name::upper_device_name, objects::EndpointLink};
use overlay_primitives::ownership::Owned;
use rtnetlink::{LinkMacVlan, LinkVeth, packet_route::link::MacVlanMode};
use tokio::sync::OnceCell;

use super::{EndpointLinkError, sysctls};
use crate::{
    devices::links::{self, Configurable, LinkClaim, LinkError},
    probes::probe_thread::{run_on_thread, unshare_network},
    rtnl::{Handle, RtnlError},
};

/// Creates, repairs or deletes the upper device of `lower`, as `desired` requires.
pub(super) async fn configure(
    handle: &Handle,
    lower: &Owned<Configurable>,
    desired: &EndpointLink,
) -> Result<(), EndpointLinkError> {
    let name = upper_device_name(&lower.name);
    let existing = links::find(handle, &name).await?;
    let device = match existing {
        Some(found) if !found.is_upper_device() || found.link != Some(lower.index) => {
            return Err(EndpointLinkError::DeviceNameInUse {
                device: name,
                found: found.kind.to_string(),
            });
        }
        Some(_) if !desired.has_upper_device => return Ok(links::delete(handle, &name).await?),
        None if !desired.has_upper_device => return Ok(()),
        Some(found) => found,
        None => {
            add(handle, &name, lower.index).await?;
            links::get(handle, &name).await?
        }
    };
    // The lower device may have got its alias after it was listed.
    let marked = links::get(handle, &lower.name).await?;
    let device = Configurable::check(&device, LinkClaim::Marked(Some(&marked)))?;
    sysctls::apply(sysctls::HOST_SIDE, &name)?;
    // A macvlan leaves a copy of each multicast frame to its lower device. The firewall drops the
    // copies of IP packets, and this flag makes the kernel ignore those of ARP packets.
    let action = format!("disable ARP on {}", lower.name);
    links::change(handle, lower, action, |it| it.arp(false)).await?;
    let action = format!("configure device {}", device.name);
    links::change(handle, &device, action, |it| {
        it.nocontroller().mtu(desired.mtu).allmulticast(true)
    })
    .await?;
    let action = format!("bring up device {}", device.name);
    Ok(links::change(handle, &device, action, |it| it.up()).await?)
}

async fn add(handle: &Handle, name: &str, lower: u32) -> Result<(), LinkError> {
    let message = LinkMacVlan::new(name, lower, MacVlanMode::Passthrough).build();
    links::add(handle, name, message).await
}

/// Returns whether the kernel can create macvlan devices. The first call loads the module, if the
/// host allows that, and the result is cached.
pub async fn has_macvlan() -> bool {
    static SUPPORTED: OnceCell<bool> = OnceCell::const_new();
    let probe = async || {
        let result = run_on_thread(probe_macvlan).await;
        tracing::debug!(?result, "macvlan");
        matches!(result, Ok(Ok(())))
    };
    *SUPPORTED.get_or_init(probe).await
}

async fn probe_macvlan() -> Result<(), LinkError> {
    const LOWER: &str = "lower";
    unshare_network().map_err(RtnlError::Open)?;
    let handle = Handle::open()?;
    links::add(&handle, LOWER, LinkVeth::new(LOWER, "peer").build()).await?;
    add(&handle, "upper", links::index(&handle, LOWER).await?).await
}
