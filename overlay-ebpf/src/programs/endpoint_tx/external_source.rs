//! Applies a peer's source check to the frames of this host's gateway.
//!
//! A gateway that forwards owns `::/0`, but only on its own host. The peer would drop such a source,
//! and only this host can name the sender.

use aya_ebpf::{bindings::__sk_buff, programs::TcContext};
use bytemuck::Zeroable as _;
use overlay_ebpf::{
    abi::{Address, GATEWAY_MAC, PrefixKey},
    packet::ethernet::ether_type,
};

use crate::programs::{
    anti_spoof::{init_owner_key, is_own_link_local},
    frame::words,
    maps, router_source,
    service::cluster_ip,
    subprog::Bool,
};

/// Whether the peer would drop a frame that has passed the local source check. The frame must not
/// have been addressed to a service, because a published service accepts external sources.
#[inline(always)]
pub fn is_refused(ctx: &TcContext, vni: u32) -> bool {
    words(ctx, 6) == Some(&[u16::from_ne_bytes(GATEWAY_MAC)])
        && has_external_source(ctx.skb.skb, vni).is_true()
        && !is_for_backend(ctx.skb.skb).is_true()
}

/// Global function that checks whether the gateway owns a frame's source only through `::/0`, and
/// is no router for it.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn has_external_source(skb: *mut __sk_buff, vni: u32) -> Bool {
    let ctx = TcContext::new(skb);
    let Some([mac @ .., ethertype]) = words::<4>(&ctx, 6) else {
        return Bool::False;
    };
    let mut key = PrefixKey::zeroed();
    let source = init_owner_key(&mut key, vni);
    match u16::from_be(*ethertype) {
        ether_type::IPV4 if let Some(&[high, low]) = words(&ctx, 14 + 12) => {
            (source[5], source[6], source[7]) = (0xffff, high, low);
        }
        ether_type::IPV6
            if let Some(address) = words(&ctx, 14 + 8)
                && !is_own_link_local(address, mac) =>
        {
            *source = *address;
        }
        _ => return Bool::False,
    }
    Bool::from(
        maps::address(&key.first).is_none()
            && maps::owner(&key).is_some_and(|it| it.reserved[1] != Address::HOST_LAN[1])
            && !router_source::is_permitted(&ctx, mac, &key),
    )
}

/// Global function that checks whether a frame is for a backend. Only the backend's host knows
/// whether the port is published.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn is_for_backend(skb: *mut __sk_buff) -> Bool {
    Bool::from(cluster_ip::is_for_backend(&TcContext::new(skb)))
}
