//! The flow cache for sent frames. The first frame of a flow is validated and resolved in the maps:
//! its sender, its source address and its destination. Later frames reuse the result.

use core::ops::ControlFlow;

use aya_ebpf::{bindings::__sk_buff, programs::TcContext};
use overlay_ebpf::{
    abi::{
        COUNTED_GENERATION, Direction, DropReason, EndpointKey, FLOWS, LocalPortKey, Location,
        MacAddr, NetworkFlags, NetworkKey, PeerKey, SentFlow,
    },
    packet::{
        ethernet::{Ethernet, ether_type},
        flow_key::FlowKey,
    },
};

use super::{
    external_source,
    neighbour::{self, Neighbour},
    stale_mac,
};
use crate::programs::{
    TC_DROP, anti_spoof, flow_stats,
    frame::{self, Frame as _, SkBuffFields as _},
    maps, policy,
    report::{self, Drop},
    service,
    subprog::Bool,
    words,
};

/// The result of resolving a frame in the maps: either a TC verdict that ends its processing, or
/// one of the negative constants.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Resolution(i32);

impl Resolution {
    /// The cache entry is filled in, and is valid for all frames with the same key.
    const CACHEABLE: Self = Self(-1);
    /// The cache entry is filled in, but is valid for this frame only.
    const UNCACHEABLE: Self = Self(-2);
    /// Like [`Self::CACHEABLE`], but flow monitoring must count each frame.
    const COUNTED: Self = Self(-3);
}

/// Flag in [`SentFlow::ifindex`]: the destination endpoint's network has services, so the frame may
/// be a backend's reply that needs reverse translation.
pub const SERVICE_CLIENT: u32 = 1 << 31;

/// Flag in the cached copy of [`Network::flags`](overlay_ebpf::abi::Network::flags): a policy
/// selects the sender.
pub const SENDER_SELECTED: u32 = 1 << 30;
/// Like [`SENDER_SELECTED`], for a local destination.
pub const RECEIVER_SELECTED: u32 = 1 << 29;

/// Translates the frame if it is for a service, and returns the cache entry that describes its
/// destination. Returns `Break` with the TC verdict if the frame has already been handled.
#[inline(always)]
pub fn lookup(ctx: &TcContext) -> Result<ControlFlow<i32, &'static SentFlow>, Drop> {
    let is_for_service = service::is_destination(ctx);
    if is_for_service {
        let action = service::to_backend(ctx.skb.skb);
        if action != service::Action::CONTINUE {
            return Ok(ControlFlow::Break(action.0));
        }
    }
    let (slot, flow, generation) = find_entry(ctx).ok_or(Drop::new(
        DropReason::NotConfigured,
        Direction::FromEndpoint,
    ))?;
    let is_cacheable = generation != 0;
    if is_cacheable && flow.generation == generation {
        return Ok(ControlFlow::Continue(flow));
    }
    let unmarked = stored_generation(flow, generation);
    if is_cacheable && flow.generation == unmarked ^ COUNTED_GENERATION {
        if !flow_stats::count_sent(ctx, flow.vni, flow.peer_index) {
            flow.generation = unmarked;
        }
    } else if !(is_cacheable && flow.generation == unmarked) {
        flow.generation = 0;
        let resolution = Resolution(resolve_flow(ctx.skb.skb, slot, is_for_service.into()));
        let unmarked = stored_generation(flow, generation);
        match resolution {
            Resolution::CACHEABLE | Resolution::COUNTED if generation == 0 => {}
            Resolution::CACHEABLE => flow.generation = unmarked,
            Resolution::COUNTED => flow.generation = unmarked ^ COUNTED_GENERATION,
            Resolution::UNCACHEABLE => {}
            Resolution(verdict) => return Ok(ControlFlow::Break(verdict)),
        }
    }
    if !is_for_service && flow.reserved != 0 {
        service::direct::track(ctx.skb.skb, &mut flow.reserved);
    }
    Ok(ControlFlow::Continue(flow))
}

