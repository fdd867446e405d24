//! The flow cache for received frames. The first frame of a flow is validated and resolved in the
//! maps, and later frames reuse its destination endpoint.
//!
//! Only unicast frames with an outer IPv4 header are cached. All others are resolved every time.

use aya_ebpf::programs::TcContext;
use overlay_ebpf::{
    abi::{COUNTED_GENERATION, Config, DropReason, FLOWS, ReceivedFlow},
    packet::{
        flow_key::{self, FlowKey},
        outer as headers,
    },
};

use super::{
    flow_stats,
    frame::{self, Frame as _},
    inner::{self, Delivery, Path, Target},
    maps,
    outer::{self, Outer},
};

/// The cache entry that [`resolve`] fills in after a miss, and the generation to store in it.
pub struct CacheEntry {
    flow: &'static mut ReceivedFlow,
    generation: u64,
}

pub enum CacheLookup {
    Hit(Outer, Delivery),
    /// The flow is not cached. Holds `None` if the packet cannot be cached.
    Miss(Option<CacheEntry>),
}

/// Looks up the packet's flow in the cache. `spi` identifies the SA that decrypted the packet, and
/// is 0 for cleartext.
#[inline(always)]
pub fn lookup(ctx: &TcContext, config: &Config, path: Path, spi: u32) -> CacheLookup {
    match try_lookup(ctx, config, path, spi) {
        Some(found) => found,
        None => CacheLookup::Miss(None),
    }
}

#[inline(always)]
fn try_lookup(ctx: &TcContext, config: &Config, path: Path, spi: u32) -> Option<CacheLookup> {
    let outer = headers::parse_fast_path_v4(ctx.bytes(0)?, config.port, ctx.len())?;
    let vteps = flow_key::pack_words(*frame::words(ctx, 14 + 12)?);
    frame::make_linear(ctx, inner::MAX_HEADERS_LEN);
    let vni_and_path = outer.vni | (path as u32) << 24;
    let key = match FlowKey::ipv4(frame::words(ctx, outer::V4_LEN)?, vni_and_path) {
        Some(key) => key,
        None => FlowKey::ipv6(frame::words(ctx, outer::V4_LEN)?, vni_and_path)?,
    };
    let generation = maps::generation();
    let flow = maps::received_flow(key.slot(FLOWS))?;
    let mark = flow.generation ^ generation;
    if generation != 0
        && mark & !COUNTED_GENERATION == 0
        && flow.key == key
        && flow.vteps == vteps
        && flow.spi == spi
    {
        let &[high, low] = ctx.bytes::<2>(outer::V4_LEN + 12)?;
        let outer = Outer {
            ipv6: false,
            dscp_ecn: outer.dscp_ecn,
            peer: flow.peer,
            vni: outer.vni,
        };
        if mark != 0 && !flow_stats::count_received(ctx, &outer, None) {
            flow.generation = generation;
        }
        return Some(CacheLookup::Hit(
            outer,
            Delivery {
                peer: flow.peer,
                target: Target::Endpoint {
                    ifindex: flow.ifindex,
                },
                ether_type: u16::from_be_bytes([high, low]),
            },
        ));
    }
    flow.generation = 0;
    flow.key = key;
    flow.vteps = vteps;
    flow.spi = spi;
    Some(CacheLookup::Miss(Some(CacheEntry { flow, generation })))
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
        && let Target::Endpoint { ifindex } = delivery.target
    {
        flow.peer = delivery.peer;
        flow.ifindex = ifindex;
        flow.generation = match is_counted {
            true => generation ^ COUNTED_GENERATION,
            false => generation,
        };
    }
    Ok(delivery)
}
