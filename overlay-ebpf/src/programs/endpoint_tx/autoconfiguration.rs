//! Gives the dropped packets with which a container configures its interface their own reason.

use aya_ebpf::{bindings::__sk_buff, programs::TcContext};
use overlay_ebpf::{
    abi::DropReason,
    packet::{autoconfiguration, ethernet::ether_type},
};

use crate::programs::frame::Frame as _;

/// Returns the reason under which to report a container's frame that was dropped for `reason`.
#[inline(always)]
pub fn refine_reason(ctx: &TcContext, reason: DropReason) -> DropReason {
    match reason {
        // A new interface sends its first packets before the agent has registered it.
        DropReason::MulticastNotReplicated
        | DropReason::UnknownNeighbour
        | DropReason::UnknownPort
            if is_autoconfiguration(ctx.skb.skb) != 0 =>
        {
            DropReason::Autoconfiguration
        }
        _ => reason,
    }
}

/// A global function, so that the verifier checks it once and not for every path to a drop.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn is_autoconfiguration(skb: *mut __sk_buff) -> i32 {
    let ctx = TcContext::new(skb);
    let matches = match ctx.bytes(12).map(|&bytes| u16::from_be_bytes(bytes)) {
        Some(ether_type::ARP) => ctx.bytes(14).is_some_and(autoconfiguration::matches_arp),
        Some(ether_type::IPV6) => ctx.bytes(14).is_some_and(autoconfiguration::matches_ipv6),
        _ => false,
    };
    i32::from(matches)
}
