//! VXLAN encapsulation of frames for a peer. Packets of encrypted networks then go through the IP
//! stack to XFRM. Packets of plain networks go directly to the NIC.

use core::{mem, ptr};

use aya_ebpf::{
    bindings::{
        __sk_buff, BPF_ADJ_ROOM_ENCAP_L2_SHIFT, BPF_F_ADJ_ROOM_ENCAP_L2_ETH,
        BPF_F_ADJ_ROOM_ENCAP_L3_IPV4, BPF_F_ADJ_ROOM_ENCAP_L3_IPV6, BPF_F_ADJ_ROOM_ENCAP_L4_UDP,
        BPF_F_ADJ_ROOM_FIXED_GSO, BPF_F_INGRESS, bpf_adj_room_mode::BPF_ADJ_ROOM_MAC,
    },
    helpers::{bpf_get_prandom_u32, bpf_redirect, bpf_skb_change_head},
    programs::TcContext,
};
use overlay_ebpf::{
    abi::{Config, DropReason, Peer, TxState, Vni},
    packet::{
        ecn, flow,
        outer::{self, Macs, OuterHeaders},
    },
};

use super::{
    inner_flow::InnerFlow,
    lane,
    next_hop::{self, Egress, RouteError},
};
use crate::programs::{
    frame::{SkBuffFields as _, copy_ethernet, store_words},
    loopback, maps, origin,
    subprog::{Bool, OptionalVerdict, argument, scratch_mut},
    words,
};

/// A packet length that passes the MTU check of every route lookup.
const FITS_ANY_PATH: u16 = 1;
/// Length of the longest inner packet that needs no path MTU check. After encryption, it still fits
/// the smallest path MTU that the kernel accepts (552 bytes, `net.ipv4.route.min_pmtu`).
const MAX_UNCHECKED_LEN: u32 = 440;

/// Encapsulates the frame for `peer` and redirects it. Returns the TC verdict.
#[inline(always)]
pub fn to_peer(
    ctx: &TcContext,
    config: &Config,
    peer: &Peer,
    flow: &InnerFlow,
) -> Result<i32, DropReason> {
    let mut reason = DropReason::EncapFailed;
    let verdict = encapsulate_for_peer(ctx.skb.skb, config, peer, flow, &mut reason);
    OptionalVerdict(verdict).get().ok_or(reason)
}

/// Global function behind [`to_peer`]. Returns an [`OptionalVerdict`], and sets `reason` on failure.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn encapsulate_for_peer(
    skb: *mut __sk_buff,
    config: *const Config,
    peer: *const Peer,
    flow: *const InnerFlow,
    reason: *mut DropReason,
) -> i32 {
    let (Some(config), Some(peer), Some(flow)) = (argument(config), argument(peer), argument(flow))
    else {
        return OptionalVerdict::NONE.0;
    };
    send(&TcContext::new(skb), config, peer, flow).unwrap_or_else(|error| {
        if let Some(reason) = scratch_mut(reason) {
            *reason = error;
        }
        OptionalVerdict::NONE.0
    })
}

#[inline(always)]
fn send(
    ctx: &TcContext,
    config: &Config,
    peer: &Peer,
    flow: &InnerFlow,
) -> Result<i32, DropReason> {
    let egress = select_egress(ctx, config, peer, flow)?;
    let ipv6 = !words::has_ipv4_vtep(peer);
    make_room(ctx, ipv6, flow.ip_version != 0)?;
    if !write(ctx, config, peer, flow, &egress) {
        return Err(DropReason::EncapFailed);
    }
    // SAFETY: the helper has no preconditions.
    Ok(unsafe { bpf_redirect(egress.ifindex, egress.flags()) } as i32)
}

