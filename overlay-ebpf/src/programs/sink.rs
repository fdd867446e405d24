//! The program at TC ingress of the helper devices `ovl-hop` and `ovl-gro`. It drops every packet.
//!
//! `ovl-hop` receives the packets that a process injects into `ovl-in`. `ovl-gro` exists only to
//! enable VXLAN GRO. It receives the VXLAN packets that the receive programs did not recognize as
//! overlay traffic.

use aya_ebpf::programs::TcContext;
use overlay_ebpf::abi::{Direction, DropReason};

use super::{TC_DROP, frame::Frame as _, report::Drop};

pub fn sink(ctx: &TcContext) -> Result<i32, Drop> {
    if is_membership_report(ctx) {
        return Ok(TC_DROP);
    }
    Err(Drop::new(DropReason::ForeignTraffic, Direction::Internal))
}

/// Whether the packet is an IPv6 multicast listener report. The kernel sends these on every device
/// (RFC 3810 section 5.2), so they are not counted as drops.
#[inline(always)]
pub fn is_membership_report(ctx: &TcContext) -> bool {
    const IPV6: [u8; 2] = [0x86, 0xdd];
    const HOP_BY_HOP: [u8; 1] = [0];
    const LINK_LOCAL_GROUP: [u8; 2] = [0xff, 2];
    ctx.bytes(12) == Some(&IPV6)
        && ctx.bytes(20) == Some(&HOP_BY_HOP)
        && ctx.bytes(38) == Some(&LINK_LOCAL_GROUP)
}
