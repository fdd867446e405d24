//! Looks up the host's default route, and checks whether the node's VTEP works on that route.

use std::net::IpAddr;

use overlay_api::status::Problem;
use overlay_ebpf::abi::PeerIndex;
use overlay_kernel::{
    devices::carrier::{self, LostCarrier},
    routing::routes::next_hop,
    rtnl::Handle,
};
use overlay_node::failover::{DefaultRoute, FailoverEvidence};
use overlay_node_runtime::NodeRuntime;
use overlay_paths::traversal::stand_in_vtep;
use overlay_primitives::{
    address::{family::Family, scope::is_public_uplink},
    diagnostic::ProblemCode,
};
use overlay_syscalls::udp_source::source_address_for;

/// Returns the route of the tunnels from `vtep` to the peers across NAT. `index` can be that of any
/// node.
pub(crate) async fn read(handle: &Handle, vtep: IpAddr, index: PeerIndex) -> Option<DefaultRoute> {
    let target = stand_in_vtep(index, vtep);
    let hop = next_hop(handle, target, vtep).await?;
    Some(DefaultRoute {
        device: hop.ifindex,
        gateway: hop.via,
        source: source_address_for(target).ok()?,
    })
}

/// Returns the source address of the default route, if that is public and `vtep` is private.
pub(crate) fn public_uplink(vtep: IpAddr, index: PeerIndex) -> Option<IpAddr> {
    let source = source_address_for(stand_in_vtep(index, vtep)).ok()?;
    is_public_uplink(vtep, source).then_some(source)
}

/// Whether the packets from `vtep` that leave through `device` get no response.
pub(crate) async fn is_dead_end(
    handle: &Handle,
    vtep: IpAddr,
    device: u32,
    evidence: &FailoverEvidence,
) -> bool {
    routes_any(handle, vtep, device, &evidence.silent).await
        && !routes_any(handle, vtep, device, &evidence.responding).await
}

/// Reports a default route that has no carrier and leads to a silent peer. The node does not avoid
/// that route by itself, because the host's routes belong to the administrator.
pub(crate) async fn carrier_problem(runtime: &NodeRuntime) -> Option<Problem> {
    let view = runtime.view();
    let own = view.peers.get(&view.node)?;
    let private = runtime.read(|it| it.reachability().private_address());
    let vtep = own.contact.running_at(private).vteps.iter().next()?;
    let silent = runtime
        .read(|it| it.reachability().failover_evidence(vtep))
        .silent;
    if silent.is_empty() {
        return None;
    }
    let handle = Handle::open().ok()?;
    let hop = next_hop(&handle, stand_in_vtep(own.index, vtep), vtep).await?;
    let (family, sysctl_family) = match vtep {
        IpAddr::V4(_) => (Family::V4, "ipv4"),
        IpAddr::V6(_) => (Family::V6, "ipv6"),
    };
    let LostCarrier {
        device,
        alternative,
    } = carrier::find_loss(&handle, hop.ifindex, family).await?;
    if !routes_any(&handle, vtep, hop.ifindex, &silent).await {
        return None;
    }
    let mut message = format!("this host's default route uses {device}, which has no carrier");
    let mut remedy = format!("restore the link of {device}");
    if let Some(other) = alternative {
        message = format!("{message}, and Linux does not switch to the default route on {other}");
        remedy = format!(
            "{remedy}, or let Linux skip routes without a carrier with `sysctl -w \
             net/{sysctl_family}/conf/{device}/ignore_routes_with_linkdown=1`"
        );
    }
    Some(Problem::of(ProblemCode::UPLINK_NO_CARRIER, message).with_remedy(remedy))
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
