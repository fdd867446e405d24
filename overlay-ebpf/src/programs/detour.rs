//! Sends ESP from an underlay device through `ovl-hop` and back, so that `reentry` sees the packet
//! after the kernel has segmented and encrypted it.
//!
//! With ESP offload, the kernel encrypts a packet after TC egress (`validate_xmit_xfrm` in
//! net/xfrm/xfrm_device.c). It postpones that step while the CPU's `xfrm_backlog` holds packets of an
//! asynchronous cipher, from any SA in any namespace. A qdisc then tries again later. Without a
//! qdisc, `__dev_queue_xmit` transmits the cleartext. `ovl-hop` has no qdisc either, but `reentry` can
//! drop such a packet.

use aya_ebpf::{helpers::bpf_redirect, programs::TcContext};
use overlay_ebpf::{
    abi::{Config, DropReason},
    packet::{esp, ethernet::ether_type, udp, vxlan},
};

use super::{
    frame::{self, Frame as _, SkBuffFields as _},
    maps,
    udp_tx::{V4_L4, V6_L4},
};

/// The offset of the VXLAN header in ESP that is not encrypted yet. It follows the ESP header, the
/// 8-byte IV and a UDP header.
const VXLAN_IN_ESP: usize = esp::HEADER_LEN + 8 + udp::HEADER_LEN;

/// Whether an ESP packet at TC egress could leave its device unencrypted.
#[inline(always)]
pub fn may_skip_encryption(ctx: &TcContext) -> bool {
    // A packet keeps its SA until the kernel has encrypted it.
    !maps::is_queued_device(ctx.ifindex()) && frame::xfrm_spi(ctx).0
}

/// Redirects an ESP packet from an underlay device to `ovl-hop`, with the origin tag `tag`. The packet
/// keeps its Ethernet header, so [`finish`] needs no route lookup. The kernel removes that header if
/// the packet returns to a device without one.
#[inline(always)]
pub fn start(ctx: &TcContext, config: &Config, tag: u16) -> i32 {
    ctx.set_mark(ctx.ifindex());
    ctx.set_tc_index(tag);
    // SAFETY: the helper has no preconditions.
    unsafe { bpf_redirect(config.hop_ifindex, 0) as i32 }
}

/// Returns an encrypted packet to its underlay device. Returns the TC verdict.
#[inline(always)]
pub fn finish(ctx: &TcContext) -> Result<i32, DropReason> {
    if ctx.gso_size() != 0 {
        return Err(DropReason::EncapFailed);
    }
    frame::make_linear(ctx, V6_L4 + VXLAN_IN_ESP + vxlan::HEADER_LEN);
    match ctx.protocol() {
        ether_type::IPV4 => check_encrypted::<V4_L4>(ctx)?,
        _ => check_encrypted::<V6_L4>(ctx)?,
    }
    let ifindex = ctx.mark();
    ctx.set_mark(0);
    ctx.set_tc_index(0);
    // SAFETY: the helper has no preconditions.
    Ok(unsafe { bpf_redirect(ifindex, 0) } as i32)
}

/// Fails if the ESP packet at offset `L4` is not encrypted. Only its bytes show that, because the veth
/// pair has discarded its SA. Ciphertext matches the 56 tested bits once in 2⁵⁶ packets.
#[inline(always)]
fn check_encrypted<const L4: usize>(ctx: &TcContext) -> Result<(), DropReason> {
    // The UDP checksum precedes the VXLAN header, and is always 0.
    match ctx.bytes::<{ 2 + vxlan::HEADER_LEN }>(L4 + VXLAN_IN_ESP - 2) {
        Some([0, 0, header @ ..]) if vxlan::parse_outgoing(header).is_ok() => {
            Err(DropReason::CleartextEncryptedVni)
        }
        Some(_) => Ok(()),
        None => Err(DropReason::TooShort),
    }
}
