//! The programs that enforce network policies on Docker's bridge `docker_gwbridge`, where a
//! container can have a second interface. See [`BridgePort`].

use aya_ebpf::{helpers::bpf_ktime_get_coarse_ns, programs::TcContext};
use overlay_ebpf::{
    abi::{BridgePort, Direction, LocalPortKey, PolicyConnection as Flags},
    packet::ip_protocol::{HOP_BY_HOP, ICMPV6},
};

use super::{
    TC_CONTINUE, TC_DROP,
    frame::{self, Frame as _, SkBuffFields as _},
    mac::mac_eq,
    maps, origin, policy,
    report::Drop,
    subprog::without_unrolling,
};

/// Checks a frame that a container sends. Runs first on the container's port, and then on the bridge.
#[inline(always)]
pub fn bridge_tx(ctx: &TcContext) -> Result<i32, Drop> {
    let Some(port) = entry(ctx) else {
        return Ok(TC_CONTINUE);
    };
    if port.hold_until != 0 {
        return Ok(hold(ctx, port.hold_until));
    }
    let is_for_host = frame::words(ctx, 0).is_some_and(|mac| mac_eq(mac, &port.bridge_mac));
    check(ctx, port, u8::from(!is_for_host) * Flags::NOT_FOR_HOST)?;
    ctx.set_tc_index(origin::BRIDGE_PORT);
    Ok(TC_CONTINUE)
}

/// Checks a frame that a port sends to its container.
#[inline(always)]
pub fn bridge_rx(ctx: &TcContext) -> Result<i32, Drop> {
    if let Some(port) = entry(ctx)
        && !is_link_local_icmp(ctx)
    {
        check(ctx, port, Flags::INBOUND)?;
    }
    Ok(TC_CONTINUE)
}

#[inline(always)]
fn entry(ctx: &TcContext) -> Option<&'static BridgePort> {
    let ifindex = ctx.ifindex();
    maps::bridge_port(&LocalPortKey { ifindex })
}

/// Drops a frame from an unknown port during the hold. This includes ARP, so the container's kernel
/// queues the first packets until the next ARP request. No rule has denied the frame, so the drop
/// is not reported.
#[inline(always)]
fn hold(ctx: &TcContext, until: u64) -> i32 {
    if ctx.tc_index() == origin::BRIDGE_PORT {
        ctx.set_tc_index(0);
        return TC_CONTINUE;
    }
    // SAFETY: the helper has no preconditions.
    match until > unsafe { bpf_ktime_get_coarse_ns() } {
        true => TC_DROP,
        false => TC_CONTINUE,
    }
}

/// Applies the policies of each of the container's isolated endpoints.
#[inline(always)]
fn check(ctx: &TcContext, port: &BridgePort, flags: u8) -> Result<(), Drop> {
    for index in without_unrolling(BridgePort::MAX_DEVICES as u32) {
        let ifindex = port.devices[index as usize % BridgePort::MAX_DEVICES];
        if ifindex == 0 {
            break;
        }
        if let Err(reason) = policy::check_bridged(ctx, ifindex, flags) {
            let vni = maps::local_port(&LocalPortKey { ifindex }).map_or(0, |it| it.vni);
            let drop = Drop::new(reason, Direction::FromEndpoint);
            return Err(Drop { vni, ..drop });
        }
    }
    Ok(())
}

/// Whether a frame is ICMPv6 for a link-local group. The host sends router solicitations and
/// multicast listener reports on each port, and those must not appear as denials.
#[inline(always)]
fn is_link_local_icmp(ctx: &TcContext) -> bool {
    ctx.bytes::<{ 14 + 40 + 1 }>(0).is_some_and(|it| {
        let (first, second) = (it[14 + 6], it[14 + 40]);
        (it[12], it[13]) == (0x86, 0xdd)
            && (it[14 + 24], it[14 + 25]) == (0xff, 2)
            && (first == ICMPV6 || (first == HOP_BY_HOP && second == ICMPV6))
    })
}