/// Returns the `generation` that a valid entry for `flow` holds while flow monitoring is off.
#[inline(always)]
const fn stored_generation(flow: &SentFlow, generation: u64) -> u64 {
    match flow.reserved {
        0 => generation,
        _ => !generation,
    }
}

/// Whether the cache shows that the network of this IPv4 frame has no services.
#[inline(always)]
pub fn is_cached_without_services(ctx: &TcContext) -> bool {
    let key = frame::words(ctx, 0).and_then(|headers| FlowKey::ipv4(headers, ctx.ifindex()));
    let flow = key.and_then(|key| maps::sent_flow(key.slot(FLOWS)).filter(|flow| flow.key == key));
    flow.is_some_and(|flow| {
        flow.network.flags & NetworkFlags::SERVICES == 0
            && flow.generation != 0
            && flow.generation == maps::generation()
    })
}

/// Returns the index of the frame's cache entry, the entry, and the current generation. The
/// generation is 0 if the frame cannot be cached.
#[inline(always)]
fn find_entry(ctx: &TcContext) -> Option<(u32, &'static mut SentFlow, u64)> {
    let (is_untagged, ifindex) = (!ctx.has_vlan_tag(), ctx.ifindex());
    let ipv4 = frame::words(ctx, 0).filter(|_| is_untagged);
    let (slot, flow) = match ipv4.and_then(|headers| FlowKey::ipv4(headers, ifindex)) {
        Some(key) => claim(key)?,
        None => {
            let ipv6 = frame::words(ctx, 0).filter(|_| is_untagged);
            match ipv6.and_then(|headers| FlowKey::ipv6(headers, ifindex)) {
                Some(key) => claim(key)?,
                None => return claim(FlowKey::NONE).map(|(slot, flow)| (slot, flow, 0)),
            }
        }
    };
    Some((slot, flow, maps::generation()))
}

/// Returns the index and the cache entry for `key`. Another flow that has the entry is evicted.
#[inline(always)]
fn claim(key: FlowKey) -> Option<(u32, &'static mut SentFlow)> {
    let slot = key.slot(FLOWS);
    let flow = maps::sent_flow(slot)?;
    if flow.key != key {
        flow.generation = 0;
        flow.key = key;
    }
    Some((slot, flow))
}

/// Resolves the frame in the maps, and stores the result in entry `slot` of `sent_flows`. Returns a
/// [`Resolution`].
///
/// This is a global function, so that the verifier checks the rest of `endpoint_tx` once and not
/// once per branch in here.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn resolve_flow(skb: *mut __sk_buff, slot: u32, is_for_service: Bool) -> i32 {
    let Some(flow) = maps::sent_flow(slot) else {
        return TC_DROP;
    };
    let ctx = TcContext::new(skb);
    match resolve(&ctx, flow, is_for_service) {
        Ok(resolution @ (Resolution::CACHEABLE | Resolution::UNCACHEABLE)) => {
            if flow.network.flags & NetworkFlags::POLICIES != 0 {
                flow.network.flags |= selected_ends(skb, flow.vni, flow.ifindex);
            }
            let is_counted = flow_stats::count_sent(&ctx, flow.vni, flow.peer_index);
            match is_counted && resolution == Resolution::CACHEABLE {
                true => Resolution::COUNTED.0,
                false => resolution.0,
            }
        }
        Ok(resolution) => resolution.0,
        Err(mut drop) => {
            drop.reason = super::refine_reason(&ctx, drop.reason);
            flow_stats::count_rejected(&ctx, &drop);
            super::rejected_senders::record(skb, drop.reason);
            report::dropped(&ctx, &drop)
        }
    }
}

