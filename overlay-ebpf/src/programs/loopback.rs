//! Lets encrypted packets re-enter the IP stack through `lo`, on kernels whose flowtable cannot be on
//! `ovl-in`.
//!
//! [`loopback_rx`] sees all of the host's loopback traffic. It must not write to a packet directly,
//! because the kernel would then copy the headers of every TCP segment before it runs the program.

use aya_ebpf::{helpers::generated::bpf_skb_change_type, programs::TcContext};
use overlay_ebpf::{
    abi::{Config, ConfigFlags, Direction, DropReason, LOOPBACK_IFINDEX, VtepRole},
    packet::{
        ethernet::ether_type,
        flow::{FIRST_LANE_PORT, LAST_LANE_PORT},
        ip_protocol, udp,
    },
};

use super::{
    TC_CONTINUE, atomic,
    frame::{self, Frame as _, SkBuffFields as _},
    maps, origin, outer, reentry,
    report::Drop,
    udp_tx::{self, L3, V4_L4, V6_L4},
    words,
};

const PACKET_HOST: u32 = 0;

/// Counts an encrypted packet without GSO, and returns the device on which it re-enters.
#[inline(always)]
pub fn reentry_ifindex(config: &Config) -> u32 {
    let Some(stats) = maps::loopback_stats(0) else {
        return config.reentry_ifindex;
    };
    stats.small_packets += 1;
    if config.flags & ConfigFlags::VIA_LOOPBACK == 0 || !maps::has_flow_lease() {
        return config.reentry_ifindex;
    }
    if stats.on_sent() {
        revoke_lease();
    }
    LOOPBACK_IFINDEX
}

/// The host's firewall, routing rules or BPF programs may drop the packets on `lo`. Without the lease,
/// later packets take `ovl-in`, even while the agent is down.
#[inline(always)]
fn revoke_lease() {
    if let Some(lease) = maps::flow_lease(0) {
        atomic::store(&mut lease.until, 0);
    }
}

/// Records that a packet from `endpoint_tx` has reached an underlay device.
#[inline(always)]
pub fn confirm(ctx: &TcContext) {
    if ctx.ingress_ifindex() == LOOPBACK_IFINDEX
        && let Some(stats) = maps::loopback_stats(0)
    {
        stats.on_arrived();
    }
}

/// Whether the host has forwarded the packet from `lo`, although the overlay does not use that device.
#[inline(always)]
pub fn is_unguarded_source(ctx: &TcContext) -> bool {
    ctx.ingress_ifindex() == LOOPBACK_IFINDEX
        && maps::config().is_some_and(|it| it.flags & ConfigFlags::VIA_LOOPBACK == 0)
}

/// The program at TC ingress of `lo`.
pub fn loopback_rx(ctx: &TcContext) -> Result<i32, Drop> {
    let result = match ctx.tc_index() {
        origin::ENCRYPT | origin::ENCRYPT_FOR_UDP => reenter(ctx),
        _ if is_injected(ctx) => Err(DropReason::LocalInjection),
        _ => Ok(TC_CONTINUE),
    };
    result.map_err(|reason| Drop::new(reason, Direction::Internal))
}

#[inline(always)]
fn reenter(ctx: &TcContext) -> Result<i32, DropReason> {
    let config = maps::config().ok_or(DropReason::NotConfigured)?;
    if maps::loopback_stats(0).is_some_and(|stats| stats.on_entered()) {
        revoke_lease();
    }
    if ctx.tc_index() == origin::ENCRYPT_FOR_UDP {
        udp_tx::exempt_native_probe(ctx);
    }
    // The packet has the MAC address of `ovl-in`, so the IP stack ignores it without this program.
    // SAFETY: the context pointer is the one that the kernel passed to this program.
    unsafe { bpf_skb_change_type(ctx.skb.skb, PACKET_HOST) };
    reentry::admit_to_xfrm(ctx, config)
}

/// Whether a packet of the host would be encrypted for a peer. The flowtable selects the SA by the
/// ports, and the IP stack by the mark.
#[inline(always)]
fn is_injected(ctx: &TcContext) -> bool {
    let has_mark =
        || ctx.mark() != 0 && maps::config().is_some_and(|it| it.mark.is_ours(ctx.mark()));
    let is_ipv4 = match ctx.protocol() {
        ether_type::IPV4 => true,
        ether_type::IPV6 => false,
        // The kernel removes further priority tags after this program has run.
        _ => return has_mark(),
    };
    let has_ports = match is_ipv4 {
        true => has_lane_ports::<{ L3 + 9 }, V4_L4>(ctx),
        false => has_lane_ports::<{ L3 + 6 }, V6_L4>(ctx),
    };
    if !has_ports && !has_mark() {
        return false;
    }
    // The destination address is the last field of both IP headers.
    let vtep = match is_ipv4 {
        true => (ctx.bytes(V4_L4 - 4)).map(|it| maps::vtep(&words::mapped(*it).bytes)),
        false => ctx.bytes(V6_L4 - 16).map(maps::vtep),
    };
    vtep.is_none_or(|vtep| vtep.is_some_and(|it| it.role == VtepRole::Remote))
}

/// Whether the packet could match an entry of the flowtable, which ignores packets with IP options or
/// extension headers. The IP header has the protocol at offset `PROTOCOL`, and ends at `L4`.
#[inline(always)]
fn has_lane_ports<const PROTOCOL: usize, const L4: usize>(ctx: &TcContext) -> bool {
    frame::make_linear(ctx, L4 + udp::HEADER_LEN);
    let Some(udp) = outer::udp(ctx, L4) else {
        // If the kernel had no memory to pull the headers, the flowtable might still read them.
        return ctx.len() as usize >= L4 + udp::HEADER_LEN;
    };
    ctx.bytes(PROTOCOL) == Some(&[ip_protocol::UDP])
        && (FIRST_LANE_PORT..=LAST_LANE_PORT).contains(&udp.source_port)
        && maps::config().is_some_and(|config| udp.destination_port == config.port)
}
