//! Remembers the datagrams whose first fragment was allowed. Later fragments have no ports, so they
//! take the verdict of the first.

use overlay_ebpf::{
    abi::{OwnFragments, POLICY_FRAGMENTS, PolicyConnection as Flags, PolicyPacket},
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

/// Returns the datagram's entries in `policy_frags` and `own_fragments`, and its fingerprint without
/// the tick.
#[inline(always)]
fn entries(packet: &PolicyPacket) -> Option<(&'static mut u64, &'static mut u64, u64)> {
    let (tuple, [a, b, c]) = (&packet.tuple, packet.next_hop.map(u64::from));
    let datagram = u64::from(tuple.identification) | u64::from(packet.device) << 32;
    let kind = u64::from(tuple.fragment_protocol) | u64::from(packet.flags & Flags::INBOUND) << 8;
    let path = kind | a << 16 | b << 32 | c << 48;
    let fingerprint = table::fingerprint(maps::policy_state()?, tuple, [datagram, path]);
    let hash = flow::mix(fingerprint, 0);
    let shared = maps::policy_fragment(hash % POLICY_FRAGMENTS as u32)?;
    let own = maps::own_fragment(OwnFragments::Policies.index(packet.device, hash))?;
    Some((shared, own, fingerprint & !TICK))
}

#[inline(always)]
fn update(entry: &mut u64, fingerprint: u64, now: u32, is_allowed: Bool) {
    if is_allowed.is_true() {
        store(entry, fingerprint | u64::from(now) & TICK);
    } else if load(entry) & !TICK == fingerprint {
        store(entry, 0);
    }
}

#[inline(always)]
fn allows(entry: &u64, fingerprint: u64, now: u32) -> bool {
    let stored = load(entry);
    let age = u64::from(now).wrapping_sub(stored) & TICK;
    stored != 0 && stored & !TICK == fingerprint && age <= LIFETIME
}

/// Global function that records the verdict of a first fragment.
#[unsafe(export_name = "record_policy_fragment")]
#[inline(never)]
pub extern "C" fn record(packet: *mut PolicyPacket, is_allowed: Bool) -> Unit {
    if let Some(packet) = scratch_mut(packet)
        && let Some((shared, own, fingerprint)) = entries(packet)
    {
        update(shared, fingerprint, packet.now, is_allowed);
        update(own, fingerprint, packet.now, is_allowed);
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
    let Some((shared, own, fingerprint)) = entries(packet) else {
        return Bool::False;
    };
    Bool::from(allows(shared, fingerprint, packet.now) || allows(own, fingerprint, packet.now))
}
