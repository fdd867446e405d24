//! Delivery of a received frame to local endpoints: removes the outer headers, copies the ECN
//! congestion mark to the inner header, and redirects the frame to the endpoint's device.

use aya_ebpf::{
    bindings::{
        __sk_buff, BPF_F_ADJ_ROOM_DECAP_L3_IPV4, BPF_F_ADJ_ROOM_DECAP_L3_IPV6,
        BPF_F_ADJ_ROOM_FIXED_GSO, BPF_F_INGRESS, bpf_adj_room_mode::BPF_ADJ_ROOM_MAC,
    },
    helpers::{
        bpf_redirect, bpf_redirect_peer, bpf_skb_change_proto, bpf_skb_load_bytes,
        bpf_skb_store_bytes,
    },
    programs::TcContext,
};
use overlay_ebpf::{
    abi::{
        Config, ConfigFlags, Direction, DropReason, FLOOD_TARGETS_MAX, FloodKey, LocalPortKey,
        Location,
    },
    packet::{checksum, ecn, ethernet::ether_type},
};

use super::{
    TC_DROP, flow_stats,
    frame::{Frame as _, SkBuffFields as _, copy_ethernet, store},
    inner::{Delivery, delivery_flags},
    maps, origin,
    outer::{self, Outer},
    policy, report, service,
    subprog::{Bool, Status},
};

/// Minimum length of an Ethernet frame, without the frame check sequence.
const MIN_ETHERNET_FRAME_LEN: u32 = 60;

/// Length of an Ethernet header and an IPv4 header. The kernel treats every packet as IP when it
/// removes headers, and does not shrink one below this length.
const MIN_IP_FRAME_LEN: u32 = 14 + 20;

/// Decapsulates a packet and delivers the inner frame. Returns the TC verdict.
#[inline(always)]
pub fn frame(ctx: &TcContext, outer: &Outer, delivery: &Delivery, direction: Direction) -> i32 {
    let ifindex = delivery.ifindex;
    let from_ipsec = matches!(direction, Direction::FromIpsec);
    let verdict = deliver(
        ctx.skb.skb,
        outer.peer,
        outer.vni | u32::from(outer.dscp_ecn) << 24,
        ifindex,
        delivery.ether_type | u32::from(outer.ipv6) << 16 | u32::from(from_ipsec) << 17,
    );
    if verdict < 0 && ifindex == Delivery::FLOOD {
        return flood(ctx.skb.skb, outer.vni, outer.peer, from_ipsec.into());
    }
    finish(ctx, verdict, from_ipsec)
}

/// Turns the result of [`to_endpoints`] into the TC verdict.
#[inline(always)]
pub fn finish(ctx: &TcContext, verdict: i32, from_ipsec: bool) -> i32 {
    if verdict >= 0 {
        return verdict;
    }
    // This call is made here and not in `deliver`, so that it can reuse the stack space of
    // decapsulation.
    deliver_with_flags(ctx.skb.skb, verdict as u32, from_ipsec.into())
}

/// Global function that calls [`to_endpoints`]. Its arguments are packed into integers, because it
/// takes no pointer other than the context.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn deliver(
    skb: *mut __sk_buff,
    peer: u32,
    vni_dscp_ecn: u32,
    ifindex: u32,
    ether_type_flags: u32,
) -> i32 {
    let outer = Outer {
        ipv6: ether_type_flags & 1 << 16 != 0,
        dscp_ecn: (vni_dscp_ecn >> 24) as u8,
        peer,
        vni: vni_dscp_ecn & 0xff_ffff,
    };
    let from_ipsec = ether_type_flags & 1 << 17 != 0;
    to_endpoints(skb, &outer, ifindex, ether_type_flags as u16, from_ipsec)
}

/// Decapsulates and delivers a frame.
///
/// Returns a TC verdict or, if `ifindex` has [`delivery_flags`], the flagged `ifindex`, which is
/// negative. The caller then delivers the decapsulated frame with [`finish`] or [`flood`].
#[inline(always)]
pub fn to_endpoints(
    skb: *mut __sk_buff,
    outer: &Outer,
    ifindex: u32,
    ethertype: u16,
    from_ipsec: bool,
) -> i32 {
    let Some(config) = maps::config() else {
        return TC_DROP;
    };
    let ctx = TcContext::new(skb);
    let delivered = if outer.ipv6 {
        decapsulate::<{ outer::V6_LEN }>(&ctx, config, outer, ethertype)
    } else {
        decapsulate::<{ outer::V4_LEN }>(&ctx, config, outer, ethertype)
    };
    let delivered = delivered.map(|protocol_matches| match ifindex as i32 {
        0.. => redirect_to_endpoint(&ctx, config, ifindex, protocol_matches),
        _ if protocol_matches => ifindex as i32,
        _ => (ifindex | delivery_flags::WRONG_PROTOCOL) as i32,
    });
    delivered.unwrap_or_else(|reason| {
        let drop = outer.drop(reason, direction(from_ipsec));
        report::dropped(&TcContext::new(skb), &drop)
    })
}

