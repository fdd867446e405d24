//! The program at TC ingress of `ovl-in`, where encapsulated packets re-enter the IP stack on their
//! way to XFRM. It enforces four rules:
//!
//! 1. The packet must come from `endpoint_tx`. A process with `CAP_NET_RAW` can inject any packet
//!    with any mark into the veth pair, and that packet must not be encrypted.
//! 2. A GSO packet must have its segments counted. ESP reserves `gso_segs` sequence numbers, so a
//!    count of 0 would reuse sequence numbers and therefore GCM nonces (`esp_xmit` in
//!    net/ipv4/esp4_offload.c).
//! 3. A GSO packet must not have an outer IPv6 header. `esp6_xmit` (net/ipv6/esp6_offload.c) builds
//!    a segment's IV from the next segment's sequence number, so the following packet reuses that
//!    IV. `ovl-hop` segments IPv6 packets, and this check is the safeguard in case it does not.
//! 4. No GSO packet may pass unless the kernel has passed the agent's probe of ESP offload. On other
//!    kernels, `ovl-hop` segments all packets, and this check is again the safeguard.
//!
//! Encrypted packets pass this program a second time if they take the [`detour`].

use aya_ebpf::{bindings::__sk_buff, helpers::bpf_redirect, programs::TcContext};
use overlay_ebpf::{
    abi::{Config, ConfigFlags, Direction, DropReason},
    packet::ethernet::ether_type,
};

use super::{
    TC_CONTINUE, TC_DROP, detour,
    frame::SkBuffFields as _,
    maps, origin,
    report::{self, Drop},
    sa_flow, sink,
    subprog::argument,
    udp_tx,
};

pub fn reentry(ctx: &TcContext) -> Result<i32, Drop> {
    let drop = |reason| Drop::new(reason, Direction::Internal);
    let config = maps::config().ok_or(drop(DropReason::NotConfigured))?;
    if ctx.tc_index() == origin::DELIVER {
        // A decapsulated GSO frame passes through this device only to have its `skb->protocol` set
        // to the inner address family (see `deliver`).
        let ifindex = ctx.mark();
        ctx.set_mark(0);
        ctx.set_tc_index(0);
        // SAFETY: the helper has no preconditions.
        return Ok(unsafe { bpf_redirect(ifindex, 0) } as i32);
    }
    if ctx.tc_index() != origin::ENCRYPT {
        return Ok(reenter_other(ctx.skb.skb, config));
    }
    admit_to_xfrm(ctx, config).map_err(drop)
}

/// Handles the packets for ESP in UDP and those on the [`detour`], and drops all other packets.
/// Returns the TC verdict.
///
/// Not inlined, so that native ESP does not pay for the registers that this path uses.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn reenter_other(skb: *mut __sk_buff, config: *const Config) -> i32 {
    let ctx = &TcContext::new(skb);
    let Some(config) = argument(config) else {
        return TC_DROP;
    };
    let verdict = match ctx.tc_index() {
        origin::ENCRYPT_FOR_UDP => {
            udp_tx::exempt_native_probe(ctx);
            admit_to_xfrm(ctx, config)
        }
        origin::ADD_UDP => udp_tx::send(ctx),
        origin::CHECK_ENCRYPTED => detour::finish(ctx),
        // With IPv6 forwarding, `ovl-hop` joins the all-routers group and reports that to its peer.
        _ if sink::is_membership_report(ctx) => Ok(TC_DROP),
        _ => Err(DropReason::LocalInjection),
    };
    verdict.unwrap_or_else(|reason| report::dropped(ctx, &Drop::new(reason, Direction::Internal)))
}

/// Enforces the rules for a packet that has the origin tag of `endpoint_tx`.
#[inline(always)]
pub fn admit_to_xfrm(ctx: &TcContext, config: &Config) -> Result<i32, DropReason> {
    if !config.mark.is_ours(ctx.mark()) {
        return Err(DropReason::LocalInjection);
    }
    if ctx.gso_size() != 0 {
        if ctx.gso_segs() == 0 {
            return Err(DropReason::GsoSegsZero);
        }
        if ctx.protocol() == ether_type::IPV6 {
            return Err(DropReason::GsoOverIpv6);
        }
        if config.flags & ConfigFlags::SEGMENT_BEFORE_ESP != 0 {
            return Err(DropReason::GsoUnsafe);
        }
    }
    sa_flow::assign(ctx, config).ok_or(DropReason::TooShort)?;
    Ok(TC_CONTINUE)
}
