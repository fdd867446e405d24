//! Remembers the datagrams whose first fragment was allowed. Later fragments have no ports, so they
//! take the verdict of the first.

use overlay_ebpf::{
    abi::{POLICY_FRAGMENTS, PolicyConnection as Flags, PolicyPacket},
    packet::flow,
};

use super::table;
use crate::programs::{
    atomic::{load, store},
    maps,
    subprog::{Bool, Unit, scratch_mut},
};

/// The bits of an entry that hold the tick of the first fragment.
const TICK: u64 = 0xffff;
/// The lifetime of an entry in ticks. It equals Linux's timeout for IPv4 reassembly.
const LIFETIME: u64 = 30;

/// Returns the entry for the packet's datagram, and the datagram's fingerprint without its tick.
#[inline(always)]
fn entry(packet: &PolicyPacket) -> Option<(&'static mut u64, u64)> {
    let (tuple, [a, b, c]) = (&packet.tuple, packet.next_hop.map(u64::from));
    let datagram = u64::from(tuple.identification) | u64::from(packet.device) << 32;
    let kind = u64::from(tuple.fragment_protocol) | u64::from(packet.flags & Flags::INBOUND) << 8;
    let path = kind | a << 16 | b << 32 | c << 48;
    let fingerprint = table::fingerprint(maps::policy_state()?, tuple, [datagram, path]);
    let entry = maps::policy_fragment(flow::mix(fingerprint, 0) % POLICY_FRAGMENTS as u32)?;
    Some((entry, fingerprint & !TICK))
}

/// Global function that records the verdict of a first fragment.
#[unsafe(export_name = "record_policy_fragment")]
#[inline(never)]
pub extern "C" fn record(packet: *mut PolicyPacket, is_allowed: Bool) -> Unit {
    if let Some(packet) = scratch_mut(packet)
        && let Some((entry, fingerprint)) = entry(packet)
    {
        if is_allowed.is_true() {
            store(entry, fingerprint | u64::from(packet.now) & TICK);
        } else if load(entry) & !TICK == fingerprint {
            store(entry, 0);
        }
    }
    Unit::Unit
}

/// Global function that checks whether the first fragment of the packet's datagram was allowed.
#[unsafe(export_name = "is_policy_fragment_allowed")]
#[inline(never)]
pub extern "C" fn is_allowed(packet: *mut PolicyPacket) -> Bool {
    let Some(packet) = scratch_mut(packet) else {
        return Bool::False;
    };
    Bool::from(entry(packet).is_some_and(|(entry, fingerprint)| {
        let stored = load(entry);
        let age = u64::from(packet.now).wrapping_sub(stored) & TICK;
        stored != 0 && stored & !TICK == fingerprint && age <= LIFETIME
    }))
}
