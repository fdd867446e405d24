//! The offload settings of an endpoint's interface.

use overlay_primitives::ownership::Owned;
use rtnetlink::packet_route::link::LinkAttribute;

use super::EndpointLinkError;
use crate::{
    devices::links::{self, Configurable, LinkDevice},
    ethtool,
    rtnl::Handle,
};

/// Maximum GSO packet size in bytes. The outer header's length field cannot describe a larger
/// packet (BIG TCP), so it is segmented before ESP, which reduces TCP throughput by a third.
const GSO_LIMIT: u32 = 65_536;

/// Whether `device`, which is in the calling thread's namespace, has the settings of [`set`].
pub(super) fn are_set(device: &LinkDevice) -> bool {
    matches!(ethtool::is_gro_enabled(&device.name), Ok(true)) && !exceeds_gso_limit(device)
}

/// Configures `device`, which is in the calling thread's namespace. `netns` names it in errors.
pub(super) async fn set(
    handle: &Handle,
    device: &Owned<Configurable>,
    netns: &str,
) -> Result<(), EndpointLinkError> {
    let interface = &device.name;
    if exceeds_gso_limit(device) {
        let limited = |size: Option<u32>| size.map_or(GSO_LIMIT, |size| size.min(GSO_LIMIT));
        let ipv4 = LinkAttribute::GsoIpv4MaxSize(limited(device.gso_ipv4_max_size));
        let action = format!("limit the GSO size of {}", device.name);
        links::change(handle, device, action, |it| {
            it.append_attribute(LinkAttribute::GsoMaxSize(limited(device.gso_max_size)))
                .append_attribute(ipv4)
        })
        .await?;
    }
    // The kernel cannot segment a tunnelled GSO packet once it is inside a second tunnel.
    ethtool::set_gro(interface, true)
        .and_then(|()| ethtool::set_tunnel_offloads(interface, false))
        .map_err(|error| EndpointLinkError::Offloads {
            interface: interface.clone(),
            netns: netns.to_owned(),
            error,
        })
}

fn exceeds_gso_limit(device: &LinkDevice) -> bool {
    device.gso_max_size.max(device.gso_ipv4_max_size) > Some(GSO_LIMIT)
}
