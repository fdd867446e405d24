//! An endpoint's netkit device, or TC ingress of its host-side veth: a frame leaves its container.
//!
//! ARP and ND are answered and the source is checked, once for each flow ([`sender`]). Then the frame goes
//! to a local endpoint, to a peer ([`encapsulate`]) or, where the network replicates, to all of them
//! ([`replicate`]).

mod encapsulate;
mod jumbo;
mod neighbour;
mod next_hop;
mod renewed;
mod replicate;
mod route;
mod sender;
mod too_big;

use core::ops::ControlFlow;

use aya_ebpf::{helpers::bpf_redirect, programs::TcContext};
use overlay_ebpf::{
    abi::{Config, ConfigFlags, Direction, DropReason, NetworkFlags, Peer},
    packet::mtu,
};

use super::{TC_DROP, frame, maps, report::Drop};
use next_hop::NoWay;
use route::{Flow, family};

/// Ethernet, the longer IP header, and what is read of TCP, UDP, ICMPv6 behind it.
const HEADERS: usize = 14 + 40 + 32;

pub fn endpoint_tx(ctx: &TcContext) -> Result<i32, Drop> {
    let drop = |reason| Drop::new(reason, Direction::FromEndpoint);
    let config = maps::config().ok_or(drop(DropReason::NotConfigured))?;
    frame::make_linear(ctx, HEADERS);
    let to = match sender::look_up(ctx)? {
        ControlFlow::Break(verdict) => return Ok(verdict),
        ControlFlow::Continue(to) => to,
    };
    let drop = |reason| Drop {
        vni: to.vni,
        peer: to.peer_index,
        ..drop(reason)
    };
    if ctx.len() > 0xffff && to.peer_index != 0 && !jumbo::strip(ctx) {
        return Err(drop(DropReason::EncapFailed));
    }
    let flow = route::inner_flow(ctx, to.vni, &to.network).map_err(drop)?;
    if flow.packet_len > to.network.mtu {
        return too_big::tell(ctx, to.network.mtu).ok_or(drop(DropReason::FrameTooBig));
    }
    if to.ifindex != 0 {
        // SAFETY: the helper has no preconditions.
        return Ok(unsafe { bpf_redirect(to.ifindex, 0) } as i32);
    }
    if to.peer_index == 0 {
        if to.network.flags & NetworkFlags::REPLICATE == 0 {
            return Err(drop(DropReason::MulticastNotReplicated));
        }
        return replicate::to_all(ctx, &flow).map_err(drop);
    }
    let length = ctx.len();
    let verdict = match encapsulate::to_peer(ctx, config, &to.peer, &flow) {
        Ok(verdict) => verdict,
        // The path to this peer is narrower than the network's MTU.
        Err(DropReason::FrameTooBig) => {
            let mtu = path_mtu(ctx, config, &to.peer, &flow);
            return too_big::tell(ctx, mtu).ok_or(drop(DropReason::FrameTooBig));
        }
        Err(reason) => return Err(drop(reason)),
    };
    maps::count_tx(to.peer_index, length);
    Ok(verdict)
}

/// Makes a drop on netkit a redirect to no device. Its sender would get `ENOBUFS`, which it gets on no wire, even for a
/// broadcast whose copies are on their way.
#[inline(always)]
pub fn silently(verdict: i32) -> i32 {
    if verdict == TC_DROP
        && maps::config().is_some_and(|config| config.flags & ConfigFlags::NETKIT != 0)
    {
        // SAFETY: the helper has no preconditions.
        return unsafe { bpf_redirect(0, 0) } as i32;
    }
    verdict
}

/// Largest inner packet that fits the path to `peer` now, or that is sent there whether it fits or not.
#[inline(always)]
fn path_mtu(ctx: &TcContext, config: &Config, peer: &Peer, flow: &Flow) -> u32 {
    let outer = match next_hop::look_up(ctx, config, peer, u16::MAX) {
        Err(NoWay::TooBig { path_mtu }) if u32::from(path_mtu) < peer.underlay_mtu => {
            u32::from(path_mtu)
        }
        _ => peer.underlay_mtu,
    };
    match mtu::inner_mtu(outer, family(peer), flow.carrier(config)) {
        Some(inner) if inner > flow.least() => inner,
        _ => flow.least(),
    }
}
