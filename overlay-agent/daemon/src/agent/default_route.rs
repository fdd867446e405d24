//! Looks up the host's default route, and checks whether the node's VTEP works on that route.

use std::net::IpAddr;

use overlay_ebpf::abi::PeerIndex;
use overlay_kernel::{routes::next_hop, rtnl::Handle, udp_source::source_address_for};
use overlay_node::failover::{DefaultRoute, FailoverEvidence};
use overlay_paths::traversal::stand_in_vtep;

/// Returns the route of the tunnels from `vtep` to the peers across NAT. `index` can be that of any
/// node.
pub(super) async fn read(handle: &Handle, vtep: IpAddr, index: PeerIndex) -> Option<DefaultRoute> {
    let target = stand_in_vtep(index, vtep);
    let hop = next_hop(handle, target, vtep).await?;
    Some(DefaultRoute {
        device: hop.ifindex,
        gateway: hop.via,
        source: source_address_for(target).ok()?,
    })
}

/// Whether the packets from `vtep` that leave through `device` get no response.
pub(super) async fn is_dead_end(
    handle: &Handle,
    vtep: IpAddr,
    device: u32,
    evidence: &FailoverEvidence,
) -> bool {
    routes_any(handle, vtep, device, &evidence.silent).await
        && !routes_any(handle, vtep, device, &evidence.responding).await
}

/// Whether the packets from `vtep` to any of `peers` leave through `device`.
async fn routes_any(handle: &Handle, vtep: IpAddr, device: u32, peers: &[IpAddr]) -> bool {
    for &peer in peers {
        let hop = next_hop(handle, peer, vtep).await;
        if hop.is_some_and(|it| it.ifindex == device) {
            return true;
        }
    }
    false
}
