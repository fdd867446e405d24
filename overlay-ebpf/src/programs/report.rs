//! Reports dropped packets: counts them by reason and direction, and writes events and packet
//! samples to the ring buffers.

use core::ffi::c_void;

use aya_ebpf::{
    bindings::BPF_RB_NO_WAKEUP,
    helpers::{
        bpf_get_prandom_u32, bpf_ktime_get_ns, bpf_skb_load_bytes, generated::bpf_xdp_load_bytes,
    },
    maps::ring_buf::RingBufEntry,
    programs::{TcContext, XdpContext},
};
use overlay_ebpf::abi::{CounterKey, Direction, DropEvent, DropReason, DroppedPacket, SNAP_LEN};

use super::{
    TC_DROP,
    frame::{Frame as _, xdp_length},
    maps,
};

/// Why and where a packet is dropped.
#[derive(Clone, Copy)]
pub struct Drop {
    pub reason: DropReason,
    pub direction: Direction,
    /// The packet's VNI, or 0 if the packet was dropped before it was known.
    pub vni: u32,
    /// Node index of the peer, or 0 if it is unknown.
    pub peer: u32,
}

impl Drop {
    #[inline(always)]
    pub const fn new(reason: DropReason, direction: Direction) -> Self {
        Self {
            reason,
            direction,
            vni: 0,
            peer: 0,
        }
    }
}

/// Reports the drop of an skb that starts with an Ethernet header, and returns `verdict`.
#[inline(always)]
pub fn dropped_skb(ctx: &TcContext, drop: Drop, verdict: i32) -> i32 {
    let ethernet = ctx.bytes::<14>(0).copied().unwrap_or([0; 14]);
    count_skb(ctx, drop, &ethernet, 0);
    verdict
}

/// Like [`dropped_skb`], for nested functions that have little stack left. Returns [`TC_DROP`].
///
/// Not inlined, so that later calls can reuse its stack space.
#[inline(never)]
pub fn dropped(ctx: &TcContext, drop: &Drop) -> i32 {
    dropped_skb(ctx, *drop, TC_DROP)
}

/// Reports the drop of an skb that starts with its IP header, and returns `verdict`.
#[inline(always)]
pub fn dropped_l3_skb(ctx: &TcContext, drop: Drop, verdict: i32) -> i32 {
    count_skb(ctx, drop, &[0; 14], STARTS_AT_L3);
    verdict
}

#[inline(always)]
fn count_skb(ctx: &TcContext, drop: Drop, ethernet: &[u8; 14], layout: u32) {
    // SAFETY: `skb` is the program's context.
    let ifindex = unsafe { (*ctx.skb.skb).ifindex };
    let outputs = record(&drop, ctx.len(), ifindex, ethernet) | capture_flag(drop.vni);
    if outputs != 0 {
        export_skb(ctx, &drop, outputs | layout);
    }
    #[cfg(feature = "aya-log")]
    log_drop(
        drop.reason as u32,
        drop.direction as u32,
        drop.vni,
        drop.peer,
    );
}

/// Reports the drop of an XDP buffer, and returns `verdict`.
#[inline(always)]
pub fn dropped_xdp(ctx: &XdpContext, drop: Drop, verdict: u32) -> u32 {
    let ethernet = ctx.bytes::<14>(0).copied().unwrap_or([0; 14]);
    let ifindex = ctx.ingress_ifindex() as u32;
    let outputs = record(&drop, xdp_length(ctx), ifindex, &ethernet) | capture_flag(drop.vni);
    if outputs != 0 {
        export_xdp(ctx, &drop, outputs);
    }
    #[cfg(feature = "aya-log")]
    log_drop(
        drop.reason as u32,
        drop.direction as u32,
        drop.vni,
        drop.peer,
    );
    verdict
}

/// Global function that logs a drop. The verifier would otherwise check the log's copy loops again
/// for every path that leads to a drop.
#[cfg(feature = "aya-log")]
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn log_drop(reason: u32, direction: u32, vni: u32, peer: u32) -> super::subprog::Unit {
    aya_log_ebpf::info!(
        (),
        "drop reason={} direction={} vni={} peer={}",
        reason,
        direction,
        vni,
        peer
    );
    super::subprog::Unit::Unit
}

/// Counts the drop of a packet that is replaced by a reply, and so never gets a drop verdict. Emits
/// no event.
#[inline(always)]
pub fn count(drop: &Drop, length: u32) {
    maps::count_drop(
        &CounterKey {
            reason: drop.reason,
            direction: drop.direction,
        },
        u64::from(length),
    );
}

/// Flag in `outputs`: write the packet to `samples`, which the agent reads.
const SAMPLE: u32 = 1;
/// Flag in `outputs`: write the packet to `captured`, which `overlay capture` reads.
const CAPTURE: u32 = 2;
/// Flag in `outputs`: the packet starts with its IP header.
const STARTS_AT_L3: u32 = 4;

