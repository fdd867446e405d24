//! Wraps ESP in UDP (RFC 3948), and sends it to the peer's address in the `udp_paths` map.
//!
//! The SAs know nothing of UDP. A peer can therefore change its transport or its address while its
//! SAs and their sequence numbers stay as they are.
//!
//! At TC egress, a packet has its ESP header, but the kernel segments and encrypts it only when it
//! reaches a device (`validate_xmit_xfrm` in net/xfrm/xfrm_device.c). So `underlay_audit` first
//! diverts the packet through `ovl-hop`, and `reentry` adds the UDP header to each segment.

use aya_ebpf::{
    bindings::bpf_adj_room_mode::BPF_ADJ_ROOM_NET, helpers::bpf_redirect, programs::TcContext,
};
use overlay_ebpf::{
    abi::{Config, DropReason, UdpPath, Vni, VtepKey},
    packet::{
        bytes, checksum,
        ethernet::{self, ether_type},
        ip_protocol,
        ipv4::{self, Ipv4},
        ipv6, udp, vxlan,
    },
};

use super::{
    frame::{self, Frame as _, SkBuffFields as _, store},
    maps, origin, outer, words,
};

/// The offsets of the IP header, and of the header that follows it.
pub const L3: usize = ethernet::HEADER_LEN;
pub const V4_L4: usize = L3 + ipv4::HEADER_LEN;
pub const V6_L4: usize = L3 + ipv6::HEADER_LEN;
const UDP_LEN: u16 = udp::HEADER_LEN as u16;

/// Keeps a probe of [`UdpPath::NATIVE_PROBE_LEN`] bytes in native ESP. The packet must be VXLAN that
/// has not been encrypted yet.
#[inline(always)]
pub fn exempt_native_probe(ctx: &TcContext) {
    const FRAME_LEN: usize = L3 + UdpPath::NATIVE_PROBE_LEN as usize;
    let is_probe = |header: Option<&[u8; 8]>| matches!(header.map(vxlan::parse), Some(Ok(vni)) if vni == Vni::ENCRYPTED_PROBES.get());
    let is_native = match (ctx.protocol(), (ctx.len() as usize).wrapping_sub(FRAME_LEN)) {
        (ether_type::IPV4, outer::V4_LEN) => is_probe(ctx.bytes(outer::V4_LEN - 8)),
        (ether_type::IPV6, outer::V6_LEN) => is_probe(ctx.bytes(outer::V6_LEN - 8)),
        _ => false,
    };
    if is_native {
        ctx.set_tc_index(origin::ENCRYPT);
    }
}

/// Redirects an ESP packet from an underlay device to `ovl-hop`. The packet keeps its Ethernet
/// header, so [`send`] needs no route lookup. The kernel removes that header if [`send`] returns
/// the packet to a device without one.
#[inline(always)]
pub fn divert(ctx: &TcContext, config: &Config) -> i32 {
    ctx.set_mark(ctx.ifindex());
    ctx.set_tc_index(origin::ADD_UDP);
    // SAFETY: the helper has no preconditions.
    unsafe { bpf_redirect(config.hop_ifindex, 0) as i32 }
}

/// Adds the UDP header to an encrypted packet, and returns the packet to its underlay device.
#[inline(always)]
pub fn send(ctx: &TcContext) -> Result<i32, DropReason> {
    if ctx.gso_size() != 0 {
        return Err(DropReason::EncapFailed);
    }
    frame::make_linear(ctx, V6_L4 + udp::HEADER_LEN);
    match ctx.protocol() {
        ether_type::IPV4 => wrap_ipv4(ctx)?,
        _ => wrap_ipv6(ctx)?,
    }
    let ifindex = ctx.mark();
    ctx.set_mark(0);
    ctx.set_tc_index(origin::ESP_IN_UDP);
    // SAFETY: the helper has no preconditions.
    Ok(unsafe { bpf_redirect(ifindex, 0) } as i32)
}

#[inline(always)]
fn wrap_ipv4(ctx: &TcContext) -> Result<(), DropReason> {
    let header = ctx
        .bytes::<{ ipv4::HEADER_LEN }>(L3)
        .ok_or(DropReason::TooShort)?;
    let ip = Ipv4::parse(header).map_err(|_| DropReason::TooShort)?;
    if ip.protocol != ip_protocol::ESP || ip.has_options() || ip.is_fragment() {
        return Err(DropReason::UnderlayFragment);
    }
    let address = words::mapped(ip.destination).bytes;
    let path = maps::udp_path(&VtepKey { address }).ok_or(DropReason::NoPeer)?;
    let length = ip.total_len.wrapping_add(UDP_LEN);
    insert_header::<V4_L4>(ctx, path, length.wrapping_sub(ipv4::HEADER_LEN as u16))?;
    let [.., a, b, c, d] = path.address;
    let is_stored = store(ctx, L3 + 2, &length.to_be_bytes())
        && store(ctx, L3 + 9, &[ip_protocol::UDP, 0, 0])
        && store(ctx, L3 + 16, &[a, b, c, d]);
    let header = ctx
        .bytes::<{ ipv4::HEADER_LEN }>(L3)
        .ok_or(DropReason::EncapFailed)?;
    let sum = checksum::finish(checksum::sum(header));
    match is_stored && store(ctx, L3 + 10, &sum.to_be_bytes()) {
        true => Ok(()),
        false => Err(DropReason::EncapFailed),
    }
}

#[inline(always)]
fn wrap_ipv6(ctx: &TcContext) -> Result<(), DropReason> {
    let header = ctx.bytes::<8>(L3).ok_or(DropReason::TooShort)?;
    if header[6] != ip_protocol::ESP {
        return Err(DropReason::UnderlayFragment);
    }
    let length = bytes::be16::<4, _>(header).wrapping_add(UDP_LEN);
    let address = *ctx.bytes::<16>(L3 + 24).ok_or(DropReason::TooShort)?;
    let path = maps::udp_path(&VtepKey { address }).ok_or(DropReason::NoPeer)?;
    insert_header::<V6_L4>(ctx, path, length)?;
    let is_stored = store(ctx, L3 + 4, &length.to_be_bytes())
        && store(ctx, L3 + 6, &[ip_protocol::UDP])
        && store(ctx, L3 + 24, &path.address);
    match is_stored {
        true => Ok(()),
        false => Err(DropReason::EncapFailed),
    }
}

/// Inserts a UDP header in front of the ESP header at offset `L4`. The checksum is 0, because the
/// ESP ICV protects the payload (RFC 3948 section 2.1, RFC 6935 section 5).
#[inline(always)]
fn insert_header<const L4: usize>(
    ctx: &TcContext,
    path: &UdpPath,
    length: u16,
) -> Result<(), DropReason> {
    let spi = ctx.bytes::<4>(L4).ok_or(DropReason::TooShort)?;
    let [a, b] = path.source_port_for(spi[3].into()).to_be_bytes();
    let ([c, d], [e, f]) = (path.port.to_be_bytes(), length.to_be_bytes());
    let has_room = ctx.adjust_room(UDP_LEN.into(), BPF_ADJ_ROOM_NET, 0).is_ok();
    match has_room && store(ctx, L4, &[a, b, c, d, e, f, 0, 0]) {
        true => Ok(()),
        false => Err(DropReason::EncapFailed),
    }
}