/// Removes `OVERHEAD` bytes of outer headers. Returns whether `skb->protocol` matches the inner
/// frame's `ethertype` afterwards.
#[inline(always)]
fn decapsulate<const OVERHEAD: usize>(
    ctx: &TcContext,
    config: &Config,
    outer: &Outer,
    ethertype: u16,
) -> Result<bool, DropReason> {
    let length = ctx.len() - OVERHEAD as u32;
    let inner_ecn = updated_inner_ecn::<OVERHEAD>(ctx, outer, ethertype)?;
    let same_family = match ethertype {
        ether_type::IPV4 => !outer.ipv6,
        ether_type::IPV6 => outer.ipv6,
        _ => false,
    };
    let mut flags = u64::from(BPF_F_ADJ_ROOM_FIXED_GSO);
    let mut protocol_matches = same_family;
    if !same_family && config.flags & ConfigFlags::DECAP_L3 != 0 {
        // The `DECAP_L3` flags make the kernel set `skb->protocol` to the inner address family.
        match ethertype {
            ether_type::IPV4 => {
                flags |= u64::from(BPF_F_ADJ_ROOM_DECAP_L3_IPV4);
                protocol_matches = true;
            }
            ether_type::IPV6 => {
                flags |= u64::from(BPF_F_ADJ_ROOM_DECAP_L3_IPV6);
                protocol_matches = true;
            }
            _ => {}
        }
    }
    let stripped = if length < MIN_IP_FRAME_LEN {
        decapsulate_short_frame(ctx.skb.skb, OVERHEAD as u32, length).is_ok()
    } else {
        strip::<OVERHEAD>(ctx, outer, length, flags)
    };
    if !stripped {
        return Err(DropReason::DecapFailed);
    }
    if let Some(ecn) = inner_ecn
        && !write_ecn(ctx, ethertype, ecn)
    {
        return Err(DropReason::DecapFailed);
    }
    maps::count_rx(outer.peer, length);
    Ok(protocol_matches)
}

/// Removes `OVERHEAD` bytes of outer headers from a packet whose inner frame has at least
/// [`MIN_IP_FRAME_LEN`] bytes. Returns `false` on failure.
#[inline(always)]
fn strip<const OVERHEAD: usize>(ctx: &TcContext, outer: &Outer, length: u32, flags: u64) -> bool {
    if !copy_ethernet(ctx, OVERHEAD, 0) {
        return false;
    }
    // `bpf_skb_adjust_room` must leave at least one IP header after the Ethernet header. The size
    // of that header depends on `skb->protocol`, or on the `DECAP_L3` flag if one is set.
    let inner_is_ipv4 = !outer.ipv6 || flags & u64::from(BPF_F_ADJ_ROOM_DECAP_L3_IPV4) != 0;
    let mut strip_len = OVERHEAD;
    if !inner_is_ipv4 && length < 14 + 40 {
        // The frame is too short for an IPv6 header, so convert the packet to IPv4. The conversion
        // also removes the 20 bytes by which the two headers differ.
        // SAFETY: the context pointer is the one that the kernel passed to this program.
        let changed = unsafe { bpf_skb_change_proto(ctx.skb.skb, ether_type::IPV4.to_be(), 0) };
        if changed != 0 {
            return false;
        }
        strip_len -= 40 - 20;
    }
    // The helper keeps the leading Ethernet header and removes the bytes after it.
    ctx.adjust_room(-(strip_len as i32), BPF_ADJ_ROOM_MAC, flags)
        .is_ok()
}