/// Counts a drop. If the drop is sampled, also writes it to `events` and returns [`SAMPLE`].
/// Otherwise returns 0.
///
/// Not inlined, so that the next call can reuse its stack space.
#[inline(never)]
fn record(drop: &Drop, length: u32, ifindex: u32, ethernet: &[u8; 14]) -> u32 {
    let &Drop {
        reason,
        direction,
        vni,
        peer,
    } = drop;
    maps::count_drop(&CounterKey { reason, direction }, u64::from(length));
    let sample = match maps::config() {
        Some(config) => config.event_sample,
        None => 0,
    };
    // SAFETY: the helper has no preconditions.
    if sample == 0 || (sample > 1 && unsafe { bpf_get_prandom_u32() } % sample != 0) {
        return 0;
    }
    if let Some(mut entry) = maps::EVENTS.reserve_untyped::<DropEvent>(0) {
        // SAFETY: the helper has no preconditions.
        let time = unsafe { bpf_ktime_get_ns() };
        entry.write(DropEvent {
            time,
            reason,
            direction,
            ifindex,
            length,
            vni,
            peer,
            ethernet: *ethernet,
            reserved: [0; 2],
        });
        entry.submit(0);
    }
    SAMPLE
}

/// Returns [`CAPTURE`] if the network's drops are being captured, and otherwise 0.
///
/// This is separate from `record`, because the deepest call chain has no BPF stack left to enlarge
/// that function's stack frame.
#[inline(never)]
fn capture_flag(vni: u32) -> u32 {
    if maps::is_watched(vni) { CAPTURE } else { 0 }
}

#[inline(never)]
fn export_skb(ctx: &TcContext, drop: &Drop, outputs: u32) {
    let skb = ctx.skb.skb;
    // SAFETY: `skb` is the program's context.
    let ifindex = unsafe { (*skb).ifindex };
    export_packet(drop, outputs, ctx.len(), ifindex, |to, captured_len| {
        // SAFETY: `to` has space for `captured_len` bytes, and the helper checks that the packet is
        // long enough.
        unsafe { bpf_skb_load_bytes(skb.cast(), 0, to, captured_len) == 0 }
    });
}

#[inline(never)]
fn export_xdp(ctx: &XdpContext, drop: &Drop, outputs: u32) {
    let ifindex = ctx.ingress_ifindex() as u32;
    export_packet(
        drop,
        outputs,
        xdp_length(ctx),
        ifindex,
        |to, captured_len| {
            // SAFETY: `to` has space for `captured_len` bytes, and the helper checks that the
            // packet is long enough.
            unsafe { bpf_xdp_load_bytes(ctx.ctx, 0, to, captured_len) == 0 }
        },
    );
}

const _: () = assert!(SNAP_LEN.is_power_of_two());

/// Writes the start of a dropped packet to the ring buffers that `outputs` selects. `load` copies a
/// given number of packet bytes, and returns whether it succeeded.
#[inline(always)]
fn export_packet(
    drop: &Drop,
    outputs: u32,
    length: u32,
    ifindex: u32,
    load: impl Fn(*mut c_void, u32) -> bool,
) {
    let write = |entry: Option<RingBufEntry<DroppedPacket>>, flags| {
        let Some(mut entry) = entry else {
            return;
        };
        let packet = entry.as_mut_ptr();
        let captured_len = length.min(SNAP_LEN as u32);
        // SAFETY: this program owns the entry until it submits it. Readers ignore the bytes that
        // stay uninitialized, because the entry states how many are valid. The helper has no
        // preconditions.
        unsafe {
            (*packet).time = bpf_ktime_get_ns();
            (*packet).reason = drop.reason;
            (*packet).direction = drop.direction;
            (*packet).ifindex = ifindex;
            (*packet).length = length;
            (*packet).vni = drop.vni;
            (*packet).peer = drop.peer;
            (*packet).bare = u32::from(outputs & STARTS_AT_L3 != 0);
            // The mask proves to the verifier that the length is not 0. Before Linux 6.2, it cannot
            // infer that from a comparison. For an empty packet, the length becomes 256, and the
            // load fails.
            let load_len = (captured_len.wrapping_sub(1) & (SNAP_LEN as u32 - 1)) + 1;
            let loaded = load((&raw mut (*packet).bytes).cast(), load_len);
            (*packet).shown = if loaded { captured_len } else { 0 };
        }
        entry.submit(flags);
    };
    if outputs & SAMPLE != 0 {
        // The agent polls this ring buffer, so it needs no wakeup.
        write(
            maps::SAMPLES.reserve_untyped(0),
            u64::from(BPF_RB_NO_WAKEUP),
        );
    }
    if outputs & CAPTURE != 0 {
        write(maps::CAPTURED.reserve_untyped(0), 0);
    }
}
