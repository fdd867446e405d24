//! Counts what containers exchange, while somebody looks.
//!
//! It is called only where the maps are asked about a frame. Meanwhile their answers are not remembered, so that every frame
//! comes here; at all other times remembered flows do not pass this code.

use core::{
    hint::black_box,
    intrinsics::{AtomicOrdering::Relaxed, atomic_xadd},
};

use aya_ebpf::{
    bindings::__sk_buff,
    helpers::{bpf_ktime_get_ns, bpf_skb_load_bytes},
    programs::TcContext,
};
use overlay_ebpf::{
    abi::{CountedFlow, DropReason, FlowEnd, LocalPortKey, Vni},
    packet::{segment::HEADERS, tcp},
};

use super::{
    connection_table,
    frame::SkBuffFields as _,
    maps,
    outer::{self, Outer},
    report::Drop,
    subprog::{Bool, Unit},
};

const _: () = assert!(
    DropReason::ALL.len() < 64,
    "`UNATTRIBUTABLE_REASONS` has no room"
);

/// Beside a reason: the frame was counted as one that goes on.
const ALREADY_COUNTED: u32 = 1 << 16;
/// The frame comes from a peer.
const RECEIVED: u32 = 1 << 17;

/// One bit for each reason whose frames are counted for no flow: anybody may have written their source, or they have
/// outer headers already.
const UNATTRIBUTABLE_REASONS: u64 = 1 << DropReason::CleartextEncryptedVni as u32
    | 1 << DropReason::PlainInEsp as u32
    | 1 << DropReason::SourceMacMulticast as u32
    | 1 << DropReason::SpoofedMac as u32
    | 1 << DropReason::SpoofedAddress as u32
    | 1 << DropReason::VlanTag as u32
    | 1 << DropReason::EncapFailed as u32
    | 1 << DropReason::MulticastReplicationFailed as u32;

/// Counts a frame that an endpoint may send to this peer, or with 0 on this host. Returns whether flows are counted.
#[inline(always)]
pub fn count_sent(ctx: &TcContext, vni: u32, peer: u32) -> bool {
    maps::is_counting() && count_frame(ctx.skb.skb, vni, peer, 0).is_true()
}

/// Counts a frame that an endpoint may not send.
#[inline(always)]
pub fn count_rejected(ctx: &TcContext, drop: &Drop) {
    count_frame(ctx.skb.skb, drop.vni, drop.peer, drop.reason as u32);
}

/// Counts a frame that was [`count_sent`], and found no way.
#[inline(always)]
pub fn count_send_failure(ctx: &TcContext, drop: &Drop) {
    // That one has passed `count_too_big`.
    if drop.reason != DropReason::FrameTooBig {
        let outcome = drop.reason as u32 | ALREADY_COUNTED;
        count_frame(ctx.skb.skb, drop.vni, drop.peer, outcome);
    }
}

/// Counts a frame that was [`count_sent`] and is too large, before it becomes the message that says so.
#[inline(always)]
pub fn count_too_big(skb: *mut __sk_buff) {
    count_frame(skb, 0, 0, DropReason::FrameTooBig as u32 | ALREADY_COUNTED);
}

/// Counts the frame inside a peer's packet, with the reason if it is dropped.
#[inline(always)]
pub fn count_received(ctx: &TcContext, outer: &Outer, reason: Option<DropReason>) {
    let offset = if outer.ipv6 {
        outer::V6_LEN
    } else {
        outer::V4_LEN
    };
    let outcome = reason.map_or(0, |reason| reason as u32) | RECEIVED;
    let vni_offset = outer.vni | (offset as u32) << 24;
    if maps::is_counting() {
        count_frame(ctx.skb.skb, vni_offset, outer.peer, outcome);
    }
}

/// A function of its own to the verifier, as each step below. Returns 0 if nobody looks.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn count_frame(skb: *mut __sk_buff, vni_offset: u32, peer: u32, outcome: u32) -> Bool {
    if skb.is_null() || !maps::is_counting() {
        return Bool::False;
    }
    if UNATTRIBUTABLE_REASONS >> (outcome & 63) & 1 != 0 {
        return Bool::True;
    }
    let sender = parse_counted_packet(skb, vni_offset);
    if sender as i32 >= 0 {
        update_flow_counters(skb, (vni_offset >> 24) << 1 | sender as u32, peer, outcome);
    }
    Bool::True
}

/// Which of the two ends of a flow's key sent a packet.
#[derive(Clone, Copy)]
#[repr(i32)]
enum Sender {
    /// The packet is not counted.
    None = -1,
    First = 0,
    Second = 1,
}

