//! Drops a GSO packet whose copy has already left through any underlay device.
//!
//! The copies of a GSO packet share the counter from which `esp_xmit` (net/ipv4/esp4_offload.c)
//! numbers their segments. The copy that is encrypted second would take the nonces of the packets
//! that follow it. The agent turns GSO off when it finds a firewall rule that copies packets. This
//! check covers the time until then, and hosts whose agent is stopped.
//!
//! Netfilter copies a packet before TC egress, so every copy still has its origin tag. A TC filter
//! that runs after `underlay_audit` makes copies without the tag, which this check does not see.

use aya_ebpf::{helpers::bpf_ktime_get_coarse_ns, programs::TcContext};
use overlay_ebpf::{
    abi::{Direction, DropReason},
    packet::{esp::Esp, ipv4},
};

use super::{
    frame::{Frame as _, SkBuffFields as _},
    maps,
    report::Drop,
    subprog::Bool,
};

/// How long a record is valid, in nanoseconds. A copy waits at most 3 s for an ARP reply by default.
/// An older record belongs to an earlier SA with the same SPI.
const RECORD_LIFETIME: u64 = 4_000_000_000;

/// Checks an outgoing ESP packet whose IP header starts at `L3`. `udp_len` is the length of its UDP
/// header, or 0. GSO packets are always IPv4, because `reentry` drops the others.
#[inline(always)]
pub fn check<const L3: usize>(ctx: &TcContext, udp_len: usize) -> Result<(), Drop> {
    if ctx.gso_size() == 0 {
        return Ok(());
    }
    // The destination address is the last field of the IP header.
    let l4 = L3 + ipv4::HEADER_LEN;
    let (Some(destination), Some(header)) = (ctx.bytes::<4>(l4 - 4), ctx.bytes(l4 + udp_len))
    else {
        return Err(Drop::new(DropReason::TooShort, Direction::ToUnderlay));
    };
    let Esp { spi, sequence } = Esp::parse(header);
    match record_gso_packet(u32::from_ne_bytes(*destination), spi, sequence).is_true() {
        true => Ok(()),
        false => Err(Drop::new(DropReason::GsoCopied, Direction::ToUnderlay)),
    }
}

/// Global function that records a packet. Returns `false` if the packet already has a record, or if
/// it cannot be recorded.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn record_gso_packet(destination: u32, spi: u32, sequence: u32) -> Bool {
    let key = [destination, spi, sequence];
    // SAFETY: the helper has no preconditions.
    let now = unsafe { bpf_ktime_get_coarse_ns() };
    if maps::add_gso_packet(&key, now) {
        return Bool::True;
    }
    match maps::gso_packet(&key) {
        Some(sent_at) if now > sent_at.wrapping_add(RECORD_LIFETIME) => {
            *sent_at = now;
            Bool::True
        }
        _ => Bool::False,
    }
}
