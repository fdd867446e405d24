//! Gives received overlay packets the untagged Ethernet header that the receive programs parse.
//!
//! Packets arrive in other forms for these reasons:
//!
//! - tun, WireGuard and PPP devices have no link-layer header.
//! - Since Linux 6.9, generic XDP loses `mac_len` when it copies a packet (`skb_pp_cow_data` in
//!   net/core/skbuff.c). TC programs then see a packet that starts with its IP header.
//! - Some networks add a priority tag, which is a VLAN tag with ID 0. The kernel treats the frame as
//!   untagged, but only after TC ingress.
//! - A decrypted packet inherits the link-layer header and the VLAN tag of its ESP packet. GRO
//!   decrypts ESP before a VLAN device can remove the tag.

use aya_ebpf::{
    bindings::{__sk_buff, bpf_hdr_start_off::BPF_HDR_START_NET},
    helpers::{bpf_skb_change_head, bpf_skb_load_bytes_relative, bpf_skb_vlan_pop},
    programs::TcContext,
};
use overlay_ebpf::packet::{
    ethernet::{HEADER_LEN, ether_type},
    ip_protocol, ipv4, ipv6,
};

use super::{
    frame::{self, Frame as _, SkBuffFields as _},
    maps, outer,
    subprog::{Bool, Status},
};

const ETHERTYPE_OFFSET: usize = 12;
/// The first byte of an IPv4 header without options.
const IPV4_WITHOUT_OPTIONS: u8 = 0x45;

/// Normalizes a packet on an underlay device. Returns `false` if the packet belongs to the host.
#[inline(always)]
pub fn normalize_received(ctx: &TcContext) -> bool {
    (!ctx.has_vlan_tag() && !resembles_ip_header(ctx)) || rewrite_received(ctx.skb.skb).is_true()
}

/// Normalizes a packet on an XFRM interface. Returns `false` if the kernel rejects the change.
#[inline(always)]
pub fn normalize_decrypted(ctx: &TcContext) -> bool {
    let is_normal = !ctx.has_vlan_tag()
        && !resembles_ip_header(ctx)
        && frame::words(ctx, ETHERTYPE_OFFSET) == Some(&[ctx.protocol().to_be()]);
    is_normal || rewrite_decrypted(ctx.skb.skb).is_ok()
}

/// Prepends an Ethernet header to a packet that starts with its IP header. The MAC addresses are
/// zero, because nothing reads them. Returns `false` if the kernel rejects the change.
#[inline(always)]
pub fn prepend(ctx: &TcContext) -> bool {
    // SAFETY: the context pointer is the one that the kernel passed to this program.
    let has_room = unsafe { bpf_skb_change_head(ctx.skb.skb, HEADER_LEN as u32, 0) } == 0;
    has_room && write_ethertype(ctx)
}

/// Global function for the rare cases of [`normalize_received`]. It changes only datagrams to the
/// overlay's ports.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn rewrite_received(skb: *mut __sk_buff) -> Bool {
    let ctx = &TcContext::new(skb);
    // The kernel passes a frame with a VLAN ID to the VLAN device after this hook. On this device,
    // the frame belongs to another network, which may use the same addresses.
    if ctx.has_vlan_tag() && ctx.vlan_id() != 0 {
        return Bool::False;
    }
    let is_overlay = match is_missing(ctx) {
        true => is_for_overlay_port::<0>(ctx) && prepend(ctx),
        false => is_for_overlay_port::<HEADER_LEN>(ctx),
    };
    Bool::from(is_overlay && remove_tag(ctx))
}

/// Global function for the rare cases of [`normalize_decrypted`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn rewrite_decrypted(skb: *mut __sk_buff) -> Status {
    let ctx = &TcContext::new(skb);
    let has_header = match is_missing(ctx) {
        true => prepend(ctx),
        false => write_ethertype(ctx),
    };
    Status::ok_if(has_header && remove_tag(ctx))
}

/// Whether the packet starts like an IPv4 header, or like an IPv6 header that is followed by UDP. In
/// an Ethernet header, either byte would start a multicast address.
#[inline(always)]
fn resembles_ip_header(ctx: &TcContext) -> bool {
    ctx.bytes::<HEADER_LEN>(0)
        .is_some_and(|bytes| bytes[0] == IPV4_WITHOUT_OPTIONS || bytes[6] == ip_protocol::UDP)
}

/// Whether the packet starts with its network header. The packet's bytes cannot prove this, because
/// the sender chooses them.
#[inline(always)]
fn is_missing(ctx: &TcContext) -> bool {
    // The helper reads only the linear part. Relative to the network header, this offset is in
    // range only if no other header comes first.
    let linear_len = core::hint::black_box(ctx.data_end() - ctx.data());
    let offset = (linear_len as u32).wrapping_sub(1);
    let mut byte = 0_u8;
    let (skb, to) = (ctx.skb.skb.cast(), (&raw mut byte).cast());
    // SAFETY: the context pointer comes from the kernel, and `byte` is writable.
    unsafe { bpf_skb_load_bytes_relative(skb, offset, to, 1, BPF_HDR_START_NET) == 0 }
}

/// Whether the packet, whose IP header is at offset `L3`, is a datagram to the VXLAN port or to a
/// port for ESP in UDP.
#[inline(always)]
fn is_for_overlay_port<const L3: usize>(ctx: &TcContext) -> bool {
    let (Some(config), Some(ip)) = (maps::config(), ctx.bytes::<{ ipv4::HEADER_LEN }>(L3)) else {
        return false;
    };
    let udp = match ctx.protocol() {
        ether_type::IPV4 if ip[0] == IPV4_WITHOUT_OPTIONS && ip[9] == ip_protocol::UDP => {
            outer::udp(ctx, L3 + ipv4::HEADER_LEN)
        }
        ether_type::IPV6 if ip[6] == ip_protocol::UDP => outer::udp(ctx, L3 + ipv6::HEADER_LEN),
        _ => None,
    };
    let port = udp.map_or(0, |udp| udp.destination_port);
    port != 0 && outer::is_overlay_port(config, port)
}

#[inline(always)]
fn write_ethertype(ctx: &TcContext) -> bool {
    // With a direct write, the kernel would copy the headers of every cloned packet, such as the
    // host's TCP, before it runs `underlay_audit_l3`.
    let ethertype = ctx.protocol().to_be();
    ctx.store(ETHERTYPE_OFFSET, &ethertype, 0).is_ok()
}

/// Removes the VLAN tag from the packet's metadata, so that the tag does not reach the container.
#[inline(always)]
fn remove_tag(ctx: &TcContext) -> bool {
    // SAFETY: the context pointer is the one that the kernel passed to this program.
    !ctx.has_vlan_tag() || unsafe { bpf_skb_vlan_pop(ctx.skb.skb) } == 0
}
