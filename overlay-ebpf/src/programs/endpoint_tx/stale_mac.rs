//! Corrects frames that are addressed to an endpoint's previous MAC.
//!
//! When an endpoint is recreated with the same IP address, other containers keep its old MAC in
//! their neighbour caches for about half a minute.

use aya_ebpf::{bindings::__sk_buff, programs::TcContext};
use overlay_ebpf::{
    abi::{AddressKey, EndpointKey, ids::mapped},
    packet::{
        ethernet::{Ethernet, ether_type},
        ipv4::Ipv4,
        ipv6::Ipv6,
    },
};

use crate::programs::{
    frame::{Frame as _, store},
    maps,
    subprog::Status,
};

/// Sets the frame's destination MAC, and `key.mac`, to the current MAC of the destination IP
/// address. Returns `false` if no other endpoint has that address.
#[inline(always)]
pub fn correct(ctx: &TcContext, key: &mut EndpointKey) -> bool {
    rewrite_stale_mac(ctx.skb.skb, key.vni).is_ok()
        && ctx.bytes::<6>(0).map(|mac| key.mac = *mac).is_some()
}

/// Global function behind [`correct`]. Fails if no other endpoint has the destination IP address.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn rewrite_stale_mac(skb: *mut __sk_buff, vni: u32) -> Status {
    let ctx = TcContext::new(skb);
    Status::ok_if(rewrite(&ctx, vni).is_some())
}

#[inline(always)]
fn rewrite(ctx: &TcContext, vni: u32) -> Option<()> {
    let ethernet = Ethernet::parse(ctx.bytes::<14>(0)?);
    let address = match ethernet.ether_type {
        ether_type::IPV4 => mapped(Ipv4::parse(ctx.bytes::<20>(14)?).ok()?.destination),
        ether_type::IPV6 => Ipv6::parse(ctx.bytes::<40>(14)?).ok()?.destination,
        _ => return None,
    };
    let owner = maps::address(&AddressKey { vni, address })?;
    if owner.mac == ethernet.source {
        return None;
    }
    store(ctx, 0, &owner.mac).then_some(())
}