/// Global function that returns [`SENDER_SELECTED`] and [`RECEIVER_SELECTED`] as they apply to a
/// validated frame. `ifindex` is 0 unless the destination is a local endpoint.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn selected_ends(skb: *mut __sk_buff, vni: u32, ifindex: u32) -> u32 {
    let ctx = TcContext::new(skb);
    let is_selected = |offset| {
        ctx.bytes(offset).is_none_or(|&mac| {
            let reserved = [0; 2];
            policy::selects(&EndpointKey { vni, mac, reserved }, NetworkFlags::POLICIES)
        })
    };
    let sender = u32::from(is_selected(6)) * SENDER_SELECTED;
    let receiver = u32::from(ifindex != 0 && is_selected(0)) * RECEIVER_SELECTED;
    sender | receiver
}

#[inline(always)]
fn resolve(ctx: &TcContext, flow: &mut SentFlow, is_for_service: Bool) -> Result<Resolution, Drop> {
    let ifindex = ctx.ifindex();
    let drop = |reason| Drop::new(reason, Direction::FromEndpoint);
    let port = maps::local_port(&LocalPortKey { ifindex }).ok_or(drop(DropReason::UnknownPort))?;
    let vni = port.vni;
    let drop = |reason| Drop {
        vni,
        ..drop(reason)
    };
    let network = maps::network(&NetworkKey { vni }).ok_or(drop(DropReason::UnknownNetwork))?;
    let ethernet = Ethernet::parse(ctx.bytes::<14>(0).ok_or(drop(DropReason::TooShort))?);
    if ctx.has_vlan_tag() || matches!(ethernet.ether_type, ether_type::VLAN | ether_type::QINQ) {
        return Err(drop(DropReason::VlanTag));
    }
    if MacAddr(ethernet.source).is_multicast() {
        return Err(drop(DropReason::SourceMacMulticast));
    }
    if ethernet.source != port.mac {
        return Err(drop(DropReason::SpoofedMac));
    }
    anti_spoof::check_skb(ctx.skb.skb, 0, vni)
        .result()
        .map_err(drop)?;

    let replicates = network.flags & NetworkFlags::REPLICATE != 0;
    match neighbour::reply(ctx, ethernet.ether_type, vni).map_err(drop)? {
        Neighbour::Replied(verdict) => return Ok(Resolution(verdict)),
        Neighbour::Unknown if !replicates => return Err(drop(DropReason::UnknownNeighbour)),
        Neighbour::Unknown | Neighbour::NotRequest => {}
    }
    flow.vni = vni;
    flow.network = *network;
    flow.ifindex = 0;
    flow.peer_index = 0;
    flow.reserved = 0;
    if MacAddr(ethernet.destination).is_multicast() {
        return Ok(Resolution::CACHEABLE);
    }
    let mut resolution = Resolution::CACHEABLE;
    let mut key = EndpointKey {
        vni,
        mac: ethernet.destination,
        reserved: [0; 2],
    };
    let endpoint = match maps::endpoint(&key) {
        Some(endpoint) => endpoint,
        None => {
            // Every frame of this flow needs its destination MAC corrected, so the result must not
            // be cached.
            resolution = Resolution::UNCACHEABLE;
            if !stale_mac::correct(ctx, &mut key) {
                return Err(drop(DropReason::UnknownDestination));
            }
            maps::endpoint(&key).ok_or(drop(DropReason::UnknownDestination))?
        }
    };
    if network.flags & NetworkFlags::SERVICES != 0 {
        flow.reserved = service::direct::may_collide(ctx.skb.skb) as u32;
    }
    if endpoint.location == Location::Local {
        flow.ifindex = endpoint.ifindex;
        if network.flags & NetworkFlags::SERVICES != 0 {
            flow.ifindex |= SERVICE_CLIENT;
        }
        return Ok(resolution);
    }
    if !is_for_service.is_true() && external_source::is_refused(ctx, vni) {
        return Err(drop(DropReason::SpoofedAddress));
    }
    let peer = maps::peer(&PeerKey {
        peer: endpoint.peer,
    })
    .ok_or(Drop {
        peer: endpoint.peer,
        ..drop(DropReason::NoPeer)
    })?;
    flow.peer_index = endpoint.peer;
    words::copy(peer, &mut flow.peer);
    Ok(resolution)
}