/// Selects the device to which the packet is redirected, and sets the packet's mark and [`origin`]
/// tag.
///
/// On an encrypted network, it fails if the peer has no live outbound SA. This is the first of the
/// three barriers against cleartext leaks.
#[inline(always)]
pub fn select_egress(
    ctx: &TcContext,
    config: &Config,
    peer: &Peer,
    flow: &InnerFlow,
) -> Result<Egress, DropReason> {
    let length = flow.outer_len(config, peer);
    let can_shrink = flow.can_shrink();
    // Probes, whose VNIs are below `Vni::MIN`, may exceed the known MTU. That is how they detect
    // that the path MTU has grown.
    if can_shrink && u32::from(length) > peer.underlay_mtu && flow.vni >= Vni::MIN {
        return Err(DropReason::FrameTooBig);
    }
    if !flow.encrypted {
        let length = if can_shrink { length } else { FITS_ANY_PATH };
        let egress = next_hop::lookup(ctx, config, peer, length).map_err(RouteError::reason)?;
        ctx.set_mark(0);
        ctx.set_tc_index(origin::PLAIN);
        return Ok(egress);
    }
    let mut identification = 0;
    if flow.packet_len > MAX_UNCHECKED_LEN
        && let Err(RouteError::TooBig { .. }) = next_hop::check(ctx, config, peer, length)
    {
        if can_shrink {
            return Err(DropReason::FrameTooBig);
        }
        // The IP stack would drop this packet as too long, so allow it to be fragmented. That works
        // for ESP. It does not work for plain VXLAN, whose receivers drop fragments because they
        // cannot inspect them.
        // SAFETY: the helper has no preconditions.
        identification = unsafe { bpf_get_prandom_u32() } | 1;
    }
    // SAFETY: `peer.tx` is in a map value and aligned to 8 bytes. It is read with a single load, so
    // that the slot and the lane count come from the same update.
    let tx: TxState = unsafe {
        mem::transmute::<u64, TxState>(ptr::read_volatile((&raw const peer.tx).cast::<u64>()))
    };
    if tx.lanes == 0 {
        return Err(DropReason::NoOutboundSa);
    }
    let lane = lane::select(ctx, peer, flow, length, tx.lanes);
    ctx.set_mark(config.mark.mark(tx.slot, lane));
    // A branch would need more stack than the kernel allows. `reentry` drops any other result.
    const _: () = assert!(origin::ENCRYPT | TxState::IN_UDP[0] as u16 == origin::ENCRYPT_FOR_UDP);
    ctx.set_tc_index(origin::ENCRYPT | u16::from(tx.reserved[0]));
    let (ifindex, flags) = if ctx.gso_size() != 0 {
        // `adjust_room` sets `gso_segs` to 0, which would make ESP reuse sequence numbers. The
        // transmit path of `ovl-hop` counts the segments again.
        (config.hop_ifindex, 0)
    } else {
        (loopback::reentry_ifindex(config), BPF_F_INGRESS)
    };
    // SAFETY: `reentry_mac` has 6 bytes and is at an even offset in the map value.
    let mac = unsafe { *(&raw const config.reentry_mac).cast::<[u16; 3]>() };
    Ok(Egress {
        ifindex,
        flags_and_identification: flags | identification << 16,
        macs: Macs {
            destination: mac,
            source: mac,
        },
    })
}

/// Inserts space for the outer headers in front of the frame.
///
/// With `keep_offloads`, the kernel also records the offsets of the inner headers, which
/// segmentation and a NIC's checksum offload need. That is possible only for IP frames.
#[inline(always)]
pub fn make_room(ctx: &TcContext, ipv6: bool, keep_offloads: bool) -> Result<(), DropReason> {
    let room = if ipv6 {
        outer::OVERHEAD_V6
    } else {
        outer::OVERHEAD_V4
    } as u32;
    if keep_offloads {
        let family = if ipv6 {
            BPF_F_ADJ_ROOM_ENCAP_L3_IPV6
        } else {
            BPF_F_ADJ_ROOM_ENCAP_L3_IPV4
        };
        let flags = u64::from(
            BPF_F_ADJ_ROOM_FIXED_GSO
                | BPF_F_ADJ_ROOM_ENCAP_L4_UDP
                | BPF_F_ADJ_ROOM_ENCAP_L2_ETH
                | family,
        ) | 14 << BPF_ADJ_ROOM_ENCAP_L2_SHIFT;
        if ctx
            .adjust_room(room as i32, BPF_ADJ_ROOM_MAC, flags)
            .is_ok()
        {
            // The new space follows the original Ethernet header. Copy that header to the end of
            // the space, where it becomes the inner header.
            let copied = copy_ethernet(ctx, 0, room as usize);
            return if copied {
                Ok(())
            } else {
                Err(DropReason::EncapFailed)
            };
        }
        // `adjust_room` fails for a packet that is already encapsulated. If such a packet needs no
        // segmentation, the fallback below is sufficient.
    }
    if ctx.gso_size() != 0 {
        return Err(DropReason::EncapFailed);
    }
    // Without offloads, it is enough to prepend bytes.
    // SAFETY: the context pointer is the one that the kernel passed to this program.
    if unsafe { bpf_skb_change_head(ctx.skb.skb, room, 0) } == 0 {
        Ok(())
    } else {
        Err(DropReason::EncapFailed)
    }
}

