//! Creates an endpoint's device pair: netkit if the kernel supports netkit headroom (Linux 6.14),
//! otherwise veth. The CNI plugin `bandwidth` and Kata Containers accept only veth.
//!
//! A netkit device runs `endpoint_tx` in the container's transmit path, which saves a pass through
//! a queue. The headroom avoids copying packets into larger buffers to add the outer headers.

use std::os::fd::{AsFd as _, AsRawFd as _};

use overlay_dataplane::{desired::NetnsRef, objects::EndpointLink};
use rtnetlink::{
    LinkMessageBuilder, LinkUnspec,
    packet_route::link::{
        InfoData, InfoKind, InfoNetkit, InfoVeth, LinkMessage, NetkitMode, NetkitPolicy,
    },
};
use tokio::sync::OnceCell;

use super::EndpointLinkError;
use crate::{
    devices::links::{self, LinkError, LinkKind},
    namespaces::netns::Netns,
    probes::probe_thread::{run_on_thread, unshare_network},
    rtnl::{Handle, RtnlError, Tolerate as _},
};

/// Headroom in bytes for the VXLAN, ESP and IPv6 headers, plus the underlay device's own headers.
///
/// TCP ignores this setting and reserves a fixed `MAX_TCP_HEADER`, which can be as low as 256 bytes
/// and includes its own headers. With a larger value here, `ip_finish_output2` would copy the
/// headers of every TCP packet to a new buffer.
const HEADROOM: u16 = 128;

/// Creates both sides in one request, with the container side directly in `netns`. The container's
/// interface name then never appears on the host, and a failure leaves no device behind.
pub(super) async fn add(
    handle: &Handle,
    device: &str,
    netns: Option<&Netns>,
    desired: &EndpointLink,
    veth_only: bool,
) -> Result<(), EndpointLinkError> {
    let mut peer = LinkMessageBuilder::<LinkUnspec>::new()
        .name(desired.interface.as_str())
        .address(desired.mac.0.to_vec())
        .mtu(desired.mtu);
    if let Some(netns) = netns {
        peer = peer.setns_by_fd(netns.as_fd().as_raw_fd());
    }
    let peer = peer.build();
    let location = || netns.map_or_else(|| "the host".to_owned(), ToString::to_string);
    // The host would copy most packets that it forwards into a gateway to provide the headroom.
    // Packets for local endpoints need none.
    let headroom = match desired.netns {
        NetnsRef::Host => 0,
        _ => HEADROOM,
    };
    let (kind, data) = match !veth_only && !desired.chained.bandwidth && has_netkit().await {
        true => (InfoKind::Netkit, netkit_info(peer, headroom)),
        false => (InfoKind::Veth, InfoData::Veth(vec![InfoVeth::Peer(peer)])),
    };
    let message = LinkMessageBuilder::<LinkUnspec>::new_with_info_kind(kind)
        .set_info_data(data)
        .name(device)
        .address(links::endpoint_mac(device).0.to_vec())
        .mtu(desired.mtu)
        .build();
    handle
        .inner()
        .link()
        .add(message)
        .execute()
        .await
        .tolerate(
            || {
                format!(
                    "create endpoint {device} with interface {} in {}",
                    desired.interface,
                    location()
                )
            },
            &[libc::EEXIST],
        )?
        // The caller has just checked that the host-side name is free, so the conflict is on the
        // container side.
        .ok_or_else(|| EndpointLinkError::InterfaceExists {
            interface: desired.interface.clone(),
            netns: location(),
        })
}

/// Builds the netkit attributes. Traffic from the container is dropped while no BPF program is
/// attached, and traffic to the container passes.
fn netkit_info(peer: LinkMessage, headroom: u16) -> InfoData {
    InfoData::Netkit(vec![
        InfoNetkit::Mode(NetkitMode::L2),
        InfoNetkit::Policy(NetkitPolicy::Pass),
        InfoNetkit::PeerPolicy(NetkitPolicy::Drop),
        InfoNetkit::Headroom(headroom),
        InfoNetkit::Peer(peer),
    ])
}

/// Returns whether endpoints can use netkit devices. The kernel is probed once and the result is
/// cached.
pub async fn has_netkit() -> bool {
    static SUPPORTED: OnceCell<bool> = OnceCell::const_new();
    let probe = async || match run_on_thread(probe_netkit_headroom).await {
        Ok(Ok(headroom)) => headroom >= HEADROOM,
        Ok(Err(error)) => log_unsupported(&error),
        Err(error) => log_unsupported(&error),
    };
    *SUPPORTED.get_or_init(probe).await
}

fn log_unsupported(error: &dyn std::error::Error) -> bool {
    tracing::debug!(%error, "netkit");
    false
}

/// Creates a netkit device in a temporary network namespace and returns its actual headroom. Older
/// kernels create the device but ignore the requested headroom.
async fn probe_netkit_headroom() -> Result<u16, LinkError> {
    const DEVICE: &str = "probe";
    unshare_network().map_err(RtnlError::Open)?;
    let handle = Handle::open()?;
    let peer = LinkMessageBuilder::<LinkUnspec>::new().build();
    let message = LinkMessageBuilder::<LinkUnspec>::new_with_info_kind(InfoKind::Netkit)
        .set_info_data(netkit_info(peer, HEADROOM))
        .name(DEVICE)
        .build();
    links::add(&handle, DEVICE, message).await?;
    match links::get(&handle, DEVICE).await?.kind {
        LinkKind::Netkit { headroom, .. } => Ok(headroom),
        _ => Ok(0),
    }
}