/// Fills `counted_packet`. Returns which end of its key is the sender, or −1 for what is not counted.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn parse_counted_packet(skb: *mut __sk_buff, vni_offset: u32) -> Sender {
    let (false, Some(scratch)) = (skb.is_null(), maps::counted_packet(0)) else {
        return Sender::None;
    };
    let ctx = TcContext::new(skb);
    let ifindex = ctx.ifindex();
    let vni = match vni_offset & 0xff_ffff {
        0 => maps::local_port(&LocalPortKey { ifindex }).map_or(0, |port| port.vni),
        vni => vni,
    };
    let offset = vni_offset >> 24;
    // The networks below are those of probes.
    if vni < Vni::MIN || ctx.len() <= offset {
        return Sender::None;
    }
    let length = ctx.len() - offset;
    // Verifiers before Linux 6.2 do not learn from a comparison that it is not 0.
    let load_len = (black_box(length.min(HEADERS as u32) - 1) & (HEADERS as u32 - 1)) + 1;
    // SAFETY: `headers` has room for so many bytes; the context is the program's own.
    let failed = unsafe {
        bpf_skb_load_bytes(
            skb.cast(),
            offset,
            scratch.headers.as_mut_ptr().cast(),
            load_len,
        )
    };
    if failed != 0 || !scratch.segment.read(&scratch.headers, length) {
        return Sender::None;
    }
    scratch.segment.packet.tuple.device = ifindex;
    match scratch.key.set(&scratch.segment.packet.tuple, vni) {
        0 => Sender::First,
        _ => Sender::Second,
    }
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn update_flow_counters(
    skb: *mut __sk_buff,
    offset_sender: u32,
    peer: u32,
    outcome: u32,
) -> Unit {
    let (false, Some(scratch)) = (skb.is_null(), maps::counted_packet(0)) else {
        return Unit::Unit;
    };
    let flow = maps::counted_flow(&scratch.key, &scratch.empty).or_else(|| {
        // Many connections share this entry, so none of them is followed.
        scratch.key.ports = [0; 2];
        scratch.segment.packet.flags = 0;
        maps::counted_pair(&scratch.key, &scratch.empty)
    });
    let Some(flow) = flow else {
        if let Some(counting) = maps::counting(0) {
            add(&mut counting.missed, 1);
        }
        return Unit::Unit;
    };
    if flow.seen == 0 {
        flow.ends[offset_sender as usize & 1].flags = FlowEnd::FIRST;
    }
    // SAFETY: the helper has no preconditions.
    flow.seen = unsafe { bpf_ktime_get_ns() };
    if peer != 0 {
        flow.peer = peer;
    }
    let ctx = TcContext::new(skb);
    let packets = u64::from(ctx.gso_segs().max(1));
    let bytes = u64::from(ctx.len().wrapping_sub(offset_sender >> 1));
    let end = &mut flow.ends[offset_sender as usize & 1];
    let reason = outcome & 0xffff;
    if reason == 0 {
        add(&mut end.packets, packets);
        add(&mut end.bytes, bytes);
    } else {
        add(&mut end.dropped, packets);
        flow.reason = reason;
    }
    // The agent may have removed the entry in between.
    if outcome & ALREADY_COUNTED != 0 && end.packets >= packets && end.bytes >= bytes {
        add(&mut end.packets, packets.wrapping_neg());
        add(&mut end.bytes, bytes.wrapping_neg());
    }
    if reason == 0 {
        track_flow_state(flow, offset_sender, packets, outcome);
    } else if outcome & RECEIVED == 0 {
        end.flags |= FlowEnd::LOCAL;
    }
    Unit::Unit
}

/// Notes what a frame that goes on says of its connection.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn track_flow_state(
    flow: *mut CountedFlow,
    sender: u32,
    packets: u64,
    outcome: u32,
) -> Unit {
    // SAFETY: an entry of a map, which the verifier takes for one that may be null.
    let (Some(flow), Some(scratch)) = (unsafe { flow.as_mut() }, maps::counted_packet(0)) else {
        return Unit::Unit;
    };
    let (segment, sender) = (&scratch.segment, sender as usize & 1);
    let flags = segment.packet.flags as u8;
    let is_first = outcome & RECEIVED == 0 && !flow.ends[sender].has(FlowEnd::LOCAL);
    if flags != 0 {
        let now = flow.seen;
        flow.ends[sender ^ 1].receive(segment, now);
        if flow.ends[sender].send(segment, now) {
            add(&mut flow.ends[sender].retransmits, packets);
        }
    }
    if outcome & RECEIVED == 0 && (is_first || tcp::opens(flags)) {
        flow.ends[sender].flags |= FlowEnd::LOCAL;
        if let Some(connection) = connection_table::find_by_translated(&segment.packet.tuple) {
            flow.ends[sender].flags |= FlowEnd::OPENED;
            super::words::copy(&connection.service, &mut flow.service);
            flow.service_port = connection.service_port;
            flow.client_port = connection.client_port;
        }
    }
    Unit::Unit
}

#[inline(always)]
fn add(counter: &mut u64, amount: u64) {
    // SAFETY: the reference is valid.
    unsafe { atomic_xadd::<u64, u64, { Relaxed }>(counter, amount) };
}
