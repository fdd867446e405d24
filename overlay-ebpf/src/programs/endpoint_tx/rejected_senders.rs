//! Records in `rejected_senders` which endpoints fail the source checks. The sampled drops would name a
//! sender only after hundreds of losses.

use aya_ebpf::{
    bindings::__sk_buff,
    helpers::{bpf_ktime_get_coarse_ns, bpf_skb_load_bytes},
    programs::TcContext,
};
use overlay_ebpf::{
    abi::{DropReason, LocalPortKey, RejectedFrames, RejectedSender},
    packet::ethernet::{HEADER_LEN, ether_type},
};

use crate::programs::{
    frame::{Frame as _, SkBuffFields as _, load_len},
    maps,
    subprog::Unit,
};

/// Global function that records a container's frame that was dropped for `reason`.
#[unsafe(export_name = "record_rejected_sender")]
#[inline(never)]
pub extern "C" fn record(skb: *mut __sk_buff, reason: DropReason) -> Unit {
    let ctx = TcContext::new(skb);
    let [vlan, mac, address] = *RejectedSender::REASONS;
    if (reason != vlan && reason != mac && reason != address) || is_discovery(&ctx) {
        return Unit::Unit;
    }
    let ifindex = ctx.ifindex();
    let port = maps::local_port(&LocalPortKey { ifindex });
    let Some(frames) = port.and_then(|it| maps::rejected_frames(&RejectedSender::new(it, reason)))
    else {
        return Unit::Unit;
    };
    let length = load_len::<{ RejectedFrames::HEAD_LEN }>(ctx.len());
    // SAFETY: `head` has room for `length` bytes, and the context pointer comes from the kernel.
    unsafe {
        frames.add(bpf_ktime_get_coarse_ns());
        bpf_skb_load_bytes(skb.cast(), 0, frames.head.as_mut_ptr().cast(), length);
    }
    Unit::Unit
}

/// Whether the frame is multicast other than ARP. Discovery protocols use every interface, and need no
/// response.
#[inline(always)]
fn is_discovery(ctx: &TcContext) -> bool {
    ctx.bytes::<HEADER_LEN>(0).is_none_or(|header| {
        header[0] & 1 != 0 && u16::from_be_bytes([header[12], header[13]]) != ether_type::ARP
    })
}
