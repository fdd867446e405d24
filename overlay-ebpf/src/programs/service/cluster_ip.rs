//! ClusterIP services, whose addresses are outside the network's subnet, as in Kubernetes.
//!
//! Clients send their packets to the gateway's MAC. Packets for which the maps have no service
//! entry are passed to the host.

use aya_ebpf::{bindings::__sk_buff, programs::TcContext};
use overlay_ebpf::{
    abi::{Address, AddressKey, DeviceFlags, LocalPortKey, SERVICE_MAC},
    packet::ethernet::ether_type,
};

use super::parse::L3;
use crate::programs::{
    device_flags, endpoint_tx,
    frame::{self, Frame as _, SkBuffFields as _},
    mac::{SERVICE_MAC_WORDS, mac_eq},
    maps,
    subprog::Bool,
    words::mapped,
};

/// Global function that checks whether a frame for the gateway needs translation: its destination IP
/// address belongs to a service, or it may be a reply to an external client of a published service.
#[unsafe(export_name = "is_cluster_ip")]
#[inline(never)]
pub extern "C" fn is_destination(skb: *mut __sk_buff) -> Bool {
    let ctx = TcContext::new(skb);
    let flags = device_flags::get(ctx.ifindex());
    // The flow cache is cheaper than the two hash lookups. An endpoint with flags has used services,
    // so the cache would rarely help.
    if flags & (DeviceFlags::CLIENT | DeviceFlags::INGRESS | DeviceFlags::PUBLISHED) == 0
        && endpoint_tx::is_cached_without_services(&ctx)
    {
        return Bool::False;
    }
    match destination(&ctx) {
        Some(owner) => Bool::from(owner.mac == SERVICE_MAC),
        None => Bool::from(flags & DeviceFlags::PUBLISHED != 0),
    }
}

/// Whether the destination IP address of a frame from an endpoint belongs to a service's backend.
#[inline(always)]
pub fn is_for_backend(ctx: &TcContext) -> bool {
    destination(ctx).is_some_and(|it| it.reserved[0] == Address::BACKEND[0])
}

/// Returns the entry of `addresses` for the destination IP address of a frame from an endpoint.
#[inline(always)]
fn destination(ctx: &TcContext) -> Option<&'static Address> {
    let ifindex = ctx.ifindex();
    let vni = maps::local_port(&LocalPortKey { ifindex })?.vni;
    let address = match u16::from_be_bytes(*ctx.bytes(L3 - 2)?) {
        ether_type::IPV4 => mapped(*ctx.bytes(L3 + 16)?).bytes,
        ether_type::IPV6 => *ctx.bytes(L3 + 24)?,
        _ => return None,
    };
    maps::address(&AddressKey { vni, address })
}

/// Whether a frame for a service is addressed to the gateway's MAC instead of the service MAC.
#[inline(always)]
pub fn is_via_gateway(ctx: &TcContext) -> bool {
    frame::words(ctx, 0).is_some_and(|mac| !mac_eq(mac, &SERVICE_MAC_WORDS))
}
