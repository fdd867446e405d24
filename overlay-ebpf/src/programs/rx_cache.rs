//! The flow cache for received frames. The first frame of a flow is validated and resolved in the
//! maps, and later frames reuse its destination endpoint.
//!
//! Only unicast frames with an outer IPv4 header are cached. All others are resolved every time.

use aya_ebpf::{bindings::__sk_buff, programs::TcContext};
use overlay_ebpf::{
    abi::{COUNTED_GENERATION, Config, DropReason, FLOWS, ReceivedFlow},
    packet::{
        ethernet::ether_type,
        flow_key::{self, FlowKey},
        outer as headers,
    },
};

use super::{
    deliver, flow_stats, frame,
    inner::{self, Delivery, Path},
    maps,
    outer::{self, Outer},
};

/// The cache entry that [`resolve`] fills in after a miss, and the generation to store in it.
pub struct CacheEntry {
    flow: &'static mut ReceivedFlow,
    generation: u64,
}

pub enum CacheLookup {
    /// The flow is cached, and the frame has been decapsulated. Holds the argument for
    /// [`deliver::finish`].
    Hit(i32),
    /// The flow is not cached. Holds `None` if the packet cannot be cached.
    Miss(Option<CacheEntry>),
}

/// Looks up the packet's flow in the cache, and delivers the frame if the flow is cached. `spi`
/// identifies the SA that decrypted the packet, and is 0 for cleartext.
#[inline(always)]
pub fn lookup(ctx: &TcContext, config: &Config, path: Path, spi: u32) -> CacheLookup {
    match try_lookup(ctx, config, path, spi) {
        Some(found) => found,
        None => CacheLookup::Miss(None),
    }
}

#[inline(always)]
fn try_lookup(ctx: &TcContext, config: &Config, path: Path, spi: u32) -> Option<CacheLookup> {
    let outer = headers::parse_fast_path_v4(frame::words(ctx, 0)?, config.port, ctx.len())?;
    frame::make_linear(ctx, inner::MAX_HEADERS_LEN);
    let origin = outer.vni | (path as u32) << 24;
    let delivered = deliver_cached(ctx.skb.skb, origin, spi, outer.dscp_ecn.into());
    if delivered != NOT_CACHED {
        return Some(CacheLookup::Hit(delivered));
    }
    let key = ipv4_key(ctx, origin).or_else(|| ipv6_key(ctx, origin))?;
    let generation = maps::generation();
    let flow = entry(&key, spi)?;
    flow.generation = 0;
    flow.key = key;
    flow.vteps = vteps(ctx)?;
    flow.spi = spi;
    Some(CacheLookup::Miss(Some(CacheEntry { flow, generation })))
}

#[inline(always)]
fn ipv4_key(ctx: &TcContext, origin: u32) -> Option<FlowKey> {
    FlowKey::ipv4(frame::words(ctx, outer::V4_LEN)?, origin)
}

#[inline(always)]
fn ipv6_key(ctx: &TcContext, origin: u32) -> Option<FlowKey> {
    FlowKey::ipv6(frame::words(ctx, outer::V4_LEN)?, origin)
}

/// Returns the outer IPv4 source and destination addresses.
#[inline(always)]
pub fn vteps(packet: &impl frame::Frame) -> Option<u64> {
    Some(flow_key::pack_words(*frame::words(packet, 14 + 12)?))
}

/// Returns the cache entry for a flow. The connections between two endpoints have the same key but
/// use different lanes, so each lane's SPI selects its own entry.
#[inline(always)]
fn entry(key: &FlowKey, spi: u32) -> Option<&'static mut ReceivedFlow> {
    maps::received_flow((key.slot(FLOWS) ^ spi) % FLOWS as u32)
}

/// Result of [`deliver_cached`] for a frame that it left unchanged. No ifindex has all bits set.
const NOT_CACHED: i32 = -1;

/// Global function that delivers a frame if its flow is cached. `origin` holds the VNI and, in its
/// highest byte, the [`Path`]. Returns [`NOT_CACHED`] or the result of [`deliver::to_endpoints`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn deliver_cached(skb: *mut __sk_buff, origin: u32, spi: u32, dscp_ecn: u32) -> i32 {
    let (ctx, dscp_ecn) = (TcContext::new(skb), dscp_ecn as u8);
    // Each address family gets its own copy of the code, from which LLVM omits the other cases.
    if let Some(key) = ipv4_key(&ctx, origin) {
        return deliver_flow(&ctx, &key, ether_type::IPV4, origin, spi, dscp_ecn);
    }
    match ipv6_key(&ctx, origin) {
        Some(key) => deliver_flow(&ctx, &key, ether_type::IPV6, origin, spi, dscp_ecn),
        None => NOT_CACHED,
    }
}

#[inline(always)]
fn deliver_flow(
    ctx: &TcContext,
    key: &FlowKey,
    ethertype: u16,
    origin: u32,
    spi: u32,
    dscp_ecn: u8,
) -> i32 {
    let Some(flow) = entry(key, spi) else {
        return NOT_CACHED;
    };
    if flow.key != *key || flow.spi != spi || vteps(ctx) != Some(flow.vteps) {
        return NOT_CACHED;
    }
    let generation = maps::generation();
    let mark = flow.generation ^ generation;
    if generation == 0 || mark & !COUNTED_GENERATION != 0 {
        return NOT_CACHED;
    }
    let outer = Outer {
        ipv6: false,
        dscp_ecn,
        peer: flow.peer,
        vni: origin & 0xff_ffff,
    };
    if mark != 0 && !flow_stats::count_received(ctx, &outer, None) {
        flow.generation = generation;
    }
    let from_ipsec = origin >> 24 == Path::Ipsec as u32;
    deliver::to_endpoints(ctx.skb.skb, &outer, flow.ifindex, ethertype, from_ipsec)
}

/// Validates and resolves the inner frame in the maps, caches the result in `entry`, and counts the
/// frame for flow monitoring.
#[inline(always)]
pub fn resolve(
    ctx: &TcContext,
    outer: &Outer,
    path: Path,
    entry: Option<CacheEntry>,
) -> Result<Delivery, DropReason> {
    let delivery = inner::check_skb(ctx, outer, path).inspect_err(|reason| {
        flow_stats::count_received(ctx, outer, Some(*reason));
    })?;

    let is_counted = flow_stats::count_received(ctx, outer, None);
    if let Some(CacheEntry { flow, generation }) = entry
        && delivery.ifindex != Delivery::FLOOD
    {
        flow.peer = outer.peer;
        flow.ifindex = delivery.ifindex;
        flow.generation = match is_counted {
            true => generation ^ COUNTED_GENERATION,
            false => generation,
        };
    }
    Ok(delivery)
}
