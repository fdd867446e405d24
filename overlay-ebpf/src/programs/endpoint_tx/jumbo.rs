//! Removes the hop-by-hop jumbo payload header (RFC 2675) from IPv6 GSO packets over 64 KiB.
//!
//! Older kernels store the length of such a packet in that header. Inside a tunnel, they then split
//! the packet into segments that are eight bytes too long.

use aya_ebpf::{
    bindings::{__sk_buff, BPF_F_ADJ_ROOM_FIXED_GSO, bpf_adj_room_mode::BPF_ADJ_ROOM_NET},
    programs::TcContext,
};
use overlay_ebpf::packet::ip_protocol::{HOP_BY_HOP, TCP};

use crate::programs::{
    frame::{Frame as _, store},
    subprog::Status,
};

const JUMBO_PAYLOAD: u8 = 0xc2;

/// Global function that removes the jumbo payload header if the frame has one.
#[unsafe(export_name = "strip_jumbo_header")]
#[inline(never)]
pub extern "C" fn strip(skb: *mut __sk_buff) -> Status {
    let ctx = &TcContext::new(skb);
    // The pattern covers the bytes from the Ethertype to the hop-by-hop option's type.
    let Some(
        &[
            0x86,
            0xdd,
            _,
            _,
            _,
            _,
            0,
            0,
            HOP_BY_HOP,
            ..,
            TCP,
            0,
            JUMBO_PAYLOAD,
        ],
    ) = ctx.bytes::<45>(12)
    else {
        return Status::Ok;
    };
    let flags = u64::from(BPF_F_ADJ_ROOM_FIXED_GSO);
    Status::ok_if(
        ctx.adjust_room(-8, BPF_ADJ_ROOM_NET, flags).is_ok() && store(ctx, 14 + 6, &[TCP]),
    )
}
