//! Selects the SA lane of an encrypted packet. Light flows take the [express] lane.

use aya_ebpf::{
    bindings::__sk_buff,
    helpers::{bpf_ktime_get_coarse_ns, generated::bpf_set_hash},
    programs::TcContext,
};
use overlay_ebpf::{
    abi::{
        Peer,
        express::{self, FlowBucket, Load, Packet, Usage},
    },
    packet::{ethernet, flow},
};

use super::inner_flow::InnerFlow;
use crate::programs::{atomic, frame::SkBuffFields as _, maps, words};

/// A segment counts as full if it leaves less than this many bytes of the path MTU unused. The MSS
/// leaves room for a UDP header and a relay's header, and ESP adds padding.
const MAX_UNUSED_BYTES: u32 = 32;
/// A flag next to the packet length in an argument of [`select_lane`].
const FILLS_PATH: u32 = 1 << 31;

/// Returns one of the peer's `lanes`, and records in the packet's hash whether it is the express lane.
/// `outer_len` is the length of the packet, or of one segment, on the wire.
#[inline(always)]
pub fn select(ctx: &TcContext, peer: &Peer, flow: &InnerFlow, outer_len: u16, lanes: u8) -> u8 {
    let &[_, high, low, ..] = words::of_peer(peer);
    // The sign bit replaces a comparison, whose branch would double the verifier's work.
    let fills_path = (peer.underlay_mtu).wrapping_sub(u32::from(outer_len) + MAX_UNUSED_BYTES);
    let length = flow.packet_len | fills_path & FILLS_PATH;
    let peer = Usage::peer_id([high, low]);
    select_lane(ctx.skb.skb, peer, flow.hash, length, lanes.into()) as u8
}

/// Global function behind [`select`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn select_lane(
    skb: *mut __sk_buff,
    peer: u64,
    hash: u32,
    length: u32,
    lanes: u32,
) -> u32 {
    let (ctx, heavy_lanes) = (&TcContext::new(skb), express::heavy_lanes(lanes as u8));
    let is_express =
        heavy_lanes != lanes as u8 && admit(ctx, peer, &describe(ctx, hash, length)).is_some();
    // SAFETY: the context pointer is the one that the kernel passed to this program.
    unsafe { bpf_set_hash(skb, flow::packet_hash(hash, is_express)) };
    match is_express {
        true => heavy_lanes.into(),
        false => flow::lane(hash, heavy_lanes).into(),
    }
}

/// Counts the segments from the lengths, because a container can forge `gso_segs`.
#[inline(always)]
fn describe(ctx: &TcContext, hash: u32, length: u32) -> Packet {
    let (segments, is_full) = match ctx.gso_size() {
        0 => (1, length & FILLS_PATH != 0),
        size => {
            let first_frame = (length & !FILLS_PATH) + ethernet::HEADER_LEN as u32;
            let rest = ctx.len().saturating_sub(first_frame);
            (1 + rest.div_ceil(size), rest.is_multiple_of(size))
        }
    };
    // SAFETY: the helper has no preconditions.
    let now = unsafe { bpf_ktime_get_coarse_ns() };
    Packet::new(hash, now, ctx.len(), segments, is_full)
}

/// Returns `None` if the packet must not take the express lane.
#[inline(always)]
fn admit(ctx: &TcContext, peer: u64, packet: &Packet) -> Option<()> {
    let lane = maps::express_usage(Usage::index(peer, 0))?;
    let sender = maps::express_usage(Usage::index(peer, ctx.ifindex()))?;
    let bucket = maps::express_bucket(FlowBucket::index(ctx.ifindex(), packet.hash))?;
    let load = Load {
        lane: current_units(lane, packet.tick),
        sender: current_units(sender, packet.tick),
    };
    let units = bucket.admit(packet, load);
    (units != 0).then(|| {
        atomic::add(lane, units.into());
        atomic::add(sender, units.into());
    })
}

/// Advances a counter to `tick`, and returns its value. Heavy flows write the counter once per tick, which
/// avoids contention between CPUs.
#[inline(always)]
fn current_units(word: &mut u64, tick: u32) -> u32 {
    let stored = Usage(atomic::load(word));
    let current = stored.at(tick);
    if current != stored {
        // If another CPU has changed the counter, that CPU or the next packet advances it.
        atomic::compare_and_swap(word, stored.0, current.0);
    }
    current.units()
}