/// Decapsulates an inner frame that is shorter than [`MIN_IP_FRAME_LEN`], and pads it to the
/// Ethernet minimum. The frame starts at offset `overhead`.
///
/// The padding reuses space of the outer headers, because the kernel does not grow a packet that it
/// knows to be encapsulated.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn decapsulate_short_frame(skb: *mut __sk_buff, overhead: u32, length: u32) -> Status {
    // The compiler zeroes an array with one store per element.
    let mut frame = [0_u64; 8];
    // The mask proves to the verifier that the length is between 14 and 45 bytes.
    let length = (core::hint::black_box(length - 14) & 31) + 14;
    let room = -((overhead + length - MIN_ETHERNET_FRAME_LEN) as i32);
    let flags = u64::from(BPF_F_ADJ_ROOM_FIXED_GSO);
    // SAFETY: `frame` has 64 bytes, and the helpers access at most `MIN_ETHERNET_FRAME_LEN` of
    // them. The context pointer comes from the kernel.
    Status::ok_if(unsafe {
        let (ctx, bytes) = (TcContext::new(skb), frame.as_mut_ptr());
        bpf_skb_load_bytes(skb.cast(), overhead, bytes.cast(), length) == 0
            && ctx.adjust_room(room, BPF_ADJ_ROOM_MAC, flags).is_ok()
            && bpf_skb_store_bytes(skb, 0, bytes.cast(), MIN_ETHERNET_FRAME_LEN, 0) == 0
    })
}

/// Global function that delivers a decapsulated frame. `bits` is the endpoint's ifindex combined
/// with [`delivery_flags`]. Returns the TC verdict.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn deliver_with_flags(skb: *mut __sk_buff, bits: u32, from_ipsec: Bool) -> i32 {
    let Some(config) = maps::config() else {
        return TC_DROP;
    };
    let (ctx, ifindex) = (TcContext::new(skb), bits & !delivery_flags::ALL);
    if bits & delivery_flags::POLICY != 0
        && let Err(reason) = policy::check_received(&ctx, ifindex)
    {
        return drop_decapsulated(skb, ifindex, reason, from_ipsec);
    }
    if bits & delivery_flags::EXTERNAL != 0 {
        if let Err(reason) = service::from_external(skb, ifindex) {
            return drop_decapsulated(skb, ifindex, reason, from_ipsec);
        }
    } else if bits & delivery_flags::CLIENT != 0 {
        service::from_backend(skb, ifindex);
    }
    let protocol_matches = bits & delivery_flags::WRONG_PROTOCOL == 0;
    match bits & delivery_flags::GATEWAY {
        0 => redirect_to_endpoint(&ctx, config, ifindex, protocol_matches),
        _ => redirect_via_transmit(&ctx, config, ifindex, protocol_matches),
    }
}

/// Global function that reports the drop of a decapsulated frame for the endpoint behind `ifindex`.
/// Returns the TC verdict.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn drop_decapsulated(
    skb: *mut __sk_buff,
    ifindex: u32,
    reason: DropReason,
    from_ipsec: Bool,
) -> i32 {
    let drop = report::Drop {
        vni: maps::local_port(&LocalPortKey { ifindex }).map_or(0, |port| port.vni),
        ..report::Drop::new(reason, direction(from_ipsec.is_true()))
    };
    let ctx = TcContext::new(skb);
    flow_stats::count_delivery_failure(&ctx, &drop);
    report::dropped(&ctx, &drop)
}

#[inline(always)]
const fn direction(from_ipsec: bool) -> Direction {
    match from_ipsec {
        true => Direction::FromIpsec,
        false => Direction::FromUnderlay,
    }
}

/// Redirects a decapsulated frame to the endpoint whose host-side device is `ifindex`, with
/// `bpf_redirect_peer` if possible.
#[inline(always)]
fn redirect_to_endpoint(
    ctx: &TcContext,
    config: &Config,
    ifindex: u32,
    protocol_matches: bool,
) -> i32 {
    if protocol_matches && config.flags & ConfigFlags::REDIRECT_PEER != 0 {
        // SAFETY: the helper has no preconditions.
        return unsafe { bpf_redirect_peer(ifindex, 0) } as i32;
    }
    redirect_via_transmit(ctx, config, ifindex, protocol_matches)
}

/// Redirects a decapsulated frame to an endpoint through the transmit path of its host-side device
/// `ifindex`.
#[inline(always)]
fn redirect_via_transmit(
    ctx: &TcContext,
    config: &Config,
    ifindex: u32,
    protocol_matches: bool,
) -> i32 {
    if !protocol_matches && ctx.gso_size() != 0 {
        // `skb->protocol` still has the outer address family, and GSO would segment the frame
        // accordingly. Send the frame through the receive path of `ovl-in`, which sets the field
        // from the inner Ethernet header.
        ctx.set_mark(ifindex);
        ctx.set_tc_index(origin::DELIVER);
        // SAFETY: the helper has no preconditions.
        return unsafe { bpf_redirect(config.reentry_ifindex, u64::from(BPF_F_INGRESS)) } as i32;
    }
    // SAFETY: the helper has no preconditions.
    unsafe { bpf_redirect(ifindex, 0) as i32 }
}

