//! Reports dropped packets: counts them by reason and direction, and writes events and packet
//! samples to the ring buffers.

use core::ffi::c_void;

use aya_ebpf::{
    bindings::{__sk_buff, BPF_RB_NO_WAKEUP, xdp_action::XDP_DROP, xdp_md},
    helpers::{
        bpf_get_prandom_u32, bpf_ktime_get_ns, bpf_skb_load_bytes, generated::bpf_xdp_load_bytes,
    },
    maps::ring_buf::RingBufEntry,
    programs::{TcContext, XdpContext},
};
use overlay_ebpf::abi::{CounterKey, Direction, DropEvent, DropReason, DroppedPacket, SNAP_LEN};

use super::{
    TC_DROP,
    frame::{Frame, SkBuffFields as _, xdp_length},
    maps,
    subprog::Unit,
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

/// Reports the drop of an skb that starts with an Ethernet header. Returns [`TC_DROP`].
#[inline(always)]
pub fn dropped(ctx: &TcContext, drop: &Drop) -> i32 {
    report_skb(
        ctx.skb.skb,
        drop.reason,
        drop.direction,
        drop.vni,
        drop.peer,
    );
    TC_DROP
}

/// Reports the drop of an skb that starts with its IP header. Returns [`TC_DROP`].
#[inline(always)]
pub fn dropped_l3(ctx: &TcContext, drop: &Drop) -> i32 {
    report_l3_skb(
        ctx.skb.skb,
        drop.reason,
        drop.direction,
        drop.vni,
        drop.peer,
    );
    TC_DROP
}

/// Reports the drop of an XDP buffer. Returns [`XDP_DROP`].
#[inline(always)]
pub fn dropped_xdp(ctx: &XdpContext, drop: &Drop) -> u32 {
    report_xdp(ctx.ctx, drop.reason, drop.direction, drop.vni, drop.peer);
    XDP_DROP
}

/// Defines a global function for [`report`], which many paths lead to.
macro_rules! reporter {
    ($name:ident, $raw:ty, $context:ty, $layout:expr) => {
        #[unsafe(no_mangle)]
        #[inline(never)]
        extern "C" fn $name(
            ctx: *mut $raw,
            reason: DropReason,
            direction: Direction,
            vni: u32,
            peer: u32,
        ) -> Unit {
            let drop = Drop::new(reason, direction);
            report(&<$context>::new(ctx), &Drop { vni, peer, ..drop }, $layout);
            Unit::Unit
        }
    };
}

reporter!(report_skb, __sk_buff, TcContext, Layout::Ethernet);
reporter!(report_l3_skb, __sk_buff, TcContext, Layout::Ip);
reporter!(report_xdp, xdp_md, XdpContext, Layout::Ethernet);

/// The first header of a packet.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Layout {
    Ethernet,
    Ip,
}

/// What a report needs from an skb or an XDP buffer.
trait Reportable: Frame {
    fn length(&self) -> u32;
    fn device(&self) -> u32;

    /// Copies the first `length` bytes. Returns `false` if the packet is shorter.
    ///
    /// # Safety
    ///
    /// `to` must be writable for `length` bytes.
    unsafe fn copy_start(&self, to: *mut c_void, length: u32) -> bool;
}

impl Reportable for TcContext {
    #[inline(always)]
    fn length(&self) -> u32 {
        self.len()
    }

    #[inline(always)]
    fn device(&self) -> u32 {
        self.ifindex()
    }

    #[inline(always)]
    unsafe fn copy_start(&self, to: *mut c_void, length: u32) -> bool {
        // SAFETY: the caller provides the space, and the context pointer comes from the kernel.
        unsafe { bpf_skb_load_bytes(self.skb.skb.cast(), 0, to, length) == 0 }
    }
}

impl Reportable for XdpContext {
    #[inline(always)]
    fn length(&self) -> u32 {
        xdp_length(self)
    }

    #[inline(always)]
    fn device(&self) -> u32 {
        self.ingress_ifindex() as u32
    }

