//! Drops the GSO packet in which the lower half of an SA's sequence number wraps.
//!
//! `esp_xmit` (net/ipv4/esp4_offload.c) gives the segment 0xffffffff the nonce of the packet 2³²
//! later. An SA's packet limit cannot prevent that, because XFRM counts a GSO packet only once. At
//! TC egress, a GSO packet has its first sequence number and is not encrypted yet.

use aya_ebpf::programs::TcContext;
use overlay_ebpf::{
    abi::{Direction, DropReason},
    packet::{esp::Esp, ipv4},
};

use super::{
    frame::{Frame as _, SkBuffFields as _},
    report::Drop,
};

/// Checks an outgoing ESP packet whose IP header starts at `L3`. `udp_len` is the length of its UDP
/// header, or 0. GSO packets are always IPv4, because `reentry` drops the others.
#[inline(always)]
pub fn check<const L3: usize>(ctx: &TcContext, udp_len: usize) -> Result<(), Drop> {
    if ctx.gso_size() == 0 {
        return Ok(());
    }
    match ctx.bytes(L3 + ipv4::HEADER_LEN + udp_len).map(Esp::parse) {
        Some(esp) if !esp.wraps_within(ctx.gso_segs()) => Ok(()),
        _ => Err(Drop::new(DropReason::SequenceWrap, Direction::ToUnderlay)),
    }
}