/// Sends a clone of a decapsulated frame to every local endpoint of the network whose policies
/// allow it. Returns the TC verdict.
///
/// This is a global function, so that the verifier checks the loop only once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn flood(skb: *mut __sk_buff, vni: u32, peer: u32, from_ipsec: Bool) -> i32 {
    let has_policies = policy::is_used_in(vni);
    let mut steps = 0;
    for position in 0..FLOOD_TARGETS_MAX {
        let step = flood_to(skb, vni, position, has_policies, from_ipsec);
        if step == FloodStep::End {
            break;
        }
        steps |= step as u32;
    }
    if steps == FloodStep::Done as u32 {
        // The endpoints have received clones. Discarding the original is not counted as a drop.
        return TC_DROP;
    }
    let direction = direction(from_ipsec.is_true());
    let drop = report::Drop::new(DropReason::MulticastReplicationFailed, direction);
    report::dropped(&TcContext::new(skb), &report::Drop { vni, peer, ..drop })
}

/// The result of [`flood_to`].
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
enum FloodStep {
    /// The endpoint has received a clone, or its policies deny the frame.
    Done = 0,
    Failed = 1,
    /// The flood list has no more local endpoints.
    End = 2,
}

/// Global function that sends a clone to the local endpoint at `position` in the flood list.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn flood_to(
    skb: *mut __sk_buff,
    vni: u32,
    position: u32,
    has_policies: Bool,
    from_ipsec: Bool,
) -> FloodStep {
    let target = maps::flood_target(&FloodKey { vni, position });
    let Some(target) = target.filter(|target| target.location == Location::Local) else {
        return FloodStep::End;
    };
    let (ctx, direction) = (TcContext::new(skb), direction(from_ipsec.is_true()));
    let is_denied = has_policies.is_true() && policy::denies_clone(&ctx, target.ifindex, direction);
    match is_denied || ctx.clone_redirect(target.ifindex, 0).is_ok() {
        true => FloodStep::Done,
        false => FloodStep::Failed,
    }
}

/// Returns the new ECN field for the inner IP header, or `None` if the field does not change (RFC
/// 6040 section 4.2).
#[inline(always)]
fn updated_inner_ecn<const OVERHEAD: usize>(
    ctx: &TcContext,
    outer: &Outer,
    ethertype: u16,
) -> Result<Option<u8>, DropReason> {
    let outer_ecn = outer.dscp_ecn & 3;
    if outer_ecn == 0 {
        return Ok(None);
    }
    let Some(&[_, second]) = ctx.bytes::<2>(OVERHEAD + 14) else {
        return Ok(None);
    };
    let inner_ecn = match ethertype {
        ether_type::IPV4 => second & 3,
        ether_type::IPV6 => second >> 4 & 3,
        _ => return Ok(None),
    };
    let combined = ecn::decapsulate(inner_ecn, outer_ecn).map_err(|_| DropReason::EcnCongestion)?;
    Ok((combined != inner_ecn).then_some(combined))
}

/// Writes the ECN field of a decapsulated frame, and updates the IPv4 header checksum. Returns
/// `false` if the frame is too short.
#[inline(always)]
fn write_ecn(ctx: &TcContext, ethertype: u16, ecn: u8) -> bool {
    if ethertype == ether_type::IPV6 {
        let Some(&[first, second]) = ctx.bytes::<2>(14) else {
            return false;
        };
        return store(ctx, 14, &[first, second & 0xcf | ecn << 4]);
    }
    let Some(&[first, second, ..]) = ctx.bytes::<20>(14) else {
        return false;
    };
    let Some(&[high, low]) = ctx.bytes::<2>(14 + 10) else {
        return false;
    };
    let marked = second & 0xfc | ecn;
    let sum = checksum::update(
        u16::from_be_bytes([high, low]),
        u16::from_be_bytes([first, second]),
        u16::from_be_bytes([first, marked]),
    );
    store(ctx, 14, &[first, marked]) && store(ctx, 14 + 10, &sum.to_be_bytes())
}