    #[inline(always)]
    unsafe fn copy_start(&self, to: *mut c_void, length: u32) -> bool {
        // SAFETY: the caller provides the space, and the context pointer comes from the kernel.
        unsafe { bpf_xdp_load_bytes(self.ctx, 0, to, length) == 0 }
    }
}

/// Counts a drop. A sampled drop also goes to `events` and `samples`, which the agent reads. A drop
/// in the watched network goes to `captured`, which `overlay capture` reads.
#[inline(always)]
fn report(ctx: &impl Reportable, drop: &Drop, layout: Layout) {
    count(drop, ctx.length());
    if is_sampled() {
        write_event(ctx, drop, layout);
        if let Some(mut entry) = maps::SAMPLES.reserve_untyped(0) {
            write_packet(ctx, drop, layout, &mut entry);
            // The agent polls this ring buffer, so it needs no wakeup.
            entry.submit(BPF_RB_NO_WAKEUP.into());
        }
    }
    if maps::is_watched(drop.vni)
        && let Some(mut entry) = maps::CAPTURED.reserve_untyped(0)
    {
        write_packet(ctx, drop, layout, &mut entry);
        entry.submit(0);
    }
    #[cfg(feature = "aya-log")]
    log_drop(
        drop.reason as u32,
        drop.direction as u32,
        drop.vni,
        drop.peer,
    );
}

/// Global function that logs a drop. The verifier would otherwise check the log's copy loops again
/// for every path through [`report`].
#[cfg(feature = "aya-log")]
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn log_drop(reason: u32, direction: u32, vni: u32, peer: u32) -> Unit {
    aya_log_ebpf::info!(
        (),
        "drop reason={} direction={} vni={} peer={}",
        reason,
        direction,
        vni,
        peer
    );
    Unit::Unit
}

/// Counts a drop without an event. That suits a packet that is replaced by a reply.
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

#[inline(always)]
fn is_sampled() -> bool {
    let sample = maps::config().map_or(0, |config| config.event_sample);
    // SAFETY: the helper has no preconditions.
    sample == 1 || (sample > 1 && unsafe { bpf_get_prandom_u32() } % sample == 0)
}

#[inline(always)]
fn write_event(ctx: &impl Reportable, drop: &Drop, layout: Layout) {
    let Some(mut entry) = maps::EVENTS.reserve_untyped::<DropEvent>(0) else {
        return;
    };
    let event = entry.write(DropEvent {
        // SAFETY: the helper has no preconditions.
        time: unsafe { bpf_ktime_get_ns() },
        reason: drop.reason,
        direction: drop.direction,
        ifindex: ctx.device(),
        length: ctx.length(),
        vni: drop.vni,
        peer: drop.peer,
        ethernet: [0; 14],
        reserved: [0; 2],
    });
    if layout == Layout::Ethernet
        && let Some(header) = ctx.bytes(0)
    {
        event.ethernet = *header;
    }
    entry.submit(0);
}

const _: () = assert!(SNAP_LEN.is_power_of_two());

/// Writes the start of a dropped packet to an entry of a ring buffer.
#[inline(always)]
fn write_packet(
    ctx: &impl Reportable,
    drop: &Drop,
    layout: Layout,
    entry: &mut RingBufEntry<DroppedPacket>,
) {
    let length = ctx.length();
    let packet = entry.as_mut_ptr();
    let captured_len = length.min(SNAP_LEN as u32);
    // SAFETY: this program owns the entry until it submits it. Readers ignore the bytes that
    // stay uninitialized, because the entry states how many are valid. The helper has no
    // preconditions.
    unsafe {
        (*packet).time = bpf_ktime_get_ns();
        (*packet).reason = drop.reason;
        (*packet).direction = drop.direction;
        (*packet).ifindex = ctx.device();
        (*packet).length = length;
        (*packet).vni = drop.vni;
        (*packet).peer = drop.peer;
        (*packet).bare = u32::from(layout == Layout::Ip);
        let load_len = super::frame::load_len::<SNAP_LEN>(length);
        let loaded = ctx.copy_start((&raw mut (*packet).bytes).cast(), load_len);
        (*packet).shown = if loaded { captured_len } else { 0 };
    }
}
