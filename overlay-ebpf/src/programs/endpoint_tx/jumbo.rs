//! Older kernels put the length of an IPv6 GSO packet beyond 64 KiB into a hop-by-hop header (RFC 2675). Within a tunnel
//! they cut such a packet into segments that are eight bytes too long.

use aya_ebpf::{
    bindings::{BPF_F_ADJ_ROOM_FIXED_GSO, bpf_adj_room_mode::BPF_ADJ_ROOM_NET},
    programs::TcContext,
};
use overlay_ebpf::packet::ip_protocol::{HOP_BY_HOP, TCP};

use crate::programs::frame::{Frame as _, store};

const JUMBO_PAYLOAD: u8 = 0xc2;

/// Takes that header out, if the frame has it; `false` if that fails.
#[inline(never)]
pub fn strip(ctx: &TcContext) -> bool {
    // From the Ethertype to the type of the option.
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
        return true;
    };
    let flags = u64::from(BPF_F_ADJ_ROOM_FIXED_GSO);
    ctx.adjust_room(-8, BPF_ADJ_ROOM_NET, flags).is_ok() && store(ctx, 14 + 6, &[TCP])
}
