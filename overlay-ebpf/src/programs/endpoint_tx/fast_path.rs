//! Encapsulation of the most common frames: TCP or UDP in IPv4, for a peer with an IPv4 VTEP.
//!
//! This path repeats the steps of [`encapsulate::to_peer`], including barrier 1, in one specialized
//! function, so that LLVM omits the other cases and keeps more values in registers.
//!
//! Such frames for a local endpoint only need the check in [`fits`].

use aya_ebpf::{bindings::__sk_buff, helpers::bpf_redirect, programs::TcContext};
use overlay_ebpf::abi::{Direction, DropReason, SentFlow};

use super::{
    encapsulate,
    inner_flow::{self, InnerFlow},
};
use crate::programs::{
    frame::SkBuffFields as _,
    maps,
    report::{self, Drop},
    subprog::{OptionalVerdict, argument},
    words,
};

/// Encapsulates the frame for the peer in `target`, redirects it, and returns the TC verdict.
///
/// Returns `None`, and leaves the frame's bytes unchanged, if the frame is of another kind or
/// cannot be sent. The general path then sends the frame or reports the reason.
#[inline(always)]
pub fn send(ctx: &TcContext, target: &SentFlow) -> Option<i32> {
    OptionalVerdict(send_common_frame(ctx.skb.skb, target)).get()
}

/// Whether the frame is of the most common kind, is valid, and fits the network's MTU. A local
/// endpoint can receive such a frame without the flow hash that the general path computes.
#[inline(always)]
pub fn fits(ctx: &TcContext, target: &SentFlow) -> bool {
    inner_flow::parse_common(ctx, target.vni, &target.network)
        .is_some_and(|flow| flow.packet_len <= target.network.mtu)
}

/// Global function behind [`send`]. Returns an [`OptionalVerdict`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn send_common_frame(skb: *mut __sk_buff, target: *const SentFlow) -> i32 {
    let Some(target) = argument(target) else {
        return OptionalVerdict::NONE.0;
    };
    try_send(&TcContext::new(skb), target).unwrap_or(OptionalVerdict::NONE.0)
}

#[inline(always)]
fn try_send(ctx: &TcContext, target: &SentFlow) -> Option<i32> {
    if !words::has_ipv4_vtep(&target.peer) {
        return None;
    }
    let flow = inner_flow::parse_common(ctx, target.vni, &target.network)?;
    if flow.packet_len > target.network.mtu {
        return None;
    }
    // Each branch gets its own copy of `to_peer`, in which `encrypted` is a constant.
    match flow.encrypted {
        true => to_peer(
            ctx,
            target,
            &InnerFlow {
                encrypted: true,
                ..flow
            },
        ),
        false => to_peer(
            ctx,
            target,
            &InnerFlow {
                encrypted: false,
                ..flow
            },
        ),
    }
}

#[inline(always)]
fn to_peer(ctx: &TcContext, target: &SentFlow, flow: &InnerFlow) -> Option<i32> {
    let (config, peer) = (maps::config()?, &target.peer);
    let egress = encapsulate::select_egress(ctx, config, peer, flow).ok()?;
    // XFRM computes the inner checksum in software, so only GSO packets use offloads on their way
    // to it.
    let keep_offloads = !flow.encrypted || ctx.gso_size() != 0;
    encapsulate::make_room(ctx, false, keep_offloads).ok()?;
    let headers = encapsulate::outer_headers(ctx, config, flow, &egress);
    if !encapsulate::write_ipv4(ctx, peer, &headers) {
        let drop = Drop {
            vni: target.vni,
            peer: target.peer_index,
            ..Drop::new(DropReason::EncapFailed, Direction::FromEndpoint)
        };
        return Some(report::dropped(&TcContext::new(ctx.skb.skb), &drop));
    }
    maps::count_tx(target.peer_index, flow.frame_len);
    // SAFETY: the helper has no preconditions.
    Some(unsafe { bpf_redirect(egress.ifindex, egress.flags()) } as i32)
}