/// Writes the outer headers. Returns `false` if the packet has no space for them.
#[inline(always)]
pub fn write(
    ctx: &TcContext,
    config: &Config,
    peer: &Peer,
    flow: &InnerFlow,
    egress: &Egress,
) -> bool {
    write_outer_headers(ctx.skb.skb, config, peer, flow, egress).is_true()
}

/// Global function behind [`write`]. Later calls can reuse its stack space.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn write_outer_headers(
    skb: *mut __sk_buff,
    config: *const Config,
    peer: *const Peer,
    flow: *const InnerFlow,
    egress: *const Egress,
) -> Bool {
    let (Some(config), Some(peer), Some(flow), Some(egress)) = (
        argument(config),
        argument(peer),
        argument(flow),
        argument(egress),
    ) else {
        return Bool::False;
    };
    Bool::from(store_headers(
        &TcContext::new(skb),
        config,
        peer,
        flow,
        egress,
    ))
}

#[inline(always)]
fn store_headers(
    ctx: &TcContext,
    config: &Config,
    peer: &Peer,
    flow: &InnerFlow,
    egress: &Egress,
) -> bool {
    let headers = outer_headers(ctx, config, flow, egress);
    if words::has_ipv4_vtep(peer) {
        return write_ipv4(ctx, peer, &headers);
    }
    let (source, destination) = vteps(peer);
    store_words(ctx, 0, outer::v6_words(&headers))
        && store_words(ctx, outer::V6_ADDRESSES_OFFSET, *source)
        && store_words(ctx, outer::V6_ADDRESSES_OFFSET + 16, *destination)
        && store_words(ctx, outer::V6_UDP_OFFSET, headers.udp_vxlan())
}

/// Writes the outer headers for a peer with an IPv4 VTEP. Returns `false` if the packet has no
/// space for them.
#[inline(always)]
pub fn write_ipv4(ctx: &TcContext, peer: &Peer, headers: &OuterHeaders) -> bool {
    let (&[.., s0, s1], &[.., d0, d1]) = vteps(peer);
    store_words(ctx, 0, outer::v4_words(headers, [s0, s1], [d0, d1]))
}

/// Returns the outer source and destination addresses as 16-bit words in memory order.
#[inline(always)]
fn vteps(peer: &Peer) -> (&[u16; 8], &[u16; 8]) {
    // SAFETY: both addresses have 16 bytes and are at even offsets in the map value.
    unsafe {
        (
            &*(&raw const peer.local_vtep).cast(),
            &*(&raw const peer.vtep).cast(),
        )
    }
}

/// Returns the variable fields of the outer headers. [`select_egress`] must have marked the packet.
#[inline(always)]
pub fn outer_headers(
    ctx: &TcContext,
    config: &Config,
    flow: &InnerFlow,
    egress: &Egress,
) -> OuterHeaders {
    // With a single source port per SA, one entry of the flowtable matches the
    // packets of all inner flows.
    let source_port = if flow.encrypted && maps::has_flow_lease() {
        flow::lane_port(config.mark.slot_and_lane(ctx.mark()))
    } else {
        flow::source_port(flow.hash)
    };
    OuterHeaders {
        macs: egress.macs,
        dscp_ecn: ecn::outer_from_inner(flow.dscp_ecn),
        source_port,
        destination_port: config.port,
        vni: flow.vni,
        // The cast truncates the length of a GSO packet over 64 KiB. That is harmless, because
        // segmentation rewrites the length fields.
        inner_len: flow.frame_len as u16,
        identification: (egress.flags_and_identification >> 16) as u16,
        flow_label: flow::flow_label(flow.hash),
    }
}
