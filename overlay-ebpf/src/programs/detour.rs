//! Sends ESP from an underlay device through `ovl-hop` and back, so that `reentry` sees the packet
//! after the kernel has segmented and encrypted it.
//!
//! With ESP offload, the kernel encrypts a packet after TC egress (`validate_xmit_xfrm` in
//! net/xfrm/xfrm_device.c). It postpones that step while the CPU's `xfrm_backlog` holds packets of an
//! asynchronous cipher, from any SA in any namespace. A qdisc then tries again later. Without a
//! qdisc, `__dev_queue_xmit` transmits the cleartext. `ovl-hop` has no qdisc either, but `reentry` can
//! drop such a packet.
//!
//! ESP in UDP uses the netkit device `ovl-split` instead, if the host has it. `reentry` then runs in
//! that device's transmit path, which saves a queue and a receive pass for each segment.

use core::{mem::MaybeUninit, ptr};

use aya_ebpf::{
    bindings::{__sk_buff, bpf_tunnel_key},
    helpers::{bpf_redirect, bpf_redirect_neigh, bpf_skb_get_tunnel_key},
    programs::TcContext,
};
use overlay_ebpf::{
    abi::{Config, DropReason},
    packet::{esp, ethernet::ether_type, udp, vxlan},
};

use super::{
    frame::{self, Frame as _, SkBuffFields as _},
    maps, origin,
    subprog::Bool,
    udp_tx::{V4_L4, V6_L4},
};

/// The offset of the VXLAN header in ESP that is not encrypted yet. It follows the ESP header, the
/// 8-byte IV and a UDP header.
const VXLAN_IN_ESP: usize = esp::HEADER_LEN + 8 + udp::HEADER_LEN;

/// A flag next to the ifindex in the packet mark. The veth pair discards a packet's route, from which
/// a tunnel without a fixed remote address takes its destination (`ip_tunnel_xmit` in
/// net/ipv4/ip_tunnel.c). [`redirect_back`] looks up the route again for packets with this flag.
const NEEDS_ROUTE: u32 = 1 << 31;

/// Whether an ESP packet at TC egress could leave its device unencrypted.
#[inline(always)]
pub fn may_skip_encryption(ctx: &TcContext) -> bool {
    // A packet keeps its SA until the kernel has encrypted it.
    !maps::is_queued_device(ctx.ifindex()) && frame::xfrm_spi(ctx).0
}

/// Redirects an ESP packet from an underlay device to the detour, with the origin tag `tag`. The packet
/// must have an Ethernet header. `is_raw_ip` is true if the device itself uses none.
#[inline(always)]
pub fn start(ctx: &TcContext, config: &Config, tag: u16, is_raw_ip: bool) -> i32 {
    let needs_route = is_raw_ip || has_tunnel_key(ctx.skb.skb).is_true();
    ctx.set_mark(ctx.ifindex() | if needs_route { NEEDS_ROUTE } else { 0 });
    ctx.set_tc_index(tag);
    let ifindex = match tag {
        origin::ADD_UDP => maps::split_device().unwrap_or(config.hop_ifindex),
        _ => config.hop_ifindex,
    };
    // SAFETY: the helper has no preconditions.
    unsafe { bpf_redirect(ifindex, 0) as i32 }
}

/// Global function that tests whether the packet's route has a destination for an `external` tunnel.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn has_tunnel_key(skb: *mut __sk_buff) -> Bool {
    // The helper's result without a key. A key with an IPv6 address gives `-EPROTO`.
    const EINVAL: i32 = 22;
    let mut key = MaybeUninit::<bpf_tunnel_key>::uninit();
    let size = size_of::<bpf_tunnel_key>() as u32;
    // SAFETY: the context pointer comes from the kernel, and `key` is writable for `size` bytes.
    let result = unsafe { bpf_skb_get_tunnel_key(skb, key.as_mut_ptr(), size, 0) };
    Bool::from(result as i32 != -EINVAL)
}

/// Returns native ESP to its underlay device. Returns the TC verdict.
#[inline(always)]
pub fn finish(ctx: &TcContext) -> Result<i32, DropReason> {
    check(ctx)?;
    let mark = ctx.mark();
    ctx.set_mark(0);
    ctx.set_tc_index(0);
    Ok(redirect_back(mark))
}

/// Fails unless the kernel has segmented and encrypted the packet.
#[inline(always)]
pub fn check(ctx: &TcContext) -> Result<(), DropReason> {
    if ctx.gso_size() != 0 {
        return Err(DropReason::EncapFailed);
    }
    frame::make_linear(ctx, V6_L4 + VXLAN_IN_ESP + vxlan::HEADER_LEN);
    match ctx.protocol() {
        ether_type::IPV4 => check_encrypted::<V4_L4>(ctx),
        _ => check_encrypted::<V6_L4>(ctx),
    }
}

/// Redirects the packet to the device that [`start`] recorded in `mark`. Returns the TC verdict.
#[inline(always)]
pub fn redirect_back(mark: u32) -> i32 {
    if mark & NEEDS_ROUTE != 0 {
        // SAFETY: the helper accepts a null next hop with the length 0.
        return unsafe { bpf_redirect_neigh(mark & !NEEDS_ROUTE, ptr::null_mut(), 0, 0) as i32 };
    }
    // SAFETY: the helper has no preconditions.
    unsafe { bpf_redirect(mark, 0) as i32 }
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
