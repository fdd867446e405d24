//! The program that handles every frame that a container sends. It runs on the endpoint's netkit
//! device, or at TC ingress of its host-side veth.
//!
//! [`tx_cache`] replies to ARP and ND, and validates the source once per flow. If the network
//! policies allow the frame, it then goes to a local endpoint, to a peer ([`fast_path`] or [`encapsulate`]), or to all endpoints if it is
//! multicast and the network has replication enabled ([`replicate`]).

mod autoconfiguration;
mod encapsulate;
mod external_source;
mod fast_path;
mod inner_flow;
mod jumbo;
mod lane;
mod mss;
mod neighbour;
mod next_hop;
mod rejected_senders;
mod replicate;
mod stale_mac;
mod tx_cache;

use core::ops::ControlFlow;

use aya_ebpf::{bindings::__sk_buff, helpers::bpf_redirect, programs::TcContext};
use overlay_ebpf::{
    abi::{Config, ConfigFlags, Direction, DropReason, Network, NetworkFlags, Peer, SentFlow},
    packet::mtu,
};

use super::{
    TC_DROP, flow_stats,
    frame::{self, SkBuffFields as _},
    icmp_error, maps, policy,
    report::{self, Drop},
    service,
    subprog::{OptionalVerdict, argument},
};
pub use autoconfiguration::refine_reason;
use inner_flow::{InnerFlow, family};
use next_hop::RouteError;
pub use tx_cache::is_cached_without_services;
use tx_cache::{RECEIVER_SELECTED, SENDER_SELECTED};

/// Number of bytes that the program reads from a frame: the Ethernet header, an IPv6 header, and
/// the start of a TCP, UDP or ICMPv6 header.
const MAX_HEADERS_LEN: usize = 14 + 40 + 32;

pub fn endpoint_tx(ctx: &TcContext) -> Result<i32, Drop> {
    let drop = |reason| Drop::new(reason, Direction::FromEndpoint);
    let config = maps::config().ok_or(drop(DropReason::NotConfigured))?;
    frame::make_linear(ctx, MAX_HEADERS_LEN);
    let target = match tx_cache::lookup(ctx)? {
        ControlFlow::Break(verdict) => return Ok(verdict),
        ControlFlow::Continue(target) => target,
    };
    if mss::may_be_syn(ctx) {
        handle_handshake(ctx, target);
    }
    if target.network.flags & (SENDER_SELECTED | RECEIVER_SELECTED) != 0 {
        apply_policies(ctx, target).map_err(|reason| Drop {
            vni: target.vni,
            peer: target.peer_index,
            ..drop(reason)
        })?;
    }
    if target.peer_index != 0
        && let Some(verdict) = fast_path::send(ctx, target)
    {
        return Ok(verdict);
    }
    if target.ifindex != 0 && fast_path::fits(ctx, target) {
        return Ok(to_local_endpoint(ctx, target));
    }
    let drop = |reason| Drop {
        vni: target.vni,
        peer: target.peer_index,
        ..drop(reason)
    };
    if ctx.len() > 0xffff && target.peer_index != 0 && !jumbo::strip(ctx.skb.skb).is_ok() {
        return Err(drop(DropReason::EncapFailed));
    }
    let flow = inner_flow::parse(ctx, target.vni, &target.network).map_err(drop)?;
    if flow.packet_len > target.network.mtu {
        return reply_too_big(ctx, target.network.mtu, &target.network)
            .ok_or(drop(DropReason::FrameTooBig));
    }
    if target.ifindex != 0 {
        return Ok(to_local_endpoint(ctx, target));
    }
    if target.peer_index == 0 {
        if target.network.flags & NetworkFlags::REPLICATE == 0 {
            return Err(drop(DropReason::MulticastNotReplicated));
        }
        return replicate::to_all(ctx, &flow).map_err(drop);
    }
    let length = ctx.len();
    let verdict = match encapsulate::to_peer(ctx, config, &target.peer, &flow) {
        Ok(verdict) => verdict,
        // The path MTU to this peer is too small for the network's MTU.
        Err(DropReason::FrameTooBig) => {
            let mtu = path_mtu(ctx.skb.skb, config, &target.peer, &flow);
            return reply_too_big(ctx, mtu, &target.network).ok_or(drop(DropReason::FrameTooBig));
        }
        Err(reason) => return Err(drop(reason)),
    };
    maps::count_tx(target.peer_index, length);
    Ok(verdict)
}

/// Redirects the frame to the local endpoint in `target`. Returns the TC verdict.
#[inline(always)]
fn to_local_endpoint(ctx: &TcContext, target: &SentFlow) -> i32 {
    let ifindex = target.ifindex & !tx_cache::SERVICE_CLIENT;
    if ifindex != target.ifindex {
        service::to_local_endpoint(ctx, ifindex, target.network.flags);
    }
    // SAFETY: the helper has no preconditions.
    unsafe { bpf_redirect(ifindex, 0) as i32 }
}

/// Records the server's port for later policies, and clamps the MSS.
#[inline(always)]
fn handle_handshake(ctx: &TcContext, target: &SentFlow) {
    if target.network.flags & SENDER_SELECTED == 0 {
        policy::ports::record_handshake(ctx.skb.skb);
    }
    mss::clamp_mss(ctx.skb.skb, target);
}

/// Applies the policies of the sender and of a local destination.
#[inline(always)]
fn apply_policies(ctx: &TcContext, target: &SentFlow) -> Result<(), DropReason> {
    // Every IPv6 host sends some multicast. It is not a denial if the network drops it anyway.
    if target.ifindex | target.peer_index | target.network.flags & NetworkFlags::REPLICATE == 0 {
        return Ok(());
    }
    if target.network.flags & SENDER_SELECTED != 0 {
        policy::check_sent(ctx)?;
    }
    match target.network.flags & RECEIVER_SELECTED {
        0 => Ok(()),
        _ => policy::check_local(ctx, target.ifindex & !tx_cache::SERVICE_CLIENT),
    }
}

/// Replaces the frame with an ICMP "packet too big" error for `mtu`, and sends it to the container.
/// Returns the TC verdict, or `None` if no ICMP error may be sent.
#[inline(always)]
fn reply_too_big(ctx: &TcContext, mtu: u32, network: &Network) -> Option<i32> {
    OptionalVerdict(send_too_big(ctx.skb.skb, mtu, network.flags)).get()
}

/// Global function behind [`reply_too_big`]. Returns an [`OptionalVerdict`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn send_too_big(skb: *mut __sk_buff, mtu: u32, network_flags: u32) -> i32 {
    let ctx = TcContext::new(skb);
    let length = ctx.len();
    flow_stats::count_too_big(skb);
    let Some(verdict) = icmp_error::send(&ctx, mtu) else {
        return OptionalVerdict::NONE.0;
    };
    // The ICMP error replaces the original packet, which therefore counts as dropped.
    report::count(
        &Drop::new(DropReason::FrameTooBig, Direction::FromEndpoint),
        length,
    );
    if network_flags & NetworkFlags::SERVICES != 0 {
        // The error may quote a backend's address. The container knows only the service's address.
        service::to_local_endpoint(&ctx, ctx.ifindex(), network_flags);
    }
    verdict
}

/// Turns a drop verdict on a netkit device into a redirect to a nonexistent device, which discards
/// the frame silently.
///
/// Netkit reports a drop to the sender as `ENOBUFS`, which a physical network never does. The
/// sender would get that error even for a broadcast whose clones were delivered.
#[inline(always)]
pub fn hide_drop_from_sender(verdict: i32) -> i32 {
    if verdict == TC_DROP
        && maps::config().is_some_and(|config| config.flags & ConfigFlags::NETKIT != 0)
    {
        // SAFETY: the helper has no preconditions.
        return unsafe { bpf_redirect(0, 0) } as i32;
    }
    verdict
}

/// Returns the current inner MTU of the path to `peer`. The result is at least
/// [`InnerFlow::min_mtu`], because packets up to that size are sent even if they do not fit.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn path_mtu(
    skb: *mut __sk_buff,
    config: *const Config,
    peer: *const Peer,
    flow: *const InnerFlow,
) -> u32 {
    let (Some(config), Some(peer), Some(flow)) = (argument(config), argument(peer), argument(flow))
    else {
        return 0;
    };
    let ctx = &TcContext::new(skb);
    let outer = match next_hop::check(ctx, config, peer, u16::MAX) {
        Err(RouteError::TooBig { path_mtu }) if u32::from(path_mtu) < peer.underlay_mtu => {
            u32::from(path_mtu)
        }
        _ => peer.underlay_mtu,
    };
    match mtu::inner_mtu(outer, family(peer), flow.carrier(config)) {
        Some(inner) if inner > flow.min_mtu() => inner,
        _ => flow.min_mtu(),
    }
}
